//! Stored copies: the copies that the cluster stores for a durable session. They arrive with their sequence numbers, and their
//! outcomes are reported back to the cluster. The session's other copies (shared deliveries and retained messages) end with the
//! connection and use a separate packet id range.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;

use super::Outbound;
use super::link::{Dup, Flag, Link};
use super::outcome::{AckOutcome, Acked, Outcome, Settled, Stage};
use super::queue::{Queue, Waiting};
use super::window::{IdRange, Slot, WINDOW_MAX};
use crate::packet::{PacketId, QoS};
use crate::reason::ReasonCode;
use crate::session::message::Delivery;
use crate::session::tally::Tally;

/// No more stored copies are requested while this many wait for the window.
const AHEAD: usize = 64;
/// The same in bytes.
const AHEAD_BYTES: usize = 256 << 10;
/// Beyond this many bytes in flight, a stored copy leaves its message to the cluster once it is written. Only a new connection
/// sends it again, and that reads it from the cluster.
const HELD_BYTES: usize = 64 << 10;
/// The same for a session whose acknowledgements are traced: a trace describes the message.
const TRACED_HELD_BYTES: usize = 4 << 20;
/// The largest size of a copy that is [`Settled::Written`]. It stays in the queue a little longer.
const SMALL_BYTES: usize = 2 << 10;
/// A copy that waits for [`Skips`] is sent at most this long after its expiry.
const JUDGED_MS_MAX: u64 = 250;

/// The session's local state for its stored copies.
#[derive(Debug, Default)]
pub(super) struct StoredHalf {
    /// Outcomes not yet reported to the cluster, unordered.
    settled: Vec<(u64, Settled)>,
    /// The outcomes of the QoS 2 copies that are released instead of being sent again. The window bounds them.
    withheld: BTreeMap<u64, Settled>,
    skips: Option<Box<Skips>>,
    /// One past the last copy that was settled while earlier ones waited.
    skipped_end: u64,
    /// The number of copies enqueued but not sent.
    pub(super) waiting: usize,
    /// One past the last sequence enqueued.
    next: u64,
    /// One past the last sequence that a previous connection may have sent.
    inherited_end: u64,
    /// The unknown packet ids of PUBRECs that came while copies remained to be resent.
    pub(super) early_pubrecs: BTreeSet<u16>,
    /// Sending has stopped, and `end_stored` has reported how far it got.
    is_ended: bool,
    is_traced: bool,
}

/// The QoS 2 copies that were skipped as expired or outdated, until the cluster has recorded that. If this node died meanwhile, the
/// next one would send them, because they may have been sent. So later QoS 2 copies must wait.
#[derive(Debug, Default)]
struct Skips {
    /// The window bounds them.
    unrecorded: BTreeSet<u64>,
    /// When the wait began. That time decides what has expired until sending goes on, or else one wait would follow the other.
    judged_ms: Option<u64>,
}

impl Outbound {
    /// Creates the outbound half of a session whose queue is stored in the cluster. `queue_end` is one past the last sequence
    /// that was ever queued.
    pub fn stored(config: std::sync::Arc<crate::session::OutboundConfig>, queue_end: u64) -> Self {
        let mut outbound = Self::new(config);
        outbound.stored = Some(Box::new(StoredHalf {
            inherited_end: queue_end,
            ..StoredHalf::default()
        }));
        outbound.queue = Queue::stored();
        outbound
    }

    /// Whether to enqueue more stored copies: the client is connected and few copies are waiting.
    pub fn wants_stored(&self) -> bool {
        let is_light = self.queue.bytes() - self.queue.qos0_bytes() < AHEAD_BYTES;
        let is_short = |stored: &StoredHalf| {
            (stored.waiting == 0 || stored.waiting < AHEAD && is_light) && !stored.is_ended
        };
        self.link.is_some() && self.stored.as_deref().is_some_and(is_short)
    }

    /// Whether the next stored copy could be sent at once.
    pub fn awaits_stored(&self) -> bool {
        let is_drained = self
            .stored
            .as_ref()
            .is_some_and(|stored| stored.waiting == 0);
        is_drained && self.wants_stored() && self.window_allows()
    }

