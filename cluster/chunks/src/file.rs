//! The file of one chunk, or of a pack of them. Each read is verified. No descriptor stays open.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::num::NonZero;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_process::descriptors::retry_on_shortage;
use flotte_cluster_process::log_limit::LogLimit;
use flotte_cluster_process::{dirs, scrub};
use parking_lot::{Condvar, Mutex};
use rustix::fs::{Advice, fadvise};
use rustix::io::Errno;
use tokio::sync::Notify;
use tracing::error;
use twox_hash::XxHash3_64;

use crate::ChunkId;

/// How long a reader waits for the repair of a damaged file.
pub const REPAIR_WITHIN: Duration = Duration::from_secs(10);

/// An empty file with this ending says that a chunk is lost. Otherwise a restart would take the chunk for local damage, and ask
/// replicas that have deleted it since.
pub(crate) const LOST_ENDING: &str = ".lost";

/// An IO error may pass, so it counts as damage only after this many reads.
const READS_MAX: u32 = 4;
const READ_AGAIN_AFTER: Duration = Duration::from_millis(500);

/// Keeps a file from being deleted. Cheap to clone. All methods that return an [`io::Result`] block.
#[derive(Debug, Clone)]
pub struct ChunkFile(Arc<Inner>);

/// The result of a read.
#[derive(Debug, PartialEq, Eq)]
pub enum Content {
    Whole(Bytes),
    /// This node has never had the whole file.
    Absent,
    /// The file waits for its repair.
    Damaged,
    /// No replica has the file.
    Lost,
}

#[derive(Debug)]
struct Inner {
    id: ChunkId,
    folder: Arc<Folder>,
    /// It stays locked while the file is read or written.
    state: Mutex<State>,
    changed: Condvar,
    is_listed: AtomicBool,
    /// This process has made the chunk by applying an entry.
    is_made: AtomicBool,
    needed_since: Mutex<Option<Instant>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum State {
    Absent,
    /// An earlier process has left the file. It may be incomplete.
    Found,
    Unwritten(Bytes),
    Written,
    Synced,
    Damaged,
    Lost,
}

/// What the files of a store share.
#[derive(Debug, Default)]
pub(crate) struct Folder {
    /// `None` if the chunks stay in memory.
    pub path: Option<PathBuf>,
    pub disk_bytes: AtomicU64,
    pub unwritten_bytes: AtomicU64,
    pub damaged: Mutex<BTreeSet<ChunkId>>,
    pub damage_found: Notify,
    /// A task repairs damaged files. Without it, they are lost.
    pub has_repairs: AtomicBool,
    /// Another store owns the files. This one only reads them.
    pub is_view: bool,
    pub lines: Mutex<LogLimit<&'static str>>,
}

impl ChunkFile {
    pub(crate) fn new(id: ChunkId, folder: &Arc<Folder>, state: State) -> Self {
        let file = Self(Arc::new(Inner {
            id,
            folder: Arc::clone(folder),
            state: Mutex::new(State::Absent),
            changed: Condvar::new(),
            is_listed: false.into(),
            is_made: false.into(),
            needed_since: Mutex::default(),
        }));
        file.change(&mut file.0.state.lock(), state);
        file
    }

    pub fn id(&self) -> ChunkId {
        self.0.id
    }

    /// Tells whether a stored snapshot has listed the file. From then on, the log cannot make it again.
    pub fn is_listed(&self) -> bool {
        self.0.is_listed.load(Relaxed)
    }

    /// Tells whether only a snapshot and the caller hold the file, so that the next snapshot frees it.
    pub fn is_only_pinned(&self) -> bool {
        self.is_listed() && self.holders() == 2
    }

    /// For how long a replica has been waiting in [`Self::load`].
    pub fn needed_for(&self) -> Option<Duration> {
        self.0.needed_since.lock().map(|since| since.elapsed())
    }

