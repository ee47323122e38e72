# Notices nodes that panic or exit by themselves, and keeps their logs in the directory FLOTTE_NODE_LOGS.
# Sourced by lib.bash, never run.
# shellcheck shell=bash

# Each is one line that begins with the name of a node.
node_problems=()

# exec_node COMMAND... &: runs a node without the variables of the tests, which would be unknown keys to it.
exec_node() {
    unset "${!FLOTTE_@}"
    exec "$@"
}

# stop_node NAME PID: sends SIGTERM and returns the exit code. The node must still run.
stop_node() {
    local status=0
    if kill "$2" 2>/dev/null; then
        wait "$2"
        return
    fi
    wait "$2" || status=$?
    node_problems+=("$1 has exited by itself with $status")
    echo "${node_problems[-1]}"
    return 1
}

# expect_running NAME CONTAINER: call it before a container is stopped. A restart policy can hide an exit, so restarts count too.
expect_running() {
    local state
    state="$(podman inspect "$2" --format '{{.State.Status}}, {{.RestartCount}} restarts, exit code {{.State.ExitCode}}' 2>&1)" || true
    [[ "$state" == "running, 0 restarts,"* ]] || node_problems+=("$1 has exited by itself: $state")
}

# keep_log NAME FILE: copies a log, if it exists.
keep_log() {
    [[ -n "${FLOTTE_NODE_LOGS:-}" && -f "$2" ]] || return 0
    mkdir -p "$FLOTTE_NODE_LOGS"
    install -m 644 "$2" "$(mktemp --suffix=.log "$FLOTTE_NODE_LOGS/$1.XXXXXX")"
}

# collect_log NAME FILE: looks for panics in a log, copies it, and deletes it.
collect_log() {
    local line
    [[ -f "$2" ]] || return 0
    while IFS= read -r line; do
        node_problems+=("$1: $line")
    done < <(grep -aF ' panicked at ' "$2")
    keep_log "$1" "$2"
    rm "$2"
}

# collect_container NAME CONTAINER
# shellcheck disable=SC2154 # containers.bash sets workdir
collect_container() {
    podman logs "$2" >"$workdir/container.log" 2>&1 || node_problems+=("$1 has no log: $(head -n 1 "$workdir/container.log")")
    collect_log "$1" "$workdir/container.log"
}

no_node_problems() {
    ((${#node_problems[@]} == 0)) || { printf '%s\n' "${node_problems[@]}" && return 1; }
}

# The last step of a script that has started nodes.
check_nodes() {
    step "no node panics or exits by itself" no_node_problems || true
}
