//! The journal: the logs of all consensus groups of a node, in shared segments on disk.
//!
//! The journal does not depend on the consensus library: entries and votes are opaque bytes. It never skips an unreadable
//! record, and never keeps an entry in memory longer than its cache allows.
//!
//! ```text
//! callers --admit--> index (memory) --queue--> writer thread: stage, write, fdatasync, done --> segments
//!                                                 ^ spare segments prepared and old ones recycled by a second thread
//! ```
//! - All groups share one queue, one writer and one fdatasync per batch of waiting requests (group commit).
//! - A request takes effect in the index at once, so reads see it; `done` is called when it is durable.
//!   Only a [lazy](Durability::Lazy) append is done earlier.
//! - Segments are preallocated. The next segment is prepared while the active segment is written.
//! - A segment is dropped when neither it nor an older segment holds a live entry. Its current votes and purge boundaries are first
//!   copied to the active segment.
//! - The names of two empty files store its bounds. Recovery uses them to detect that the beginning or the end is lost.
//! - Part of each segment is reserved for votes, truncations and purges. On a full disk appends are rejected, but purges still
//!   work.

mod bounds;
mod control;
mod disk;
mod error;
mod format;
mod index;
mod lookup;
mod position;
mod queue;
mod read;
mod reclaim;
mod recover;
mod scrub;
mod spare;
mod writer;

#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::thread::JoinHandle;

pub use self::queue::Wake;
use bytes::Bytes;
use disk::{Disk, RealDisk};
pub use error::JournalError;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::replica::LogPosition;
use parking_lot::Mutex;
use queue::{Op, Request, Shared};
use recover::Opened;

/// An entry of a group's log. The cache holds `data` without copying it, so it should not be a small slice of a large buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    pub index: u64,
    pub term: u64,
    pub data: Bytes,
}

/// A callback that is called once: with `Ok` after the fdatasync that made the request durable, or with the error. It must be
/// short and never block, because it runs on the writer thread (on the caller's thread if the request is rejected at once).
pub type Done = Box<dyn FnOnce(Result<(), JournalError>) + Send>;

/// When an append counts as done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durability {
    /// After the fdatasync.
    Synced,
    /// After the write. The entries survive the end of the process. They are synced with the next request that is not lazy, and
    /// within a second.
    Lazy,
}

/// Sizes and limits of the journal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalConfig {
    /// Length of a segment; also bounds a single record. 4 KiB to 1 GiB.
    pub segment_bytes: u64,
    /// Bytes of recent entries cached for all groups together. Entries that wait to be written may exceed this limit.
    pub cache_bytes: usize,
    /// Requests that may wait for the writer.
    pub queue_max: usize,
    /// Bytes of data that may wait for the writer. An empty queue accepts a request of any size.
    pub queue_bytes_max: usize,
    /// A new segment is allocated only if this many bytes stay free on the disk.
    pub min_free_bytes: u64,
    /// A value that [`Journal::synced`] once had. A journal that ends before it is corrupt, not torn.
    pub synced_min: u64,
}

impl Default for JournalConfig {
    fn default() -> Self {
        Self {
            segment_bytes: 16 << 20,
            cache_bytes: 1 << 20,
            queue_max: 16 * 1024,
            queue_bytes_max: 64 << 20,
            min_free_bytes: 16 << 20,
            synced_min: 0,
        }
    }
}

impl JournalConfig {
    fn check(&self) -> Result<(), JournalError> {
        if !(4 << 10..=1 << 30).contains(&self.segment_bytes)
            || !self.segment_bytes.is_multiple_of(4096)
        {
            return Err(JournalError::Config {
                key: "segment_bytes",
                value: self.segment_bytes,
                allowed: "a multiple of 4096 from 4 KiB to 1 GiB",
            });
        }
        for (key, value) in [
            ("queue_max", self.queue_max),
            ("queue_bytes_max", self.queue_bytes_max),
        ] {
            if value == 0 {
                return Err(JournalError::Config {
                    key,
                    value: 0,
                    allowed: "at least 1",
                });
            }
        }
        Ok(())
    }
}

