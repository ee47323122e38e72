//! The unsent copies: one FIFO queue for QoS 1/2 and one for QoS 0, with their size for the session's limits. Other modules
//! decide when a copy is sent or dropped.

use std::collections::VecDeque;

use super::outcome::{Settled, Stage};
use super::urgent::Urgent;
use super::window::IdRange;
use crate::packet::QoS;
use crate::session::lazy_box::LazyBox;
use crate::session::message::Delivery;
use crate::session::tally::DropReason;

/// The minimum time between two scans for expired copies.
const EXPIRY_PAUSE_MS: u64 = 1_000;
/// Capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Queue {
    fifos: LazyBox<Fifos>,
    /// The sequence for the next ordinary QoS 1 or 2 copy.
    next_sequence: u64,
}

#[derive(Debug, Default)]
struct Fifos {
    reliable: VecDeque<Waiting>,
    qos0: VecDeque<Delivery>,
    bytes: usize,
    /// The part of `bytes` that is in `qos0`.
    qos0_bytes: usize,
    /// The earliest time for the next expiry scan, on the clock of `now_ms`; 0 before the first scan.
    expires_from_ms: u64,
    /// The cluster stores the ordinary copies, so overflow and expiry scans never remove them here.
    is_stored: bool,
    /// `reliable` may have ordered or retained copies.
    has_state: bool,
    /// Set once an ordered copy has found QoS 0 copies waiting.
    urgent: Option<Box<Urgent>>,
    /// How many of the client's own copies were sent from both queues.
    own_sent: u64,
    /// `reliable` may have QoS 0 copies.
    has_lined_up: bool,
}

/// A QoS 1 or 2 copy that was never sent, or a QoS 0 copy that must keep its place among them.
#[derive(Debug)]
pub(super) struct Waiting {
    /// Unused for `Secondary` copies: they get their sequence when they are sent.
    pub(super) sequence: u64,
    pub(super) range: IdRange,
    pub(super) stage: Stage,
    /// If set, the copy is not sent. It is settled with this result when it reaches the front.
    pub(super) void: Option<Settled>,
    pub(super) delivery: Delivery,
}

impl Fifos {
    /// Updates the byte count and the expiry time for a new copy.
    fn add(&mut self, copy: &Delivery) {
        self.bytes += copy.message.held_bytes();
        if let Some(at) = copy.message.expires_at_ms {
            self.expires_from_ms = self.expires_from_ms.min(at);
        }
    }

    /// The place for a job of a shared queue. It passes the client's own copies, because no other consumer can take it any more. It
    /// passes no replay of a stored session, which counts its progress in `Secondary` copies.
    fn job_place(&self) -> usize {
        if self.is_stored {
            let last = self
                .reliable
                .iter()
                .rposition(|one| one.range == IdRange::Secondary);
            return last.map_or(0, |at| at + 1);
        }
        self.reliable
            .partition_point(|one| one.delivery.is_from_share_queue())
    }

    fn handle_qos0_removal(&mut self, popped: usize) {
        if let Some(urgent) = &mut self.urgent {
            urgent.handle_removal(popped, self.qos0.len());
        }
    }

    fn copies(&self) -> impl Iterator<Item = &Delivery> {
        let reliable = self.reliable.iter().map(|waiting| &waiting.delivery);
        reliable.chain(&self.qos0)
    }
}

impl Queue {
    /// A queue whose ordinary copies are stored in the cluster.
    pub(super) fn stored() -> Self {
        let mut queue = Self::default();
        queue.fifos.made().is_stored = true;
        queue
    }

    fn is_stored(&self) -> bool {
        self.fifos.get().is_some_and(|fifos| fifos.is_stored)
    }

    pub(super) fn len(&self) -> usize {
        let fifos = self.fifos.get();
        fifos.map_or(0, |fifos| fifos.reliable.len() + fifos.qos0.len())
    }

    pub(super) fn bytes(&self) -> usize {
        self.fifos.get().map_or(0, |fifos| fifos.bytes)
    }