    /// A thrifty session encodes little ahead of its socket, because the node is short of memory.
    pub fn set_thrifty(&mut self, is_thrifty: bool) {
        if let Some(link) = &mut self.link {
            link.set(Flag::Thrifty, is_thrifty);
        }
    }

    /// Makes acknowledgements return their stored copies, also if many are in flight.
    pub fn trace_stored(&mut self) {
        if let Some(stored) = &mut self.stored {
            stored.is_traced = true;
        }
    }

    /// The slot for a copy that was just written.
    pub(super) fn slot_of(&self, range: IdRange, delivery: Delivery) -> Slot {
        let stored = self
            .stored
            .as_deref()
            .filter(|_| range == IdRange::Ordinary);
        let is_left = stored.is_some_and(|stored| {
            let bytes_max = if stored.is_traced {
                TRACED_HELD_BYTES
            } else {
                HELD_BYTES
            };
            self.flight.bytes() > bytes_max
        });
        match is_left {
            true => Slot::Borrowed {
                qos: delivery.qos,
                bytes: 0,
            },
            false => Slot::Published(delivery),
        }
    }

    /// The sequence of the next stored copy to enqueue.
    pub fn next_stored(&self) -> u64 {
        self.stored.as_ref().map_or(0, |stored| stored.next)
    }

    /// Stops sending stored copies. Returns the first unsent sequence; the cluster may drop and renumber copies from there on.
    pub fn end_stored(&mut self) -> u64 {
        // The cluster expects no settled copy among the unsent ones.
        let skipped_end = self.stored.as_ref().map_or(0, |stored| stored.skipped_end);
        let end = self.stored_sent_end().max(skipped_end);
        if let Some(stored) = &mut self.stored {
            (stored.is_ended, stored.waiting, stored.next) = (true, 0, end);
            self.queue.clear_ordinary();
        }
        end
    }

    /// The first sequence not sent on this connection.
    pub fn stored_sent_end(&self) -> u64 {
        let first = self.queue.first_ordinary();
        first.unwrap_or_else(|| self.next_stored())
    }

    /// Whether copies that a previous connection may have sent are still to be sent on this connection.
    pub fn may_resend_stored(&self) -> bool {
        let stored = self.stored.as_ref();
        stored.is_some_and(|stored| self.stored_sent_end() < stored.inherited_end)
    }

    /// All copies that the queue held at the start of this connection were enqueued.
    pub fn handle_caught_up(&mut self) {
        if let Some(stored) = &mut self.stored {
            stored.inherited_end = stored.inherited_end.min(stored.next);
        }
    }

    /// Sends PUBREL for the early PUBRECs whose ids are still unknown, once nothing remains to be resent.
    pub fn answer_early_pubrecs(&mut self, dst: &mut BytesMut) -> Tally {
        let mut tally = Tally::default();
        let has_some = |stored: &StoredHalf| !stored.early_pubrecs.is_empty();
        let is_due = self.stored.as_deref().is_some_and(has_some) && !self.may_resend_stored();
        let Some(stored) = self.stored.as_mut().filter(|_| is_due) else {
            return tally;
        };
        let ids = std::mem::take(&mut stored.early_pubrecs);
        for id in ids.into_iter().filter_map(PacketId::new) {
            if self.locate(id).is_none() {
                tally += self.write_pubrel(id, ReasonCode::PacketIdentifierNotFound, dst);
            }
        }
        tally
    }

    /// The sequence before which the client has acknowledged all stored copies.
    pub fn stored_done_end(&self) -> u64 {
        let first = self.flight.first_undone();
        first.unwrap_or_else(|| self.stored_sent_end())
    }

