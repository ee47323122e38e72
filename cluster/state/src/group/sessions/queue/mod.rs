//! The queue of one client: message copies by sequence number, starting at the first unsettled copy. Packet ids are derived from
//! sequence numbers, so the next node that sends the queue uses the same ids.
//!
//! A copy that may have been sent is never dropped or renumbered, because the client may be in the middle of acknowledging it.
//! This covers copies within `window_end` of the first while the client is connected, and copies possibly sent on past connections.
//! Such a copy may still go into a chunk: see `offered`.

mod broadcasts;
mod chunk;
mod cold;
mod dropping;
mod eviction;
#[cfg(any(test, feature = "testing"))]
mod invariants;
mod jobs;
mod listing;
mod loads;
mod offered;
mod paging;
mod parked;
mod size;

pub(super) use broadcasts::{is_broadcast, needs_mark};
pub(super) use chunk::{Chunk, LiveBytes, Packed};
use cold::Cold;
pub(super) use cold::Segment;
pub(super) use eviction::Stretch;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Fate, Measure, QueueLimits};
pub use listing::Listing;
pub(super) use loads::Room;
pub(super) use paging::{Demand, HOLDERS_MAX, Step, fits_chunk};
use parked::Parked;
pub(super) use parked::{ParkedChunk, Parking, Readers};
pub(super) use size::Size;
use smallvec::SmallVec;

use super::counts::{Counts, Dropped};
pub use super::entry::QueuedCopy;
pub(super) use super::entry::{QueueEntry, Stage};
use super::message::Stored;
use crate::cow_deque::CowDeque;

/// The most sequence numbers that a window spans. It is less than the number of packet ids, so the ids in a window differ.
const SPAN_MAX: u64 = flotte_mqtt::session::WINDOW_MAX as u64;
/// Capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 4;
/// Capacity that a queue keeps until it is empty.
const BUSY_CAPACITY: usize = 256;
/// A cut for memory leaves a queue with chunks `HEAD_COPIES` in its head, and `TAIL_BYTES` in memory behind the head. Ordinary
/// paging needs less than that. A deeper cut would free no memory: paging would refill the head, so the cuts would drop one chunk
/// after another.
const HEAD_COPIES: u64 = 8_192;
const TAIL_BYTES: u64 = 2 << 20;

#[derive(Debug, Clone, Default)]
pub(super) struct Queue {
    /// The head: all copies before the first chunk. The first copy is never `Done`.
    copies: CowDeque<QueueEntry>,
    cold: Option<Box<Cold>>,
    /// The parked chunks. Only a shared queue has them. The sums below leave their copies out.
    parked: Option<Box<Parked>>,
    /// Marks how far paging has examined the tail: 1 + the number of copies behind the last one that it left in memory as not
    /// worth a chunk. 0 if there is no such copy.
    pub behind_kept: u32,
    /// The sequence number of the first copy, or of the next copy if the queue is empty.
    first: u64,
    /// Copies below this sequence number may have been sent on previous connections.
    sent_end: u64,
    /// The present connection may have sent the copies below this sequence number. Only an eviction sets it.
    /// For dead letters, it is the end of those that an operator has resent.
    pub offered_end: u64,
    /// The number of unsettled copies.
    undone: u32,
    /// The number of QoS 2 copies in memory whose receipt is not recorded.
    unreceived: u32,
    /// Copies that the full queue has dropped. For operators only: a snapshot of an older version lacks it, so replicas may differ.
    overflowed: u64,
    /// Copies that the client was not allowed to receive. Like `overflowed`, it is only for operators.
    pub denied: u32,
    bytes: u64,
    /// The part of `bytes` that cannot go into payload files.
    resident_bytes: u64,
    /// No expiry scan runs before this state time: either no unsent copy expires earlier, or the last scan is too recent.
    expires_from_ms: u64,
}

/// The limits of one page of a queue.
#[derive(Debug, Clone, Copy)]
pub struct PageSize {
    pub copies: usize,
    pub bytes: u64,
}

impl PageSize {
    pub const fn new(copies: usize, bytes: u64) -> Self {
        Self { copies, bytes }
    }
}

impl Queue {
    /// The number of unsettled copies.
    pub fn len(&self) -> u32 {
        self.undone + self.parked_size().copies as u32
    }

    pub fn bytes(&self) -> u64 {
        self.bytes + self.parked_size().bytes
    }