    /// Like [`Self::read`], for a replica that cannot go on without the file.
    pub fn load(&self) -> io::Result<Option<Bytes>> {
        *self.0.needed_since.lock() = Some(Instant::now());
        let data = self.read();
        *self.0.needed_since.lock() = None;
        data
    }

    /// Reads the file, and waits for its repair if it is damaged. Returns `None` if it is lost.
    pub fn read(&self) -> io::Result<Option<Bytes>> {
        let (mut state, until) = (self.0.state.lock(), Instant::now() + REPAIR_WITHIN);
        loop {
            match self.content(&mut state)? {
                Content::Whole(data) => return Ok(Some(data)),
                Content::Lost => return Ok(None),
                Content::Damaged if !self.0.folder.has_repairs.load(Relaxed) => {
                    self.change(&mut state, State::Lost)
                }
                Content::Damaged if !self.0.changed.wait_until(&mut state, until).timed_out() => {}
                Content::Damaged | Content::Absent => {
                    return Err(self.named(io::Error::other(
                        "it is damaged, and no other node has sent it",
                    )));
                }
            }
        }
    }

    /// Reads only a part of a file that is known to be on the disk. Returns `None` unless the part has this XXH3. A read of the
    /// whole file then tells what is wrong.
    pub fn read_part(&self, offset: u32, bytes: u32, hash: u64) -> Option<Bytes> {
        let state = self.0.state.lock();
        matches!(*state, State::Written | State::Synced).then_some(())?;
        let (file, mut data) = (File::open(self.path()).ok()?, vec![0; bytes as usize]);
        file.read_exact_at(&mut data, offset.into()).ok()?;
        (XxHash3_64::oneshot(&data) == hash).then(|| data.into())
    }

    /// Reads the file without waiting for a repair.
    pub fn try_read(&self) -> io::Result<Content> {
        self.content(&mut self.0.state.lock())
    }

    /// Tells whether a snapshot from another node can do without fetching the file.
    pub fn is_present(&self) -> io::Result<bool> {
        let mut state = self.0.state.lock();
        if *state == State::Found {
            self.content(&mut state)?;
        }
        Ok(!matches!(*state, State::Absent | State::Damaged))
    }

    /// Takes the content, unless the file has it. Returns `false` if it does not belong to this id. Call [`Self::flush`] next.
    pub fn fill(&self, data: Bytes) -> bool {
        let (mut state, fits) = (self.0.state.lock(), self.fits(&data));
        if fits && !matches!(*state, State::Written | State::Synced) {
            self.change(&mut state, State::Unwritten(data));
        }
        fits
    }

    /// Writes the content. After a failure it stays in memory, and the next snapshot tries again.
    pub fn flush(&self) -> io::Result<()> {
        let mut state = self.0.state.lock();
        let (State::Unwritten(data), Some(folder), false) =
            (&*state, &self.0.folder.path, self.0.folder.is_view)
        else {
            return Ok(());
        };
        let written = dirs::create(folder).and_then(|()| {
            // A damaged file may refuse to be overwritten.
            let _ = fs::remove_file(self.path());
            let mut file = retry_on_shortage(|| File::create(self.path()))?;
            file.write_all(data)?;
            // This hint starts the write to the disk. Dirty pages would fill a small cgroup, and delay the snapshot.
            let _ = fadvise(&file, 0, None, Advice::DontNeed);
            Ok(())
        });
        if let Err(error) = written {
            let _ = fs::remove_file(self.path());
            self.log("cannot write queued messages to a file, so they stay in memory");
            return Err(self.named(error));
        }
        self.change(&mut state, State::Written);
        Ok(())
    }

    /// Gives up a file that no replica has.
    pub fn set_lost(&self) {
        let mut state = self.0.state.lock();
        if matches!(*state, State::Damaged | State::Absent) {
            self.change(&mut state, State::Lost);
        }
    }

