//! Finds damage in the snapshots of a running node. A damaged snapshot is not sent, and one of the same index may replace it.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotte_cluster_process::descriptors::retry_on_shortage;
use flotte_cluster_process::scrub::{bypass_cache, is_transient, paced};

use super::file::is_whole;
use super::{GroupSnapshots, SnapshotError, SnapshotFile, Stored, index_of};

impl GroupSnapshots {
    /// Reads the newest snapshot at a limited rate, and returns its bytes. An error names new damage. Blocks.
    pub fn scrub(&self) -> Result<u64, SnapshotError> {
        let Some(Stored { meta, file }) = self.current().filter(|one| !one.file.is_damaged())
        else {
            return Ok(0);
        };
        // A start opens the file by its name. It may have been replaced or deleted.
        let path = self.path(index_of(&meta));
        let checked = retry_on_shortage(|| File::open(&path)).and_then(|named| {
            bypass_cache(&named, file.size);
            let read =
                |buffer: &mut [u8], at| paced(buffer.len(), || named.read_exact_at(buffer, at));
            Ok(named.metadata()?.len() == file.size && is_whole(file.size, read)?)
        });
        let error = match checked {
            Ok(true) => return Ok(file.size),
            Ok(false) => SnapshotError::Corrupt {
                path,
                reason: "checksum mismatch",
            },
            Err(error) if is_transient(&error) => return Ok(0),
            Err(source) => SnapshotError::Io { path, source },
        };
        let is_newest = self
            .current()
            .is_some_and(|now| Arc::ptr_eq(&now.file.shared, &file.shared));
        if is_newest && self.dir.groups.lock().contains(&self.group) && file.set_damaged() {
            return Err(error);
        }
        Ok(0)
    }

    /// Whether the newest snapshot is known to be damaged. `None` while it is being replaced, so this never waits for the disk.
    pub fn is_damaged(&self) -> Option<bool> {
        let current = self.current.try_lock()?;
        Some(current.as_ref().is_some_and(|one| one.file.is_damaged()))
    }
}

impl SnapshotFile {
    pub(super) fn is_damaged(&self) -> bool {
        self.shared.is_damaged.load(Ordering::Relaxed)
    }

    /// Reads the open file at full speed. Returns whether it has new damage. Blocks.
    pub(super) fn find_damage(&self) -> bool {
        let read = |buffer: &mut [u8], at| self.shared.file.read_exact_at(buffer, at);
        !is_whole(self.size, read).unwrap_or(false) && self.set_damaged()
    }

    /// Returns `false` if the damage was known.
    fn set_damaged(&self) -> bool {
        !self.shared.is_damaged.swap(true, Ordering::Relaxed)
    }
}
