//! The state shared by callers, readers and the writer: the index, the request queue and the open segments. One short lock guards
//! all three. No file is accessed while the lock is held.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use super::disk::DiskFile;
use super::index::Index;
use super::{
    Done, Durability, GroupId, JournalConfig, JournalError, JournalStats, LogPosition, Record,
    format, spare,
};

/// The writer takes about this many bytes at once.
const BATCH_BYTES: usize = 2 << 20;

/// The operation of a request.
pub(super) enum Op {
    Append {
        records: Vec<Record>,
        /// Set at admission; tells apart entries that have the same index.
        ticket: u64,
        durability: Durability,
    },
    Truncate {
        /// The first entry to remove.
        from: u64,
    },
    Purge(LogPosition),
    /// Removes all entries and the purge boundary.
    Reset,
    Vote(Bytes),
}

pub(super) struct Request {
    pub(super) group: GroupId,
    pub(super) op: Op,
    pub(super) done: Done,
}

/// A request the writer is finished with.
pub(super) struct Finished {
    pub(super) request: Request,
    /// Segment and offset of each entry of an append.
    pub(super) places: Vec<(u64, u32)>,
    pub(super) result: Result<(), JournalError>,
}

pub(super) struct Segment {
    pub(super) number: u64,
    /// The initial value for the checksums of its records.
    pub(super) seed: u32,
    pub(super) len: u64,
    /// Where its written records end. The bytes before that never change.
    pub(super) end: AtomicU64,
    /// Its file may be damaged, so it is not recycled.
    pub(super) is_suspect: AtomicBool,
    pub(super) file: Arc<dyn DiskFile>,
}

/// Counters that the writer and readers update without the lock.
#[derive(Default)]
pub(super) struct Counters {
    pub(super) fsyncs: AtomicU64,
    pub(super) last_fsync_ns: AtomicU64,
    pub(super) max_fsync_ns: AtomicU64,
    pub(super) total_fsync_ns: AtomicU64,
    pub(super) appended: AtomicU64,
    pub(super) written_bytes: AtomicU64,
    pub(super) refused_full: AtomicU64,
    pub(super) refused_busy: AtomicU64,
    pub(super) torn_bytes: AtomicU64,
    pub(super) disk_reads: AtomicU64,
    /// Bytes available for entries in the active and the spare segment.
    pub(super) capacity: AtomicU64,
    /// The sequence of the last durable record.
    pub(super) synced: Arc<AtomicU64>,
}

pub(super) struct Shared {
    /// Guards the index, the queue and the table of segments; held for lookups and list operations only.
    state: Mutex<State>,
    /// Wakes the writer.
    work: Condvar,
    /// Wakes callers that wait for capacity in the queue.
    capacity: Notify,
    pub(super) counters: Counters,
    /// The newest segment in which a scrub has found damage, or 0.
    pub(super) damaged: AtomicU64,
    pub(super) files: Arc<spare::FileRange>,
    config: JournalConfig,
}

/// Wakes the writer when it is dropped. Requests that come before that share a sync.
pub struct Wake(Arc<Shared>);

impl Drop for Wake {
    fn drop(&mut self) {
        self.0.work.notify_one();
    }
}

struct State {
    index: Index,
    /// Admitted and not yet taken by the writer; bounded by `queue_max` and `queue_bytes_max`.
    queue: VecDeque<Request>,
    queue_bytes: usize,
    next_ticket: u64,
    /// All readable segments, by number. The last is the active segment.
    segments: BTreeMap<u64, Arc<Segment>>,
    dead: Option<JournalError>,
    closing: bool,
}

impl Op {
    pub(super) fn append(records: Vec<Record>, durability: Durability) -> Self {
        Self::Append {
            records,
            ticket: 0,
            durability,
        }
    }

