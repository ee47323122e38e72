# Runs two commands from deploy/ against a live node: the health check of compose.yaml, and the unit's ExecReload.
# Sourced by check, after lib.bash. `workdir` is a scratch directory.
# shellcheck shell=bash disable=SC2154

# Starts a node with the configuration of deploy/systemd and a password file, but on free loopback ports.
asked_node_starts() {
    mkdir -p "$workdir/live"
    printf 'secret\n' | "$flotte" passwd "$workdir/live/passwords" alice || return 1
    sed "s|/var/lib/flotte|$workdir/live/data|; s|/etc/flotte/|$workdir/live/|" deploy/systemd/flotte.toml >"$workdir/live/flotte.toml"
    exec_node "$flotte" serve --config "$workdir/live/flotte.toml" --mqtt-bind 127.0.0.1:0 --cluster-bind 127.0.0.1:0 \
        --admin-bind 127.0.0.1:0 >"$workdir/live/log" 2>&1 &
    asked_pid=$!
    local tries
    for ((tries = 0; tries < 300; tries++)); do
        grep -q '^ready' "$workdir/live/log" && return 0
        sleep 0.1
    done
    cat "$workdir/live/log"
    return 1
}

# As in the image, the data directory comes from the environment.
asked_health_check_passes() {
    local words
    words="$(sed -n 's/^ *test: \["CMD", \(.*\)\]$/\1/p' deploy/compose/compose.yaml | tr -d '",')"
    echo "$words"
    [[ "$words" == "/flotte "* ]] || return 1
    # shellcheck disable=SC2086 # words are separated by spaces
    FLOTTE_NODE__DATA_DIR="$workdir/live/data" "$flotte" ${words#/flotte }
}

asked_unit_reloads() {
    local words
    words="$(sed -n 's/^ExecReload=//p' deploy/systemd/flotte.service)"
    echo "ExecReload=$words"
    [[ "$words" == "/usr/local/bin/flotte "* ]] || return 1
    words="${words#/usr/local/bin/flotte }"
    # shellcheck disable=SC2086 # words are separated by spaces
    "$flotte" ${words//\/var\/lib\/flotte/$workdir/live/data} || return 1
    # The reload must fail if the password file cannot be read.
    mv "$workdir/live/passwords" "$workdir/live/gone"
    # shellcheck disable=SC2086
    ! "$flotte" ${words//\/var\/lib\/flotte/$workdir/live/data}
}

asked_node_ends() {
    [[ -n "${asked_pid:-}" ]] && stop_node live "$asked_pid"
}

# asked BINARY
asked() {
    flotte="$1"
    if step "a node with users starts" asked_node_starts; then
        step "the health check of compose.yaml passes" asked_health_check_passes || true
        step "the unit's reload command works" asked_unit_reloads || true
    fi
    step "the node stops" asked_node_ends || true
    collect_log live "$workdir/live/log"
    check_nodes
}
