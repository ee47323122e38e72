# Facts about a binary and its sources, for deploy/packages/build and deploy/image/build. Sourced, never run.
# shellcheck shell=bash

root="$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)"

# fail TEXT [EXIT_CODE]
fail() {
    echo "$0: $1" >&2
    exit "${2:-1}"
}

# arch_of FILE: prints amd64, arm64 or armhf. Fails unless FILE is a static binary for one of them.
arch_of() {
    local headers
    [[ -f "$1" ]] || fail "there is no file '$1'"
    headers="$(LC_ALL=C readelf --file-header --program-headers --wide "$1" 2>/dev/null)" || fail "'$1' is no ELF file"
    # In an image, a dynamic binary fails to start with a misleading "no such file".
    [[ "$headers" != *INTERP* ]] || fail "'$1' is not static: build it with deploy/packages/build"
    case "$headers" in
        *X86-64*) echo amd64 ;;
        *AArch64*) echo arm64 ;;
        *Machine:*" ARM"*"hard-float ABI"*) echo armhf ;;
        *) fail "'$1' is not for amd64, arm64 or armhf" ;;
    esac
}

source_version() {
    sed -n 's/^version = "\([^"]*\)".*/\1/p' "$root/Cargo.toml"
}

source_commit() {
    git -C "$root" rev-parse HEAD 2>/dev/null || echo unknown
}

# The time of the commit. With it, the same binary always gives the same package or image.
source_time() {
    echo "${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct 2>/dev/null || stat --format=%Y "$root/Cargo.toml")}"
}
