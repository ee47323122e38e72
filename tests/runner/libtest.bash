# Selects the Rust tests of a stage, and runs their executables. Sourced, never run.
# An executable lists its tests, and tests/quick.txt divides that list in two. So each test is either quick or in the rest.
# shellcheck shell=bash

# shellcheck source=tests/tools.bash
source "$(dirname "${BASH_SOURCE[0]}")/../tools.bash"

# run_suite SUITE FILTER OPTION...: runs the tests of FLOTTE_PART whose names match FILTER, a regular expression. A leading `!`
# negates it. The options go to libtest.
run_suite() {
    local suite="$1" filter="$2" state="$FLOTTE_RUN_DIR/state/$FLOTTE_STAGE" executable package status=0 jobs=() job
    shift 2
    # A caller that tests the result turns errexit off, so each step checks its own.
    build || return 1
    export FLOTTE_BIN="${FLOTTE_BIN:-$target/debug/flotte}"
    executables "$suite" >"$state.executables" || return 1
    while IFS=$'\t' read -r executable package; do
        "$executable" --list --format terse </dev/null | sed -n "s|: test\$|\t$executable|p" || return 1
    done <"$state.executables" >"$state.listed"
    [[ -s "$state.listed" ]] || { echo "error: the build has no tests of $suite" && return 1; }
    select_tests "$suite" "$filter" <"$state.listed" | drop_repeats "$suite" "$state" | keep_wanted >"$state.selected" || return 1
    wc -l <"$state.selected" >"$state.total"

    # Two executables run at a time, so that the cores are busy while the last test of one waits.
    while IFS=$'\t' read -r executable package; do
        while (($(jobs -pr | wc -l) >= 2)); do sleep 0.2; done
        run_executable "$executable" "$package" "$state.selected" "$@" &
        jobs+=("$!")
    done <"$state.executables"
    for job in "${jobs[@]}"; do
        wait "$job" || status=1
    done
    return "$status"
}

# drop_repeats SUITE STATE: copies the lines "TEST<tab>EXECUTABLE", except for the tests of tests/repeats.txt. Fails if a test there
# does not exist, or has none that runs in its place.
drop_repeats() {
    local keeps_all="$FLOTTE_LONG"
    [[ ! -s "$2.wanted" ]] || keeps_all=1
    awk -v suite="$1" -v keeps_all="$keeps_all" '
        FILENAME == ARGV[1] { if ($1 == suite) repeats[$2] = $3; next }
        FILENAME == ARGV[2] { exists[$1]; next }
        keeps_all || !($1 in repeats)
        END {
            for (name in repeats) if (!(name in exists && repeats[name] in exists) || repeats[name] in repeats) {
                print "error: tests/repeats.txt: " name " must exist, and " repeats[name] " must run" >"/dev/stderr"
                status = 1
            }
            exit status
        }
    ' "$root/tests/repeats.txt" "$2.listed" -
}

# Copies the lines "TEST<tab>EXECUTABLE" of the tests that `--test` or `--failed` name. Without names, it copies all lines.
keep_wanted() {
    awk -F '\t' '
        FILENAME != "-" { wanted[$0] = 0; count++; next }
        !count || $1 in wanted { print; if (count) wanted[$1] = 1 }
        END { for (name in wanted) if (!wanted[name]) { print "error: this stage has no test " name >"/dev/stderr"; status = 1 } exit status }
    ' "$FLOTTE_RUN_DIR/state/$FLOTTE_STAGE.wanted" -
}

# executables SUITE: prints each test executable with the folder of its package, the largest first. `conformance`, `cluster` and
# `faults` have one executable each. All others belong to `unit`.
executables() {
    local manifest source executable suite
    sed -nE 's/.*"manifest_path":"([^"]*)".*"src_path":"([^"]*)".*"test":true\},"features".*"executable":"([^"]*)".*/\1\t\2\t\3/p' \
        "$artifacts" | while IFS=$'\t' read -r manifest source executable; do
        suite=unit
        [[ ! "$source" =~ /tests/(conformance|cluster|faults)/main\.rs$ ]] || suite="${BASH_REMATCH[1]}"
        [[ "$suite" != "$1" ]] || printf '%s\t%s\t%s\n' "$(stat --format %s "$executable")" "$executable" "${manifest%/*}"
    done | sort -rn | cut -f 2-
}

# select_tests SUITE FILTER: copies the lines "TEST<tab>EXECUTABLE" that this stage runs. Fails if a line of tests/quick.txt
# matches no test.
select_tests() {
    awk -v suite="$1" -v filter="$2" -v part="$FLOTTE_PART" '
        FILENAME != "-" {
            if ($0 ~ /^ *(#|$)/) next
            if ($1 !~ /^(unit|conformance|cluster|faults)$/) fail("there is no suite " $1)
            if ($1 == suite) patterns[++count] = $2
            next
        }
        {
            is_quick = 0
            for (i = 1; i <= count; i++) {
                pattern = patterns[i]
                is_negated = sub(/^!/, "", pattern)
                is_prefix = sub(/\*$/, "", pattern)
                if ((is_prefix ? substr($1, 1, length(pattern)) : $1) == pattern) {
                    is_quick = !is_negated
                    used[i] = 1
                }
            }
            is_wanted = filter == "" || (filter ~ /^!/ ? $1 !~ substr(filter, 2) : $1 ~ filter)
            if (is_wanted && (part == "all" || is_quick == (part == "quick"))) print
            if (is_quick && !is_wanted && filter ~ /^!/ && part == "quick") fail($1 " belongs to a stage that is not quick")
        }
        function fail(text) {
            print "error: tests/quick.txt: " text >"/dev/stderr"
            status = 1
        }
        END {
            for (i = 1; i <= count; i++) if (!used[i]) fail("no test of " suite " is called " patterns[i])
            exit status
        }
    ' "$root/tests/quick.txt" -
}

# run_executable EXECUTABLE PACKAGE SELECTED OPTION...: runs the executable as cargo would, with the selected tests that it has.
run_executable() {
    local executable="$1" package="$2" names log="$FLOTTE_RUN_DIR/log/$FLOTTE_STAGE"
    mapfile -t names < <(awk -F '\t' -v executable="$executable" '$2 == executable { print $1 }' "$3")
    ((${#names[@]})) || return 0
    shift 3
    # Executables that run side by side write to logs of their own.
    [[ "$FLOTTE_STAGE" != unit ]] || log+=".${executable##*/}"
    cd "$package" || return 1
    CARGO_MANIFEST_DIR="$package" "$executable" "$@" --exact "${names[@]}" >>"$log" 2>&1 </dev/null && return
    echo "error: ${executable##*/} ended with $?: see ${log#"$root/"}"
    return 1
}
