//! Which copies a queue takes and drops, by its limits and by their expiry.

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Fate, Measure, Overflow, QueueLimits};

use super::offered::Position;
use super::{HEAD_COPIES, HOLDERS_MAX, Queue, QueueEntry, Size, TAIL_BYTES};
use crate::group::sessions::BacklogSum;
use crate::group::sessions::ceiling::Cut;
use crate::group::sessions::counts::{Counts, Dropped};

/// Minimum state time between two scans for expired copies.
const EXPIRY_PAUSE_MS: u64 = 1_000;
/// A scan takes linear time, so a queue that is not full delays its next scan by this much for each copy.
const EXPIRY_SLACK_MS: u64 = 5;
/// The longest such delay. Without this bound, the delay of a fast-growing queue would grow faster than time passes, and no scan
/// would ever run.
const EXPIRY_SLACK_MAX_MS: u64 = 60_000;

impl Queue {
    /// Adds a copy. The limits may drop this copy or older copies. Returns `true` if the copy was added.
    pub fn push(
        &mut self,
        copy: QueueEntry,
        limits: &QueueLimits,
        is_connected: bool,
        level: FeatureLevel,
        now_ms: u64,
        counts: &mut Counts,
    ) -> bool {
        counts.accepted += 1;
        let Some(message) = &copy.message else {
            return false;
        };
        let protected_end = self.protected_end(limits, is_connected);
        let bytes = message.held_bytes();
        let fits = self.free_capacity(bytes, limits, protected_end, now_ms, counts)
            || level >= FeatureLevel::FLOWING_QUEUES
                && self.keeps_newest(bytes, limits, protected_end);
        if !fits {
            self.count_overflow(counts);
            return false;
        }
        if self.undone == 0 {
            self.expires_from_ms = u64::MAX;
        }
        self.note_expiry(message.expires_at_ms());
        self.behind_kept = self
            .behind_kept
            .saturating_add(u32::from(self.behind_kept > 0));
        counts.inflow_bytes += if message.holders() < HOLDERS_MAX {
            BacklogSum::counted(message.disk_bytes())
        } else {
            BacklogSum::COPY_DISK_BYTES
        };
        self.append(copy, counts);
        true
    }

    pub(super) fn note_expiry(&mut self, expires_at_ms: u64) {
        if expires_at_ms != 0 {
            self.expires_from_ms = self.expires_from_ms.min(expires_at_ms);
        }
    }

    /// Makes room for a message of this size, and tells whether it fits. An empty queue accepts any message. A message above the
    /// byte limit also fits if the others use at most half of the limit.
    fn free_capacity(
        &mut self,
        bytes: u64,
        limits: &QueueLimits,
        protected_end: u64,
        now_ms: u64,
        counts: &mut Counts,
    ) -> bool {
        if !self.is_full_for(bytes, limits) {
            return true;
        }
        self.drop_expired(now_ms, protected_end, counts);
        if limits.overflow() == Overflow::DropOld && bytes <= limits.bytes {
            if let Some(cold) = &mut self.cold {
                // The oldest copies may be in a chunk, and a command must not wait for the disk. So only note the limit here:
                // paging applies it after the commands of the entry.
                cold.limit.get_or_insert(Size {
                    copies: limits.messages.into(),
                    bytes: limits.bytes,
                });
                return true;
            }
            self.drop_oldest(protected_end, counts, |queue| {
                queue.is_full_for(bytes, limits)
            });
        }
        self.len() == 0 || !self.is_full_for(bytes, limits)
    }

    /// Tells whether a queue that is full of sent copies accepts one more, beyond its limit. Only "drop-old" does that, so that
    /// the client gets the newest message. The next message replaces that copy.
    fn keeps_newest(&self, bytes: u64, limits: &QueueLimits, protected_end: u64) -> bool {
        limits.overflow() == Overflow::DropOld
            && self.end() >= protected_end
            && self.bytes.max(bytes) <= limits.bytes
    }

    pub fn count_overflow(&mut self, counts: &mut Counts) {
        counts.drop(Dropped::QueueFull, 1);
        self.overflowed = self.overflowed.saturating_add(1);
    }

    /// Tells whether a message of this size fits without dropping a copy, and leaves half of the slots for other messages.
    pub fn has_capacity(&self, bytes: u64, limits: &QueueLimits) -> bool {
        let is_short = self.undone < limits.messages.div_ceil(2);
        self.undone == 0 || is_short && !self.is_full_for(bytes, limits)
    }

    pub fn is_half_full(&self, limits: &QueueLimits) -> bool {
        self.len() >= limits.messages.div_ceil(2) || self.bytes() >= limits.bytes.div_ceil(2)
    }

