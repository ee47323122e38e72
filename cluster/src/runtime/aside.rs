//! Measures the files in the data directory that no replica uses. They count as the node's space when it compares itself with others.

use std::fs::{self, DirEntry};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Instant;

use flotte_cluster_base::task::long_step;

/// The node knows the sizes of these folders.
const MEASURED: [&str; 4] = ["journal", "snapshots", "payloads", "state"];
/// A folder may have very many files. So the pause between two visits is this many times as long as a visit.
const PAUSE_FACTOR: u32 = 50;

#[derive(Debug, Default)]
pub struct AsideFiles {
    /// The size of all other folders, and the earliest time of their next visit.
    folders: Option<(u64, Instant)>,
}

impl AsideFiles {
    /// Files that cannot be read count as empty.
    pub fn measure(&mut self, dir: &Path) -> u64 {
        let (folders, files): (Vec<DirEntry>, Vec<DirEntry>) = entries(dir)
            .filter(|entry| MEASURED.iter().all(|name| entry.file_name() != *name))
            .partition(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let began = Instant::now();
        self.folders.take_if(|(_, due)| *due <= began);
        if self.folders.is_none() && !folders.is_empty() {
            let bytes = long_step(|| folders.iter().map(bytes_of).sum());
            self.folders = Some((bytes, began + began.elapsed() * PAUSE_FACTOR));
        }
        files.iter().map(bytes_of).sum::<u64>() + self.folders.map_or(0, |(bytes, _)| bytes)
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// It follows no link.
fn bytes_of(entry: &DirEntry) -> u64 {
    match entry.metadata() {
        Ok(folder) if folder.is_dir() => entries(&entry.path()).map(|one| bytes_of(&one)).sum(),
        Ok(file) => file.blocks() * 512,
        Err(_) => 0,
    }
}
