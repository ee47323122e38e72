//! The snapshot files of all groups. Each is written and verified as a whole, and replaced by rename. A group keeps only its
//! newest, as `<group number>-<index>.snap`. A file is synced before it gets this name, so a failed check means a disk fault.
//! At a start, such a file causes an error that names it. A running node replaces it. This module does not interpret the state.

pub mod chunks;
mod file;
mod scrub;
pub mod sender;
mod store;

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use file::{COPY_BYTES, HEAD_LEN, Listed, MAGIC, META_LEN_MAX, SharedFile};
pub use file::{SnapshotFile, Staged};
use flotte_cluster_chunks::ChunkId;
use flotte_cluster_process::descriptors::retry_on_shortage;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::machine::FrozenState;
use parking_lot::Mutex;
use prost::Message;
use store::Dir;
pub use store::SnapshotStore;

use super::codec;
use super::history::History;
use super::snapshot_writers::{CrcWriter, SyncingWriter};
use super::types::SnapshotMeta;

/// After a snapshot did not fit on the disk, the group starts no snapshot for this long.
const REFUSED: Duration = Duration::from_secs(5);

/// Why a snapshot cannot be written or used.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("snapshot {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    /// The file failed verification.
    #[error("snapshot {path} is corrupt: {reason}")]
    Corrupt { path: PathBuf, reason: &'static str },
}

impl From<SnapshotError> for io::Error {
    fn from(error: SnapshotError) -> Self {
        let kind = match &error {
            SnapshotError::Io { source, .. } => source.kind(),
            SnapshotError::Corrupt { .. } => io::ErrorKind::InvalidData,
        };
        io::Error::new(kind, error)
    }
}

/// A snapshot file and its metadata.
#[derive(Clone, Debug)]
pub struct Stored {
    pub meta: SnapshotMeta,
    pub file: SnapshotFile,
}

impl Stored {
    /// Covers no entry and holds no state.
    pub fn nothing() -> io::Result<Self> {
        let file = SnapshotFile {
            shared: SharedFile::new(retry_on_shortage(|| File::open("/dev/null"))?),
            size: 0,
            state_at: 0,
            staged: None,
            history: History::default(),
            chunks: Listed::default(),
        };
        let meta = SnapshotMeta::default();
        Ok(Self { meta, file })
    }
}

#[derive(Debug)]
pub struct GroupSnapshots {
    dir: Arc<Dir>,
    group: GroupId,
    /// The newest snapshot. It changes together with the directory, under this lock.
    current: Mutex<Option<Stored>>,
    /// The sizes of `current`, for readers that must not wait for the disk.
    sizes: Mutex<Sizes>,
    /// The estimated size of the snapshot that is being written, or that waits for its turn.
    begun: Mutex<Weak<u64>>,
    /// Replaced snapshots and their sizes. They use disk space until the last reader has closed them.
    former: Mutex<Vec<(Weak<()>, u64)>>,
    /// When a snapshot last did not fit on the disk.
    refused: Mutex<Option<Instant>>,
    /// Each new header gets it.
    pub history: Arc<Mutex<History>>,
}

/// The sizes of a snapshot. A write changes both at once, or an estimate would count the growth of the state twice.
#[derive(Debug, Clone, Copy, Default)]
struct Sizes {
    file: u64,
    /// Bytes of user data in the machine at the time of the snapshot.
    live: u64,
}

impl GroupSnapshots {
    fn new(dir: &Arc<Dir>, group: GroupId) -> Self {
        Self {
            dir: Arc::clone(dir),
            group,
            current: Mutex::default(),
            sizes: Mutex::default(),
            begun: Mutex::default(),
            former: Mutex::default(),
            refused: Mutex::default(),
            history: Arc::default(),
        }
    }

