//! The directory with the snapshots of all groups.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

use flotte_cluster_chunks::ChunkStore;
use flotte_cluster_process::descriptors::retry_on_shortage;
use flotte_cluster_process::dirs;
use flotte_cluster_types::id::GroupId;
use parking_lot::Mutex;

use super::{GroupSnapshots, SnapshotError, Stored, chunks, index_of};

/// The directory of all groups' snapshots.
#[derive(Clone, Debug)]
pub struct SnapshotStore {
    dir: Arc<Dir>,
}

#[derive(Debug)]
pub(super) struct Dir {
    pub path: PathBuf,
    /// Kept open for syncing. The sync runs under a lock, so it must not wait for a free file descriptor.
    pub handle: File,
    /// Lets only one group at a time write a snapshot.
    pub turn: tokio::sync::Mutex<()>,
    /// The groups that have a snapshot.
    pub groups: Mutex<BTreeSet<GroupId>>,
    /// Numbers the temporary files. A stopped replica may still write one, so the next replica of its group must not start at 0.
    pub staged: AtomicU64,
    /// Snapshots that were verified at the start. Each waits here for its replica.
    pub verified: Mutex<BTreeMap<GroupId, Stored>>,
    pub chunks: ChunkStore,
    /// Limits the requests for chunks, because their answers share the streams with heartbeats.
    pub fetches: tokio::sync::Semaphore,
    /// The bytes of chunks that each transfer still needs, and when it last said so.
    pub promised: Mutex<BTreeMap<GroupId, (u64, Instant)>>,
}

impl SnapshotStore {
    /// Creates the directory if it is missing, and removes the temporary files of a previous run.
    pub fn open(dir: &Path) -> Result<Self, SnapshotError> {
        let failed = |source| SnapshotError::Io {
            path: dir.to_owned(),
            source,
        };
        dirs::create(dir).map_err(failed)?;
        let mut groups = BTreeSet::new();
        for entry in retry_on_shortage(|| fs::read_dir(dir)).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            if path.extension().is_some_and(|extension| extension == "tmp") {
                fs::remove_file(&path).map_err(failed)?;
            } else {
                groups.extend(group_of(&path));
            }
        }
        let dir = Dir {
            path: dir.to_owned(),
            handle: retry_on_shortage(|| File::open(dir)).map_err(failed)?,
            turn: tokio::sync::Mutex::default(),
            chunks: ChunkStore::open(dir.join("chunks"), groups.iter().copied()).map_err(failed)?,
            fetches: tokio::sync::Semaphore::new(chunks::FETCHES_MAX),
            groups: Mutex::new(groups),
            staged: AtomicU64::new(0),
            verified: Mutex::default(),
            promised: Mutex::default(),
        };
        Ok(Self { dir: Arc::new(dir) })
    }

    /// The files that the snapshots refer to.
    pub fn chunks(&self) -> &ChunkStore {
        &self.dir.chunks
    }

    /// Total bytes of the selected groups' files, including files that are being written or received, or were just replaced.
    pub fn bytes_of(&self, is_one: impl Fn(GroupId) -> bool) -> u64 {
        let entries = fs::read_dir(&self.dir.path).into_iter().flatten().flatten();
        let theirs = entries.filter(|entry| group_of(&entry.path()).is_some_and(&is_one));
        // A file that was deleted in the meantime counts as 0.
        let bytes = theirs.map(|entry| entry.metadata().map_or(0, |file| file.len()));
        bytes.sum()
    }

    /// The snapshots of one group. Reads and checks the newest one.
    pub(crate) fn group(&self, group: GroupId) -> Result<GroupSnapshots, SnapshotError> {
        let snapshots = GroupSnapshots::new(&self.dir, group);
        let verified = self.dir.verified.lock().remove(&group);
        if let Some(stored) =
            verified.map_or_else(|| snapshots.read_newest(), |one| Ok(Some(one)))?
        {
            snapshots.sizes.lock().file = stored.file.size;
            snapshots
                .history
                .lock()
                .handle_snapshot(&stored.file.history);
            *snapshots.current.lock() = Some(stored);
        }
        Ok(snapshots)
    }

    /// Checks the newest snapshot of a group before its replica starts. It must cover the log up to the index `purged`. Blocks.
    pub(crate) fn verify(&self, group: GroupId, purged: Option<u64>) -> Result<(), SnapshotError> {
        let newest = GroupSnapshots::new(&self.dir, group).read_newest()?;
        if newest.as_ref().map(|one| index_of(&one.meta)) < purged {
            let path = self.dir.path.join(format!("{}-*.snap", group.0));
            return Err(SnapshotError::Corrupt {
                path,
                reason: "the file is missing",
            });
        }
        self.dir
            .verified
            .lock()
            .extend(newest.map(|one| (group, one)));
        Ok(())
    }

    /// Tells whether the group has a snapshot here. Does not read the disk.
    pub fn has(&self, group: GroupId) -> bool {
        self.dir.groups.lock().contains(&group)
    }

    /// Removes all snapshots of a group that no longer has a replica on this node. Blocks.
    pub(crate) fn forget(&self, group: GroupId) -> Result<(), SnapshotError> {
        self.dir.groups.lock().remove(&group);
        self.dir.verified.lock().remove(&group);
        let snapshots = GroupSnapshots::new(&self.dir, group);
        for index in snapshots.indices()? {
            snapshots.remove(index);
        }
        snapshots.sync_dir()?;
        self.dir.chunks.unpin(group);
        Ok(())
    }
}

fn group_of(file: &Path) -> Option<GroupId> {
    let (number, _) = file.file_name()?.to_str()?.split_once('-')?;
    number.parse().ok().map(GroupId)
}