/// Counters of the journal since it was opened, and its current size.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JournalStats {
    /// Segments that hold records, including the active segment.
    pub segments: u64,
    /// Disk space of these segments in bytes. Excludes the spare segment and the file that waits to be recycled.
    pub bytes: u64,
    /// Live entries of all groups.
    pub entries: u64,
    /// Bytes of entries in the cache, with their overhead.
    pub cached_bytes: u64,
    /// Requests waiting for the writer now, and their bytes.
    pub waiting: u64,
    pub waiting_bytes: u64,
    /// Number of segment syncs by the writer, and their last, longest and total duration.
    pub fsyncs: u64,
    pub last_fsync_ns: u64,
    pub max_fsync_ns: u64,
    pub total_fsync_ns: u64,
    /// Entries and bytes (with headers) written.
    pub appended: u64,
    pub written_bytes: u64,
    /// Requests refused because the disk, or the queue, was full.
    pub refused_full: u64,
    pub refused_busy: u64,
    /// Bytes of a torn tail that were cut off at open.
    pub torn_bytes: u64,
    /// Entries that a read had to fetch from the disk.
    pub disk_reads: u64,
}

/// A handle to the journal, cheap to clone. Dropping the last handle flushes the queue and stops the writer.
#[derive(Clone)]
pub struct Journal {
    inner: Arc<Inner>,
}

