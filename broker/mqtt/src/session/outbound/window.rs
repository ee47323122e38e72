//! The copies in flight, by sequence number. The packet id is derived from the sequence. So a new owner of a session resends with
//! the same ids, although no id was stored.

use std::collections::{BTreeMap, VecDeque};

use super::id_blocks::brought_id;
use crate::packet::{PacketId, QoS};
use crate::session::lazy_box::LazyBox;
use crate::session::message::Delivery;

/// The number of packet ids per range: `Ordinary` uses 1..=32,767, `Secondary` uses 32,768..=65,534.
const PACKET_IDS: u64 = 32_767;
/// The maximum window, and the most sequences that the stored copies in flight may span. It is below the number of ids, so that
/// a free id exists. Replicated queues apply this bound, too, so a change needs a feature level.
pub const WINDOW_MAX: u16 = PACKET_IDS as u16 - 1;
/// Slots kept allocated while nothing is in flight.
const IDLE_SLOTS: usize = 8;

/// Which packet ids a window uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IdRange {
    Ordinary,
    /// Copies outside the session's main sequence: shared deliveries, which another member may get instead, and all copies of a
    /// durable session that the cluster does not store.
    Secondary,
}

/// The state of a copy in flight.
#[derive(Debug)]
pub(super) enum Slot {
    /// PUBLISH was sent.
    Published(Delivery),
    /// PUBLISH was sent and will never be resent from here, so the message is not held. `bytes` still count against the queue's limit.
    Borrowed { qos: QoS, bytes: usize },
    /// QoS 2: PUBREC was received. PUBREL waits until the cluster has recorded this.
    Received,
    /// QoS 2: PUBREC came and PUBREL was sent; the message itself is no longer needed.
    Released,
}

impl Slot {
    /// The QoS of a PUBLISH that waits for its PUBACK or PUBREC.
    pub(super) fn unanswered(&self) -> Option<QoS> {
        match self {
            Self::Published(Delivery { qos, .. }) | Self::Borrowed { qos, .. } => Some(*qos),
            Self::Received | Self::Released => None,
        }
    }

    pub(super) fn brought_id(&self) -> Option<PacketId> {
        match self {
            Self::Published(copy) => brought_id(copy),
            _ => None,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Published(copy) => copy.message.held_bytes(),
            Self::Borrowed { bytes, .. } => *bytes,
            Self::Received | Self::Released => 0,
        }
    }
}

#[derive(Debug)]
pub(super) struct Window {
    range: IdRange,
    /// One past the last sequence sent.
    end: u64,
    /// The number of slots that were sent on this connection. The others wait to be resent.
    sent: u16,
    /// The total size of the unanswered copies.
    bytes: usize,
    copies: LazyBox<Copies>,
}

/// The unfinished copies.
#[derive(Debug, Default)]
struct Copies {
    /// In the order of their sequences.
    slots: VecDeque<(u64, Slot)>,
    /// The sequences of those that have brought their packet id, by that id: see `id_blocks`.
    brought: BTreeMap<u16, u64>,
}

impl Window {
    pub(super) fn new(range: IdRange) -> Self {
        Self {
            range,
            end: 0,
            sent: 0,
            bytes: 0,
            copies: LazyBox::new(),
        }
    }

    pub(super) fn range(&self) -> IdRange {
        self.range
    }