    /// The sequence of an open copy that may keep all later ones from being sent, because their packet ids would reach its own.
    /// `known_end` is an end that the queue has reached.
    pub fn blocking_stored(&self, known_end: u64) -> Option<u64> {
        let (first, stored) = (self.flight.first_undone()?, self.stored.as_ref()?);
        let is_spent = stored.next.max(known_end).saturating_sub(first) >= WINDOW_MAX.into();
        (is_spent && stored.waiting == 0 && self.window_allows()).then_some(first)
    }

    /// Returns how many `Secondary` copies the client has acknowledged without gaps, and their total number.
    pub fn secondary_progress(&self) -> (u64, u64) {
        let (done, sent) = self.flight.secondary_progress();
        (done, sent + self.queue.secondary_len() as u64)
    }

    /// Whether a replayed retained message is held. Such a copy is neither stored nor shared.
    pub fn holds_replayed(&self) -> bool {
        self.stored.is_some() && (self.queue.holds_replayed() || self.flight.holds_replayed())
    }

    /// Enqueues the next stored copy, in sequence order. The cluster has already applied the session's limits. If `void` is set,
    /// the copy is not sent but settled with that outcome. A void QoS 2 copy that may have been sent before is released first.
    pub fn enqueue_stored(
        &mut self,
        sequence: u64,
        stage: Stage,
        void: Option<Settled>,
        delivery: Delivery,
    ) {
        let Some(stored) = &mut self.stored else {
            return;
        };
        stored.waiting += 1;
        stored.next = sequence + 1;
        if stage == Stage::New {
            stored.inherited_end = stored.inherited_end.min(sequence);
        }
        self.queue.push(Waiting {
            sequence,
            range: IdRange::Ordinary,
            stage,
            void,
            delivery,
        });
    }

    /// Settles a stored copy that reached the front of the queue but cannot be sent.
    fn skip_stored(&mut self, sequence: u64, is_begun: bool, settled: Settled) {
        if is_begun {
            self.flight
                .push(IdRange::Ordinary, sequence, Slot::Received);
            self.settle(sequence, Settled::Withheld);
            if let Some(stored) = &mut self.stored {
                stored.withheld.insert(sequence, settled);
            }
        } else {
            self.settle(sequence, settled);
        }
    }

    /// If the first waiting copy must be skipped, settles all such copies as far as the window reaches. So they share one commit.
    pub(super) fn skip_unsent(&mut self, now_ms: u64) {
        let Some(stored) = self.stored.as_deref_mut() else {
            return;
        };
        let judged_ms = stored.skips.as_ref().and_then(|skips| skips.judged_ms);
        let judged_ms = judged_ms
            .filter(|at| now_ms < at + JUDGED_MS_MAX)
            .unwrap_or(now_ms);
        let outcome = |copy: &Waiting| {
            let is_new = copy.range == IdRange::Ordinary && copy.stage == Stage::New;
            (is_new && copy.delivery.qos == QoS::ExactlyOnce).then_some(())?;
            match copy.void {
                // [MQTT-3.3.2-5]
                None => (copy.delivery.message.is_expired(judged_ms)).then_some(Settled::Expired),
                void => void.filter(|void| *void == Settled::Delivered),
            }
        };
        if self.queue.front().and_then(outcome).is_none() {
            return;
        }
        let window = self.link.as_ref().map_or(0, Link::window);
        let mut free = window.saturating_sub(self.flight.used());
        let skips = stored.skips.get_or_insert_default();
        skips.judged_ms = Some(judged_ms);
        for copy in self.queue.waiting_mut() {
            if let Some(settled) = outcome(copy) {
                copy.void = Some(Settled::Awaited);
                skips.unrecorded.insert(copy.sequence);
                (stored.settled)
                    .extend([settled, Settled::Awaited].map(|one| (copy.sequence, one)));
                stored.skipped_end = stored.skipped_end.max(copy.sequence + 1);
            } else if copy.void.is_none() {
                free = free.saturating_sub(1);
                if free == 0 {
                    break;
                }
            }
        }
    }