    pub(super) fn is_lazy(&self) -> bool {
        matches!(
            self,
            Self::Append {
                durability: Durability::Lazy,
                ..
            }
        )
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Append { records, .. } => records
                .iter()
                .map(|r| format::record_size(r.data.len()))
                .sum(),
            Self::Vote(vote) => format::record_size(vote.len()),
            Self::Truncate { .. } | Self::Purge(_) | Self::Reset => format::RECORD_HEADER,
        }
    }

    fn check(&self, segment_bytes: u64) -> Result<(), JournalError> {
        let (len, max) = match self {
            Self::Append { records, .. } => {
                let longest = records.iter().map(|record| record.data.len()).max();
                (longest.unwrap_or(0), spare::entry_max(segment_bytes))
            }
            Self::Vote(vote) => (vote.len(), spare::vote_max(segment_bytes)),
            Self::Truncate { .. } | Self::Purge(_) | Self::Reset => return Ok(()),
        };
        if len > max {
            return Err(JournalError::TooLarge { len, max });
        }
        Ok(())
    }
}

impl Shared {
    pub(super) fn new(
        index: Index,
        segments: BTreeMap<u64, Arc<Segment>>,
        files: Arc<spare::FileRange>,
        config: JournalConfig,
    ) -> Self {
        Self {
            state: Mutex::new(State {
                index,
                queue: VecDeque::new(),
                queue_bytes: 0,
                next_ticket: 1,
                segments,
                dead: None,
                closing: false,
            }),
            work: Condvar::new(),
            capacity: Notify::new(),
            counters: Counters::default(),
            damaged: AtomicU64::new(0),
            files,
            config,
        }
    }

    // For callers.

    /// Applies a request to the index and queues it. The first in the queue gets the duty to wake the writer. A rejected
    /// request is returned with the error.
    pub(super) fn admit(
        self: &Arc<Self>,
        mut request: Request,
    ) -> Result<Option<Wake>, (Request, JournalError)> {
        let bytes = request.op.bytes();
        if let Err(error) = request.op.check(self.config.segment_bytes) {
            return Err((request, error));
        }
        let mut state = self.state.lock();
        if let Err(error) = self
            .admissible(&state, bytes)
            .and_then(|()| state.apply(&mut request))
        {
            drop(state);
            return Err((request, error));
        }
        state.queue.push_back(request);
        state.queue_bytes += bytes;
        Ok((state.queue.len() == 1).then(|| Wake(Arc::clone(self))))
    }

    fn admissible(&self, state: &State, bytes: usize) -> Result<(), JournalError> {
        if let Some(error) = &state.dead {
            return Err(error.clone());
        }
        if state.closing {
            return Err(JournalError::Closed);
        }
        let full = state.queue.len() >= self.config.queue_max
            || (!state.queue.is_empty() && state.queue_bytes + bytes > self.config.queue_bytes_max);
        if full {
            self.counters.refused_busy.fetch_add(1, Ordering::Relaxed);
            return Err(JournalError::Busy {
                waiting: state.queue.len(),
            });
        }
        Ok(())
    }