    /// Waits for this group's turn to write a snapshot. Turns are fair, so a busy group cannot keep a quiet group from purging.
    pub async fn turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.dir.turn.lock().await
    }

    pub fn current(&self) -> Option<Stored> {
        self.current.lock().clone()
    }

    /// Bytes of the newest snapshot; 0 without one.
    pub fn current_bytes(&self) -> u64 {
        self.sizes.lock().file
    }

    /// Bytes of replaced snapshots that are still being read or closed.
    pub fn former_bytes(&self) -> u64 {
        let mut former = self.former.lock();
        former.retain(|(open, _)| open.strong_count() > 0);
        former.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Records the bytes of user data in the newest snapshot, after it was restored.
    pub fn set_live(&self, bytes: u64) {
        self.sizes.lock().live = bytes;
    }

    /// Estimates the size of the next snapshot from `live`, the current bytes of user data.
    pub fn next_bytes(&self, live: u64) -> u64 {
        let last = *self.sizes.lock();
        (last.file + live).saturating_sub(last.live)
    }

    /// Notes that a state with `live` bytes of user data will be written. Its snapshot counts until the result is dropped.
    pub fn begin(&self, live: u64) -> Arc<u64> {
        let bytes = Arc::new(self.next_bytes(live));
        *self.begun.lock() = Arc::downgrade(&bytes);
        bytes
    }

    /// Like `next_bytes`, but not less than a snapshot that has begun. That one does not shrink with the state.
    pub fn needed_bytes(&self, live: u64) -> u64 {
        let begun = self.begun.lock().upgrade().map_or(0, |bytes| *bytes);
        self.next_bytes(live).max(begun)
    }

    /// Tells whether the disk has capacity for another snapshot of this size. Always false for a while after `note_refused`.
    pub fn has_capacity(&self, bytes: u64) -> bool {
        if self.refused.lock().is_some_and(|at| at.elapsed() < REFUSED) {
            return false;
        }
        let free = rustix::fs::statvfs(&self.dir.path)
            .map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize));
        free.is_ok_and(|free| free > bytes)
    }

    /// Pauses snapshots because one did not fit. Calls during the pause are ignored, or they could extend it forever.
    pub fn note_refused(&self) {
        let mut refused = self.refused.lock();
        if refused.is_none_or(|at| at.elapsed() >= REFUSED) {
            *refused = Some(Instant::now());
        }
    }

    /// Writes a state with `live` bytes of user data as the newest snapshot. If a newer snapshot exists, keeps and returns that
    /// one instead. Blocks.
    pub fn write(
        &self,
        meta: &SnapshotMeta,
        state: Box<dyn FrozenState>,
        live: u64,
    ) -> Result<Stored, SnapshotError> {
        let staged = self.stage()?;
        let failed = |source| SnapshotError::Io {
            path: staged.path.clone(),
            source,
        };
        let mut out = CrcWriter {
            inner: BufWriter::with_capacity(COPY_BYTES, SyncingWriter::new(&staged.file)),
            crc: crc32fast::Hasher::new(),
        };
        let mut header = codec::meta_out(self.group.0, meta);
        header.term_starts.extend(
            self.history
                .lock()
                .starts_upto(index_of(meta))
                .map(codec::log_id_out),
        );
        let ids = state.chunks();
        header.chunks = ChunkId::encode(&ids);
        let chunks = Listed {
            files: self.dir.chunks.files(&ids),
            ids: ids.into(),
        };
        self.dir.chunks.sync(&chunks.files).map_err(failed)?;
        let encoded = header.encode_to_vec();
        let length = u32::try_from(encoded.len()).unwrap_or(u32::MAX);
        if length > META_LEN_MAX {
            return Err(failed(io::Error::other("its header is too large")));
        }
        out.write_all(MAGIC).map_err(failed)?;
        out.write_all(&length.to_le_bytes()).map_err(failed)?;
        out.write_all(&encoded).map_err(failed)?;
        state.write(&mut out).map_err(failed)?;
        let CrcWriter { mut inner, crc } = out;
        inner
            .write_all(&crc.finalize().to_le_bytes())
            .map_err(failed)?;
        inner.flush().map_err(failed)?;
        drop(inner);
        staged.finish().map_err(failed)?;
        let file = SnapshotFile {
            size: staged.file.metadata().map_err(failed)?.len(),
            shared: SharedFile::new(retry_on_shortage(|| staged.file.try_clone()).map_err(failed)?),
            state_at: HEAD_LEN + u64::from(length),
            staged: None,
            history: History::default(),
            chunks,
        };
        let meta = meta.clone();
        self.commit(&staged.path, Stored { meta, file }, Some(live))
    }

    /// Reads and checks the newest file, and removes the older ones.
    fn read_newest(&self) -> Result<Option<Stored>, SnapshotError> {
        let mut indices = self.indices()?;
        indices.sort_unstable();
        let Some(path) = indices.pop().map(|newest| self.path(newest)) else {
            return Ok(None);
        };
        let file = retry_on_shortage(|| File::open(&path)).map_err(|source| SnapshotError::Io {
            path: path.clone(),
            source,
        })?;
        let (meta, mut file) = SnapshotFile::check(file, &path, self.group)?;
        // The previous process may have ended before the new name was durable.
        self.sync_dir()?;
        file.chunks.files = self
            .dir
            .chunks
            .pin(self.group, index_of(&meta), &file.chunks.ids);
        indices.into_iter().for_each(|older| self.remove(older));
        Ok(Some(Stored { meta, file }))
    }

    /// A new temporary file, removed when it is dropped without becoming a snapshot.
    pub fn stage(&self) -> Result<Staged, SnapshotError> {
        let count = self.dir.staged.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.path.join(format!("{}-{count}.tmp", self.group.0));
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        let file =
            retry_on_shortage(|| options.open(&path)).map_err(|source| SnapshotError::Io {
                path: path.clone(),
                source,
            })?;
        Ok(Staged { file, path })
    }

    /// Verifies a fully received file. It becomes the newest snapshot only when it is adopted. Blocks.
    pub fn check(&self, staged: Staged) -> Result<Stored, SnapshotError> {
        let failed = |source| SnapshotError::Io {
            path: staged.path.clone(),
            source,
        };
        staged.finish().map_err(failed)?;
        let file = retry_on_shortage(|| staged.file.try_clone()).map_err(failed)?;
        let (meta, mut file) = SnapshotFile::check(file, &staged.path, self.group)?;
        file.staged = Some(Arc::new(staged));
        Ok(Stored { meta, file })
    }

    /// Makes a received snapshot the newest. If a newer snapshot exists, keeps and returns that one instead. Blocks.
    pub fn adopt(&self, file: &SnapshotFile) -> Result<Stored, SnapshotError> {
        if let Some(staged) = &file.staged
            && staged.path.parent() == Some(&*self.dir.path)
        {
            let (meta, file) = SnapshotFile::check(
                retry_on_shortage(|| staged.file.try_clone()).map_err(|source| {
                    SnapshotError::Io {
                        path: staged.path.clone(),
                        source,
                    }
                })?,
                &staged.path,
                self.group,
            )?;
            return self.commit(&staged.path, Stored { meta, file }, None);
        }
        let staged = self.stage()?;
        let failed = |source| SnapshotError::Io {
            path: staged.path.clone(),
            source,
        };
        let mut offset = 0;
        while offset < file.size {
            let piece = file.piece(offset, COPY_BYTES).map_err(failed)?;
            staged.file.write_all_at(&piece, offset).map_err(failed)?;
            offset += piece.len() as u64;
        }
        let stored = self.check(staged)?;
        self.adopt(&stored.file)
    }

    /// Gives a synced file its final name, and removes the previous snapshot. `live` is unknown for a received file.
    fn commit(
        &self,
        temporary: &Path,
        mut stored: Stored,
        live: Option<u64>,
    ) -> Result<Stored, SnapshotError> {
        let mut current = self.current.lock();
        let index = index_of(&stored.meta);
        if let Some(newer) = current
            .as_ref()
            .filter(|s| s.meta.last_log_id >= stored.meta.last_log_id)
            .filter(|s| s.meta.last_log_id > stored.meta.last_log_id || !s.file.is_damaged())
        {
            return Ok(newer.clone());
        }
        let path = self.path(index);
        fs::rename(temporary, &path).map_err(|source| SnapshotError::Io { path, source })?;
        self.dir.groups.lock().insert(self.group);
        self.sync_dir()?;
        let chunks = &mut stored.file.chunks;
        chunks.files = self.dir.chunks.pin(self.group, index, &chunks.ids);
        {
            let mut sizes = self.sizes.lock();
            (sizes.file, sizes.live) = (stored.file.size, live.unwrap_or(sizes.live));
        }
        if let Some(older) = current.replace(stored.clone()) {
            let open = older.file.shared.watch();
            self.former.lock().push((open, older.file.size));
            if index_of(&older.meta) != index {
                self.remove(index_of(&older.meta));
            }
        }
        Ok(stored)
    }

    /// Removes an old snapshot. A failure only wastes space, and the next start tries again.
    fn remove(&self, index: u64) {
        let path = self.path(index);
        if let Err(error) = fs::remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "cannot remove an old snapshot");
        }
    }

    fn path(&self, index: u64) -> PathBuf {
        self.dir.path.join(format!("{}-{index}.snap", self.group.0))
    }

    /// Indices of the group's files, in no order.
    fn indices(&self) -> Result<Vec<u64>, SnapshotError> {
        let failed = |source| SnapshotError::Io {
            path: self.dir.path.clone(),
            source,
        };
        let prefix = format!("{}-", self.group.0);
        let mut indices = Vec::new();
        for entry in retry_on_shortage(|| fs::read_dir(&self.dir.path)).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name();
            let index: Option<u64> = name
                .to_str()
                .and_then(|name| name.strip_prefix(&prefix))
                .and_then(|rest| rest.strip_suffix(".snap"))
                .and_then(|index| index.parse().ok());
            indices.extend(index);
        }
        Ok(indices)
    }

    fn sync_dir(&self) -> Result<(), SnapshotError> {
        self.dir
            .handle
            .sync_all()
            .map_err(|source| SnapshotError::Io {
                path: self.dir.path.clone(),
                source,
            })
    }
}