    /// Tells whether a waiting copy must not pass the [`Skips`].
    pub(super) fn waits_for_skips(&self, copy: &Waiting) -> bool {
        let skips = self.stored.as_ref().and_then(|one| one.skips.as_ref());
        let first = skips.and_then(|skips| skips.unrecorded.first());
        first.is_some_and(|first| {
            let is_sent = copy.range == IdRange::Ordinary && copy.void.is_none();
            is_sent && copy.delivery.qos == QoS::ExactlyOnce && *first < copy.sequence
        })
    }

    /// Call it after sending: the clock decides again what has expired, unless the next copy still waits.
    pub(super) fn renew_skips(&mut self) {
        let waits = |first: &Waiting| self.waits_for_skips(first) && self.window_allows();
        let is_waiting = self.queue.front().is_some_and(waits);
        if let Some(stored) = self.stored.as_mut().filter(|_| !is_waiting) {
            stored.skips.take_if(|skips| {
                skips.judged_ms = None;
                skips.unrecorded.is_empty()
            });
        }
    }

    /// Settles a stored copy after the client's last acknowledgement. That does not prove that a withheld copy has arrived.
    pub(super) fn complete_stored(&mut self, sequence: u64) {
        let withheld = self
            .stored
            .as_mut()
            .and_then(|stored| stored.withheld.remove(&sequence));
        self.settle(sequence, withheld.unwrap_or(Settled::Delivered));
    }

    /// Returns the outcomes of stored copies since the last call.
    pub fn take_settled(&mut self) -> Vec<(u64, Settled)> {
        let stored = self.stored.as_deref_mut();
        stored.map_or(Vec::new(), |stored| std::mem::take(&mut stored.settled))
    }

    /// Sends PUBREL for these QoS 2 copies, after the cluster has recorded their PUBREC [MQTT-4.3.3-4]. It also ends the pause after
    /// [`Settled::Awaited`].
    pub fn handle_recorded(&mut self, sequences: &[u64], dst: &mut BytesMut) -> Tally {
        if let Some(skips) = self.stored.as_mut().and_then(|one| one.skips.as_mut()) {
            for sequence in sequences {
                skips.unrecorded.remove(sequence);
            }
        }
        let mut tally = Tally::default();
        for sequence in sequences {
            if let Some(id) = self.flight.handle_recorded(*sequence) {
                tally += self.write_pubrel(id, ReasonCode::Success, dst);
            }
        }
        tally
    }

    /// The packet id range for a new copy that is not stored.
    pub(super) fn range_of(&self, delivery: &Delivery) -> IdRange {
        match delivery.share.is_some() || self.stored.is_some() {
            true => IdRange::Secondary,
            false => IdRange::Ordinary,
        }
    }

    /// Whether copies of this range are stored ones.
    pub(super) fn stores(&self, range: IdRange) -> bool {
        self.stored.is_some() && range == IdRange::Ordinary
    }

    pub(super) fn settle(&mut self, sequence: u64, what: Settled) {
        if let Some(stored) = &mut self.stored {
            stored.settled.push((sequence, what));
        }
    }

    /// Updates the waiting count when a copy leaves the queue, sent or not. Returns whether it is a stored copy.
    pub(super) fn take_stored(&mut self, waiting: &Waiting) -> bool {
        let is_stored = self.stores(waiting.range);
        if let Some(stored) = self.stored.as_mut().filter(|_| is_stored) {
            stored.waiting -= 1;
        }
        is_stored
    }

    /// Handles PUBREC for a stored copy. PUBREL waits until the cluster has recorded the PUBREC.
    pub(super) fn receive(&mut self, sequence: u64) -> Acked {
        let is_first = self.flight.is_unanswered(sequence);
        let delivery = self.flight.receive(sequence);
        if is_first {
            self.settle(sequence, Settled::Received);
        }
        Acked {
            outcome: AckOutcome::Released,
            delivery,
            tally: Tally::default(),
        }
    }