    pub fn size(&self, measure: Measure) -> u64 {
        match measure {
            Measure::Whole => self.counted().bytes,
            Measure::Resident if !self.is_paged() => self.resident_bytes,
            Measure::Resident => {
                let excess = self.head_excess();
                let in_head = self.head_resident_bytes() / (HEAD_COPIES + excess) * excess;
                in_head
                    + (self.resident_bytes - self.head_resident_bytes()).saturating_sub(TAIL_BYTES)
            }
        }
    }

    /// The bytes of the head that cannot go into payload files.
    pub fn head_resident_bytes(&self) -> u64 {
        self.resident_bytes - self.cold.as_ref().map_or(0, |cold| cold.resident_bytes)
    }

    /// The number of copies that a shortage of memory may take from the head of a queue with chunks.
    pub fn head_excess(&self) -> u64 {
        u64::from(self.undone).saturating_sub(self.cold_size().copies + HEAD_COPIES)
    }

    /// The copies and bytes that count against the limits of the queue. Copies in chunks that may have expired are left out.
    pub fn counted(&self) -> Size {
        let all = Size {
            copies: self.undone.into(),
            bytes: self.bytes,
        } + self.parked_size();
        self.cold.as_ref().map_or(all, |cold| all - cold.uncounted)
    }

    pub fn overflowed(&self) -> u64 {
        self.overflowed
    }

    pub fn first(&self) -> u64 {
        self.first
    }

    pub fn sent_end(&self) -> u64 {
        self.sent_end
    }

    /// The number of unsettled copies that may have been sent on previous connections.
    pub fn sent_len(&self) -> u64 {
        let sent = self.copies.iter().take(self.sent_places());
        let behind = self.sent_end.saturating_sub(self.head_end());
        sent.filter(|copy| copy.stage != Stage::Done).count() as u64 + behind
    }

    fn sent_places(&self) -> usize {
        self.sent_end.saturating_sub(self.first) as usize
    }

    /// The earliest time of the next expiry scan. It affects which copies are dropped, so all replicas must agree on it.
    pub fn expires_from_ms(&self) -> u64 {
        self.expires_from_ms
    }

    /// One past the last sequence.
    pub fn end(&self) -> u64 {
        self.head_end() + self.cold_size().copies
    }

    /// One past the last sequence in the head.
    pub fn head_end(&self) -> u64 {
        self.first + self.copies.len() as u64
    }

    /// The head.
    pub fn copies(&self) -> &CowDeque<QueueEntry> {
        &self.copies
    }

    /// One past the last sequence number in the window of a connected client.
    pub fn window_end(&self, limits: &QueueLimits) -> u64 {
        let mut span = u64::from(limits.window);
        if limits.skips_settled {
            // Only copies that were sent get settled, so all settled copies are within the window.
            span = (span + self.gaps()).min(SPAN_MAX);
        }
        self.fixed_end().max(self.first + span)
    }

    /// One past the last copy that may have been sent, and so is never dropped.
    pub fn protected_end(&self, limits: &QueueLimits, is_connected: bool) -> u64 {
        if is_connected {
            self.window_end(limits)
        } else {
            self.sent_end
        }
    }

    /// One past the last copy that the owner may send now. A QoS 2 copy keeps its place in the client's window until its receipt
    /// is recorded. So the owner could not send past `unreceived_max` of them, and later copies are known to be unsent.
    pub fn sendable_end(&self, limits: &QueueLimits) -> u64 {
        let end = self.window_end(limits).min(self.head_end());
        if limits.unreceived_max == 0 || self.unreceived <= limits.unreceived_max {
            return end;
        }
        let window = (self.first..end).zip(self.copies.iter());
        let mut unreceived = window.filter(|(_, copy)| copy.is_unreceived());
        let held = unreceived.nth(limits.unreceived_max as usize);
        held.map_or(end, |(sequence, _)| sequence.max(self.sent_end).min(end))
    }

    pub fn holds_back(&self, limits: &QueueLimits) -> bool {
        self.sendable_end(limits) < self.end()
    }

    /// Returns the copy with this sequence number, if it is in the head.
    pub fn copy(&self, sequence: u64) -> Option<&QueueEntry> {
        let at = sequence.checked_sub(self.first)?;
        self.copies.get(usize::try_from(at).ok()?)
    }

    /// The size of the copy with this sequence number, or 0 if it has no message.
    pub fn bytes_of(&self, sequence: u64) -> u64 {
        self.copy(sequence).map_or(0, bytes_of)
    }