    pub(super) fn qos0_bytes(&self) -> usize {
        self.fifos.get().map_or(0, |fifos| fifos.qos0_bytes)
    }

    /// The next QoS 1 or 2 copy to send.
    pub(super) fn front(&self) -> Option<&Waiting> {
        self.fifos.get()?.reliable.front()
    }

    pub(super) fn has_qos0(&self) -> bool {
        self.fifos.get().is_some_and(|fifos| !fifos.qos0.is_empty())
    }

    pub(super) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    /// The waiting QoS 1 and 2 copies, in their order. Their messages must stay.
    pub(super) fn waiting_mut(&mut self) -> impl Iterator<Item = &mut Waiting> {
        self.fifos
            .get_mut()
            .into_iter()
            .flat_map(|fifos| &mut fifos.reliable)
    }

    /// The sequence of the first ordinary copy.
    pub(super) fn first_ordinary(&self) -> Option<u64> {
        let mut reliable = self.fifos.get()?.reliable.iter();
        let first = reliable.find(|waiting| waiting.range == IdRange::Ordinary);
        Some(first?.sequence)
    }

    /// Whether a replayed retained message (an `Secondary` copy that is not shared) is waiting.
    pub(super) fn holds_replayed(&self) -> bool {
        let mut reliable = self
            .fifos
            .get()
            .into_iter()
            .flat_map(|fifos| &fifos.reliable);
        reliable.any(|one| one.range == IdRange::Secondary && one.delivery.share.is_none())
    }

    /// The number of waiting `Secondary` copies.
    pub(super) fn secondary_len(&self) -> usize {
        let reliable = self
            .fifos
            .get()
            .into_iter()
            .flat_map(|fifos| &fifos.reliable);
        reliable
            .filter(|one| one.range == IdRange::Secondary)
            .count()
    }

    /// Uses up the next sequence number for an ordinary copy that bypasses the queue.
    pub(super) fn skip_sequence(&mut self) {
        self.next_sequence += 1;
    }

    /// Raises the sequence numbers of all waiting and later copies by one. Only for a queue that is not stored.
    pub(super) fn raise_sequences(&mut self) {
        self.next_sequence += 1;
        let waiting = self
            .fifos
            .get_mut()
            .into_iter()
            .flat_map(|fifos| &mut fifos.reliable);
        waiting.for_each(|one| one.sequence += 1);
    }

    /// The waiting QoS 1 and 2 copies.
    pub(super) fn reliable(&self) -> impl Iterator<Item = &Delivery> {
        let waiting = self
            .fifos
            .get()
            .into_iter()
            .flat_map(|fifos| &fifos.reliable);
        waiting.map(|one| &one.delivery)
    }

    /// Gives an ordinary copy its sequence number.
    pub(super) fn number(&mut self, range: IdRange, delivery: Delivery) -> Waiting {
        let sequence = self.next_sequence;
        if range == IdRange::Ordinary {
            self.next_sequence += 1;
        }
        Waiting {
            sequence,
            range,
            stage: Stage::New,
            void: None,
            delivery,
        }
    }

    /// Whether an ordered QoS 0 copy could overtake the earlier state of its topic, which waits for the window.
    pub(super) fn must_line_up(&self, copy: &Delivery) -> bool {
        let is_ahead = |fifos: &Fifos| fifos.has_state && !fifos.reliable.is_empty();
        copy.message.is_ordered && self.fifos.get().is_some_and(is_ahead)
    }

    /// Whether an ordered copy must still wait for QoS 0 copies that came before it.
    pub(super) fn is_behind_qos0(&self, waiting: &Waiting) -> bool {
        let urgent = self.fifos.get().and_then(|fifos| fifos.urgent.as_ref());
        urgent.is_some_and(|urgent| !urgent.is_empty()) && waiting.delivery.message.is_ordered
    }

    pub(super) fn job_place(&self) -> usize {
        self.fifos.get().map_or(0, Fifos::job_place)
    }

    /// Call when a copy has left the queue to be sent.
    pub(super) fn count_sent(&mut self, copy: &Delivery) {
        self.fifos.made().own_sent += u64::from(!copy.is_from_share_queue());
    }

