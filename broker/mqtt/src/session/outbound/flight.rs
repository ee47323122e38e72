//! All copies in flight. Ordinary copies and `Secondary` copies (such as shared deliveries) have separate windows with separate
//! packet id ranges. Together they stay within the client's window.

use super::window::{IdRange, Slot, Window};
use crate::packet::{PacketId, QoS};
use crate::session::message::Delivery;

#[derive(Debug)]
pub(super) struct Flight {
    ordinary: Window,
    /// The window of the `Secondary` range, created on first use.
    shared: Option<Box<Window>>,
}

impl Flight {
    pub(super) fn new() -> Self {
        Self {
            ordinary: Window::new(IdRange::Ordinary),
            shared: None,
        }
    }

    pub(super) fn len(&self) -> usize {
        let shared = self.shared.as_ref().map_or(0, |window| window.len());
        self.ordinary.len() + shared
    }

    pub(super) fn ordinary_len(&self) -> usize {
        self.ordinary.len()
    }

    /// Records PUBREC for an ordinary copy whose PUBREL must wait. Returns the copy if its message was still held.
    pub(super) fn receive(&mut self, sequence: u64) -> Option<Delivery> {
        self.ordinary.receive(sequence)
    }

    /// Whether an ordinary copy in flight waits for its PUBACK or PUBREC.
    pub(super) fn is_unanswered(&self, sequence: u64) -> bool {
        self.ordinary.slot(sequence).unanswered().is_some()
    }

    /// The total size of the unanswered copies.
    pub(super) fn bytes(&self) -> usize {
        self.ordinary.bytes() + self.shared.as_ref().map_or(0, |window| window.bytes())
    }

    /// How many places of the client's window are used on this connection.
    pub(super) fn used(&self) -> u64 {
        self.ordinary.used() + self.shared.as_ref().map_or(0, |window| window.used())
    }

    /// Whether a stored copy may be sent. Its id follows from its sequence, so the copies in flight must be near to it.
    pub(super) fn has_id_for(&self, sequence: u64) -> bool {
        self.ordinary.has_id_for(sequence)
    }

    /// Whether an ordinary copy in flight has the packet id of this sequence.
    pub(super) fn is_id_taken(&self, sequence: u64) -> bool {
        self.ordinary.is_id_taken(sequence)
    }

    pub(super) fn has_resends(&self) -> bool {
        let shared = self.shared.as_ref();
        self.ordinary.has_resends() || shared.is_some_and(|window| window.has_resends())
    }

    /// Marks all copies for resending on a new connection.
    pub(super) fn rewind(&mut self) {
        self.ordinary.rewind();
        if let Some(shared) = &mut self.shared {
            shared.rewind();
        }
    }

    /// The first window with pending resends.
    pub(super) fn resending(&mut self) -> Option<&mut Window> {
        if self.ordinary.has_resends() {
            return Some(&mut self.ordinary);
        }
        self.shared
            .as_deref_mut()
            .filter(|window| window.has_resends())
    }

    /// The packet id of an ordinary copy.
    pub(super) fn packet_id(&self, sequence: u64) -> PacketId {
        self.ordinary.packet_id(sequence)
    }

    /// Leaves out the `Secondary` sequences whose packet id is in use, by the window or by `is_taken`. Returns the next one.
    pub(super) fn next_secondary(&mut self, is_taken: impl Fn(&Window) -> bool) -> (u64, PacketId) {
        let shared = self.shared();
        while shared.is_id_taken(shared.end()) || is_taken(shared) {
            shared.skip();
        }
        (shared.end(), shared.packet_id(shared.end()))
    }

    /// Records a copy that was sent for the first time.
    pub(super) fn push(&mut self, range: IdRange, sequence: u64, slot: Slot) {
        match range {
            IdRange::Secondary => self.shared().push(sequence, slot),
            IdRange::Ordinary => self.ordinary.push(sequence, slot),
        }
    }

    /// Releases an ordinary copy whose PUBREL was waiting, and returns the packet id for that PUBREL.
    pub(super) fn handle_recorded(&mut self, sequence: u64) -> Option<PacketId> {
        self.ordinary.handle_recorded(sequence)
    }

    /// The window of the `Secondary` range, once it was used.
    pub(super) fn secondary(&self) -> Option<&Window> {
        self.shared.as_deref()
    }

    /// The window and sequence of a packet id in flight.
    pub(super) fn locate(&mut self, id: PacketId) -> Option<(&mut Window, u64)> {
        if let Some(sequence) = self.ordinary.sequence_of(id) {
            return Some((&mut self.ordinary, sequence));
        }
        let shared = self.shared.as_deref_mut()?;
        let sequence = shared.sequence_of(id)?;
        Some((shared, sequence))
    }

    /// Removes the unacknowledged shared QoS 1 copies that match `is_wanted`, in order. They may go to another member.
    pub(super) fn take_shared_qos1(
        &mut self,
        is_wanted: impl Fn(&Delivery) -> bool,
    ) -> Vec<Delivery> {
        let Some(window) = &mut self.shared else {
            return Vec::new();
        };
        let qos1 = window
            .published()
            .filter(|(_, copy)| copy.qos == QoS::AtLeastOnce && is_wanted(copy));
        let sequences: Vec<u64> = qos1.map(|(sequence, _)| sequence).collect();
        let copies = sequences
            .into_iter()
            .filter_map(|sequence| window.complete(sequence));
        copies.collect()
    }

    /// Completes and returns the copies that match `is_unwanted` and whose message is still held. Call it only while the client
    /// is offline.
    pub(super) fn extract(&mut self, is_unwanted: impl Fn(&Delivery) -> bool) -> Vec<Delivery> {
        let mut taken = Vec::new();
        let shared = self.shared.as_deref_mut();
        for window in [Some(&mut self.ordinary), shared].into_iter().flatten() {
            let unwanted = window.published().filter(|(_, copy)| is_unwanted(copy));
            let sequences: Vec<u64> = unwanted.map(|(sequence, _)| sequence).collect();
            let copies = sequences
                .into_iter()
                .filter_map(|sequence| window.complete(sequence));
            taken.extend(copies);
        }
        taken
    }

    /// Whether a replayed retained message (an `Secondary` copy that is not shared) is sent and unacknowledged.
    pub(super) fn holds_replayed(&self) -> bool {
        let mut published = self.shared.iter().flat_map(|window| window.published());
        published.any(|(_, copy)| copy.share.is_none())
    }

    /// For the `Secondary` range, returns the first unfinished sequence and one past the last sequence sent.
    pub(super) fn secondary_progress(&self) -> (u64, u64) {
        let shared = self.shared.as_deref();
        shared.map_or((0, 0), |window| {
            let end = window.end();
            (window.first_undone().unwrap_or(end), end)
        })
    }

    /// The first ordinary sequence in flight.
    pub(super) fn first_undone(&self) -> Option<u64> {
        self.ordinary.first_undone()
    }

    /// One past the last ordinary sequence sent.
    pub(super) fn sent_end(&self) -> u64 {
        self.ordinary.end()
    }

    /// Asserts the invariants, in linear time. For tests.
    pub(super) fn check_invariants(&self) {
        self.ordinary.check_invariants();
        if let Some(shared) = &self.shared {
            shared.check_invariants();
        }
    }

    fn shared(&mut self) -> &mut Window {
        self.shared
            .get_or_insert_with(|| Box::new(Window::new(IdRange::Secondary)))
    }
}