    /// Sends a stored copy for the first time on this connection, or records why it was skipped.
    pub(super) fn send_stored(
        &mut self,
        waiting: Waiting,
        now_ms: u64,
        dst: &mut BytesMut,
        tally: &mut Tally,
    ) {
        let (sequence, stage, qos) = (waiting.sequence, waiting.stage, waiting.delivery.qos);
        let is_begun = stage == Stage::Repeated && qos == QoS::ExactlyOnce;
        if stage == Stage::Received {
            let id = self.flight.packet_id(sequence);
            *tally += self.write_pubrel(id, ReasonCode::Success, dst);
            self.flight
                .push(IdRange::Ordinary, sequence, Slot::Released);
        } else if waiting.void == Some(Settled::Awaited) {
            // `skip_unsent` has settled it.
        } else if let Some(settled) = waiting.void {
            self.skip_stored(sequence, is_begun, settled);
        } else if qos != QoS::ExactlyOnce && waiting.delivery.message.is_expired(now_ms) {
            // [MQTT-3.3.2-5]
            self.settle(sequence, Settled::Expired);
        } else if qos == QoS::AtMostOnce && stage == Stage::Repeated {
            // At most once: a previous connection may have sent the copy.
            self.settle(sequence, Settled::Delivered);
        } else if qos == QoS::AtMostOnce {
            let Some(link) = &mut self.link else { return };
            let copy = waiting.delivery.borrowed();
            let settled = match link.write(copy, None, Dup::First, now_ms, dst) {
                Ok(()) => {
                    tally.publish_one(copy);
                    let is_small = copy.message.held_bytes() <= SMALL_BYTES;
                    if copy.message.is_ordered && is_small && self.flight.ordinary_len() == 0 {
                        Settled::Written
                    } else {
                        Settled::Delivered
                    }
                }
                Err(reason) => Settled::Dropped(reason),
            };
            self.settle(sequence, settled);
        } else if let Outcome::Dropped(reason) = self.send_first(waiting, now_ms, dst, tally) {
            self.skip_stored(sequence, is_begun, Settled::Dropped(reason));
        }
    }

    /// The number of stored copies enqueued but not sent.
    pub(super) fn stored_waiting(&self) -> usize {
        self.stored.as_ref().map_or(0, |stored| stored.waiting)
    }

