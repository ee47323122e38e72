//! A memory cgroup below that of the test, in which a node runs as in a container. No other cgroup is changed.

use std::path::PathBuf;

use crate::broker::Launch;
use crate::run::fresh;

/// A cgroup with a memory limit. Drop its nodes first: only an empty cgroup can be removed.
pub struct Cgroup(PathBuf);

impl Cgroup {
    /// The error says why this machine allows no such cgroup.
    pub fn with_memory(bytes: u64) -> Result<Cgroup, String> {
        let own = std::fs::read_to_string("/proc/self/cgroup").map_err(|e| e.to_string())?;
        let path = |marker| {
            own.lines()
                .find_map(|line| Some(line.split_once(marker)?.1))
        };
        let (parent, file) = match (path(":memory:"), path("0::")) {
            (Some(path), _) => (format!("memory{path}"), "memory.limit_in_bytes"),
            (None, Some(path)) => (path.to_owned(), "memory.max"),
            (None, None) => return Err("there are no memory cgroups".into()),
        };
        let name = fresh(&format!("flotte-test-{}", std::process::id()));
        let dir = PathBuf::from(format!("/sys/fs/cgroup/{parent}/{name}"));
        std::fs::create_dir(&dir).map_err(|e| format!("cannot make a cgroup: {e}"))?;
        let cgroup = Cgroup(dir);
        std::fs::write(cgroup.0.join(file), bytes.to_string())
            .map_err(|e| format!("cannot limit the memory of a cgroup: {e}"))?;
        Ok(cgroup)
    }

    /// Runs the node in this cgroup, also after a restart.
    pub fn hold(&self, launch: Launch) -> Launch {
        let procs = self.0.join("cgroup.procs");
        launch.after_shell(&format!("echo $$ >'{}' || exit", procs.display()))
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir(&self.0);
    }
}
