# Provides the dependencies of the stages of tests/run: system commands, Python and npm packages, and the node binary.
# Each stage requests its own dependencies, so it can run alone on a fresh machine. If a tool cannot be installed,
# the tests that need it count as skips. Sourced, never run.
# shellcheck shell=bash

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)"
target="$(cd "$root" && realpath -m "${CARGO_TARGET_DIR:-target}")"
# Cargo's description of what `build` has built, one JSON object a line.
artifacts="${FLOTTE_RUN_DIR:-$target/tests}/artifacts.json"
# With these commands, fault runs also cut links and power.
# shellcheck disable=SC2034 # for the scripts that source this file
fault_tools=(ip nft tc git mkfs.ext4 xfs_io)

# Builds the node and all tests. Every script makes this one selection: another one would enable other features, and cargo would
# build again.
build() {
    local status=0 output="$artifacts.$BASHPID" built="${FLOTTE_RUN_DIR:+$FLOTTE_RUN_DIR/state/built}"
    # One run of tests/run calls cargo once, so that its stages do not wait for each other at cargo's lock.
    [[ ! -f "$built" ]] || return 0
    mkdir -p "${artifacts%/*}"
    local is_first=
    [[ -e "$target/debug/flotte" ]] || is_first=1
    (cd "$root" && env IS_FIRST_BUILD="$is_first" OUTER_RUSTC_WRAPPER="${RUSTC_WRAPPER:-}" RUSTC_WRAPPER="$root/tests/runner/rustc" \
        cargo build --locked --workspace --bins --tests --message-format json-render-diagnostics) >"$output" || status=$?
    mv "$output" "$artifacts"
    [[ -z "$built" || "$status" != 0 ]] || touch "$built"
    return "$status"
}

# build_node: unless FLOTTE_BIN is already set, builds the debug binary and sets FLOTTE_BIN to it.
build_node() {
    [[ -z "${FLOTTE_BIN:-}" ]] || return 0
    build
    export FLOTTE_BIN="$target/debug/flotte"
}

# Stages run side by side, and apt-get waits for only one of its locks. Any file that all stages know can serve as their lock.
apt_lock="$root/tests/tools.bash"

# apt_install PACKAGE...: installs Debian packages. If the first attempt fails, updates the package lists and retries:
# on a fresh machine they are missing or stale.
apt_install() {
    command -v apt-get >/dev/null && ((EUID == 0)) || return 1
    # The machine itself may be installing something.
    local install=(flock "$apt_lock" timeout 300 apt-get --quiet --quiet --option DPkg::Lock::Timeout=120 install --yes --no-install-recommends)
    DEBIAN_FRONTEND=noninteractive "${install[@]}" "$@" ||
        { apt_lists && DEBIAN_FRONTEND=noninteractive "${install[@]}" "$@"; }
}

apt_lists() {
    flock "$apt_lock" timeout 120 apt-get --quiet --quiet update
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

# Daemons are in folders that the PATH of some users leaves out. A library is named by one of its headers.
has() {
    [[ "$1" != *.h || ! -f "/usr/include/$1" ]] || return 0
    PATH="$PATH:/usr/sbin:/sbin$(printf :%s /usr/lib/postgresql/*/bin)" command -v "$1" >/dev/null
}

# The Debian package of a command, where their names differ.
package_of() {
    case "$1" in
        # g++ also installs the C headers.
        cc | c++) echo g++ ;;
        certutil | pk12util) echo libnss3-tools ;;
        go) echo golang-go ;;
        influxd) echo influxdb ;;
        ip | ss | tc) echo iproute2 ;;
        java) echo default-jre-headless ;;
        mbedtls/*) echo libmbedtls-dev ;;
        mkfs.ext4) echo e2fsprogs ;;
        mosquitto_*) echo mosquitto-clients ;;
        mvn) echo maven ;;
        nft) echo nftables ;;
        nginx) echo nginx-light ;;
        node) echo nodejs ;;
        postgres | psql) echo postgresql ;;
        readelf) echo binutils ;;
        script) echo bsdutils ;;
        systemd-analyze) echo systemd ;;
        xfs_io) echo xfsprogs ;;
        xz) echo xz-utils ;;
        *) echo "$1" ;;
    esac
}

# python_packages VENV PACKAGE...: a virtual environment with these packages, made once for each set of versions.
# Stages that run side by side may share an environment, so the second one waits for the first.
python_packages() {
    mkdir -p "${1%/*}"
    { flock 7 && make_venv "$@"; } 7>"$1.lock"
}

make_venv() {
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
    local folder="$1" wanted="${*:2}"
    need node npm || return 1
    [[ "$(cat "$folder/wanted" 2>/dev/null)" != "$wanted" ]] || return 0
    mkdir -p "$folder"
    timeout 240 npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$folder" "${@:2}" || return 1
    echo "$wanted" >"$folder/wanted"
}
