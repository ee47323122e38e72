//! Machine faults: a wall clock that jumps, and a disk that is slow or fails. `preload.c` injects them inside the process.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use crate::{Launch, retries};
use tempfile::TempDir;

/// The fault settings of one node, in the layout of `UPSET_FILE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upset {
    clock_off_ns: i64,
    sync_takes_us: i64,
    sync_fails: i64,
    suspended_ns: i64,
}

impl Upset {
    pub const NONE: Self = Self {
        clock_off_ns: 0,
        sync_takes_us: 0,
        sync_fails: 0,
        suspended_ns: 0,
    };

    /// Each sync fails with EIO.
    pub const FAILING_DISK: Self = Self {
        sync_fails: 1,
        ..Self::NONE
    };

    /// Shifts the wall clock by `seconds`.
    pub fn clock(seconds: i64) -> Self {
        Self {
            clock_off_ns: seconds * 1_000_000_000,
            ..Self::NONE
        }
    }

    /// Delays each sync by `takes`.
    pub fn slow_disk(takes: Duration) -> Self {
        Self {
            sync_takes_us: i64::try_from(takes.as_micros()).expect("not that slow"),
            ..Self::NONE
        }
    }

    /// The monotonic clock has missed this time, as on a suspended machine. Set it while the node is paused for that long.
    pub fn suspended(time: Duration) -> Self {
        Self {
            suspended_ns: i64::try_from(time.as_nanos()).expect("not that long"),
            ..Self::NONE
        }
    }

    fn bytes(self) -> Vec<u8> {
        let numbers = [
            self.clock_off_ns,
            self.sync_takes_us,
            self.sync_fails,
            self.suspended_ns,
        ];
        numbers.map(i64::to_ne_bytes).concat()
    }
}

/// The preload library and the settings file of each node.
pub struct Upsets {
    dir: TempDir,
    library: PathBuf,
}

impl Default for Upsets {
    fn default() -> Self {
        Self::new()
    }
}

impl Upsets {
    /// Builds the library with the compiler that links Rust programs.
    pub fn new() -> Self {
        let dir = TempDir::new().expect("a directory");
        let library = dir.path().join("preload.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/kit/faults/preload.c");
        let built = Command::new("cc")
            .args([
                "-shared", "-fPIC", "-O1", "-Wall", "-Wextra", "-Werror", "-o",
            ])
            .arg(&library)
            .arg(source)
            .status();
        assert!(
            built.as_ref().is_ok_and(|status| status.success()),
            "cc {source}: {built:?}"
        );
        Self { dir, library }
    }

    /// Makes a node preload the library, with no fault active.
    pub fn load(&self, node: u8, launch: Launch) -> Launch {
        let mut file = File::create(self.file(node)).expect("a file");
        file.write_all(&Upset::NONE.bytes()).expect("written");
        launch
            .env("LD_PRELOAD", self.library.display())
            .env("UPSET_FILE", self.file(node).display())
    }

    /// Changes a node's fault settings, with immediate effect.
    pub fn set(&self, node: u8, upset: Upset) {
        retries::fault_injected();
        let file = File::options().write(true).open(self.file(node));
        let written = file.and_then(|file| file.write_all_at(&upset.bytes(), 0));
        written.expect("written");
    }

    fn file(&self, node: u8) -> PathBuf {
        self.dir.path().join(format!("n{node}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of `date`, in seconds since the epoch.
    fn date(upsets: &Upsets) -> i64 {
        let output = Command::new("date")
            .arg("+%s")
            .env("LD_PRELOAD", &upsets.library)
            .env("UPSET_FILE", upsets.file(1))
            .output()
            .expect("date runs");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.trim().parse().expect("a number")
    }

    #[test]
    fn clock_offset_shifts_the_time_of_a_process() {
        let upsets = Upsets::new();
        let _ = upsets.load(1, Launch::new("n1"));
        let right = date(&upsets);
        upsets.set(1, Upset::clock(3_600));
        assert!((3_600..3_630).contains(&(date(&upsets) - right)));
    }

    #[test]
    fn slow_disk_delays_a_sync() {
        let upsets = Upsets::new();
        let _ = upsets.load(1, Launch::new("n1"));
        upsets.set(1, Upset::slow_disk(Duration::from_millis(300)));
        let begin = std::time::Instant::now();
        let status = Command::new("sync")
            .arg(upsets.file(1))
            .env("LD_PRELOAD", &upsets.library)
            .env("UPSET_FILE", upsets.file(1))
            .status();
        assert!(status.is_ok_and(|status| status.success()));
        assert!(begin.elapsed() >= Duration::from_millis(300));
    }
}