    /// The number of settled copies that still have a slot.
    pub fn gaps(&self) -> u64 {
        self.end() - self.first - u64::from(self.undone)
    }

    /// Removes the settled copies below `end`, which renumbers the others there. Returns their previous sequence numbers. Only for a
    /// shared subscription, whose packet ids do not depend on these numbers.
    pub fn close_gaps(&mut self, end: u64) -> Vec<u64> {
        let places = self.place_of(end);
        let sent = (self.first..).zip(self.copies.drain(0..places));
        let (old, kept): (Vec<u64>, Vec<QueueEntry>) =
            sent.filter(|(_, copy)| copy.stage != Stage::Done).unzip();
        let first = end - old.len() as u64;
        self.first = first;
        for one in self.parked_mut().take_while(|one| one.mark < end) {
            one.mark = first + old.partition_point(|sequence| *sequence < one.mark) as u64;
        }
        for copy in kept.into_iter().rev() {
            self.copies.push_front(copy);
        }
        old
    }

    /// Records that the copies below `end` may have been sent.
    pub fn note_sent(&mut self, end: u64) {
        self.sent_end = self.sent_end.max(end.min(self.head_end()));
    }

    /// The state time at which the oldest message arrived.
    pub fn oldest_ms(&self) -> Option<u64> {
        let oldest = self.copies.iter().find_map(|copy| copy.message.as_ref());
        let parked = self.parked().front().map(|one| one.chunk.summary.oldest_ms);
        oldest
            .map(|message| message.since_ms())
            .into_iter()
            .chain(parked)
            .min()
            .or_else(|| Some(self.segment(0)?.chunk.summary.oldest_ms))
    }

    /// The state time at which the oldest message that was never sent arrived.
    pub fn oldest_unsent_ms(&self) -> Option<u64> {
        let mut unsent = self.sent_end.max(self.first)..self.head_end();
        let oldest = unsent.find_map(|sequence| self.copy(sequence)?.message.as_ref());
        oldest
            .map(|message| message.since_ms())
            .or_else(|| Some(self.segment(0)?.chunk.summary.oldest_ms))
    }

    /// The number of messages that arrived until this state time. A chunk counts with all its copies if its oldest message is
    /// that old.
    pub fn count_until(&self, time_ms: u64) -> u64 {
        let runs = self.segments().flat_map(|segment| segment.run.iter());
        let resident = self.copies.iter().chain(runs);
        let resident = resident.filter_map(|copy| copy.message.as_ref());
        let parked = self.parked().iter().map(|one| &one.chunk.summary);
        let chunks = parked.chain(self.segments().map(|segment| &segment.chunk.summary));
        let chunks = chunks.filter(|chunk| chunk.oldest_ms <= time_ms);
        resident.take_while(|one| one.since_ms() <= time_ms).count() as u64
            + chunks.map(|chunk| chunk.copies).sum::<u64>()
    }

    fn release(&mut self, message: Option<&Stored>, counts: &mut Counts) {
        if let Some(message) = message {
            self.bytes -= message.held_bytes();
            self.resident_bytes -= message.resident_bytes();
            counts.stored.release(message);
        }
    }

    /// Frees the capacity of the head that the queue no longer needs.
    fn shrink(&mut self) {
        self.copies.shrink(IDLE_CAPACITY, BUSY_CAPACITY);
    }

    /// Releases all copies, because the session or the shared subscription ends. `kept` of them go on elsewhere, the others are dropped.
    pub fn end_all_but(&self, kept: u32, counts: &mut Counts) {
        counts.drop(Dropped::SessionEnd, (self.len() - kept).into());
        counts.stored.chunks.queues -= u64::from(self.has_chunks());
        for chunk in self.chunks() {
            counts.stored.chunks.release(chunk);
        }
        for message in self.resident().filter_map(|copy| copy.message.as_ref()) {
            counts.stored.release(message);
        }
    }

    /// Records the outcome that the owner reports for a range of copies. Settled copies do not change.
    pub fn settle(&mut self, first: u64, count: u32, fate: Fate, counts: &mut Counts) {
        let end = first.saturating_add(u64::from(count));
        if end > self.head_end() {
            self.settle_after_load(first..end, fate);
        }
        for sequence in first.max(self.first)..end.min(self.head_end()) {
            let copy = &mut self.copies[(sequence - self.first) as usize];
            if copy.stage == Stage::Done {
                continue;
            }
            self.unreceived -= u32::from(copy.is_unreceived());
            let message = copy.message.take();
            (copy.id, copy.rare) = (0, None);
            if matches!(fate, Fate::Received | Fate::Withheld) {
                copy.stage = Stage::Received;
            } else {
                copy.stage = Stage::Done;
                self.undone -= 1;
                self.count_fate(fate, counts);
            }
            self.release(message.as_deref(), counts);
        }
        self.pop_settled();
    }