    pub(super) fn own_sent(&self) -> u64 {
        self.fifos.get().map_or(0, |fifos| fifos.own_sent)
    }

    fn line_up(&mut self, copy: Delivery) {
        // This range uses no sequence number.
        let waiting = self.number(IdRange::Secondary, copy);
        self.push(waiting);
        self.fifos.made().has_lined_up = true;
    }

    fn pop_lined_up(&mut self) -> Option<Delivery> {
        let fifos = self.fifos.get_mut().filter(|fifos| fifos.has_lined_up)?;
        let at = fifos
            .reliable
            .iter()
            .position(|one| one.delivery.qos == QoS::AtMostOnce);
        fifos.has_lined_up = at.is_some();
        let copy = fifos.reliable.remove(at?)?.delivery;
        fifos.bytes -= copy.message.held_bytes();
        Some(copy)
    }

    pub(super) fn push(&mut self, waiting: Waiting) {
        let fifos = self.fifos.made();
        // The cluster keeps the order for a stored session.
        fifos.has_state &= !fifos.reliable.is_empty();
        fifos.has_state |= waiting.delivery.message.is_state() && !fifos.is_stored;
        fifos.add(&waiting.delivery);
        if waiting.delivery.message.is_ordered && !fifos.qos0.is_empty() {
            fifos
                .urgent
                .get_or_insert_default()
                .handle_ordered(&waiting.delivery, &mut fifos.qos0);
        }
        if waiting.delivery.is_from_share_queue() {
            fifos.reliable.insert(fifos.job_place(), waiting);
        } else {
            fifos.reliable.push_back(waiting);
        }
    }

    pub(super) fn push_qos0(&mut self, delivery: Delivery) {
        if self.must_line_up(&delivery) {
            return self.line_up(delivery);
        }
        let fifos = self.fifos.made();
        if let Some(urgent) = &mut fifos.urgent {
            urgent.handle_push(&delivery);
        }
        fifos.add(&delivery);
        fifos.qos0_bytes += delivery.message.held_bytes();
        fifos.qos0.push_back(delivery);
    }

    pub(super) fn pop(&mut self) -> Option<Waiting> {
        let fifos = self.fifos.get_mut()?;
        let waiting = fifos.reliable.pop_front()?;
        fifos.bytes -= waiting.delivery.message.held_bytes();
        shrink(&mut fifos.reliable);
        Some(waiting)
    }

    pub(super) fn pop_qos0(&mut self) -> Option<Delivery> {
        let fifos = self.fifos.get_mut()?;
        let delivery = fifos.qos0.pop_front()?;
        fifos.bytes -= delivery.message.held_bytes();
        fifos.qos0_bytes -= delivery.message.held_bytes();
        fifos.handle_qos0_removal(1);
        shrink(&mut fifos.qos0);
        Some(delivery)
    }

    /// Removes the oldest copy that a new copy of this QoS may evict.
    pub(super) fn pop_oldest(&mut self, qos: QoS) -> Option<Delivery> {
        match self.pop_qos0().or_else(|| self.pop_lined_up()) {
            None if qos > QoS::AtMostOnce && !self.is_stored() => {
                let fifos = self.fifos.get_mut()?;
                let oldest = fifos.reliable.remove(fifos.job_place())?.delivery;
                fifos.bytes -= oldest.message.held_bytes();
                Some(oldest)
            }
            oldest => oldest,
        }
    }

    /// Removes all ordinary copies.
    pub(super) fn clear_ordinary(&mut self) {
        if let Some(fifos) = self.fifos.get_mut() {
            fifos.reliable.retain(|one| one.range != IdRange::Ordinary);
            fifos.bytes = held_bytes(fifos.copies());
        }
    }

    /// Removes all QoS 0 copies and returns their number.
    pub(super) fn clear_qos0(&mut self) -> usize {
        let Some(fifos) = self.fifos.get_mut() else {
            return 0;
        };
        let removed = std::mem::take(&mut fifos.qos0);
        fifos.bytes -= std::mem::take(&mut fifos.qos0_bytes);
        fifos.urgent = None;
        removed.len()
    }