    /// The number of stored copies held here, sent or not.
    pub fn held_stored(&self) -> usize {
        match self.stored {
            Some(_) => self.stored_waiting() + self.flight.ordinary_len(),
            None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;

    use super::*;
    use crate::Version;
    use crate::codec::Decoder;
    use crate::packet::Packet;
    use crate::session::DropReason;
    use crate::session::message::testing::Tag;
    use crate::session::{Message, OutboundConfig, Peer};
    use crate::topic::TopicName;

    struct Bench(Outbound, BytesMut);

    impl Bench {
        fn new(receive_maximum: u16) -> Bench {
            Bench::resumed(receive_maximum, 0)
        }

        fn resumed(receive_maximum: u16, queue_end: u64) -> Bench {
            let mut outbound = Outbound::stored(Arc::new(OutboundConfig::default()), queue_end);
            let mut dst = BytesMut::new();
            let peer = Peer {
                receive_maximum,
                max_packet_size: Some(50),
                ..Peer::unlimited(Version::V5)
            };
            let _ = outbound.connect(peer, 0, &mut dst);
            Bench(outbound, dst)
        }

        fn put(&mut self, sequence: u64, stage: Stage, delivery: Delivery) {
            self.0.enqueue_stored(sequence, stage, None, delivery);
            self.send();
        }

        fn send(&mut self) {
            let tally = self.0.poll_send(10, &mut self.1);
            assert_eq!(
                (tally.accepted, tally.delivered, tally.dropped_total()),
                (0, 0, 0)
            );
            self.0.check_invariants();
        }

        /// The written packets: payload and id for PUBLISH, with a star for DUP, and the id for PUBREL.
        fn written(&mut self) -> Vec<String> {
            let mut decoder = Decoder::new(usize::MAX);
            decoder.set_version(Version::V5);
            let packets = std::iter::from_fn(|| decoder.decode(&mut self.1).unwrap());
            let shown = packets.map(|packet| match packet {
                Packet::Publish(publish) => format!(
                    "{}/{}{}",
                    str::from_utf8(&publish.payload).unwrap(),
                    publish.packet_id.map_or(0, PacketId::value),
                    if publish.dup { "*" } else { "" }
                ),
                Packet::PubRel(pubrel) => format!("rel {}", pubrel.packet_id),
                other => panic!("{other:?}"),
            });
            shown.collect()
        }

        fn ack(&mut self, handle: impl FnOnce(&mut Outbound, &mut BytesMut) -> Tally) {
            let tally = handle(&mut self.0, &mut self.1);
            assert_eq!(tally.delivered, 0);
            self.0.check_invariants();
        }

        fn puback(&mut self, id: u16) {
            let (id, ok) = (PacketId::new(id).unwrap(), ReasonCode::Success);
            self.ack(|out, dst| out.handle_puback(id, ok, 10, dst).unwrap().tally);
        }

        fn pubrec(&mut self, id: u16) {
            let (id, ok) = (PacketId::new(id).unwrap(), ReasonCode::Success);
            self.ack(|out, dst| out.handle_pubrec(id, ok, 10, dst).unwrap().tally);
        }
    }

    fn copy(payload: &str, qos: u8) -> Delivery {
        Delivery {
            message: Arc::new(Message {
                topic: TopicName::try_from("t").unwrap(),
                payload: Bytes::copy_from_slice(payload.as_bytes()),
                properties: Default::default(),
                qos: QoS::ExactlyOnce,
                retain: false,
                publisher: "p".try_into().unwrap(),
                expires_at_ms: (payload == "old").then_some(5),
                is_ordered: false,
            }),
            qos: QoS::try_from(qos).unwrap(),
            retain: false,
            subscription_ids: Default::default(),
            share: None,
        }
    }

    #[test]
    fn packet_ids_follow_sequences_and_outcomes_are_reported() {
        let mut bench = Bench::new(2);
        bench.put(32_767, Stage::Repeated, copy("a", 1));
        bench.put(32_769, Stage::New, copy("b", 1));
        bench.put(32_770, Stage::New, copy("c", 1));
        assert_eq!(bench.written(), ["a/1*", "b/3"], "a gap takes no place");
        bench.puback(1);
        assert_eq!(bench.written(), ["c/4"]);
        assert_eq!(bench.0.take_settled(), [(32_767, Settled::Delivered)]);
        assert!(bench.0.take_settled().is_empty() && bench.0.wants_stored());
    }

    #[test]
    fn pubrel_waits_until_the_pubrec_is_recorded() {
        let mut bench = Bench::new(9);
        bench.put(0, Stage::Received, copy("", 2));
        bench.put(1, Stage::New, copy("a", 2));
        assert_eq!(bench.written(), ["rel 1", "a/2"]);
        bench.pubrec(2);
        bench.pubrec(2);
        assert!(bench.written().is_empty());
        assert_eq!(bench.0.take_settled(), [(1, Settled::Received)]);
        bench.ack(|out, dst| out.handle_recorded(&[1, 7], dst));
        bench.ack(|out, dst| out.handle_recorded(&[1], dst));
        assert_eq!(bench.written(), ["rel 2"]);
        for id in [1, 2] {
            let id = PacketId::new(id).unwrap();
            bench.ack(|out, dst| out.handle_pubcomp(id, 10, dst).unwrap().tally);
        }
        let delivered = [(0, Settled::Delivered), (1, Settled::Delivered)];
        assert_eq!(bench.0.take_settled(), delivered);
    }

    #[test]
    fn an_early_pubrec_gets_no_pubrel_while_its_publish_may_be_resent() {
        let mut bench = Bench::resumed(1, 2);
        bench.pubrec(2);
        bench.put(0, Stage::Repeated, copy("a", 1));
        bench.put(1, Stage::Repeated, copy("b", 2));
        bench.pubrec(2);
        assert_eq!(bench.written(), ["a/1*"]);
        bench.puback(1);
        bench.pubrec(9);
        assert_eq!(bench.written(), ["b/2*", "rel 9"]);
    }

    #[test]
    fn an_unknown_pubrec_gets_its_pubrel_once_nothing_is_left_to_resend() {
        let mut drained = Bench::resumed(1, 5);
        drained.0.handle_caught_up();
        drained.pubrec(9);
        assert_eq!(drained.written(), ["rel 9"]);
        let mut unsent = Bench::resumed(1, 5);
        unsent.put(0, Stage::New, copy("a", 1));
        unsent.pubrec(9);
        assert_eq!(unsent.written(), ["a/1", "rel 9"]);
    }

    #[test]
    fn an_early_pubrec_is_answered_later_unless_its_publish_was_resent() {
        let mut bench = Bench::resumed(1, 2);
        let answer = |bench: &mut Bench| bench.ack(Outbound::answer_early_pubrecs);
        [1, 2, 9].into_iter().for_each(|id| bench.pubrec(id));
        bench.put(0, Stage::Repeated, copy("a", 2));
        bench.put(1, Stage::Repeated, copy("b", 2));
        bench.pubrec(1);
        answer(&mut bench);
        bench.ack(|out, dst| out.handle_recorded(&[0], dst));
        assert_eq!(bench.written(), ["a/1*", "rel 1"]);
        let first = PacketId::new(1).unwrap();
        bench.ack(|out, dst| out.handle_pubcomp(first, 10, dst).unwrap().tally);
        answer(&mut bench);
        answer(&mut bench);
        assert_eq!(bench.written(), ["b/2*", "rel 9"]);
    }

    #[test]
    fn qos_2_copies_wait_for_one_record_of_all_skips_in_the_window() {
        let mut bench = Bench::new(3);
        for (sequence, payload) in (0..).zip(["old", "a", "old", "b", "old", "c", "old"]) {
            bench
                .0
                .enqueue_stored(sequence, Stage::New, None, copy(payload, 2));
        }
        bench.send();
        assert!(bench.written().is_empty() && !bench.0.wants_write());
        let skipped = [0, 2, 4].map(|at| [(at, Settled::Expired), (at, Settled::Awaited)]);
        assert_eq!(bench.0.take_settled(), skipped.concat());
        bench.ack(|out, dst| out.handle_recorded(&[0, 2], dst));
        bench.send();
        assert_eq!(bench.written(), ["a/2", "b/4"]);
        bench.ack(|out, dst| out.handle_recorded(&[4], dst));
        bench.send();
        assert_eq!(bench.written(), ["c/6"]);
    }

    #[test]
    fn a_connection_that_ends_reports_its_skipped_copies_as_sent() {
        let mut bench = Bench::new(9);
        for (sequence, payload) in (0..).zip(["old", "a", "old", "b"]) {
            bench
                .0
                .enqueue_stored(sequence, Stage::New, None, copy(payload, 2));
        }
        bench.send();
        assert_eq!(bench.0.end_stored(), 3);
    }

    #[test]
    fn unsendable_copies_are_reported_in_order() {
        let mut bench = Bench::new(9);
        let long = "x".repeat(99);
        bench.put(0, Stage::New, copy("old", 1));
        bench.put(1, Stage::New, copy(&long, 1));
        bench.put(2, Stage::Repeated, copy("old", 2));
        bench.put(3, Stage::Repeated, copy(&long, 2));
        let denied = Some(Settled::Dropped(DropReason::Denied));
        bench.0.enqueue_stored(4, Stage::New, denied, copy("a", 1));
        bench.0.enqueue_stored(5, Stage::New, None, copy("b", 0));
        bench.send();
        assert_eq!(bench.written(), ["old/3*", "b/0"]);
        let settled = [
            (0, Settled::Expired),
            (1, Settled::Dropped(DropReason::TooLarge)),
            (3, Settled::Withheld),
            (4, Settled::Dropped(DropReason::Denied)),
            (5, Settled::Delivered),
        ];
        assert_eq!(bench.0.take_settled(), settled);
        bench.ack(|out, dst| out.handle_recorded(&[3], dst));
        assert_eq!(bench.written(), ["rel 4"]);
        let id = PacketId::new(4).unwrap();
        bench.ack(|out, dst| out.handle_pubcomp(id, 10, dst).unwrap().tally);
        assert_eq!(
            bench.0.take_settled(),
            [(3, Settled::Dropped(DropReason::TooLarge))]
        );
    }

    #[test]
    fn unstored_copies_have_separate_ids_and_are_counted_locally() {
        let mut bench = Bench::new(9);
        bench.put(0, Stage::New, copy("a", 1));
        let shared = Delivery {
            share: Some(Tag::of("$share/g/t")),
            ..copy("s", 1)
        };
        for delivery in [copy("r", 1), shared] {
            assert_eq!(
                bench.0.enqueue(delivery, 10, &mut bench.1).tally.accepted,
                1
            );
        }
        assert_eq!(bench.written(), ["a/1", "r/32768", "s/32769"]);
        let id = PacketId::new(32_768).unwrap();
        assert!(bench.0.holds_replayed() && bench.0.stored_done_end() == 0);
        assert_eq!(bench.0.secondary_progress(), (0, 2));
        let acked = bench
            .0
            .handle_puback(id, ReasonCode::Success, 10, &mut bench.1);
        assert_eq!(acked.unwrap().tally.delivered, 1);
        assert!(!bench.0.holds_replayed(), "the other one is shared");
        assert_eq!(bench.0.secondary_progress(), (1, 2));
        bench.puback(1);
        assert_eq!(bench.0.stored_done_end(), 1);
        assert_eq!(bench.0.take_undelivered_shared(|_| true).len(), 1);
        assert_eq!(bench.0.end().dropped(DropReason::SessionEnd), 0);
    }

    #[test]
    fn prefetch_is_bounded() {
        let mut bench = Bench::new(1);
        for sequence in 0..=AHEAD as u64 {
            assert!(bench.0.wants_stored());
            bench.put(sequence, Stage::New, copy("a", 1));
        }
        assert!(!bench.0.wants_stored());
        let _ = bench.0.withdraw(|_| true);
        bench.puback(1);
        assert!(bench.0.wants_stored() && bench.0.take_settled().len() == AHEAD + 1);
    }

    #[test]
    fn nothing_is_sent_beyond_the_reported_end() {
        let mut bench = Bench::new(1);
        bench.put(0, Stage::New, copy("a", 1));
        bench.put(1, Stage::New, copy("b", 2));
        assert_eq!(bench.0.end_stored(), 1);
        bench.puback(1);
        assert_eq!(bench.written(), ["a/1"]);
        assert!(!bench.0.wants_stored());
    }

    #[test]
    fn qos_0_that_may_have_been_sent_is_not_sent_again() {
        let mut bench = Bench::new(9);
        bench.put(0, Stage::Repeated, copy("a", 0));
        bench.put(1, Stage::New, copy("b", 0));
        assert_eq!(bench.written(), ["b/0"]);
        assert_eq!(bench.0.take_settled().len(), 2);
    }

    #[test]
    fn a_copy_at_qos_0_counts_as_a_sent_packet() {
        let mut bench = Bench::new(9);
        bench.0.enqueue_stored(0, Stage::New, None, copy("abc", 0));
        let tally = bench.0.poll_send(10, &mut bench.1);
        assert_eq!((tally.published[0], tally.payload_bytes), (1, 3));
    }

    #[test]
    fn a_resumed_window_continues_across_packet_id_wraparound() {
        let mut bench = Bench::new(9);
        bench.put(65_533, Stage::Received, copy("", 2));
        bench.put(65_534, Stage::Repeated, copy("a", 2));
        bench.put(65_535, Stage::New, copy("b", 1));
        assert_eq!(bench.written(), ["rel 32767", "a/1*", "b/2"]);
        bench.pubrec(1);
        bench.puback(2);
        let settled = [(65_534, Settled::Received), (65_535, Settled::Delivered)];
        assert_eq!(bench.0.take_settled(), settled);
    }
}