fn index_of(meta: &SnapshotMeta) -> u64 {
    meta.last_log_id.map_or(0, |id| id.index)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::Read;

    use super::*;

    struct Text(&'static str);

    impl FrozenState for Text {
        fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
            out.write_all(self.0.as_bytes())
        }
    }

    fn meta(index: u64) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: Some(codec::log_id(1, index)),
            ..SnapshotMeta::default()
        }
    }

    fn text(stored: &Stored) -> String {
        let mut text = String::new();
        stored.file.state().read_to_string(&mut text).unwrap();
        text
    }

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn only_the_newest_is_kept_and_found_again() {
        let dir = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(dir.path()).unwrap();
        let group = store.group(GroupId(3)).unwrap();
        assert!(group.current().is_none());
        group.write(&meta(5), Box::new(Text("five")), 0).unwrap();
        let older = group.current().unwrap();
        group.write(&meta(9), Box::new(Text("nine")), 0).unwrap();
        assert_eq!(names(dir.path()), ["3-9.snap"]);
        assert_eq!(text(&older), "five", "an open one can still be read");
        let late = group.write(&meta(7), Box::new(Text("seven")), 0).unwrap();
        assert_eq!(text(&late), "nine");
        let again = SnapshotStore::open(dir.path()).unwrap();
        let found = again.group(GroupId(3)).unwrap().current().unwrap();
        assert_eq!((text(&found), found.meta), ("nine".to_owned(), meta(9)));
        assert!(again.group(GroupId(30)).unwrap().current().is_none());
        again.forget(GroupId(3)).unwrap();
        assert!(names(dir.path()).is_empty());
    }

    #[test]
    fn the_size_estimate_follows_changes_since_the_last_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let group = SnapshotStore::open(dir.path()).unwrap();
        let group = group.group(GroupId(3)).unwrap();
        assert_eq!(group.next_bytes(700), 700, "the first");
        let size = group
            .write(&meta(5), Box::new(Text("five")), 1_000)
            .unwrap()
            .file
            .size;
        assert_eq!(group.next_bytes(1_000), size);
        assert_eq!(group.next_bytes(5_000), size + 4_000);
        assert_eq!(group.next_bytes(999), size - 1);
        assert_eq!(group.next_bytes(0), 0);
    }

    #[test]
    fn a_snapshot_that_has_begun_keeps_its_space_when_the_state_shrinks() {
        let dir = tempfile::tempdir().unwrap();
        let group = SnapshotStore::open(dir.path()).unwrap();
        let group = group.group(GroupId(3)).unwrap();
        let begun = group.begin(700);
        assert_eq!([10, 900].map(|live| group.needed_bytes(live)), [700, 900]);
        drop(begun);
        assert_eq!(group.needed_bytes(10), 10);
    }

    #[test]
    fn repeated_requests_do_not_postpone_the_next_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let group = SnapshotStore::open(dir.path()).unwrap();
        let group = group.group(GroupId(3)).unwrap();
        assert!(group.has_capacity(0));
        group.note_refused();
        let first = *group.refused.lock();
        assert!(!group.has_capacity(0));
        group.note_refused();
        assert_eq!(*group.refused.lock(), first);
        *group.refused.lock() = Instant::now().checked_sub(REFUSED);
        assert!(group.has_capacity(0));
    }

    #[test]
    fn a_replaced_snapshot_uses_space_while_it_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let group = SnapshotStore::open(dir.path()).unwrap();
        let group = group.group(GroupId(3)).unwrap();
        let older = group.write(&meta(5), Box::new(Text("five")), 0).unwrap();
        group.write(&meta(9), Box::new(Text("nine")), 0).unwrap();
        assert_eq!(group.former_bytes(), older.file.size);
        drop(older);
        assert_eq!(group.former_bytes(), 0);
    }

    #[test]
    fn two_replicas_of_a_group_never_share_a_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(dir.path()).unwrap();
        let stage = || store.group(GroupId(3)).unwrap().stage().unwrap();
        let (former, present) = (stage(), stage());
        assert_ne!(former.path, present.path);
    }

    /// `commit` must not wait for a file descriptor, because it blocks all readers of the newest snapshot.
    #[test]
    fn renaming_a_file_needs_no_new_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(dir.path()).unwrap();
        let group = Arc::new(store.group(GroupId(3)).unwrap());
        let staged = group.stage().unwrap();
        let file = SnapshotFile {
            shared: SharedFile::new(staged.file.try_clone().unwrap()),
            size: 0,
            state_at: 0,
            staged: None,
            history: History::default(),
            chunks: Listed::default(),
        };
        let stored = Stored {
            meta: meta(5),
            file,
        };
        flotte_cluster_process::descriptors::without_any(move || {
            group.commit(&staged.path, stored, None).unwrap()
        });
    }

    #[test]
    fn half_written_files_are_removed_at_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("3-0.tmp"), b"half").unwrap();
        SnapshotStore::open(dir.path()).unwrap();
        assert!(names(dir.path()).is_empty());
    }

    #[test]
    fn every_changed_byte_is_noticed_and_the_file_named() {
        let dir = tempfile::tempdir().unwrap();
        let store = SnapshotStore::open(dir.path()).unwrap();
        let group = store.group(GroupId(3)).unwrap();
        group.write(&meta(5), Box::new(Text("five")), 0).unwrap();
        let path = dir.path().join("3-5.snap");
        let good = fs::read(&path).unwrap();
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            fs::write(&path, &bad).unwrap();
            let error = store.group(GroupId(3)).unwrap_err();
            assert!(error.to_string().contains("3-5.snap"), "{error}");
            fs::write(&path, &good[..at]).unwrap();
            assert!(store.group(GroupId(3)).is_err(), "cut at {at}");
        }
    }

    #[test]
    fn a_received_snapshot_is_adopted_only_by_its_own_group() {
        let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let source = SnapshotStore::open(there.path()).unwrap();
        let theirs = source
            .group(GroupId(3))
            .unwrap()
            .write(&meta(5), Box::new(Text("five")), 0)
            .unwrap();
        let store = SnapshotStore::open(here.path()).unwrap();
        let group = store.group(GroupId(3)).unwrap();
        assert_eq!(text(&group.adopt(&theirs.file).unwrap()), "five");
        assert_eq!(names(here.path()), ["3-5.snap"]);
        let other = store.group(GroupId(4)).unwrap();
        assert!(other.adopt(&theirs.file).is_err());
        assert_eq!(names(here.path()), ["3-5.snap"]);
    }
}
