//! Decides which copies of a queue go into chunks, and which come back. It uses only replicated state and the rule of the current
//! entry, so all replicas make the same chunks.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_chunks::ChunkFile;
use flotte_proto::{ChunkCopy, SpillRule};

use super::chunk::entry_of;
use super::{Chunk, Queue, QueueEntry, Size, bytes_of};
use crate::group::sessions::counts::Counts;
use crate::group::sessions::{BacklogSum, PayloadFiles, Stored};

/// A larger message stays in its payload file, because a chunk is read and written in one piece.
const MESSAGE_BYTES_MAX: u64 = 4 << 20;
/// Each chunk needs its own copy of a shared message. So messages that have more holders than this, on average, stay in memory
/// until an eviction.
pub const HOLDERS_MAX: u64 = 16;

/// What the reader of a queue needs in the head.
#[derive(Debug, Clone, Copy)]
pub struct Demand {
    /// The head must reach `size` from this sequence number on.
    pub from: u64,
    pub size: Size,
    /// See [`Queue::protected_end`].
    pub protected_end: u64,
    /// The reader needs the protected copies in the head. Otherwise an eviction may take them.
    pub pins_protected: bool,
    pub has_reader: bool,
    pub may_load: bool,
    /// Expired copies may leave the chunks. That renumbers the later copies.
    pub may_expire: bool,
    /// The overflow policy is "drop-old", so a cut can make room on the disk for later chunks.
    pub drops_old: bool,
}

/// One action of paging on a queue. `Expire` and `Rewrite` take the number of a chunk. `Spill` and `Keep` take places in the
/// tail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The first chunk goes into the head.
    Load,
    /// All copies of this chunk have expired.
    Expire(usize),
    /// This chunk is written again without its expired copies.
    Rewrite(usize),
    Spill(Range<usize>),
    /// The copies before this place stay in memory.
    Keep(usize),
}

impl Demand {
    /// How many unsent copies each head holds at least. This is also the size of the smallest chunk.
    pub fn reserve(rule: SpillRule) -> Size {
        Size::limit(u64::from(rule.chunk_copies / 4).max(1))
    }
}

impl Queue {
    /// A quick check whether [`Queue::next_step`] may find something.
    #[inline]
    pub fn is_long(&self, rule: SpillRule) -> bool {
        self.has_chunks()
            || self.may_begin(0, rule)
                && self
                    .estimate(self.judged())
                    .reaches(Size::limit(rule.chunk_copies.into()))
    }

    pub fn has_step(&self, demand: impl FnOnce() -> Demand, rule: SpillRule, now_ms: u64) -> bool {
        self.is_long(rule) && self.next_step(demand(), rule, now_ms).is_some()
    }

    pub fn next_step(&self, demand: Demand, rule: SpillRule, now_ms: u64) -> Option<Step> {
        let Some(cold) = &self.cold else {
            let needed = self.needed(demand)?;
            return self
                .may_begin(needed, rule)
                .then(|| self.judge_tail(needed, rule))?;
        };
        if self.awaited() > 0 {
            return Some(Step::Load);
        }
        let is_expired = |number: usize| cold.segments[number].chunk.expired_ms() <= now_ms;
        let may_load = demand.may_load && (demand.has_reader || !self.is_packed(0));
        if may_load && self.needed(demand).is_none() {
            return Some(if demand.may_expire && is_expired(0) {
                Step::Expire(0)
            } else {
                Step::Load
            });
        }
        self.judge_tail(0, rule).or_else(|| {
            (demand.may_expire && cold.due_from_ms <= now_ms).then_some(())?;
            // A rewrite of the first chunk also fills the head.
            let skipped = usize::from(!demand.may_load && !is_expired(0));
            match skipped
                + cold
                    .segments
                    .iter()
                    .skip(skipped)
                    .position(|one| one.due_ms <= now_ms)?
            {
                number if is_expired(number) => Some(Step::Expire(number)),
                number => (rule.chunk_copies > 0).then_some(Step::Rewrite(number)),
            }
        })
    }

    /// Call it after the last step of an entry.
    pub fn end_steps(&mut self, now_ms: u64) {
        let Some(cold) = &mut self.cold else { return };
        cold.wanted_end = 0;
        if cold.due_from_ms <= now_ms {
            cold.due_from_ms = cold
                .segments
                .iter()
                .map(|one| one.due_ms)
                .min()
                .unwrap_or(u64::MAX);
        }
    }