    /// Call it after outcomes were settled. Below the feature level `DENIED_COUNTS`, `denied` must stay 0, so that the state
    /// equals that of a replica with an older version.
    pub fn forget_early_denials(&mut self, level: FeatureLevel) {
        if level < FeatureLevel::DENIED_COUNTS {
            self.denied = 0;
        }
    }

    fn count_fate(&mut self, fate: Fate, counts: &mut Counts) {
        self.denied = self.denied.saturating_add((fate == Fate::Denied).into());
        counts.settle(fate);
    }

    fn pop_settled(&mut self) {
        while matches!(self.copies.front(), Some(copy) if copy.stage == Stage::Done) {
            self.copies.pop_front();
            self.first += 1;
        }
        self.shrink();
    }

    /// Records the end of a connection. `sent_end` is how far the owner sent the queue; `None` assumes all that it could send.
    pub fn disconnect(&mut self, sent_end: Option<u64>, limits: &QueueLimits) {
        let offered_end = self.offered_end.max(self.sendable_end(limits));
        let sent = sent_end.map_or(offered_end, |end| end.min(offered_end));
        (self.sent_end, self.offered_end) = (self.sent_end.max(sent), 0);
    }

    /// Returns the sendable copies starting at `from`, until the page is full. The first copy always fits.
    pub fn page(&self, from: u64, limits: &QueueLimits, size: PageSize) -> Vec<QueuedCopy> {
        let from = from.max(self.first);
        let end = self.sendable_end(limits);
        let mut taken = 0;
        (from..end)
            .filter_map(|sequence| {
                let copy = &self.copies[(sequence - self.first) as usize];
                (copy.stage != Stage::Done).then_some((sequence, copy))
            })
            .take(size.copies)
            .take_while(|(_, copy)| {
                let has_capacity = taken == 0 || taken < size.bytes;
                taken += bytes_of(copy);
                has_capacity
            })
            .map(|(sequence, copy)| QueuedCopy {
                sequence,
                message: copy.message.clone(),
                qos: copy.qos,
                retain: copy.retain,
                subscription_ids: SmallVec::from_slice(copy.ids()),
                is_repeated: sequence < self.sent_end,
            })
            .collect()
    }

    /// Creates a queue from a snapshot, still without its copies.
    pub fn restored(first: u64, sent_end: u64, expires_from_ms: u64) -> Self {
        Self {
            first,
            sent_end,
            expires_from_ms,
            ..Self::default()
        }
    }

    /// Sets further fields from a snapshot.
    pub fn with_counts(self, overflowed: u64, behind_kept: u32) -> Self {
        Self {
            overflowed,
            behind_kept,
            ..self
        }
    }

    /// Appends a copy, whatever the limits are.
    pub fn append(&mut self, copy: QueueEntry, counts: &mut Counts) {
        self.append_to(self.tail_number(), copy, counts);
    }

    fn append_to(&mut self, run: usize, copy: QueueEntry, counts: &mut Counts) {
        self.count(&copy, counts);
        self.place(run, copy);
    }

    /// Adds a copy to the sums.
    fn count(&mut self, copy: &QueueEntry, counts: &mut Counts) {
        if let Some(message) = &copy.message {
            self.bytes += message.held_bytes();
            self.resident_bytes += message.resident_bytes();
            counts.stored.hold(message);
        }
        self.undone += u32::from(copy.stage != Stage::Done);
        self.unreceived += u32::from(copy.is_unreceived());
    }
}

