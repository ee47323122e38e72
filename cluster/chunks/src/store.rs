//! The folder with the chunks of all groups of a node.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use std::{fs, io};

use bytes::Bytes;
use flotte_cluster_process::descriptors::retry_on_shortage;
use flotte_cluster_process::dirs;
use flotte_cluster_types::id::GroupId;
use parking_lot::Mutex;
use twox_hash::XxHash3_64;

use crate::file::{Folder, LOST_ENDING, State};
use crate::{ChunkFile, ChunkId};

/// After a start or a broken transfer, unused files stay this long. The next snapshot from the leader may list them.
const GRACE: Duration = Duration::from_secs(300);

/// A replica that lags longer counts as behind.
const LINGER: Duration = Duration::from_secs(10);

/// Clones share the store. The default keeps its chunks in memory.
#[derive(Debug, Clone, Default)]
pub struct ChunkStore {
    folder: Arc<Folder>,
    index: Arc<Mutex<Index>>,
}

/// The size of the chunks that the newest snapshot of a group lists.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pinned {
    pub bytes: u64,
    /// The part that a new snapshot would free.
    pub unused_bytes: u64,
}

#[derive(Debug, Default)]
struct Index {
    files: BTreeMap<ChunkId, ChunkFile>,
    /// `None` for a snapshot that was not read yet. It may need any file of its group.
    pins: BTreeMap<GroupId, Option<Pin>>,
    /// Until when the spare files of a group stay.
    grace: BTreeMap<GroupId, Instant>,
    /// Since when each of the files that stay a little longer has been unused.
    lingering: BTreeMap<ChunkId, Instant>,
}

#[derive(Debug, Clone)]
struct Pin {
    snapshot_index: u64,
    files: Arc<[ChunkFile]>,
}