    pub fn chunk(&self, number: usize) -> Option<Arc<Chunk>> {
        self.segment(number)
            .map(|segment| Arc::clone(&segment.chunk))
    }

    /// Runs [`Step::Keep`].
    pub fn keep(&mut self, end: usize) {
        self.behind_kept = (self.run(self.tail_number()).len() - end + 1) as u32;
    }

    /// Runs [`Step::Expire`].
    pub fn expire(&mut self, number: usize, counts: &mut Counts) {
        counts.expired += self.remove_chunk(number, counts);
    }

    /// Runs [`Step::Spill`]. `create` makes the file.
    pub fn spill(
        &mut self,
        places: Range<usize>,
        counts: &mut Counts,
        create: impl FnOnce(Bytes) -> ChunkFile,
    ) -> io::Result<()> {
        self.behind_kept = 0;
        self.pack(self.tail_number(), places, counts, create)
    }

    /// Brings a chunk into memory. Expired copies usually stay, because readers skip them. They are dropped only if the chunk was
    /// exempt from the queue's limits for them, because in memory they would count again.
    pub fn load(
        &mut self,
        number: usize,
        copies: Vec<ChunkCopy>,
        now_ms: Option<u64>,
        files: &mut PayloadFiles,
        counts: &mut Counts,
    ) {
        let has_uncounted = self.segment(number).is_some_and(|one| one.begun_bands > 0);
        let now_ms = now_ms.filter(|_| has_uncounted).unwrap_or(0);
        self.settling(counts, |queue, counts| {
            queue.unpack(number, copies, now_ms, files, counts);
        });
    }

    /// Replaces a chunk by those of its `copies` that have not expired. Returns the place behind them in their run.
    pub fn unpack(
        &mut self,
        number: usize,
        copies: Vec<ChunkCopy>,
        now_ms: u64,
        files: &mut PayloadFiles,
        counts: &mut Counts,
    ) -> usize {
        for copy in copies {
            if (1..=now_ms).contains(&copy.expires_at_ms) {
                counts.expired += 1;
                continue;
            }
            self.note_expiry(copy.expires_at_ms);
            self.append_to(number, entry_of(copy, files), counts);
        }
        let end = self.run(number).len();
        self.remove_chunk(number, counts);
        end
    }

    /// The places before `end` in a run that a rewrite puts into a new chunk. `None` if too few copies are left: they stay in
    /// memory, and join those left from the next chunk.
    pub fn to_repack(
        &self,
        number: usize,
        end: usize,
        demand: Demand,
        rule: SpillRule,
    ) -> Option<Range<usize>> {
        let (run, mut size) = (self.run(number), Size::default());
        let first = if number == 0 { self.needed(demand)? } else { 0 };
        for copy in (first..end).rev().map(|place| &run[place]) {
            let is_own = copy
                .message
                .as_ref()
                .is_some_and(|message| message.holders() == 1);
            if !is_own
                || !fits_chunk(copy)
                || size.reaches(Size::limit(2 * u64::from(rule.chunk_copies)))
            {
                break;
            }
            size = size + Size::one(bytes_of(copy));
        }
        size.reaches(Demand::reserve(rule))
            .then(|| end - size.copies as usize..end)
    }

    /// Makes a chunk from these places of a run.
    pub fn pack(
        &mut self,
        number: usize,
        places: Range<usize>,
        counts: &mut Counts,
        create: impl FnOnce(Bytes) -> ChunkFile,
    ) -> io::Result<()> {
        let (data, summary) = Chunk::encode(
            self.run(number).iter_from(places.start).take(places.len()),
            std::iter::empty(),
            Stored::is_broadcast,
        )?;
        self.replace_by_chunk(
            number,
            places.start,
            Chunk {
                file: create(data),
                summary,
                packed: None,
            },
            counts,
        );
        Ok(())
    }

    /// The number of copies that must stay in the head. `None` if the head is shorter than the demand.
    pub(super) fn needed(&self, demand: Demand) -> Option<usize> {
        let from = self.place_of(demand.from);
        let mut end = from + demand.size.copies as usize;
        if self.bytes - self.cold_size().bytes >= demand.size.bytes {
            let mut size = Size::default();
            end = from
                + 1
                + self.copies.iter_from(from).position(|copy| {
                    size = size + Size::one(bytes_of(copy));
                    size.reaches(demand.size)
                })?;
        }
        (end <= self.copies.len()).then(|| end.max(self.place_of(demand.protected_end)))
    }

