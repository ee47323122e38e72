//! The broadcasts in one queue. In memory, all queues share such a message. On the disk, each has its own copy, so many short queues
//! can fill it. A shortage that broadcasts have caused therefore drops broadcasts, and spares other backlogs.
//!
//! A cut drops a chunk whole, and with it any other messages in that chunk. So a chunk counts as broadcasts only if it has few
//! other messages. In a queue with a backlog of its own, the chunk must have none. This depends only on what the queue holds at
//! the time of the cut.

use flotte_proto::{Measure, SpillRule};

use super::paging::Cost;
use super::{Chunk, HOLDERS_MAX, Queue, QueueEntry};
use crate::group::sessions::ceiling::Cut;
use crate::group::sessions::{Counts, Stored};

/// The number of copies that are sampled from each run to estimate how many broadcasts it holds.
const SAMPLES: usize = 8;
/// A chunk still counts as broadcasts if other messages take at most its size divided by this number.
const OTHER_PART: u64 = 8;
/// A queue has a backlog of its own if its other chunks have this size.
const OWN_BACKLOG_BYTES: u64 = 256 << 10;
/// A backlog is long if the queue has over this many times as many copies as it holds in memory.
const LONG_FACTOR: u64 = 16;
/// If a message stays queued for this long, its sessions count as having fallen behind.
const BEHIND_AFTER_MS: u64 = 10_000;

/// The bytes of those chunks of a queue that may count as broadcasts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct BroadcastChunks {
    /// The chunks with few other messages or none.
    mostly: u64,
    /// The chunks with no other messages.
    only: u64,
}

impl BroadcastChunks {
    fn of(chunk: &Chunk) -> Self {
        let bytes = chunk.summary.bytes;
        let others = bytes.saturating_sub(chunk.summary.broadcast_bytes);
        Self {
            mostly: bytes * u64::from(others * OTHER_PART <= bytes),
            only: bytes * u64::from(others == 0),
        }
    }

    pub fn add(&mut self, chunk: &Chunk) {
        let one = Self::of(chunk);
        (self.mostly, self.only) = (self.mostly + one.mostly, self.only + one.only);
    }

    pub fn subtract(&mut self, chunk: &Chunk) {
        let one = Self::of(chunk);
        (self.mostly, self.only) = (self.mostly - one.mostly, self.only - one.only);
    }
}

/// Tells whether a message with this many holders could count more against the disk limit in chunks than in memory. Each chunk
/// has its own copy, and counts half.
pub fn is_broadcast(holders: u64) -> bool {
    holders > 2
}

/// Tells whether a message with this many holders is marked as a broadcast. It is if ordinary paging would not put it into a
/// chunk. Any other message counts with the queues that hold it. So a few backends on one topic do not lose messages before a
/// larger queue does.
pub fn needs_mark(message: &Stored, holders: u64, rule: SpillRule) -> bool {
    let is_worth_a_chunk = || {
        let mut cost = Cost::default();
        cost.add_shared(message, holders);
        cost.is_worth_a_chunk(rule)
    };
    holders > HOLDERS_MAX || is_broadcast(holders) && !is_worth_a_chunk()
}

/// Tells whether an eviction writes a message as a broadcast. A message may still lack the mark if its sessions fell behind only
/// after it was enqueued, or if it is from before feature level 11.
pub(super) fn has_become_broadcast(message: &Stored, rule: SpillRule, now_ms: u64) -> bool {
    let has_stayed = message.since_ms() + BEHIND_AFTER_MS <= now_ms;
    message.is_broadcast() || has_stayed && needs_mark(message, message.holders(), rule)
}

impl Queue {
    /// The part of these chunks that counts as broadcasts in this queue.
    fn counted_of(&self, chunks: BroadcastChunks) -> u64 {
        let own =
            (self.cold.as_ref()).map_or(0, |cold| cold.in_chunks.bytes - cold.broadcasts.mostly);
        if own < OWN_BACKLOG_BYTES {
            chunks.mostly
        } else {
            chunks.only
        }
    }

    /// The size of a chunk if it counts as broadcasts, or else 0.
    fn broadcast_bytes(&self, chunk: &Chunk) -> u64 {
        self.counted_of(BroadcastChunks::of(chunk))
    }

    /// The size of the chunks that count as broadcasts, without those that may have been sent.
    pub fn broadcasts_on_disk(&self) -> u64 {
        let Some(cold) = self.cold.as_ref().filter(|cold| cold.broadcasts.mostly > 0) else {
            return 0;
        };
        let mut free = cold.broadcasts;
        let fixed = self.segments().take(self.first_free(0).run);
        fixed.for_each(|one| free.subtract(&one.chunk));
        self.counted_of(free)
    }