impl ChunkStore {
    /// Lists the folder, which need not exist. `groups` are those that have a snapshot. Reads no file.
    pub fn open(path: PathBuf, groups: impl Iterator<Item = GroupId>) -> io::Result<Self> {
        let entries = match retry_on_shortage(|| fs::read_dir(&path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            entries => Some(entries?),
        };
        let folder = Arc::new(Folder {
            path: Some(path),
            ..Folder::default()
        });
        let (mut index, until) = (Index::default(), Instant::now() + GRACE);
        index.pins.extend(groups.map(|group| (group, None)));
        let mut found = BTreeMap::new();
        for entry in entries.into_iter().flatten() {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let lost = name.strip_suffix(LOST_ENDING);
            if let Some(id) = ChunkId::parse(lost.unwrap_or(&name))
                && (lost.is_some() || !found.contains_key(&id))
            {
                found.insert(id, lost.map_or(State::Found, |_| State::Lost));
            }
        }
        for (id, state) in found {
            index.files.insert(id, ChunkFile::new(id, &folder, state));
            index.grace.insert(id.group, until);
        }
        Ok(Self {
            folder,
            index: Arc::new(Mutex::new(index)),
        })
    }

    /// A store for a state that is only examined. It reads these files, waits for no repair, and keeps new chunks in memory.
    pub fn view(&self) -> Self {
        let folder = Folder {
            path: self.folder.path.clone(),
            is_view: true,
            ..Folder::default()
        };
        Self {
            folder: Arc::new(folder),
            ..Self::default()
        }
    }

    /// Makes a chunk. It stays in memory until [`ChunkFile::flush`].
    pub fn create(&self, group: GroupId, index: u64, position: u32, data: Bytes) -> ChunkFile {
        let id = ChunkId {
            group,
            index,
            position,
            bytes: data.len() as u32,
            hash: XxHash3_64::oneshot(&data),
        };
        let file = self.handle(id, State::Absent);
        file.set_made();
        file.fill(data);
        file
    }

    /// A handle, whether this node has the file or not.
    pub fn file(&self, id: ChunkId) -> ChunkFile {
        self.handle(
            id,
            if self.folder.is_view {
                State::Synced
            } else {
                State::Absent
            },
        )
    }

    fn handle(&self, id: ChunkId, state: State) -> ChunkFile {
        self.index
            .lock()
            .files
            .entry(id)
            .or_insert_with(|| ChunkFile::new(id, &self.folder, state))
            .clone()
    }

    pub fn files(&self, ids: &[ChunkId]) -> Arc<[ChunkFile]> {
        ids.iter().map(|id| self.file(*id)).collect()
    }

    pub fn find(&self, id: ChunkId) -> Option<ChunkFile> {
        self.index.lock().files.get(&id).cloned()
    }

    /// Takes over files of another store. Blocks.
    pub fn import(&self, source: &Self, ids: &[ChunkId]) -> io::Result<()> {
        ids.iter()
            .try_for_each(|id| self.file(*id).link(&source.file(*id)))
    }

    /// Makes files durable, before a snapshot that lists them is committed. Blocks.
    pub fn sync(&self, files: &[ChunkFile]) -> io::Result<()> {
        let Some(path) = self.folder.path.as_ref().filter(|_| !files.is_empty()) else {
            return Ok(());
        };
        files.iter().try_for_each(ChunkFile::sync)?;
        dirs::create(path)?;
        dirs::sync(path)
    }

    /// Keeps the files of a stored snapshot, in place of those of an older one.
    pub fn pin(&self, group: GroupId, snapshot_index: u64, ids: &[ChunkId]) -> Arc<[ChunkFile]> {
        // The plan of a recovery reads a snapshot again, perhaps one that was just replaced.
        if let Some(Some(pin)) = self.index.lock().pins.get(&group)
            && pin.snapshot_index >= snapshot_index
        {
            return Arc::clone(&pin.files);
        }
        let files = self.files(ids);
        files.iter().for_each(ChunkFile::set_listed);
        let mut index = self.index.lock();
        let pin = index.pins.entry(group).or_default();
        if pin
            .as_ref()
            .is_none_or(|older| older.snapshot_index <= snapshot_index)
        {
            *pin = Some(Pin {
                snapshot_index,
                files: Arc::clone(&files),
            });
        }
        files
    }

    /// Notes that a group has no snapshot here any more.
    pub fn unpin(&self, group: GroupId) {
        self.index.lock().pins.remove(&group);
        self.end_grace(group);
    }

    /// Takes time in proportion to the group's chunks.
    pub fn pinned(&self, group: GroupId) -> Pinned {
        let (pin, mut sum) = (
            self.index.lock().pins.get(&group).cloned().flatten(),
            Pinned::default(),
        );
        for file in pin.iter().flat_map(|pin| pin.files.iter()) {
            sum.bytes += file.id().disk_bytes();
            sum.unused_bytes += file.id().disk_bytes() * u64::from(file.holders() == 1);
        }
        sum
    }

    /// Keeps the files that a transfer has brought for a while, although nobody holds them.
    pub fn renew_grace(&self, group: GroupId) {
        self.index
            .lock()
            .grace
            .insert(group, Instant::now() + GRACE);
    }

    pub fn end_grace(&self, group: GroupId) {
        self.index.lock().grace.remove(&group);
    }

    /// Deletes the files that nobody needs. Blocks.
    pub fn collect(&self) {
        self.collect_beyond(0);
    }

    /// Like [`Self::collect`], but up to `spare_bytes` stay a little longer. A replica that lags may find its own copy damaged.
    pub fn collect_beyond(&self, mut spare_bytes: u64) {
        let now = Instant::now();
        let mut index = self.index.lock();
        let mut unused = Vec::from_iter(
            index
                .files
                .values()
                .filter(|file| index.is_unused(file, now))
                .cloned(),
        );
        let before = std::mem::take(&mut index.lingering);
        let since = |file: &ChunkFile| before.get(&file.id()).copied().unwrap_or(now);
        unused.sort_by_cached_key(|file| now - since(file));
        unused.retain(|file| {
            spare_bytes = spare_bytes.saturating_sub(file.id().disk_bytes());
            let stays = spare_bytes > 0 && now - since(file) < LINGER;
            index
                .lingering
                .extend(stays.then(|| (file.id(), since(file))));
            !stays
        });
        drop(index);
        for file in unused {
            file.delete();
            let mut index = self.index.lock();
            if file.holders() == 1 && file.is_absent() {
                index.files.remove(&file.id());
            }
        }
    }

    /// Verifies about `bytes` of the files behind `after`. Returns where to go on, or `None` at the end. Blocks.
    pub fn scrub(&self, mut after: Option<ChunkId>, mut bytes: u64) -> Option<ChunkId> {
        while bytes > 0 {
            let file = self.index.lock().next_to_scrub(after)?.clone();
            // Damage is noted by the read. Other errors show when the file is needed.
            let _ = file.scrub();
            (after, bytes) = (
                Some(file.id()),
                bytes.saturating_sub(file.id().disk_bytes()),
            );
        }
        after
    }

    /// Promises that a task will handle [`Self::damaged`] files, so readers wait for it.
    pub fn expect_repairs(&self) {
        self.folder.has_repairs.store(true, Relaxed);
    }

    /// The files that wait for a repair. Those that a replica needs come first.
    pub fn damaged(&self) -> Vec<ChunkFile> {
        let ids = self.folder.damaged.lock().clone();
        let mut files = Vec::from_iter(ids.into_iter().filter_map(|id| self.find(id)));
        files.sort_by_cached_key(|file| file.needed_for().is_none());
        files
    }

    pub fn has_damage(&self) -> bool {
        !self.folder.damaged.lock().is_empty()
    }

    /// Waits until there may be new damage. Supports only one caller.
    pub async fn damage_found(&self) {
        self.folder.damage_found.notified().await;
    }

    /// The size of all files. Never waits.
    pub fn disk_bytes(&self) -> u64 {
        self.folder.disk_bytes.load(Relaxed)
    }

    /// The size of the chunks that are only in memory. Never waits.
    pub fn unwritten_bytes(&self) -> u64 {
        self.folder.unwritten_bytes.load(Relaxed)
    }

    /// The size of one group's files. Takes time in proportion to all chunks.
    pub fn bytes_of(&self, group: GroupId) -> u64 {
        let index = self.index.lock();
        let own = index
            .files
            .iter()
            .filter(|(id, file)| id.group == group && !file.is_absent());
        own.map(|(id, _)| id.disk_bytes()).sum()
    }
}

impl Index {
    /// Leaves out the files that wait for their deletion. A read holds a file, which would start that wait again.
    fn next_to_scrub(&self, after: Option<ChunkId>) -> Option<&ChunkFile> {
        let range = (after.map_or(Unbounded, Excluded), Unbounded);
        let mut files = self.files.range(range).map(|(_, file)| file);
        files.find(|file| !self.lingering.contains_key(&file.id()))
    }

    fn is_unused(&self, file: &ChunkFile, now: Instant) -> bool {
        let group = file.id().group;
        file.holders() == 0
            && !matches!(self.pins.get(&group), Some(None))
            && (!file.is_spare() || self.grace.get(&group).is_none_or(|until| *until <= now))
    }
}