    /// Tells whether the copies from this place on are enough for a first chunk.
    #[inline]
    fn may_begin(&self, from: usize, rule: SpillRule) -> bool {
        let copies = u64::from(rule.begin_copies);
        let limit = Size {
            copies,
            bytes: copies << 11,
        };
        copies > 0 && self.counted().reaches(limit) && self.estimate(from).reaches(limit)
    }

    /// The size of the tail from this place on, by the average size of a copy.
    fn estimate(&self, from: usize) -> Size {
        let all = self
            .cold
            .as_ref()
            .map_or(self.counted(), |cold| cold.in_runs);
        let copies = self.run(self.tail_number()).len().saturating_sub(from) as u64;
        Size {
            copies,
            bytes: copies * all.bytes.div_ceil(all.copies.max(1)),
        }
    }

    /// The number of copies at the front of the tail that paging has already examined and left in memory.
    fn judged(&self) -> usize {
        let behind = self
            .behind_kept
            .checked_sub(1)
            .map_or(usize::MAX, |count| count as usize);
        self.run(self.tail_number()).len().saturating_sub(behind)
    }

    /// Decides whether the next copies of the tail, from this place on, spill or stay in memory. `None` until they would fill a
    /// chunk.
    fn judge_tail(&self, from: usize, rule: SpillRule) -> Option<Step> {
        let (from, full) = (
            from.max(self.judged()),
            Size::limit(rule.chunk_copies.into()),
        );
        (rule.chunk_copies > 0 && self.estimate(from).reaches(full)).then_some(())?;
        let (tail, mut start, mut size) = (self.run(self.tail_number()), from, Size::default());
        for (place, copy) in (from..).zip(tail.iter_from(from)) {
            let fits = fits_chunk(copy);
            if fits {
                size = size + Size::one(bytes_of(copy));
            }
            if size.reaches(if fits { full } else { Demand::reserve(rule) }) {
                let places = start..start + size.copies as usize;
                let (copies, mut cost) =
                    (tail.iter_from(start).take(places.len()), Cost::default());
                (copies.flat_map(|copy| &copy.message)).for_each(|message| cost.add(message));
                return Some(if cost.is_worth_a_chunk(rule) {
                    Step::Spill(places)
                } else {
                    Step::Keep(places.end)
                });
            }
            if !fits {
                (start, size) = (place + 1, Size::default());
            }
        }
        (start > from).then_some(Step::Keep(start))
    }
}

/// Tells whether a copy may go into a chunk. An assigned copy may not: it must never be dropped, and a chunk may be dropped
/// unread.
pub fn fits_chunk(copy: &QueueEntry) -> bool {
    !copy.is_assigned && (1..=MESSAGE_BYTES_MAX).contains(&bytes_of(copy))
}

/// What some copies take in memory, and what they would take in a chunk.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Cost {
    pub copies: u64,
    pub in_chunk: u64,
    /// The copies' share of the disk space of their messages, which other queues may hold too.
    pub on_disk: u64,
    pub in_memory: u64,
}

impl Cost {
    pub fn add(&mut self, message: &Stored) {
        self.add_shared(message, message.holders());
    }

    pub fn add_shared(&mut self, message: &Stored, holders: u64) {
        self.copies += 1;
        self.in_chunk += message.disk_bytes();
        self.on_disk += message.disk_bytes().div_ceil(holders);
        self.in_memory += message.resident_bytes() / holders + BacklogSum::COPY_MEMORY_BYTES;
    }

    /// Tells whether a chunk counts no more against the disk limit than the copies do now.
    pub fn is_free(self) -> bool {
        BacklogSum::counted(self.in_chunk)
            <= self.on_disk + self.copies * BacklogSum::COPY_DISK_BYTES
    }

    /// Tells whether the copies should spill. Spilling must not bring the node nearer to a limit. So the chunk must be free, or
    /// the fraction of the disk limit that it takes must be at most half of the fraction of the memory limit that it frees.
    pub fn is_worth_a_chunk(self, rule: SpillRule) -> bool {
        self.is_free()
            || self.in_chunk <= self.on_disk * HOLDERS_MAX
                && BacklogSum::counted(self.in_chunk)
                    <= self.in_memory.saturating_mul(rule.disk_percent.into()) / 200
    }
}