    /// Resolves when the writer next takes requests from the queue, or when the journal closes or dies.
    pub(super) fn capacity(&self) -> Notified<'_> {
        self.capacity.notified()
    }

    pub(super) fn with_index<T>(&self, inspect: impl FnOnce(&Index) -> T) -> T {
        inspect(&self.state.lock().index)
    }

    pub(super) fn evict_before(&self, group: GroupId, end: u64) {
        self.state.lock().index.evict_before(group, end);
    }

    /// As `with_index`, with the open segments, and fails when the journal is dead.
    pub(super) fn lookup<T>(
        &self,
        inspect: impl FnOnce(&Index, &BTreeMap<u64, Arc<Segment>>) -> T,
    ) -> Result<T, JournalError> {
        let state = self.state.lock();
        match &state.dead {
            Some(error) => Err(error.clone()),
            None => Ok(inspect(&state.index, &state.segments)),
        }
    }

    pub(super) fn pinning(&self, keep_bytes: u64) -> Vec<(GroupId, u64)> {
        let state = self.state.lock();
        let mut bytes = 0;
        let fits = |(_, segment): &(&u64, &Arc<Segment>)| {
            bytes += segment.len;
            bytes <= keep_bytes
        };
        let active = state.segments.keys().next_back();
        let oldest_kept = state.segments.iter().rev().take_while(fits).last();
        let keep = oldest_kept.map(|(number, _)| number).or(active);
        state.index.pinning(keep.copied().unwrap_or(0))
    }

    /// Tells whether the queued requests plus `bytes` fit into the prepared segments, or else into the disk space reported by
    /// `free`. The check includes a margin for concurrent callers.
    pub(super) fn has_capacity(&self, bytes: u64, free: impl FnOnce() -> u64) -> bool {
        let segment = self.config.segment_bytes;
        let waiting = self.state.lock().queue_bytes as u64;
        let asked = (16 * bytes).min(segment / 2) + segment / 128;
        let prepared = self.counters.capacity.load(Ordering::Relaxed);
        prepared >= waiting + asked || free() >= waiting + segment + self.config.min_free_bytes
    }

    #[cfg(test)]
    pub(super) fn dead(&self) -> Option<JournalError> {
        self.state.lock().dead.clone()
    }

    pub(super) fn stats(&self) -> JournalStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.counters;
        let state = self.state.lock();
        JournalStats {
            segments: state.segments.len() as u64,
            bytes: state.segments.values().map(|segment| segment.len).sum(),
            entries: state.index.entries(),
            cached_bytes: state.index.cached_bytes() as u64,
            waiting: state.queue.len() as u64,
            waiting_bytes: state.queue_bytes as u64,
            fsyncs: load(&counters.fsyncs),
            last_fsync_ns: load(&counters.last_fsync_ns),
            max_fsync_ns: load(&counters.max_fsync_ns),
            total_fsync_ns: load(&counters.total_fsync_ns),
            appended: load(&counters.appended),
            written_bytes: load(&counters.written_bytes),
            refused_full: load(&counters.refused_full),
            refused_busy: load(&counters.refused_busy),
            torn_bytes: load(&counters.torn_bytes),
            disk_reads: load(&counters.disk_reads),
        }
    }

    /// Stops admitting requests. The writer exits once the queue is empty.
    pub(super) fn close(&self) {
        self.state.lock().closing = true;
        self.work.notify_one();
        self.capacity.notify_waiters();
    }

    // For the writer.

    /// Waits for a request, or until the deadline. Returns `false` if the journal is closing and the queue is empty.
    pub(super) fn wait(&self, deadline: Option<Instant>) -> bool {
        let mut state = self.state.lock();
        let is_idle = |state: &mut State| state.queue.is_empty() && !state.closing;
        match deadline {
            Some(deadline) => _ = self.work.wait_while_until(&mut state, is_idle, deadline),
            None => self.work.wait_while(&mut state, is_idle),
        }
        !(state.closing && state.queue.is_empty())
    }

    /// Takes the next batch. If the queue exceeds one batch, the meta group goes first, because leases depend on it.
    pub(super) fn take(&self) -> Vec<Request> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut state = self.state.lock();
        if state.queue_bytes > BATCH_BYTES {
            // A stable sort: the requests of each group keep their order.
            let queue = state.queue.make_contiguous();
            queue.sort_by_key(|request| request.group != GroupId::META);
        }
        while bytes < BATCH_BYTES {
            let Some(request) = state.queue.pop_front() else {
                break;
            };
            bytes += request.op.bytes();
            batch.push(request);
        }
        state.queue_bytes -= bytes;
        drop(state);
        self.capacity.notify_waiters();
        batch
    }

    pub(super) fn idle(&self) -> bool {
        self.state.lock().queue.is_empty()
    }

    /// Records the results of a batch in the index, then notifies the callers. If an append was rejected, the queued appends of
    /// its group are rejected too, because they would leave a gap.
    pub(super) fn finish(&self, mut finished: Vec<Finished>) {
        let mut state = self.state.lock();
        let mut refused: BTreeMap<GroupId, JournalError> = BTreeMap::new();
        for Finished {
            request,
            places,
            result,
        } in &finished
        {
            match (&request.op, result) {
                (
                    Op::Append {
                        records, ticket, ..
                    },
                    Ok(()),
                ) => {
                    self.counters
                        .appended
                        .fetch_add(records.len() as u64, Ordering::Relaxed);
                    if let Some(first) = records.first() {
                        state
                            .index
                            .place(request.group, first.index, *ticket, places);
                    }
                }
                (Op::Append { .. }, Err(error)) => {
                    refused.insert(request.group, error.clone());
                }
                (Op::Truncate { .. } | Op::Purge(_) | Op::Reset, _) => {
                    state.index.settle(request.group)
                }
                (Op::Vote(_), _) => {}
            }
        }
        for (group, error) in &refused {
            state.refuse(*group, error, &mut finished);
        }
        state.index.evict();
        #[cfg(test)]
        state.index.check_invariants();
        drop(state);
        let full = finished
            .iter()
            .filter(|one| matches!(one.result, Err(JournalError::Full { .. })));
        self.counters
            .refused_full
            .fetch_add(full.count() as u64, Ordering::Relaxed);
        for Finished {
            request, result, ..
        } in finished
        {
            (request.done)(result);
        }
    }

    /// Marks the journal as dead, and fails `requests` and all queued requests.
    pub(super) fn die(&self, error: &JournalError, requests: Vec<Request>) {
        let mut state = self.state.lock();
        state.dead = Some(error.clone());
        let waiting = std::mem::take(&mut state.queue);
        state.queue_bytes = 0;
        drop(state);
        self.capacity.notify_waiters();
        for request in requests.into_iter().chain(waiting) {
            (request.done)(Err(error.clone()));
        }
    }

    /// The oldest segment that any log still needs.
    pub(super) fn floor(&self) -> Option<u64> {
        self.state.lock().index.floor()
    }

    pub(super) fn add_segment(&self, segment: Arc<Segment>) {
        self.state.lock().segments.insert(segment.number, segment);
    }

    /// Takes the segments before `keep` out of the table.
    pub(super) fn drop_segments(&self, keep: u64) -> Vec<Arc<Segment>> {
        let mut state = self.state.lock();
        let kept = state.segments.split_off(&keep);
        std::mem::replace(&mut state.segments, kept)
            .into_values()
            .collect()
    }

    pub(super) fn oldest_segment(&self) -> Option<u64> {
        self.state
            .lock()
            .segments
            .first_key_value()
            .map(|(number, _)| *number)
    }
}