    /// The number of copies in flight.
    pub(super) fn len(&self) -> usize {
        self.list().map_or(0, VecDeque::len)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The first sequence in flight.
    pub(super) fn first_undone(&self) -> Option<u64> {
        self.list()?.front().map(|(sequence, _)| *sequence)
    }

    /// One past the last sequence sent.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// How many places of the client's window are used on this connection.
    pub(super) fn used(&self) -> u64 {
        self.sent.into()
    }

    /// Whether a new copy with this sequence is so near to the first copy in flight that all packet ids differ.
    pub(super) fn has_id_for(&self, sequence: u64) -> bool {
        let first = self.first_undone();
        first.is_none_or(|first| sequence - first < u64::from(WINDOW_MAX))
    }

    /// Whether a copy in flight has the packet id of this later sequence.
    pub(super) fn is_id_taken(&self, sequence: u64) -> bool {
        let mut old = self
            .slots()
            .take_while(|(one, _)| one + PACKET_IDS <= sequence);
        old.any(|(one, _)| (sequence - one).is_multiple_of(PACKET_IDS))
    }

    /// Leaves out the next sequence.
    pub(super) fn skip(&mut self) {
        self.end += 1;
    }

    /// The copies in flight with their sequences, in order.
    pub(super) fn slots(&self) -> impl Iterator<Item = &(u64, Slot)> {
        self.list().into_iter().flatten()
    }

    /// Marks all copies for resending on a new connection.
    pub(super) fn rewind(&mut self) {
        self.sent = 0;
    }

    /// The next sequence to resend, with its packet id and state.
    pub(super) fn next_resend(&self) -> Option<(u64, PacketId, &Slot)> {
        let (sequence, slot) = self.list()?.get(usize::from(self.sent))?;
        Some((*sequence, self.packet_id(*sequence), slot))
    }

    pub(super) fn has_resends(&self) -> bool {
        usize::from(self.sent) < self.len()
    }

    /// Moves past the slot that `next_resend` returned.
    pub(super) fn advance(&mut self) {
        self.sent += 1;
    }

    /// Records a copy that was sent for the first time. Sequences must increase, and may have gaps.
    pub(super) fn push(&mut self, sequence: u64, slot: Slot) {
        assert!(
            sequence >= self.end && !self.has_resends(),
            "sent in order of sequence"
        );
        self.bytes += slot.bytes();
        if let Some(id) = slot.brought_id() {
            self.copies.made().brought.insert(id.value(), sequence);
        }
        self.copies.made().slots.push_back((sequence, slot));
        self.end = sequence + 1;
        self.sent += 1;
    }

    pub(super) fn packet_id(&self, sequence: u64) -> PacketId {
        let value = self.range.base() + (sequence % PACKET_IDS) as u16;
        PacketId::new(value).expect("ranges start above 0")
    }

    /// The sequence of a packet id in flight.
    pub(super) fn sequence_of(&self, id: PacketId) -> Option<u64> {
        let offset = u64::from(id.value().checked_sub(self.range.base())?);
        if offset >= PACKET_IDS {
            return None;
        }
        let first = self.first_undone()?;
        if self.end - first > PACKET_IDS {
            // The ids have wrapped around a copy that stays open.
            let mut sequences = self.slots().map(|(sequence, _)| *sequence);
            return sequences.find(|sequence| sequence % PACKET_IDS == offset);
        }
        let sequence = first + (offset + PACKET_IDS - first % PACKET_IDS) % PACKET_IDS;
        self.place(sequence).map(|_| sequence)
    }

    /// The sequence of the copy in flight that has brought this id.
    pub(super) fn holder_of(&self, id: PacketId) -> Option<u64> {
        self.copies.get()?.brought.get(&id.value()).copied()
    }

    /// The state of a sequence that `sequence_of` returned.
    pub(super) fn slot(&self, sequence: u64) -> &Slot {
        let found = self.list().zip(self.place(sequence));
        let (slots, at) = found.expect("the sequence is in flight");
        &slots[at].1
    }

    /// Marks a QoS 2 copy as released: from now on only its PUBREL is resent. Returns the copy if its message was still held.
    pub(super) fn release(&mut self, sequence: u64) -> Option<Delivery> {
        held(self.replace(sequence, Slot::Released))
    }

    /// Like `release`, but PUBREL must wait for `handle_recorded`.
    pub(super) fn receive(&mut self, sequence: u64) -> Option<Delivery> {
        held(self.replace(sequence, Slot::Received))
    }

    /// Releases a copy whose PUBREL was waiting, and returns the packet id for that PUBREL.
    pub(super) fn handle_recorded(&mut self, sequence: u64) -> Option<PacketId> {
        let at = self.place(sequence)?;
        let (_, slot) = self.copies.get_mut()?.slots.get_mut(at)?;
        if !matches!(slot, Slot::Received) {
            return None;
        }
        *slot = Slot::Released;
        Some(self.packet_id(sequence))
    }

    /// Removes a finished copy, which frees its place. Returns the copy if its message was still held.
    pub(super) fn complete(&mut self, sequence: u64) -> Option<Delivery> {
        let at = self.place(sequence)?;
        let slots = &mut self.copies.get_mut()?.slots;
        let (_, previous) = slots.remove(at)?;
        if slots.is_empty() && slots.capacity() > IDLE_SLOTS {
            self.copies.clear();
        }
        self.forget(&previous);
        self.sent -= u16::from(at < usize::from(self.sent));
        held(previous)
    }

    /// The sequences and copies whose message is still held, in order.
    pub(super) fn published(&self) -> impl Iterator<Item = (u64, &Delivery)> {
        self.slots().filter_map(|(sequence, slot)| match slot {
            Slot::Published(delivery) => Some((*sequence, delivery)),
            _ => None,
        })
    }

    pub(super) fn check_invariants(&self) {
        let bytes: usize = self.slots().map(|(_, slot)| slot.bytes()).sum();
        assert_eq!(self.bytes, bytes);
        let brought = self
            .slots()
            .filter_map(|(sequence, slot)| Some((slot.brought_id()?.value(), *sequence)));
        assert_eq!(
            self.copies
                .get()
                .map(|all| all.brought.clone())
                .unwrap_or_default(),
            brought.collect()
        );
        let sequences = || self.slots().map(|(sequence, _)| *sequence);
        assert!(sequences().is_sorted_by(|one, next| one < next));
        assert!(sequences().all(|one| one < self.end && !self.is_id_taken(one)));
        assert!(usize::from(self.sent) <= self.len());
    }

    fn list(&self) -> Option<&VecDeque<(u64, Slot)>> {
        self.copies.get().map(|copies| &copies.slots)
    }

    /// The index of a sequence in `slots`.
    fn place(&self, sequence: u64) -> Option<usize> {
        // Most clients acknowledge in order.
        if self.first_undone()? == sequence {
            return Some(0);
        }
        let slots = self.list()?;
        slots.binary_search_by_key(&sequence, |(one, _)| *one).ok()
    }

    /// `slot` must be an answered one.
    fn replace(&mut self, sequence: u64, slot: Slot) -> Slot {
        let at = self.place(sequence).expect("the sequence is in flight");
        let previous = std::mem::replace(&mut self.copies.made().slots[at].1, slot);
        self.forget(&previous);
        previous
    }

    fn forget(&mut self, slot: &Slot) {
        self.bytes -= slot.bytes();
        if let Some(copies) = self.copies.get_mut()
            && let Some(id) = slot.brought_id()
        {
            copies.brought.remove(&id.value());
        }
    }
}

fn held(slot: Slot) -> Option<Delivery> {
    match slot {
        Slot::Published(delivery) => Some(delivery),
        _ => None,
    }
}

impl IdRange {
    const fn base(self) -> u16 {
        match self {
            Self::Ordinary => 1,
            Self::Secondary => 1 + PACKET_IDS as u16,
        }
    }
}