fn bytes_of(copy: &QueueEntry) -> u64 {
    copy.message
        .as_ref()
        .map_or(0, |message| message.held_bytes())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotte_proto::{Overflow, Publication};

    use super::*;

    const LEVEL: FeatureLevel = FeatureLevel::KNOWN;

    fn copy(expiry_ms: Option<u64>) -> QueueEntry {
        let message = Publication {
            expiry_ms,
            ..Publication::default()
        };
        QueueEntry {
            message: Some(Arc::new(Stored::new(&message, 0))),
            qos: 1,
            retain: false,
            stage: Stage::Waiting,
            is_assigned: false,
            ..QueueEntry::with_ids(&[])
        }
    }

    #[test]
    fn settled_copies_free_the_window_until_packet_ids_would_wrap() {
        let exact = QueueLimits {
            messages: u32::MAX,
            bytes: u64::MAX,
            window: 4,
            skips_settled: true,
            ..QueueLimits::default()
        };
        let (mut queue, mut counts) = (Queue::default(), Counts::default());
        for _ in 0..SPAN_MAX + 9 {
            queue.push(copy(None), &exact, true, LEVEL, 0, &mut counts);
        }
        queue.settle(1, 3, Fate::Delivered, &mut counts);
        assert_eq!(queue.window_end(&exact), 7);
        let older = QueueLimits {
            skips_settled: false,
            ..exact
        };
        assert_eq!(queue.window_end(&older), 4);
        queue.settle(1, SPAN_MAX as u32 - 1, Fate::Delivered, &mut counts);
        assert_eq!(queue.window_end(&exact), SPAN_MAX);
    }

    #[test]
    fn a_queue_that_is_full_of_sent_copies_keeps_the_newest_one() {
        let size = bytes_of(&copy(None));
        let kept = |messages, bytes, overflow: Overflow, is_connected, level| {
            let limits = QueueLimits {
                messages,
                bytes,
                overflow: overflow.into(),
                window: 1,
                ..QueueLimits::default()
            };
            let (mut queue, mut counts) = (Queue::default(), Counts::default());
            for now_ms in 1..=4 {
                let copy = QueueEntry {
                    message: Some(Arc::new(Stored::new(&Publication::default(), now_ms))),
                    ..copy(None)
                };
                queue.push(copy, &limits, is_connected, level, now_ms, &mut counts);
                queue.note_sent(1);
            }
            let messages = queue.copies().iter().flat_map(|copy| &copy.message);
            Vec::from_iter(messages.map(|message| message.since_ms()))
        };
        for is_connected in [true, false] {
            assert_eq!(
                kept(1, u64::MAX / 2, Overflow::DropOld, is_connected, LEVEL),
                [1, 4]
            );
            assert_eq!(
                kept(9, size, Overflow::DropOld, is_connected, LEVEL),
                [1, 4]
            );
            assert_eq!(kept(1, size, Overflow::DropNew, is_connected, LEVEL), [1]);
            let before = FeatureLevel::EXACT_QUEUES;
            assert_eq!(kept(1, size, Overflow::DropOld, is_connected, before), [1]);
        }
    }

    #[test]
    fn a_queue_that_grows_quickly_is_scanned_for_expired_copies() {
        let limits = QueueLimits {
            messages: u32::MAX,
            bytes: u64::MAX,
            ..QueueLimits::default()
        };
        let (mut queue, mut counts) = (Queue::default(), Counts::default());
        for now_ms in 0..70_000 {
            queue.push(copy(Some(10)), &limits, false, LEVEL, now_ms, &mut counts);
        }
        assert!(queue.may_hold_expired(70_000));
    }

    /// Only the order of the log decides which copies a full queue drops.
    #[test]
    fn a_restored_queue_drops_the_same_messages_as_other_replicas() {
        let limits = QueueLimits {
            messages: 3,
            bytes: 1 << 20,
            overflow: Overflow::DropOld.into(),
            ..QueueLimits::default()
        };
        let push = |queue: &mut Queue, copy, now_ms| {
            let mut counts = Counts::default();
            assert!(queue.push(copy, &limits, false, LEVEL, now_ms, &mut counts));
            counts.record()
        };
        let mut queue = Queue::default();
        for (expiry_ms, now_ms) in [(None, 0), (Some(10), 0), (Some(20), 0), (None, 10)] {
            push(&mut queue, copy(expiry_ms), now_ms);
        }
        let from = |expires_from_ms| {
            let mut restored = Queue::restored(queue.first(), queue.sent_end(), expires_from_ms);
            queue
                .copies()
                .iter()
                .cloned()
                .for_each(|copy| restored.append(copy, &mut Counts::default()));
            restored
        };
        let (mut same, mut other) = (from(queue.expires_from_ms()), from(0));
        let dropped = push(&mut queue, copy(None), 20);
        assert_eq!(push(&mut same, copy(None), 20), dropped);
        assert_ne!(push(&mut other, copy(None), 20), dropped, "it matters");
    }
}
