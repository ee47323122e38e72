//! Finds out how much memory this process may use: the lowest of the machine's memory and the limits of its cgroups. Swap does
//! not count, because a node that swaps loses its lease.

use std::path::{Component, Path, PathBuf};
use std::sync::{LazyLock, PoisonError, RwLock};

/// The address space that a 32-bit process can fill.
const BYTES_MAX_32_BIT: u64 = 3 << 30;

/// The last measurement.
static FOUND: LazyLock<RwLock<Found>> =
    LazyLock::new(|| RwLock::new(lowest_limit(Path::new("/")).unwrap_or_default()));

/// The lowest limit, and the directory of its cgroup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Found {
    bytes: Option<u64>,
    /// Only for version 2, which charges socket buffers to the same limit.
    cgroup: Option<PathBuf>,
}

fn found() -> Found {
    FOUND.read().unwrap_or_else(PoisonError::into_inner).clone()
}

/// The bytes that this process may use, as last measured.
pub fn total() -> Option<u64> {
    Some(within_machine(found().bytes)).filter(|bytes| *bytes > 0)
}

/// The bytes that the machine can give to programs now, without swapping.
pub fn available() -> Option<u64> {
    let meminfo = read(Path::new("/proc/meminfo")).ok()?;
    value_of(&meminfo, "MemAvailable:").map(|kib| kib.saturating_mul(1_024))
}

/// The bytes of socket buffers that count towards the limit.
pub fn socket_bytes() -> u64 {
    socket_bytes_of(&found())
}

fn socket_bytes_of(found: &Found) -> u64 {
    let stat = found
        .cgroup
        .as_ref()
        .and_then(|dir| read(&dir.join("memory.stat")).ok());
    stat.and_then(|stat| value_of(&stat, "sock ")).unwrap_or(0)
}

/// Reads the limits again, because a running container can be resized.
pub fn measure_again() {
    // Without a free file descriptor, the limit of the cgroup would seem to be gone.
    if let Ok(found) = lowest_limit(Path::new("/")) {
        *FOUND.write().unwrap_or_else(PoisonError::into_inner) = found;
    }
}

/// Lowers a limit to the machine's memory. This needs no `/proc/meminfo`, which systemd's `ProcSubset=pid` hides.
fn within_machine(limit: Option<u64>) -> u64 {
    let info = rustix::system::sysinfo();
    // `totalram` has 32 bits on some platforms.
    let machine = u128::from(info.totalram) * u128::from(info.mem_unit);
    let machine = u64::try_from(machine).ok().filter(|bytes| *bytes > 0);
    let addressable = (usize::BITS == 32).then_some(BYTES_MAX_32_BIT);
    let known = [limit, machine, addressable].into_iter().flatten();
    known.min().unwrap_or(0)
}

/// The process has no free file descriptor.
#[derive(Debug)]
struct NoDescriptor;

/// The lowest limit in the files below `root`.
fn lowest_limit(root: &Path) -> Result<Found, NoDescriptor> {
    // LXC shows the limit of a container here.
    let meminfo = read(&root.join("proc/meminfo"))?;
    let machine = value_of(&meminfo, "MemTotal:").map(|kib| kib.saturating_mul(1_024));
    let mut limits = vec![(machine, None)];
    let cgroups = read(&root.join("proc/self/cgroup"))?;
    let mounts = read(&root.join("proc/self/mountinfo"))?;
    for (mount, unnamed, own) in mounts.lines().filter_map(|line| own_cgroup(line, &cgroups)) {
        let mount = root.join(mount.trim_start_matches('/'));
        let own = match unnamed {
            0 => own,
            levels => find_below(&mount, Path::new(""), levels, &own)?.unwrap_or_default(),
        };
        for cgroup in own.ancestors() {
            let dir = mount.join(cgroup);
            // Version 2 stalls a process above `memory.high`. "max" is no number, and so no limit.
            let limit = |file: &str| Ok(read(&dir.join(file))?.trim().parse().ok());
            for file in ["memory.max", "memory.high"] {
                limits.push((limit(file)?, Some(dir.clone())));
            }
            limits.push((limit("memory.limit_in_bytes")?, None));
            // Version 1 also tells the limits of the ancestors that a container does not see.
            let stat = read(&dir.join("memory.stat"))?;
            limits.push((value_of(&stat, "hierarchical_memory_limit"), None));
        }
    }
    let known = limits.into_iter().filter(|(bytes, _)| bytes.is_some());
    let (bytes, cgroup) = known.min_by_key(|(bytes, _)| *bytes).unwrap_or_default();
    Ok(Found { bytes, cgroup })
}

