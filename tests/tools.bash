# Provides the dependencies of the stages of tests/run: system commands, Python and npm packages, and the node binary.
# Each stage requests its own dependencies, so it can run alone on a fresh machine. If a tool cannot be installed,
# the tests that need it count as skips. Sourced, never run.
# shellcheck shell=bash

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
target="$(cd "$root" && realpath -m "${CARGO_TARGET_DIR:-target}")"
node_build=(--locked --package flotte --bin flotte --config "$root/tests/node.toml")

# build_node: unless FLOTTE_BIN is already set, builds the debug binary and sets FLOTTE_BIN to it.
build_node() {
    [[ -z "${FLOTTE_BIN:-}" ]] || return 0
    cargo build "${node_build[@]}"
    export FLOTTE_BIN="$target/debug/flotte"
}

# apt_install PACKAGE...: installs Debian packages. If the first attempt fails, updates the package lists and retries:
# on a fresh machine they are missing or stale.
apt_install() {
    command -v apt-get >/dev/null && ((EUID == 0)) || return 1
    # Another stage, or the machine itself, may be installing something.
    local install=(timeout 300 apt-get --quiet --quiet --option DPkg::Lock::Timeout=120 install --yes --no-install-recommends)
    DEBIAN_FRONTEND=noninteractive "${install[@]}" "$@" ||
        { apt_lists && DEBIAN_FRONTEND=noninteractive "${install[@]}" "$@"; }
}

apt_lists() {
    timeout 120 apt-get --quiet --quiet update
}

# need COMMAND...: installs the missing commands. Fails if one is still missing afterwards.
need() {
    local command absent=() packages=()
    for command; do
        has "$command" || absent+=("$command")
    done
    ((${#absent[@]})) || return 0
    for command in "${absent[@]}"; do
        packages+=("$(package_of "$command")")
    done
    apt_install "${packages[@]}" || return 1
    hash -r
    for command in "${absent[@]}"; do
        has "$command" || return 1
    done
}

# Daemons are in folders that the PATH of some users leaves out.
has() {
    PATH="$PATH:/usr/sbin:/sbin" command -v "$1" >/dev/null
}

# The Debian package of a command, where their names differ.
package_of() {
    case "$1" in
        # g++ also installs the C headers.
        cc | c++) echo g++ ;;
        certutil | pk12util) echo libnss3-tools ;;
        ip | tc) echo iproute2 ;;
        mkfs.ext4) echo e2fsprogs ;;
        mosquitto_*) echo mosquitto-clients ;;
        nft) echo nftables ;;
        node) echo nodejs ;;
        readelf) echo binutils ;;
        systemd-analyze) echo systemd ;;
        xfs_io) echo xfsprogs ;;
        xz) echo xz-utils ;;
        *) echo "$1" ;;
    esac
}

# python_packages VENV PACKAGE...: a virtual environment with these packages, made once for each set of versions.
python_packages() {
    local venv="$1" wanted="${*:2}"
    [[ "$(cat "$venv/wanted" 2>/dev/null)" != "$wanted" ]] || return 0
    rm -rf "$venv"
    # Debian ships venv support in a separate package.
    python3 -c 'import ensurepip, venv' 2>/dev/null || apt_install python3 python3-venv || return 1
    python3 -m venv "$venv" || return 1
    timeout 240 "$venv/bin/pip" install --quiet "${@:2}" || return 1
    echo "$wanted" >"$venv/wanted"
}

# node_packages FOLDER PACKAGE...: a folder with these npm packages, made once for each set of versions.
node_packages() {
    local folder="$1" mark="$1/${*:2}"
    need node npm || return 1
    [[ ! -f "$mark" ]] || return 0
    mkdir -p "$folder"
    timeout 240 npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$folder" "${@:2}" || return 1
    touch "$mark"
}