    /// The resident bytes of the whole queue if about a quarter or more of its copies in memory are broadcasts, or else 0. Only
    /// such a queue can be too large for the disk. The number of broadcasts is estimated from samples.
    pub fn broadcasts_in_memory(&self) -> u64 {
        let runs = (0..=self.tail_number()).map(|number| self.run(number));
        let broadcasts = runs.filter(|run| !run.is_empty()).map(|run| {
            let step = run.len().div_ceil(SAMPLES);
            // The offset varies, because clients may publish in a pattern.
            let places = (0..SAMPLES).map(|number| number * step + number % step);
            let samples = places.filter_map(|place| run.get(place));
            samples.filter(|copy| is_shared_widely(copy)).count() * step
        });
        let has_many = 4 * broadcasts.sum::<usize>() as u64 >= self.resident_size().copies;
        self.resident_bytes * u64::from(has_many)
    }

    /// Like [`Queue::trim`], but only for broadcasts. The oldest are dropped first, whether they are in chunks or in memory.
    pub fn trim_broadcasts(&mut self, cut: &mut Cut, protected_end: u64, counts: &mut Counts) {
        self.drop_expired(cut.now_ms, protected_end, counts);
        let is_wanted = |queue: &Self, cut: &Cut| {
            let bytes = match cut.measure {
                Measure::Resident => queue.resident_bytes,
                Measure::Whole => queue.broadcasts_on_disk(),
            };
            bytes > cut.bytes && cut.copies_left > 0
        };
        // A long backlog keeps its chunks in a cut for memory, because dropping them would free almost none.
        let is_long = cut.measure == Measure::Resident
            && u64::from(self.undone) > LONG_FACTOR * self.resident_size().copies;
        let has_marks = || self.broadcasts_on_disk() > 0 || self.resident().any(is_marked);
        let may_drop: fn(&QueueEntry) -> bool = match cut.measure {
            // This also runs during an enqueue, where the number of holders differs between replicas. So only the mark decides:
            // see `drop_oldest_broadcast`.
            Measure::Whole => is_marked,
            Measure::Resident if is_long => fits_no_chunk,
            Measure::Resident if has_marks() => |copy| is_marked(copy) || is_shared_widely(copy),
            // Without marks, any copy may be dropped. Once other queues have dropped a broadcast, its last holders cannot tell it
            // from other messages.
            Measure::Resident => |_| true,
        };
        let mut from = self.first_free(protected_end);
        while is_wanted(self, cut) {
            let before = self.len();
            self.drop_from(from, may_drop, counts, |queue| {
                is_wanted(queue, cut) && ((before - queue.len()) as usize) < cut.copies_left
            });
            cut.copies_left -= (before - self.len()) as usize;
            match self.segment(from.run).filter(|_| is_wanted(self, cut)) {
                Some(next) if self.broadcast_bytes(&next.chunk) > 0 && !is_long => {
                    from.place = self.run(from.run).len();
                    self.drop_chunk(from.run, counts);
                }
                Some(_) => (from.run, from.place) = (from.run + 1, 0),
                None => return,
            }
        }
    }

    /// Drops the oldest unsent broadcast from the head. If the copy in the middle of the head is no broadcast, the oldest unsent
    /// copy of any kind is dropped instead.
    ///
    /// Only the marks decide, not the number of holders. That number changes while queue after queue drops the message, and
    /// replicas visit the queues in different orders.
    pub fn drop_oldest_broadcast(&mut self, protected_end: u64, counts: &mut Counts) {
        let (from, before) = (self.first_free(protected_end), self.len());
        let middle = self.copies.get(self.copies.len() / 2);
        let may_drop: fn(&QueueEntry) -> bool = if middle.is_some_and(is_marked) {
            is_marked
        } else {
            |_| true
        };
        self.drop_from(from, may_drop, counts, |queue| queue.len() == before);
    }

    /// Drops the oldest chunk of broadcasts, if the remaining ones still reach `bytes_max`. So a stopped queue keeps the newest
    /// broadcasts.
    pub fn replace_broadcasts(
        &mut self,
        bytes_max: u64,
        protected_end: u64,
        now_ms: u64,
        counts: &mut Counts,
    ) {
        let bytes = self.broadcasts_on_disk();
        if bytes <= bytes_max {
            return;
        }
        let oldest = (self.segments().skip(self.first_free(0).run))
            .map(|one| self.broadcast_bytes(&one.chunk))
            .find(|bytes| *bytes > 0);
        let rest = bytes - oldest.unwrap_or(0);
        if rest >= bytes_max {
            let mut cut = Cut {
                bytes: rest,
                measure: Measure::Whole,
                copies_left: usize::MAX,
                now_ms,
                evicts: true,
            };
            self.trim_broadcasts(&mut cut, protected_end, counts);
        }
    }
}

fn is_shared_widely(copy: &QueueEntry) -> bool {
    (copy.message.as_ref()).is_some_and(|message| is_broadcast(message.holders()))
}

/// Tells whether so many queues hold the message that only an eviction puts it into a chunk.
fn fits_no_chunk(copy: &QueueEntry) -> bool {
    (copy.message.as_ref()).is_some_and(|message| message.holders() > HOLDERS_MAX)
}

fn is_marked(copy: &QueueEntry) -> bool {
    (copy.message.as_ref()).is_some_and(|message| message.is_broadcast())
}
