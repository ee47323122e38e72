//! Measures the files in the data directory that no replica uses. They count as the node's space when it compares itself with others.

use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;

/// The node knows the sizes of these folders.
const MEASURED: [&str; 4] = ["journal", "snapshots", "payloads", "state"];
/// A folder may have very many files. So the pause between two visits is this many times as long as a visit.
const PAUSE_FACTOR: u32 = 50;
/// The check of the disk waits this long for a visit, and then uses the result of the previous one.
const WAIT_MAX: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub struct AsideFiles {
    bytes: u64,
    /// The free space at the last visit. While that stays about the same, so do the files.
    free: Option<u64>,
    due: Option<Instant>,
    visit: Option<JoinHandle<(u64, Duration)>>,
}

impl AsideFiles {
    /// Files that cannot be read count as empty.
    pub async fn measure(&mut self, dir: &Path, free: u64) -> u64 {
        let has_changed = self
            .free
            .is_none_or(|before| before.abs_diff(free) > free / 64);
        if has_changed && self.visit.is_none() && self.due.is_none_or(|due| due <= Instant::now()) {
            let dir = dir.to_owned();
            self.free = Some(free);
            self.visit = Some(spawn_blocking(move || {
                let began = Instant::now();
                (bytes_aside(&dir), began.elapsed())
            }));
        }
        if let Some(visit) = &mut self.visit
            && let Ok(result) = timeout(WAIT_MAX, visit).await
        {
            let (bytes, took) = result.unwrap_or_default();
            (self.bytes, self.due, self.visit) =
                (bytes, Some(Instant::now() + took * PAUSE_FACTOR), None);
        }
        self.bytes
    }
}

fn bytes_aside(dir: &Path) -> u64 {
    let device = fs::metadata(dir).map_or(0, |dir| dir.dev());
    let others =
        entries(dir).filter(|entry| MEASURED.iter().all(|name| entry.file_name() != *name));
    others.map(|entry| bytes_of(&entry, device)).sum()
}

fn entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// It follows no symbolic link, and enters no other volume. The names of one file share its size.
fn bytes_of(entry: &DirEntry, device: u64) -> u64 {
    match entry.metadata().ok().filter(|found| found.dev() == device) {
        Some(folder) if folder.is_dir() => entries(&entry.path())
            .map(|one| bytes_of(&one, device))
            .sum(),
        Some(file) => file.blocks() * 512 / file.nlink().max(1),
        None => 0,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_file_counts_once_unless_a_replica_uses_it() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        for (folder, file) in [("left-1", "left-1/data"), ("journal", "journal/data")] {
            fs::create_dir(path(folder)).unwrap();
            fs::write(path(file), vec![1; 1 << 20]).unwrap();
            fs::File::open(path(file)).unwrap().sync_all().unwrap();
        }
        let before = bytes_aside(dir.path());
        fs::hard_link(path("left-1/data"), path("link")).unwrap();
        assert_eq!(bytes_aside(dir.path()), before);
        fs::remove_file(path("link")).unwrap();
        fs::remove_dir_all(path("left-1")).unwrap();
        assert!(before > 0 && bytes_aside(dir.path()) == 0);
    }
}
