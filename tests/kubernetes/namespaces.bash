# Runs a function in namespaces and cgroups of its own, as a machine. Nothing in there can change a setting of the host or leave
# it. Sourced, never run.
# shellcheck shell=bash

# Prints the folder, the mount options and the own cgroup of each hierarchy.
hierarchies() {
    local controllers path
    while IFS=: read -r _ controllers path; do
        case "$controllers" in
            "") [[ ! -d /sys/fs/cgroup/unified ]] || echo "unified - $path" ;;
            name=*) echo "${controllers#name=} none,$controllers $path" ;;
            *) echo "$controllers $controllers $path" ;;
        esac
    done </proc/self/cgroup
}

has_cgroups_v1() {
    [[ -d /sys/fs/cgroup/memory ]]
}

# isolate CGROUP NETWORK FUNCTION ARGS...: replaces the shell. Killing it ends all processes inside. NETWORK is the file of a
# network namespace, or `new`.
isolate() {
    local cgroup="$1" network="$2" folder path parent file pid="$BASHPID" mounts
    shift 2
    mounts="$(hierarchies)"
    while read -r folder _ path; do
        parent="/sys/fs/cgroup/$folder$path"
        mkdir -p "$parent/$cgroup"
        if [[ "$folder" == cpuset ]]; then
            for file in cpuset.cpus cpuset.mems; do
                cat "$parent/$file" >"$parent/$cgroup/$file"
            done
        fi
        echo "$pid" >"$parent/$cgroup/cgroup.procs"
    done <<<"$mounts"
    local enter=(nsenter "--net=$network" unshare)
    [[ "$network" != new ]] || enter=(unshare --net)
    # The empty environment keeps proxies and the variables of the tests away.
    # shellcheck disable=SC2154 # `run` sets root and workdir
    exec env -i PATH="$PATH" HOME="$workdir" HIERARCHIES="$mounts" FLOTTE_WORKDIR="$workdir" \
        "${enter[@]}" --mount --pid --uts --ipc --cgroup --fork --kill-child --mount-proc \
        catatonit -- "$root/tests/kubernetes/inside" "$@"
}

# The first step inside `isolate`.
mount_own_system() {
    local folder options
    umount --recursive --lazy /sys
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    while read -r folder options _; do
        mkdir "/sys/fs/cgroup/$folder"
        if [[ "$folder" == unified ]]; then
            mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified
        else
            mount -t cgroup -o "$options" cgroup "/sys/fs/cgroup/$folder"
        fi
    done <<<"$HIERARCHIES"
    mount -t tmpfs tmpfs /run
    # Only the settings of the network belong to a namespace.
    mount --bind /proc/sys/net /proc/sys/net
    mount --rbind /proc/sys /proc/sys
    mount -o remount,bind,ro /proc/sys
    ip link set lo up
}

# replace_file PATH <CONTENT: only this mount namespace sees the new content.
replace_file() {
    local copy
    copy="$(mktemp /run/file.XXXXXX)"
    cat >"$copy"
    chmod 644 "$copy"
    mount --bind "$copy" "$1"
}

# remove_cgroups CGROUP: fails while processes are left in them.
remove_cgroups() {
    local folder path status=0
    while read -r folder _ path; do
        path="/sys/fs/cgroup/$folder$path/$1"
        [[ ! -d "$path" ]] || find "$path" -depth -type d -delete || status=1
    done < <(hierarchies)
    return "$status"
}