    /// Lets the kernel read a part of the file in the background.
    pub fn read_ahead(&self, offset: u32, bytes: u32) {
        if self.0.folder.path.is_some()
            && let Ok(file) = File::open(self.path())
        {
            let _ = fadvise(
                &file,
                offset.into(),
                NonZero::new(bytes.into()),
                Advice::WillNeed,
            );
        }
    }

    /// Verifies the file on the disk itself, at a limited rate.
    pub(crate) fn scrub(&self) -> io::Result<()> {
        if let Ok(file) = File::open(self.path()) {
            scrub::bypass_cache(&file, self.id().disk_bytes());
        }
        scrub::paced(self.id().bytes as usize, || self.try_read().map(drop))
    }

    /// Makes the content durable. The caller syncs the folder.
    pub(crate) fn sync(&self) -> io::Result<()> {
        loop {
            self.flush()?;
            let mut state = self.0.state.lock();
            match *state {
                State::Synced => return Ok(()),
                State::Lost => return self.mark_lost(),
                // An older snapshot is no better, so the log need not wait.
                State::Damaged if self.is_listed() => return Ok(()),
                State::Written => {
                    let synced = retry_on_shortage(|| File::open(self.path()))
                        .and_then(|file| file.sync_data());
                    if let Err(error) = synced
                        && let Content::Whole(data) = self.content(&mut state)?
                    {
                        // A second sync would succeed without writing anything.
                        self.change(&mut state, State::Unwritten(data));
                        return Err(self.named(error));
                    }
                    if *state == State::Written {
                        self.change(&mut state, State::Synced);
                    }
                    // The kernel may have forgotten a failed write while the file was closed.
                    self.content(&mut state)?;
                }
                _ => {
                    drop(state);
                    self.read()?;
                }
            }
        }
    }

    /// Notes that a stored snapshot lists the file, so it was whole and synced.
    pub(crate) fn set_listed(&self) {
        if !self.0.is_listed.swap(true, Relaxed) {
            let mut state = self.0.state.lock();
            match *state {
                State::Found => self.change(&mut state, State::Synced),
                State::Absent => self.change(&mut state, State::Damaged),
                _ => {}
            }
        }
    }

    /// Takes over the file of another store. A link needs no space.
    pub(crate) fn link(&self, source: &Self) -> io::Result<()> {
        self.0.folder.path.as_deref().map_or(Ok(()), dirs::create)?;
        source.flush()?;
        match source.read()? {
            None => self.set_lost(),
            Some(_) if fs::hard_link(source.path(), self.path()).is_ok() => {
                self.change(&mut self.0.state.lock(), State::Written)
            }
            Some(data) => drop(self.fill(data)),
        }
        self.flush()
    }

    pub(crate) fn set_made(&self) {
        self.0.is_made.store(true, Relaxed);
    }

    /// Tells whether a transfer or an earlier process has left the file, and no state has used it since.
    pub(crate) fn is_spare(&self) -> bool {
        !self.is_listed() && !self.0.is_made.load(Relaxed)
    }

    /// Deletes the file if only the caller holds it. A failure only wastes space until the next start.
    pub(crate) fn delete(&self) {
        let mut state = self.0.state.lock();
        if self.holders() == 1 {
            let _ = fs::remove_file(self.path());
            self.0.is_listed.store(false, Relaxed);
            self.change(&mut state, State::Absent);
        }
    }

    /// The number of handles, apart from that of the store.
    pub(crate) fn holders(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }

    /// Never waits.
    pub(crate) fn is_absent(&self) -> bool {
        self.0
            .state
            .try_lock()
            .is_some_and(|state| *state == State::Absent)
    }

