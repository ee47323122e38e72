//! The times of the last starts, so that a node can tell that it restarts again and again. Nothing depends on this file: it is not
//! synced, and a node starts without it.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

const FILE: &str = "state/starts";
const KEPT: usize = 4;
const FILE_BYTES_MAX: u64 = 128;

/// Adds a start, and returns the last ones, oldest first.
pub(crate) fn add(dir: &Path, now_ms: u64) -> Vec<u64> {
    let path = dir.join(FILE);
    let text = File::open(&path).and_then(|file| io::read_to_string(file.take(FILE_BYTES_MAX)));
    let mut starts: Vec<u64> = text
        .unwrap_or_default()
        .lines()
        .flat_map(str::parse)
        .collect();
    // The clock may have been set back.
    starts.retain(|start| *start <= now_ms);
    starts.push(now_ms);
    starts.drain(..starts.len().saturating_sub(KEPT));
    let text = String::from_iter(starts.iter().map(|start| format!("{start}\n")));
    let file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&path);
    if let Err(error) = file.and_then(|mut file| file.write_all(text.as_bytes())) {
        tracing::debug!(%error, "the time of this start is not saved");
    }
    starts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_four_starts_are_kept_also_after_damage() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("state")).unwrap();
        fs::write(dir.path().join(FILE), "x\n900\n1\n").unwrap();
        assert_eq!(add(dir.path(), 2), [1, 2]);
        for now_ms in 3..6 {
            add(dir.path(), now_ms);
        }
        assert_eq!(add(dir.path(), 6), [3, 4, 5, 6]);
    }
}
