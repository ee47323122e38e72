# The stages that need no node: `tests/run --static`. Each counts as one test, unless it prints results. Sourced, never run.
# shellcheck shell=bash

# The test client rumqttc is a separate workspace. It shares the target directory, and so the build of aws-lc.
rumqttc=(--manifest-path tests/interop/rumqttc/Cargo.toml)

stage_fmt() {
    cargo fmt --all --check
    cargo fmt "${rumqttc[@]}" --all --check
}

stage_clippy() {
    cargo clippy --locked --workspace --all-targets -- -D warnings
}

# rustdoc needs the metadata of all crates. It reuses what `cargo clippy` has made, if it has the same wrapper, arguments and
# features. `--examples` turns on the features of the tests.
stage_rustdoc() {
    use_idle_time
    RUSTC_WORKSPACE_WRAPPER="$(rustc --print sysroot)/bin/clippy-driver" CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__ \
        RUSTDOC="$PWD/tests/runner/rustdoc" RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --lib --examples
}

# The client rumqttc and the fuzz targets, which are not in the workspace.
stage_satellites() {
    use_idle_time
    # shellcheck disable=SC2154 # tools.bash sets it
    export CARGO_TARGET_DIR="$target"
    cargo clippy --locked "${rumqttc[@]}" -- -D warnings
    # A check links nothing, so it need not compile libFuzzer. The path only has to exist.
    CUSTOM_LIBFUZZER_PATH="$PWD/tests/fuzz/run" cargo check --locked --manifest-path tests/fuzz/Cargo.toml
}

stage_scripts() {
    .ci/lint
}

stage_deny() {
    .ci/deny
}

stage_docs() {
    provide python3 git
    python3 tests/deploy/docs.py
}

stage_manifests() {
    tests/deploy/files
}

# Checks that the mutants still apply. The `mutants` stage runs them.
stage_kit() {
    tests/mutants --check
}

# depends PACKAGE ARGS...: prints the dependencies of a package. ARGS go to `cargo tree`.
depends() {
    local package="$1"
    shift
    cargo tree --locked --package "$package" --edges normal --prefix none --format '{p}' "$@" |
        awk -v self="$package" '$1 != self { print $1 }' | sort -u
}

# never CRATE REGEX ARGS...: the crate has no dependency of that name.
never() {
    local found package="$1" names="$2"
    shift 2
    found="$(depends "$package" "$@" | grep -xE "$names" || true)"
    if [[ -n "$found" ]]; then
        echo "$package must not depend on: ${found//$'\n'/ }"
        return 1
    fi
}

# absent TEXT REGEX FOLDERS...: fails with TEXT if a Rust file in FOLDERS matches REGEX.
absent() {
    local what="$1" regex="$2"
    shift 2
    if grep -rnE --include='*.rs' "$regex" "$@"; then
        echo "$what"
        return 1
    fi
}

# The protocol core does no IO, dependencies point one way, and one crate knows the consensus library.
stage_layers() {
    local failed=0
    never flotte-mqtt 'tokio.*|mio|flotte.*' || failed=1
    never flotte-sn 'tokio.*|mio|flotte|flotte-(bench|cluster|proto|tests)' || failed=1
    # All but flotte-hosts, which knows nothing of MQTT.
    never flotte-bench 'flotte(-[^h].*|-http)?' || failed=1
    never flotte-hosts 'flotte.*' || failed=1
    never flotte-cluster-types 'tokio.*|mio|flotte.*' || failed=1
    never flotte-proto 'flotte.*' || failed=1
    never flotte-cluster 'flotte|flotte-tests' || failed=1
    never flotte 'openraft.*' --depth 1 || failed=1
    never flotte-cluster 'openraft.*' --depth 1 || failed=1
    never flotte-cluster-steps 'openraft.*|flotte-cluster-(datadir|journal|net)' || failed=1
    never flotte 'flotte-tests' || failed=1
    never flotte-cli 'flotte-core' || failed=1
    absent "state and router import none of their users" 'crate::(connection|drain|listener|rebalance|sparkplug|sys)\b' \
        broker/core/src/{state,router} || failed=1
    absent "the runtime must not import the handle" 'crate::handle\b' --exclude=tests.rs cluster/src/{runtime,proposer} || failed=1
    absent "no unbounded channel" 'unbounded_channel|channel::unbounded|mpsc::unbounded|crossbeam_channel::unbounded' \
        broker cluster proto || failed=1
    return "$failed"
}

# Every Rust file starts with `//!`. A module with children is `name/mod.rs`, and has more than its tests.
stage_layout() {
    local files
    mapfile -t files < <(git ls-files --cached --others --exclude-standard '*.rs' ':!proto/src/gen')
    ((${#files[@]})) || { echo "git lists no sources" && return 1; }
    note_sizes "${files[@]}"
    awk '
        function refuse(text) { print text; failed = 1 }
        {
            if ($0 !~ /^\/\/!/) refuse(FILENAME ": does not begin with //!")
            exists[FILENAME] = 1; folder = FILENAME; sub(/\/[^\/]*$/, "", folder); count[folder]++
            for (parent = FILENAME; sub(/\/[^\/]*$/, "", parent);) has_sources[parent] = 1
            for (parent = folder; sub(/\/[^\/]*$/, "", parent);) has_folders[parent] = 1
            nextfile
        }
        END {
            for (folder in has_sources) if ((folder ".rs") in exists) refuse(folder ".rs: must be " folder "/mod.rs")
            for (folder in count)
                if (count[folder] == 2 && !(folder in has_folders) && (folder "/mod.rs") in exists && (folder "/tests.rs") in exists)
                    refuse(folder ": only mod.rs and tests.rs, which belong into one file")
            exit failed
        }
    ' "${files[@]}"
}

# note_sizes FILE...: names the files, folders and crates that are larger than usual. That fails nothing.
note_sizes() {
    awk '
        function note(counts, usual, what, name) {
            for (name in counts) if (counts[name] > usual) print "note: " name " has " counts[name] " " what "; up to " usual " are usual"
        }
        FNR == 1 {
            is_test = FILENAME ~ /\/tests(\.rs$|\/)/
            folder = FILENAME; sub(/\/[^\/]*$/, "", folder); files[folder]++
            crate = FILENAME; sub(/\/src\/.*/, "", crate)
        }
        /^#\[cfg\(test\)\]/ { is_test = 1 }
        !is_test { lines[FILENAME]++ }
        { crates[crate]++ }
        END { note(lines, 500, "lines without its tests"); note(files, 22, "Rust files"); note(crates, 25000, "lines") }
    ' "$@" | sort
}
