# Shared by `image`, `compose` and `package`: the static binary, its image, and a temporary environment for containers.
# Sourced after lib.bash, never run.
# shellcheck shell=bash

workdir="${FLOTTE_WORKDIR:-}"
static="${FLOTTE_STATIC_BIN:-$target/debug/flotte-static}"
image="localhost/flotte:latest"

# Links the libraries of the debug build into a static binary. `cargo rustc` would select other features, and build them again.
# shellcheck disable=SC2154 # tools.bash sets root and artifacts
link_static() {
    local name library externs=()
    build || return 1
    [[ ! "$static" -nt "$target/debug/flotte" ]] || return 0
    while read -r name; do
        library="$(grep -oE "[^\"]*/lib$name(-[0-9a-f]+)?\.rlib" "$artifacts" | tail -n 1)" || continue
        externs+=(--extern "$name=$library")
    done < <(cargo tree --locked --package flotte --depth 1 --edges normal --prefix none --format '{lib}')
    rustc --edition 2024 --crate-name flotte "$root/broker/src/main.rs" -o "$static" -L "dependency=$target/debug/deps" \
        "${externs[@]}" -C target-feature=+crt-static -C strip=symbols
}

# enter SCRIPT NAME: does the slow setup and the downloads, then runs SCRIPT again in new namespaces. The network namespace
# avoids conflicts with the host's ports, addresses and firewall rules. The PID and mount namespaces ensure cleanup.
enter() {
    local script="$1" name="$2"
    if ((EUID != 0)); then
        skip "$name: needs root for its own namespaces"
        finish "$name"
        exit
    fi
    if ! container_tools || ! unshare --net --mount --pid --fork true 2>/dev/null; then
        skip "$name: no buildah, podman, runc and netavark, or no namespaces"
        finish "$name"
        exit
    fi
    if [[ -z "${FLOTTE_STATIC_BIN:-}" ]]; then
        step "static binary" link_static || { finish "$name"; exit 1; }
    fi
    # Keep the path short: it holds Unix sockets, whose paths are limited to 108 bytes.
    workdir="$(mktemp -d -t flotte.XXXXXX)"
    # shellcheck disable=SC2064 # expand $workdir now
    trap "umount -l '$workdir'/storage/* 2>/dev/null || true; rm -rf '$workdir'" EXIT
    container_settings
    step "image from the static binary" env STORAGE_DRIVER=vfs "$root/deploy/image/build" \
        --binary "$static" --tag "$image" --source https://git.example/flotte || { finish "$name"; exit 1; }

    local status=0 log
    FLOTTE_WORKDIR="$workdir" FLOTTE_COUNTS="$passed $failed $skipped" timeout --kill-after=10 "${FLOTTE_CONTAINER_SECONDS:-170}" \
        unshare --net --mount --pid --fork --kill-child --mount-proc "$script" </dev/null || status=$?
    if ((status == 124 || status == 137)); then
        echo "FAIL $name: it took longer than ${FLOTTE_CONTAINER_SECONDS:-170} s"
        for log in "$workdir"/storage/vfs-containers/*/userdata/ctr.log; do
            keep_log container "$log"
        done
    fi
    exit "$status"
}

# inside: to be called by the script in its namespaces.
inside() {
    read -r passed failed skipped <<<"$FLOTTE_COUNTS"
    container_environment
    # Podman records addresses and namespaces here. Those of a killed run must not outlast it.
    mkdir -p /run/containers /run/netns
    mount -t tmpfs tmpfs /run/containers
    mount -t tmpfs tmpfs /run/netns
    ip link set lo up
}

container_tools() {
    local wanted=(buildah podman runc iptables ip readelf curl) tool missing=0
    for tool in "${wanted[@]}"; do
        command -v "$tool" >/dev/null || missing=1
    done
    [[ -x /usr/lib/podman/netavark && -x /usr/lib/podman/aardvark-dns ]] || missing=1
    ((missing)) || return 0
    apt_install buildah podman runc netavark aardvark-dns catatonit iptables iproute2 binutils curl >"$tools/apt.log" 2>&1 || return 1
    hash -r
}

# Avoids overlayfs and systemd cgroups, and sets low ulimits, so that this also works inside a container.
container_settings() {
    mkdir -p "$workdir/networks" "$workdir/volumes" "$workdir/tmp"
    cat >"$workdir/storage.conf" <<TOML
[storage]
driver = "vfs"
graphroot = "$workdir/storage"
runroot = "$workdir/run"
TOML
    cat >"$workdir/containers.conf" <<TOML
[containers]
default_ulimits = ["nofile=16384:16384", "nproc=4096:4096"]
log_driver = "k8s-file"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
tmp_dir = "$workdir/tmp"
volume_path = "$workdir/volumes"
[network]
network_backend = "netavark"
network_config_dir = "$workdir/networks"
TOML
    container_environment
}

container_environment() {
    export CONTAINERS_STORAGE_CONF="$workdir/storage.conf" CONTAINERS_CONF="$workdir/containers.conf"
}