/// Finds the cgroup of this process below `mount`. Its path is `from`, then `levels` unknown names, then `own`.
fn find_below(
    mount: &Path,
    from: &Path,
    levels: usize,
    own: &Path,
) -> Result<Option<PathBuf>, NoDescriptor> {
    if levels == 0 {
        let (path, pid) = (from.join(own), std::process::id().to_string());
        let members = read(&mount.join(&path).join("cgroup.procs"))?;
        return Ok(members.lines().any(|one| one == pid).then_some(path));
    }
    let entries = std::fs::read_dir(mount.join(from))
        .into_iter()
        .flatten()
        .flatten();
    for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        if let Some(found) = find_below(mount, &from.join(entry.file_name()), levels - 1, own)? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// If a line of `mountinfo` mounts memory cgroups, returns the mount point and the path of the process's cgroup below it. That
/// path begins with a number of unknown names if the mount is above the cgroup namespace: its root is then `/..`.
fn own_cgroup<'a>(line: &'a str, cgroups: &str) -> Option<(&'a str, usize, PathBuf)> {
    let (mount, filesystem) = line.split_once(" - ")?;
    let mut fields = mount.split(' ').skip(3);
    let (mounted, point) = (fields.next()?, fields.next()?);
    let lists = |list: &str, word: &str| list.split(',').any(|one| one == word);
    let mut fields = filesystem.split(' ');
    let controller = match (fields.next()?, fields.nth(1)?) {
        ("cgroup2", _) => "",
        ("cgroup", options) if lists(options, "memory") => "memory",
        _ => return None,
    };
    let own = cgroups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        lists(controllers, controller).then_some(Path::new(path))
    })?;
    let is_parent = |part: &Component<'_>| *part == Component::ParentDir;
    let levels_up = |path: &Path| path.components().filter(is_parent).count();
    if let Some(unnamed @ 1..) = levels_up(Path::new(mounted)).checked_sub(levels_up(own)) {
        let names = own
            .components()
            .filter(|part| matches!(part, Component::Normal(_)));
        return Some((point, unnamed, names.collect()));
    }
    // A container may name its cgroup differently from the mount. The mount point is then its cgroup.
    let below = own.strip_prefix(mounted).unwrap_or(Path::new(""));
    (levels_up(below) == 0).then(|| (point, 0, below.to_owned()))
}

/// The number after `key` at the start of a line.
fn value_of(text: &str, key: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}

/// A file that is missing or hidden counts as empty.
fn read(path: &Path) -> Result<String, NoDescriptor> {
    use rustix::io::Errno;
    match std::fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::MFILE | Errno::NFILE) => Err(NoDescriptor),
            _ => Ok(String::new()),
        },
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const MEMINFO: (&str, &str) = ("proc/meminfo", "MemTotal:   1000 kB\nMemFree: 5 kB\n");
    const V2: (&str, &str) = (
        "proc/self/mountinfo",
        "1 0 8:1 / / rw - ext4 /dev/a rw\n2 1 0:2 / /cg rw shared:9 - cgroup2 cgroup2 rw\n",
    );

    fn lowest(files: &[(&str, &str)]) -> Option<u64> {
        with_sockets(files).0
    }

    fn with_sockets(files: &[(&str, &str)]) -> (Option<u64>, u64) {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let found = lowest_limit(root.path()).unwrap();
        (found.bytes, socket_bytes_of(&found))
    }

    #[test]
    fn socket_buffers_count_only_towards_the_limit_of_a_cgroup() {
        let files = [
            MEMINFO,
            V2,
            ("proc/self/cgroup", "0::/a\n"),
            ("cg/a/memory.stat", "anon 1\nsock_throttled 2\nsock 300\n"),
            ("cg/a/memory.max", "900\n"),
        ];
        assert_eq!(with_sockets(&files), (Some(900), 300));
        assert_eq!(with_sockets(&files[..4]), (Some(1_024_000), 0));
    }

    #[test]
    fn without_a_limit_the_machine_counts() {
        assert_eq!(lowest(&[]), None);
        let own = ("proc/self/cgroup", "0::/a\n");
        let unlimited = ("cg/a/memory.max", "max\n");
        assert_eq!(lowest(&[MEMINFO, V2, own, unlimited]), Some(1_024_000));
        assert!(within_machine(None) > 1 << 20);
        assert_eq!(within_machine(Some(7)), 7);
    }

    #[test]
    fn the_lowest_ancestor_counts_and_no_sibling() {
        let files = [
            V2,
            ("proc/self/cgroup", "1:name=systemd:/x\n0::/a/b:c\n"),
            ("cg/a/b:c/memory.max", "900\n"),
            ("cg/a/memory.high", "800\n"),
            ("cg/x/memory.max", "1\n"),
        ];
        assert_eq!(lowest(&files), Some(800));
        assert_eq!(lowest(&files[..3]), Some(900));
    }

    #[test]
    fn in_a_cgroup_namespace_the_mount_point_has_the_limit() {
        let limit = ("cg/memory.max", "700\n");
        let (inside, outside) = ("0::/\n", "0::/../other\n");
        let of = |own| lowest(&[MEMINFO, V2, ("proc/self/cgroup", own), limit]);
        assert_eq!((of(inside), of(outside)), (Some(700), Some(1_024_000)));
    }

    #[test]
    fn a_mount_above_the_cgroup_namespace_is_searched_for_this_process() {
        let pid = format!("1\n{}\n", std::process::id());
        let files = [
            (
                "proc/self/mountinfo",
                "2 1 0:2 /../.. /cg rw - cgroup2 cgroup2 rw\n",
            ),
            ("proc/self/cgroup", "0::/c\n"),
            ("cg/a/other/c/cgroup.procs", "1\n"),
            ("cg/a/other/memory.max", "1\n"),
            ("cg/a/own/c/cgroup.procs", &pid),
            ("cg/a/own/memory.max", "400\n"),
        ];
        assert_eq!(lowest(&files), Some(400));
    }

    #[test]
    fn a_container_of_version_1_mounts_only_its_own_cgroup() {
        let mounts = "2 1 0:2 /pod/c /cg/cpu ro - cgroup cgroup rw,cpu\n\
                      3 1 0:3 /pod/c /cg/memory ro - cgroup cgroup rw,memory\n";
        let files = [
            ("proc/self/mountinfo", mounts),
            ("proc/self/cgroup", "5:cpu:/\n4:memory:/pod/c/d\n0::/\n"),
            ("cg/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("cg/memory/d/memory.limit_in_bytes", "600\n"),
            ("cg/memory/memory.stat", "hierarchical_memory_limit 500\n"),
        ];
        assert_eq!(lowest(&files[..4]), Some(600));
        assert_eq!(lowest(&files), Some(500));
    }
}