    pub fn is_full_for(&self, bytes: u64, limits: &QueueLimits) -> bool {
        let counted = match bytes > limits.bytes {
            true => limits.bytes.div_ceil(2),
            false => bytes,
        };
        (self.counted() + Size::one(counted)).exceeds(Size {
            copies: limits.messages.into(),
            bytes: limits.bytes,
        })
    }

    /// Tells whether "drop-old" finds a copy at or after `protected_end`.
    pub fn can_drop_from(&self, protected_end: u64) -> bool {
        let Position { run, place } = self.first_free(protected_end);
        let mut copies = self.run(run).iter_from(place);
        run < self.tail_number() || copies.any(|copy| !copy.is_assigned)
    }

    /// Drops the oldest unsent copies, up to the next chunk, while `is_wanted` says so. Jobs that a shared queue has assigned to
    /// this session stay. The drop renumbers the later copies.
    fn drop_oldest(
        &mut self,
        protected_end: u64,
        counts: &mut Counts,
        is_wanted: impl FnMut(&Self) -> bool,
    ) {
        self.drop_from(self.first_free(protected_end), |_| true, counts, is_wanted);
    }

    /// Drops the copies of one run that `may_drop` selects, while `is_wanted` says so.
    pub(super) fn drop_from(
        &mut self,
        Position { run, place }: Position,
        may_drop: fn(&QueueEntry) -> bool,
        counts: &mut Counts,
        mut is_wanted: impl FnMut(&Self) -> bool,
    ) {
        let (mut at, mut end) = (place, place);
        while end < self.run(run).len() && is_wanted(self) {
            let copy = self.run(run)[end].clone();
            if copy.is_assigned || !may_drop(&copy) {
                self.run_mut(run)[at] = copy;
                at += 1;
            } else {
                self.displace(run, &copy);
                self.forget(&copy, counts);
                self.count_overflow(counts);
            }
            end += 1;
        }
        self.run_mut(run).drain(at..end).for_each(drop);
        // Free the unused slots too. Otherwise a cut for memory would free less than it counts.
        self.run_mut(run).tighten();
        self.shrink();
    }

    /// Takes an unsent copy that has left the queue out of the sums.
    pub(super) fn forget(&mut self, copy: &QueueEntry, counts: &mut Counts) {
        self.undone -= 1;
        self.unreceived -= u32::from(copy.is_unreceived());
        self.release(copy.message.as_deref(), counts);
    }

    /// Drops the unsent copies that have expired, and then the oldest, as far as `cut` wants.
    pub fn trim(&mut self, cut: &mut Cut, protected_end: u64, counts: &mut Counts) {
        self.drop_expired(cut.now_ms, protected_end, counts);
        if self.is_paged() && cut.measure == Measure::Resident {
            let unsent = (self.copies.len() - self.place_of(protected_end)) as u64;
            let mut excess = 0..unsent.saturating_sub(HEAD_COPIES);
            self.drop_oldest(protected_end, counts, |queue| {
                excess.next().is_some() && cut.takes_one(queue)
            });
            return self.trim_runs(cut, counts);
        }
        let limit = Size {
            copies: u64::MAX,
            bytes: cut.bytes,
        };
        let before = self.len();
        loop {
            self.drop_oldest(protected_end, counts, |queue| cut.takes_one(queue));
            let number = self.first_free(0).run;
            // While memory is short, the first chunk may never be loaded, so nothing can be dropped from the head. Drop that
            // chunk whole then. Otherwise this queue would stay the largest, and no cut would reach the others.
            let is_stuck = cut.evicts && self.len() == before && number < self.tail_number();
            if cut.copies_left == 0 {
                return;
            } else if (self.is_packed(number) || is_stuck) && self.counted().exceeds(limit) {
                // The chunk is dropped whole. Keeping a part of it would need a read and a write, for each of very many queues.
                self.drop_chunk(number, counts);
            } else if !self.drop_chunk_beyond(limit, counts) {
                return;
            }
        }
    }

    /// Drops copies from the runs behind the chunks, for a cut for memory. The chunks stay, because dropping them would free no
    /// memory.
    fn trim_runs(&mut self, cut: &mut Cut, counts: &mut Counts) {
        for number in self.first_free(0).run + 1..=self.tail_number() {
            while self
                .run(number)
                .front()
                .is_some_and(|copy| !copy.is_assigned)
                && self
                    .cold
                    .as_ref()
                    .is_some_and(|cold| cold.resident_bytes > TAIL_BYTES)
                && cut.takes_one(self)
                && let Some(copy) = self.run_mut(number).pop_front()
            {
                self.displace(number, &copy);
                self.forget(&copy, counts);
                self.count_overflow(counts);
            }
            self.run_mut(number).shrink(0, 0);
        }
    }

    /// The limit that "drop-old" has still to apply, after the commands of an entry.
    pub fn take_limit(&mut self) -> Option<Size> {
        self.cold.as_mut()?.limit.take()
    }

