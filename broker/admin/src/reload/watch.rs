//! Decides when changed files are reloaded. It polls their metadata, which also works for network file systems, and for the links
//! that Kubernetes swaps when a Secret changes.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub const POLL_EVERY: Duration = Duration::from_millis(500);
/// A change counts once all files of a part have been still for this long. A certificate and its key then change together.
const STILL: Duration = Duration::from_secs(2);
/// A failed reload is repeated, because its cause may pass: a certificate that is not valid yet, or a lack of file descriptors.
const RETRY: Duration = Duration::from_secs(15);
/// A larger file is not read to see whether it is blank.
const BLANK_BYTES_MAX: u64 = 64 << 10;

/// Device, inode, length and change time of each file, or `None` for a missing file.
type Version = Vec<Option<(u64, u64, u64, i64, i64)>>;

/// The files of one part.
pub struct WatchedFiles {
    paths: Vec<PathBuf>,
    seen: Version,
    due: Option<Instant>,
}

impl WatchedFiles {
    /// Call it before the files are read for the first time.
    pub fn new<'a>(paths: impl IntoIterator<Item = &'a Option<PathBuf>>) -> Self {
        // A pipe cannot be read twice.
        let paths = paths.into_iter().flatten().filter(|path| path.is_file());
        let paths: Vec<PathBuf> = paths.cloned().collect();
        WatchedFiles {
            seen: version(&paths),
            due: None,
            paths,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    /// Tells whether the files must be reloaded now.
    pub fn poll(&mut self, now: Instant) -> bool {
        let current = version(&self.paths);
        if current != self.seen {
            (self.seen, self.due) = (current, Some(now + STILL));
        }
        self.due.is_some_and(|due| due <= now)
    }

    /// Call it once the files were read after a [`Self::poll`].
    pub fn handle_done(&mut self) {
        self.due = None;
    }

    /// Call it before the files are read on an operator's request.
    pub fn handle_reading(&mut self) {
        (self.seen, self.due) = (version(&self.paths), None);
    }

    pub fn handle_failure(&mut self, now: Instant) {
        self.due = Some(now + RETRY);
    }

    /// A file with nothing but white space is probably being written, or its writer has failed, as in `echo "$UNSET" >file`.
    pub fn empty_file(&self) -> Option<&PathBuf> {
        self.paths.iter().find(|path| is_blank(path))
    }
}

fn is_blank(path: &Path) -> bool {
    let is_small = path
        .metadata()
        .is_ok_and(|file| file.len() <= BLANK_BYTES_MAX);
    let is_space = |one: char| one.is_whitespace() || one == '\u{feff}';
    is_small && std::fs::read_to_string(path).is_ok_and(|text| text.chars().all(is_space))
}

fn version(paths: &[PathBuf]) -> Version {
    let of = |path: &PathBuf| {
        let file = path.metadata().ok()?;
        Some((
            file.dev(),
            file.ino(),
            file.len(),
            file.ctime(),
            file.ctime_nsec(),
        ))
    };
    paths.iter().map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_counts_once_all_files_have_been_still_and_a_failure_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            Some(dir.path().join(name))
        };
        let mut files = WatchedFiles::new(&[write("cert", "a"), write("key", "a"), None]);
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert!(!files.poll(at(10)));
        write("cert", "bb");
        assert!(!files.poll(at(11)));
        write("key", "bb");
        assert_eq!(
            [12, 13, 14].map(|s| files.poll(at(s))),
            [false, false, true]
        );
        files.handle_reading();
        assert!(!files.poll(at(20)));
        files.handle_failure(at(20));
        assert_eq!([34, 35].map(|s| files.poll(at(s))), [false, true]);
    }
}