    /// Removes and returns the copies that match `is_unwanted`: QoS 1/2 in order, then QoS 0 in order. Stored copies stay.
    pub(super) fn extract(&mut self, is_unwanted: impl Fn(&Delivery) -> bool) -> Vec<Delivery> {
        let mut removed = Vec::new();
        let Some(fifos) = self.fifos.get_mut() else {
            return removed;
        };
        let is_stored = fifos.is_stored;
        let mut keep = |delivery: &Delivery| {
            let is_unwanted = is_unwanted(delivery);
            if is_unwanted {
                removed.push(delivery.clone());
            }
            !is_unwanted
        };
        fifos.reliable.retain(|waiting| {
            is_stored && waiting.range == IdRange::Ordinary || keep(&waiting.delivery)
        });
        fifos.qos0.retain(keep);
        fifos.handle_qos0_removal(0);
        fifos.qos0_bytes = held_bytes(&fifos.qos0);
        fifos.bytes -= held_bytes(&removed);
        removed
    }

    /// Marks the stored copies that match `is_denied`, so that they are not sent.
    pub(super) fn void_stored(&mut self, is_denied: impl Fn(&Delivery) -> bool) {
        let fifos = self.fifos.get_mut().filter(|fifos| fifos.is_stored);
        let waiting = fifos.into_iter().flat_map(|fifos| &mut fifos.reliable);
        for one in waiting.filter(|one| one.range == IdRange::Ordinary) {
            if is_denied(&one.delivery) {
                one.void = Some(Settled::Dropped(DropReason::Denied));
            }
        }
    }

    /// Removes expired copies and returns their number. The linear scan runs only if a copy may have expired and the last scan
    /// was a while ago. So it is cheap enough to call for every copy that finds the queue full.
    pub(super) fn drop_expired(&mut self, now_ms: u64) -> usize {
        let due = self.fifos.get().map(|fifos| fifos.expires_from_ms);
        if due.is_none_or(|due| now_ms < due) {
            return 0;
        }
        let expired = self.extract(|copy| copy.message.is_expired(now_ms));
        if let Some(fifos) = self.fifos.get_mut() {
            let next = fifos.copies().filter_map(|copy| copy.message.expires_at_ms);
            let next = next.min().unwrap_or(u64::MAX);
            fifos.expires_from_ms = next.max(now_ms + EXPIRY_PAUSE_MS);
        }
        expired.len()
    }

    /// Asserts the invariants. `sent_end` is one past the last sequence sent.
    pub(super) fn check_invariants(&self, sent_end: u64) {
        let Some(fifos) = self.fifos.get() else {
            return;
        };
        let reliable = fifos.reliable.iter().map(|waiting| &waiting.delivery);
        assert_eq!(fifos.bytes, held_bytes(reliable) + fifos.qos0_bytes);
        assert_eq!(fifos.qos0_bytes, held_bytes(&fifos.qos0));
        let ordinary = fifos
            .reliable
            .iter()
            .filter(|waiting| waiting.range == IdRange::Ordinary);
        let sequences: Vec<u64> = ordinary.map(|waiting| waiting.sequence).collect();
        assert!(sequences.windows(2).all(|pair| pair[0] < pair[1]));
        // Stored copies get their sequences from the cluster.
        let end = if fifos.is_stored {
            u64::MAX
        } else {
            self.next_sequence
        };
        let possible = sent_end..end;
        assert!(sequences.iter().all(|sequence| possible.contains(sequence)));
    }
}

fn held_bytes<'a>(copies: impl IntoIterator<Item = &'a Delivery>) -> usize {
    copies
        .into_iter()
        .map(|copy| copy.message.held_bytes())
        .sum()
}

/// Frees the memory of an empty queue. A small allocation is kept, because light traffic reuses it.
fn shrink<T>(queue: &mut VecDeque<T>) {
    if queue.is_empty() && queue.capacity() > IDLE_CAPACITY {
        *queue = VecDeque::new();
    }
}