    /// Drops the oldest unsent copies while the queue exceeds `limit`. It stops at a chunk that may be dropped only in part.
    pub fn drop_beyond(&mut self, limit: Size, protected_end: u64, counts: &mut Counts) {
        // The newest message stays, even if the queue exceeds the limit because of chunks with sent copies, which cannot be
        // dropped.
        let newest = u64::from(self.first_free(0).run > 0);
        let mut older = newest..self.end().saturating_sub(self.fixed_end());
        loop {
            self.drop_oldest(protected_end, counts, |queue| {
                queue.counted().exceeds(limit) && older.next().is_some()
            });
            if !self.drop_chunk_beyond(limit, counts) {
                return;
            }
        }
    }

    /// Drops the first chunk of unsent copies without reading it, if the rest of the queue still reaches the limit. Returns
    /// whether it was dropped.
    fn drop_chunk_beyond(&mut self, limit: Size, counts: &mut Counts) -> bool {
        let number = self.first_free(0).run;
        let rest = self
            .segment(number)
            .map(|first| self.counted() + first.uncounted() - first.chunk.size());
        let is_beyond =
            self.counted().exceeds(limit) && rest.is_some_and(|rest| rest.reaches(limit));
        if is_beyond {
            self.drop_chunk(number, counts);
        }
        is_beyond
    }

    pub(super) fn drop_chunk(&mut self, number: usize, counts: &mut Counts) {
        let copies = self.remove_chunk(number, counts);
        counts.drop(Dropped::QueueFull, copies);
        self.overflowed = self.overflowed.saturating_add(copies);
    }

    /// Drops all copies as undeliverable. Their sequence numbers are not used again.
    pub fn discard(&mut self, counts: &mut Counts) {
        loop {
            self.note_sent(self.head_end());
            let count = self.copies.len() as u32;
            self.settle(self.first, count, Fate::Undeliverable, counts);
            if !self.has_chunks() {
                return;
            }
            let copies = self.remove_chunk(0, counts);
            counts.drop(Dropped::Undeliverable, copies);
            self.first += copies;
        }
    }

    /// Tells whether an expiry scan is due even though the queue is not full.
    pub fn may_hold_expired(&self, now_ms: u64) -> bool {
        let slack_ms = (EXPIRY_SLACK_MS * u64::from(self.undone)).min(EXPIRY_SLACK_MAX_MS);
        let has_unsent = self.sent_end.max(self.first) < self.end();
        has_unsent && self.expires_from_ms.saturating_add(slack_ms) <= now_ms
    }

    /// Removes expired copies that were never sent. The scan takes linear time, so it runs only if a copy may have expired and
    /// the last scan is old enough.
    pub fn drop_expired(&mut self, now_ms: u64, protected_end: u64, counts: &mut Counts) {
        if now_ms < self.expires_from_ms {
            return;
        }
        let free = self.first_free(protected_end);
        // Copies within the window may turn out to be unsent when the connection ends, so their expiry counts too.
        let reached = (self.sent_places()..self.place_of(protected_end)).map(|at| &self.copies[at]);
        let ends = reached.filter_map(|copy| Some(copy.message.as_ref()?.expires_at_ms()));
        self.expires_from_ms = ends.filter(|end| *end != 0).min().unwrap_or(u64::MAX);
        for number in free.run..=self.tail_number() {
            for copy in self.run_mut(number).split_off(free.skipped_in(number)) {
                self.displace(number, &copy);
                match &copy.message {
                    Some(message) if message.is_expired(now_ms) => {
                        counts.expired += 1;
                        self.forget(&copy, counts);
                        continue;
                    }
                    Some(message) => self.note_expiry(message.expires_at_ms()),
                    None => {}
                }
                self.place(number, copy);
            }
        }
        self.note_begun_bands(now_ms);
        self.shrink();
        self.expires_from_ms = self.expires_from_ms.max(now_ms + EXPIRY_PAUSE_MS);
    }

    /// Finds the copies in chunks that may have expired by now. They no longer count against the limits of the queue.
    fn note_begun_bands(&mut self, now_ms: u64) {
        let Some(cold) = &mut self.cold else { return };
        cold.uncounted = Size::default();
        for segment in &mut cold.segments {
            let bands = &segment.chunk.summary.bands;
            segment.begun_bands = bands.partition_point(|band| band.first_ms <= now_ms);
            cold.uncounted = cold.uncounted + segment.uncounted();
            if let Some(next) = bands.get(segment.begun_bands) {
                self.expires_from_ms = self.expires_from_ms.min(next.first_ms);
            }
        }
    }

    /// The number of places in the head before this sequence number.
    pub(super) fn place_of(&self, sequence: u64) -> usize {
        (sequence.saturating_sub(self.first) as usize).min(self.copies.len())
    }
}
