# What the stages of tests/run need from outside of this tree: commands of the machine's packages, packages of Python, and the
# node itself. Each stage asks for what it calls, so that it runs alone and on a fresh machine, too. Where something cannot be
# installed, it stays missing: the tests that call it are counted skips. Sourced, never run.
# shellcheck shell=bash

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
target="$(cd "$root" && realpath -m "${CARGO_TARGET_DIR:-target}")"

# build_node: sets FLOTTE_BIN to the node under test: the one that the caller names, or the debug build of this tree.
build_node() {
    [[ -z "${FLOTTE_BIN:-}" ]] || return 0
    cargo build --locked --package flotte --bin flotte
    export FLOTTE_BIN="$target/debug/flotte"
}

# apt_install PACKAGE...: installs packages of Debian and its relatives. The lists of packages are fetched only when the first
# try fails: a fresh machine has none, or old ones.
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

# need COMMAND...: installs the packages of those that are missing, and fails where one of them still is.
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
        # It brings the headers of C, too.
        cc | c++) echo g++ ;;
        certutil | pk12util) echo libnss3-tools ;;
        ip | tc) echo iproute2 ;;
        mkfs.ext4) echo e2fsprogs ;;
        mosquitto_*) echo mosquitto-clients ;;
        nft) echo nftables ;;
        node) echo nodejs ;;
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
    # Debian has the module that makes them in a package of its own.
    python3 -c 'import ensurepip, venv' 2>/dev/null || apt_install python3 python3-venv || return 1
    python3 -m venv "$venv" || return 1
    timeout 240 "$venv/bin/pip" install --quiet "${@:2}" || return 1
    echo "$wanted" >"$venv/wanted"
}