impl State {
    fn apply(&mut self, request: &mut Request) -> Result<(), JournalError> {
        match &mut request.op {
            Op::Append {
                records, ticket, ..
            } => {
                *ticket = self.next_ticket;
                self.next_ticket += 1;
                self.index.append(request.group, records, *ticket)
            }
            Op::Truncate { from } => self.index.truncate(request.group, *from),
            Op::Reset => self.index.reset(request.group),
            Op::Purge(upto) => {
                *upto = self.index.purge(request.group, *upto)?;
                Ok(())
            }
            Op::Vote(vote) => {
                self.index.save_vote(request.group, vote.clone());
                Ok(())
            }
        }
    }

    /// Removes the unwritten entries of a group and rejects its queued appends.
    fn refuse(&mut self, group: GroupId, error: &JournalError, finished: &mut Vec<Finished>) {
        self.index.refuse(group);
        let mut kept = VecDeque::with_capacity(self.queue.len());
        for request in self.queue.drain(..) {
            if request.group == group && matches!(request.op, Op::Append { .. }) {
                self.queue_bytes -= request.op.bytes();
                finished.push(Finished {
                    request,
                    places: Vec::new(),
                    result: Err(error.clone()),
                });
            } else {
                kept.push_back(request);
            }
        }
        self.queue = kept;
    }
}