struct Inner {
    disk: Arc<dyn Disk>,
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Journal {
    /// Opens the journal in `dir`, and creates it if it is missing. Only this journal and one process at a time may use the
    /// directory. A torn tail is cut off; `stats().torn_bytes` and a warning report its size. Corruption causes an error that
    /// names the location.
    pub fn open(dir: &Path, config: JournalConfig) -> Result<Self, JournalError> {
        config.check()?;
        let disk = RealDisk::open(dir)
            .map_err(|error| JournalError::open("open the directory", &error))?;
        Self::start(Arc::new(disk), config)
    }

    fn start(disk: Arc<dyn Disk>, config: JournalConfig) -> Result<Self, JournalError> {
        let Opened { shared, mut writer } = recover::open(Arc::clone(&disk), config)?;
        let threaded = writer.prepare_ahead();
        threaded
            .map_err(|error| JournalError::open("start the thread for spare segments", &error))?;
        let thread = std::thread::Builder::new()
            .name("journal".to_owned())
            .spawn(move || writer.run())
            .map_err(|error| JournalError::open("start the writer", &error))?;
        Ok(Self {
            inner: Arc::new(Inner {
                disk,
                shared,
                thread: Mutex::new(Some(thread)),
            }),
        })
    }

    /// Appends entries to a group's log. The first must follow the last entry, or the purge boundary if the log is empty. An empty
    /// log without a purge boundary can start at any index. With no records, `done` waits for all earlier requests of the group.
    pub fn append(&self, group: GroupId, records: Vec<Record>, done: Done) {
        self.request(group, Op::append(records, Durability::Synced), done);
    }

    /// As [`Self::truncate_after_durably`], without waiting.
    #[cfg(test)]
    pub fn truncate_after(&self, group: GroupId, last_kept: impl Into<Option<u64>>, done: Done) {
        let from = last_kept.into().map_or(0, |index| index.saturating_add(1));
        self.request(group, Op::Truncate { from }, done);
    }

    /// As [`Self::purge_durably`], without waiting.
    #[cfg(test)]
    pub fn purge(&self, group: GroupId, upto: LogPosition, done: Done) {
        self.request(group, Op::Purge(upto), done);
    }

    /// As [`Self::save_vote_durably`], without waiting.
    #[cfg(test)]
    pub fn save_vote(&self, group: GroupId, vote: Bytes, done: Done) {
        self.request(group, Op::Vote(vote), done);
    }

    fn request(&self, group: GroupId, op: Op, done: Done) {
        if let Err((request, error)) = self.inner.shared.admit(Request { group, op, done }) {
            (request.done)(Err(error));
        }
    }

    /// As [`Self::append`], but waits while the queue is full instead of refusing. Returns once the
    /// entries are queued; `done` is called later.
    pub async fn append_when_ready(
        &self,
        group: GroupId,
        records: Vec<Record>,
        durability: Durability,
        done: Done,
    ) -> Option<Wake> {
        self.request_when_ready(group, Op::append(records, durability), done)
            .await
    }

    /// As [`Self::append`]; waits for capacity and until the entries are durable.
    #[cfg(test)]
    pub async fn append_durably(
        &self,
        group: GroupId,
        records: Vec<Record>,
    ) -> Result<(), JournalError> {
        self.request_durably(group, Op::append(records, Durability::Synced))
            .await
    }

    /// Waits until all earlier entries of the group are durable, also the lazy ones.
    pub async fn sync(&self, group: GroupId) -> Result<(), JournalError> {
        self.request_durably(group, Op::append(Vec::new(), Durability::Synced))
            .await
    }

    /// Removes all entries after `last_kept`, and waits until that is durable. `None` removes every entry.
    pub async fn truncate_after_durably(
        &self,
        group: GroupId,
        last_kept: impl Into<Option<u64>>,
    ) -> Result<(), JournalError> {
        let from = last_kept.into().map_or(0, |index| index.saturating_add(1));
        self.request_durably(group, Op::Truncate { from }).await
    }

    /// Removes all entries up to `upto`, and waits until that is durable. If `upto` is past the end, the log becomes empty and
    /// continues after `upto`. A boundary below the current purge boundary changes nothing.
    pub async fn purge_durably(
        &self,
        group: GroupId,
        upto: LogPosition,
    ) -> Result<(), JournalError> {
        self.request_durably(group, Op::Purge(upto)).await
    }

    /// Removes all entries and the purge boundary, and waits until that is durable. The vote stays. The log can start at any index.
    pub async fn reset_durably(&self, group: GroupId) -> Result<(), JournalError> {
        self.request_durably(group, Op::Reset).await
    }

    /// Replaces the group's vote, and waits until that is durable.
    pub async fn save_vote_durably(&self, group: GroupId, vote: Bytes) -> Result<(), JournalError> {
        self.request_durably(group, Op::Vote(vote)).await
    }

    async fn request_durably(&self, group: GroupId, op: Op) -> Result<(), JournalError> {
        let (tx, rx) = tokio::sync::oneshot::channel();
        let done: Done = Box::new(move |result| {
            // The caller may have dropped the receiver. The request still takes effect.
            let _ = tx.send(result);
        });
        self.request_when_ready(group, op, done).await;
        rx.await.unwrap_or(Err(JournalError::Closed))
    }

    async fn request_when_ready(&self, group: GroupId, op: Op, done: Done) -> Option<Wake> {
        let shared = &self.inner.shared;
        let mut request = Request { group, op, done };
        loop {
            let capacity = shared.capacity();
            tokio::pin!(capacity);
            // Register before the attempt, so that a notification in between is not missed.
            capacity.as_mut().enable();
            match shared.admit(request) {
                Ok(wake) => return wake,
                Err((again, JournalError::Busy { .. })) => request = again,
                Err((refused, error)) => {
                    (refused.done)(Err(error));
                    return None;
                }
            }
            capacity.await;
        }
    }

    /// Returns the entries in `range` in order, including those not yet durable. Entries that were purged, truncated or never
    /// written are left out. Returns at most `max_bytes` of data, but at least one entry if any exists. May block on the disk.
    pub fn read(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Result<Vec<Record>, JournalError> {
        read::read(&self.inner.shared, group, &range, max_bytes)
    }

    /// Frees the cache of the entries before `end`, as far as they are written. They can still be read from the disk.
    pub fn evict_before(&self, group: GroupId, end: u64) {
        self.inner.shared.evict_before(group, end);
    }

    /// Index of the first entry in the log.
    pub fn first_index(&self, group: GroupId) -> Option<u64> {
        self.inner.shared.with_index(|index| index.first(group))
    }

    /// Index and term of the last entry. Returns `None` if the log is empty, also after a purge.
    pub fn last(&self, group: GroupId) -> Option<(u64, u64)> {
        let last = self.inner.shared.with_index(|index| index.last(group));
        last.map(|boundary| (boundary.index, boundary.term))
    }

    /// Index of the newest entry that does not fit into the last `bytes` bytes of the log. Returns `None` if the whole log fits.
    pub fn index_before_last(&self, group: GroupId, bytes: u64) -> Option<u64> {
        self.inner.shared.with_index(|index| {
            let mut left = bytes;
            let fits = |size: &u64| {
                let rest = left.checked_sub(*size);
                left = rest.unwrap_or(0);
                rest.is_some()
            };
            let kept = index.sizes(group).take_while(fits).count() as u64;
            let before = index.last(group)?.index.checked_sub(kept)?;
            (before >= index.first(group)?).then_some(before)
        })
    }

    /// Bytes of the entries above `after` and up to `upto` that are still in the log. It visits all entries above `after`.
    pub fn bytes_between(&self, group: GroupId, after: u64, upto: u64) -> u64 {
        self.inner.shared.with_index(|index| {
            let last = index.last(group).map_or(0, |last| last.index);
            let newest_first = (after + 1..=last).rev().zip(index.sizes(group));
            let between = newest_first.filter(|(at, _)| *at <= upto);
            between.map(|(_, size)| size).sum()
        })
    }

    /// The term of an entry in the log. Never reads the disk.
    pub fn term(&self, group: GroupId, index: u64) -> Option<u64> {
        self.inner
            .shared
            .with_index(|known| known.term(group, index))
    }

    /// The last purged entry.
    pub fn purged(&self, group: GroupId) -> Option<LogPosition> {
        self.inner.shared.with_index(|index| index.purged(group))
    }

    pub fn vote(&self, group: GroupId) -> Option<Bytes> {
        self.inner.shared.with_index(|index| index.vote(group))
    }

    /// The groups that have entries, a purge boundary or a vote, in order.
    pub fn groups(&self) -> Vec<GroupId> {
        self.inner.shared.with_index(index::Index::groups)
    }

    /// Returns the groups that must purge to shrink the journal to about `keep_bytes`, each with the last index to purge. The
    /// active segment is always kept.
    pub fn pinning(&self, keep_bytes: u64) -> Vec<(GroupId, u64)> {
        self.inner.shared.pinning(keep_bytes)
    }

    /// Tells whether `bytes` of entries fit into the prepared segments or on the disk. A caller that appends without room may
    /// have to end the process, because not every caller can undo a rejected append.
    pub fn has_capacity(&self, bytes: usize) -> bool {
        let disk = &self.inner.disk;
        // If this query fails, the next write fails too and reports the cause.
        let free = || disk.free_bytes().unwrap_or(u64::MAX);
        let has_capacity = self.inner.shared.has_capacity(bytes as u64, free);
        if !has_capacity {
            // An empty append makes the writer retry preparing a segment: an old segment may be recyclable by now.
            self.append(GroupId::META, Vec::new(), Box::new(|_| ()));
        }
        has_capacity
    }

    /// The sequence number of the last durable record. It rises before a request is done, and never falls, also not by a crash.
    pub fn synced(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.inner.shared.counters.synced)
    }

    /// Counters and sizes.
    pub fn stats(&self) -> JournalStats {
        self.inner.shared.stats()
    }

    /// Writes all queued requests and blocks until the writer has stopped. Dropping the last handle does the same. Later requests
    /// are rejected, but reads still work.
    pub fn shutdown(&self) {
        self.inner.stop();
    }
}

impl fmt::Debug for Journal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Journal")
            .field("stats", &self.stats())
            .finish()
    }
}

impl Inner {
    fn stop(&self) {
        self.shared.close();
        let mut thread = self.thread.lock();
        // A `done` callback may drop the last handle on the writer thread. That thread cannot join itself, and exits on its own.
        if thread
            .as_ref()
            .is_some_and(|handle| handle.thread().id() == std::thread::current().id())
        {
            return;
        }
        if let Some(handle) = thread.take()
            && handle.join().is_err()
        {
            tracing::error!("the journal's writer panicked");
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop();
    }
}
