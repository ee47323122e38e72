//! The broadcasts in one queue. In memory, all queues share such a message. On the disk, each has its own copy, so many short queues
//! can fill it. A shortage that broadcasts have caused therefore drops only broadcasts, wherever they stand in a queue.

use flotte_proto::Measure;

use super::{Queue, QueueEntry, bytes_of};
use crate::group::sessions::Counts;
use crate::group::sessions::ceiling::Cut;

/// So many copies of a run tell whether it holds broadcasts.
const SAMPLES: usize = 8;
/// Other messages share a chunk with broadcasts if they are at least this part of it. Otherwise the chunks would be too small.
const OTHER_PART: u64 = 16;

/// Keeps the broadcasts of a new chunk apart from other messages, because a cut can take them only as a whole chunk.
#[derive(Debug, Default)]
pub(super) struct Mix {
    all_bytes: u64,
    other_bytes: u64,
}

impl Mix {
    /// Counts the next copy. Returns `false` if the chunk must end before it.
    pub fn admits(&mut self, copy: &QueueEntry) -> bool {
        self.all_bytes += bytes_of(copy);
        self.other_bytes += bytes_of(copy) * u64::from(!is_marked(copy));
        self.other_bytes == 0 || self.other_bytes * OTHER_PART >= self.all_bytes
    }
}

/// Tells whether chunks could take more of the disk limit than a message that this many queues share.
pub fn is_broadcast(holders: u64) -> bool {
    holders > 2
}

impl Queue {
    /// The size of the chunks that have only broadcasts, without those that may have been sent.
    pub fn broadcasts_on_disk(&self) -> u64 {
        let Some(cold) = self.cold.as_ref().filter(|cold| cold.broadcast_bytes > 0) else {
            return 0;
        };
        let fixed = self.segments().take(self.first_free(0).run);
        cold.broadcast_bytes - fixed.map(|one| one.chunk.broadcast_bytes()).sum::<u64>()
    }

    /// The memory of a queue that shares many messages with others, or else 0. Only those can be too large for the disk. It takes samples.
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

    /// Like [`Queue::trim`], but only for broadcasts. They go in their order, from chunks and from memory, so that the newest stay.
    pub fn trim_broadcasts(&mut self, cut: &mut Cut, protected_end: u64, counts: &mut Counts) {
        self.drop_expired(cut.now_ms, protected_end, counts);
        let is_wanted = |queue: &Self, cut: &Cut| {
            let bytes = match cut.measure {
                Measure::Resident => queue.resident_bytes,
                Measure::Whole => queue.broadcasts_on_disk(),
            };
            bytes > cut.bytes && cut.copies_left > 0
        };
        let mut from = self.first_free(protected_end);
        while is_wanted(self, cut) {
            let before = self.len();
            self.drop_from(from, may_be_broadcast, counts, |queue| {
                is_wanted(queue, cut) && ((before - queue.len()) as usize) < cut.copies_left
            });
            cut.copies_left -= (before - self.len()) as usize;
            match self.segment(from.run).filter(|_| is_wanted(self, cut)) {
                Some(next) if next.chunk.summary.is_broadcast => {
                    from.place = self.run(from.run).len();
                    self.drop_chunk(from.run, counts);
                }
                Some(_) => (from.run, from.place) = (from.run + 1, 0),
                None => return,
            }
        }
    }

    /// Drops the oldest chunk of broadcasts, if the others still have `bytes_max`. So a stopped queue keeps the newest ones.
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
            .map(|one| one.chunk.broadcast_bytes())
            .find(|bytes| *bytes > 0);
        let rest = bytes - oldest.unwrap_or(0);
        if rest >= bytes_max {
            let mut cut = Cut {
                bytes: rest,
                measure: Measure::Whole,
                copies_left: usize::MAX,
                now_ms,
            };
            self.trim_broadcasts(&mut cut, protected_end, counts);
        }
    }
}

fn is_shared_widely(copy: &QueueEntry) -> bool {
    (copy.message.as_ref()).is_some_and(|message| is_broadcast(message.holders()))
}

/// A message without the mark counts too: its other queues may have fallen behind later, or an older version has queued it.
fn may_be_broadcast(copy: &QueueEntry) -> bool {
    is_marked(copy) || is_shared_widely(copy)
}

fn is_marked(copy: &QueueEntry) -> bool {
    (copy.message.as_ref()).is_some_and(|message| message.is_broadcast())
}