    fn content(&self, state: &mut State) -> io::Result<Content> {
        match state {
            State::Absent => return Ok(Content::Absent),
            State::Unwritten(data) => return Ok(Content::Whole(data.clone())),
            _ => {}
        }
        let (next, content) = match (self.read_file()?, &*state) {
            (Some(data), State::Synced) => (State::Synced, Content::Whole(data)),
            (Some(data), _) => (State::Written, Content::Whole(data)),
            (None, State::Found) => (State::Absent, Content::Absent),
            (None, State::Lost) => (State::Lost, Content::Lost),
            (None, _) => (State::Damaged, Content::Damaged),
        };
        self.change(state, next);
        Ok(content)
    }

    /// Returns `None` for damage. Other errors, such as a missing permission, must not make a file count as lost.
    fn read_file(&self) -> io::Result<Option<Bytes>> {
        let bytes = self.id().bytes;
        for _ in 0..READS_MAX {
            let mut data = Vec::with_capacity(bytes as usize);
            let file = retry_on_shortage(|| File::open(self.path()));
            let Err(error) = file.and_then(|file| file.take(bytes.into()).read_to_end(&mut data))
            else {
                return Ok(self.fits(&data).then(|| data.into()));
            };
            match Errno::from_io_error(&error) {
                Some(Errno::IO) => std::thread::sleep(READ_AGAIN_AFTER),
                Some(Errno::NOENT | Errno::UCLEAN | Errno::BADMSG) => break,
                _ => return Err(self.named(error)),
            }
        }
        Ok(None)
    }

    fn fits(&self, data: &[u8]) -> bool {
        data.len() == self.id().bytes as usize && XxHash3_64::oneshot(data) == self.id().hash
    }

    fn change(&self, state: &mut State, next: State) {
        if *state == next {
            return;
        }
        let (folder, id) = (&self.0.folder, self.id());
        let sum_of = |state: &State| match state {
            State::Absent | State::Lost => None,
            State::Unwritten(_) => Some(&folder.unwritten_bytes),
            _ => Some(&folder.disk_bytes),
        };
        if let Some(sum) = sum_of(&next) {
            sum.fetch_add(id.disk_bytes(), Relaxed);
        }
        if let Some(sum) = sum_of(state) {
            sum.fetch_sub(id.disk_bytes(), Relaxed);
        }
        if *state == State::Damaged {
            folder.damaged.lock().remove(&id);
        } else if *state == State::Lost {
            self.lost_path().inspect(|path| drop(fs::remove_file(path)));
        }
        if next == State::Damaged {
            metrics::counter!("flotte_damaged_files_total").increment(1);
            self.log("a file with queued messages is damaged or missing, so the node asks the other replicas for it: check the disk");
            folder.damaged.lock().insert(id);
            folder.damage_found.notify_one();
        } else if next == State::Lost {
            self.log("no replica has a whole copy of a file, so its queued messages are lost");
            // After a failure, the next snapshot tries again.
            let _ = self.mark_lost();
        }
        *state = next;
        self.0.changed.notify_all();
    }

    fn mark_lost(&self) -> io::Result<()> {
        let Some((path, folder)) = self.lost_path().zip(self.0.folder.path.as_ref()) else {
            return Ok(());
        };
        if !path.exists() {
            dirs::create(folder)?;
            retry_on_shortage(|| File::create(&path))?;
            dirs::sync(folder)?;
        }
        Ok(())
    }

    /// `None` if this store writes no files.
    fn lost_path(&self) -> Option<PathBuf> {
        let folder = self
            .0
            .folder
            .path
            .as_ref()
            .filter(|_| !self.0.folder.is_view)?;
        Some(folder.join(format!("{}{LOST_ENDING}", self.id())))
    }

    fn log(&self, text: &'static str) {
        if let Some(times) = self.0.folder.lines.lock().handle(text, Instant::now()) {
            error!(path = %self.path().display(), times, "{text}");
        }
    }

    fn named(&self, error: io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.path().display()))
    }

    fn path(&self) -> PathBuf {
        self.0
            .folder
            .path
            .as_ref()
            .map_or_else(PathBuf::new, |folder| folder.join(self.id().to_string()))
    }
}
