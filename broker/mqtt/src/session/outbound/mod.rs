//! The outbound half of a session: queue, window, packet ids and the packets sent to the client. It appends to the caller's
//! buffer and never writes to a socket itself.

mod acks;
mod alias;
mod borrowed;
mod drain;
mod flight;
pub(super) mod id_blocks;
mod large_payload;
mod limits;
pub(super) mod link;
pub(super) mod outcome;
mod pace;
mod queue;
mod shared;
mod stored;
mod urgent;
mod window;
mod withdraw;

use std::sync::Arc;

use bytes::BytesMut;

use super::config::OutboundConfig;
use super::message::Delivery;
use super::tally::{DropReason, Tally};
use crate::packet::{PacketId, QoS, Version};
use crate::reason::ReasonCode;
use flight::Flight;
use link::{Dup, Flag, Link, Peer};
use outcome::{Enqueued, Outcome, Stage};
use queue::{Queue, Waiting};
use stored::StoredHalf;
use window::Slot;
pub use window::WINDOW_MAX;

/// See [`Outbound::set_thrifty`].
const THRIFTY_BYTES: usize = 4 << 10;

/// The copies that are queued or in flight to a client.
///
/// - Input: `handle_*`, [`connect`](Self::connect), [`disconnect`](Self::disconnect).
/// - Commands: [`enqueue`](Self::enqueue), [`enqueue_frame`](Self::enqueue_frame), [`send_borrowed`](Self::send_borrowed),
///   [`expire`](Self::expire), [`end`](Self::end),
///   [`take_undelivered_shared`](Self::take_undelivered_shared),
///   [`take_unsent_shared`](Self::take_unsent_shared).
/// - Output: bytes in `dst`, plus the large payload from [`tail_mut`](Self::tail_mut). Call [`poll_send`](Self::poll_send) when
///   `dst` has space again.
///
/// Order: QoS 1/2 and QoS 0 each have a FIFO queue, which preserves the order per topic and QoS [MQTT-4.6.0-6]. QoS 0 overtakes
/// QoS 1/2 copies that wait for the window, unless both are [ordered](super::Message::is_ordered).
///
/// Replies to PUBREC are written even if the buffer is full. To bound them, the caller
/// must stop reading while its buffer is full.
#[derive(Debug)]
pub struct Outbound {
    config: Arc<OutboundConfig>,
    /// `None` while the client is offline.
    link: Option<Link>,
    /// Copies that were sent and are not finished.
    flight: Flight,
    /// Copies that were never sent.
    queue: Queue,
    /// Set if the cluster stores this session's queue.
    stored: Option<Box<StoredHalf>>,
}

impl Outbound {
    /// An outbound half without a connection.
    pub fn new(config: Arc<OutboundConfig>) -> Self {
        Self {
            config,
            link: None,
            flight: Flight::new(),
            queue: Queue::default(),
            stored: None,
        }
    }

    /// The number of copies held: waiting or in flight.
    pub fn queued(&self) -> usize {
        self.queue.len() + self.flight.len()
    }

    /// The number of copies that were sent at least once and are not finished.
    pub fn inflight(&self) -> usize {
        self.flight.len()
    }

    /// Bytes of the copies held, by [`super::Message::held_bytes`].
    pub fn bytes(&self) -> usize {
        self.queue.bytes() + self.flight.bytes()
    }

    pub fn is_empty(&self) -> bool {
        self.queued() == 0
    }

    /// Whether any copy waits to be sent or resent.
    pub fn has_waiting(&self) -> bool {
        self.queue.len() > 0 || self.flight.has_resends()
    }

    /// The client's version while it is connected.
    pub fn version(&self) -> Option<Version> {
        self.link.as_ref().map(|link| link.version)
    }

    /// The largest packet of any type that the client accepts, in bytes [MQTT-3.1.2-24].
    pub fn packet_bytes_max(&self) -> usize {
        let link = self.link.as_ref();
        link.map_or(usize::MAX, |link| link.packet_bytes_max as usize)
    }

    /// Whether [`poll_send`](Self::poll_send) would write something into an empty buffer.
    pub fn wants_write(&self) -> bool {
        let Some(link) = self.link.as_ref().filter(|link| link.is_open()) else {
            return false;
        };
        let resends = self.flight.has_resends() && self.flight.used() < link.window();
        resends || self.may_send_front() || self.queue.has_qos0()
    }

    /// Starts a connection, replacing any previous connection. Resends all copies in flight in order, as PUBLISH with DUP or as
    /// PUBREL [MQTT-4.4.0-1]. Then sends waiting copies, as far as the window and buffer allow.
    pub fn connect(&mut self, peer: Peer, now_ms: u64, dst: &mut BytesMut) -> Tally {
        self.link = Some(Link::new(peer, &self.config, self.window_max()));
        self.flight.rewind();
        self.poll_send(now_ms, dst)
    }

    /// Ends the connection but keeps the session. Queued QoS 0 is dropped unless configured otherwise.
    pub fn disconnect(&mut self) -> Tally {
        self.link = None;
        let mut tally = Tally::default();
        if !self.config.queue_qos0_offline {
            tally.drop_many(DropReason::QoS0Offline, self.queue.clear_qos0());
        }
        tally
    }

    /// Ends the session and drops all copies. Call [`take_undelivered_shared`](Self::take_undelivered_shared) first to pass
    /// shared copies to other members.
    pub fn end(&mut self) -> Tally {
        let mut tally = Tally::default();
        // Stored copies remain in the cluster, so they do not count as dropped.
        tally.drop_many(DropReason::SessionEnd, self.queued() - self.held_stored());
        *self = Self::new(Arc::clone(&self.config));
        tally
    }

    /// Writes a copy if it can be sent now; otherwise queues or drops it.
    pub fn enqueue(&mut self, delivery: Delivery, now_ms: u64, dst: &mut BytesMut) -> Enqueued {
        self.enqueue_at(Stage::New, delivery, now_ms, dst)
    }

    /// Like `enqueue`, for a copy that may have been sent on a previous connection. Such a copy is sent with DUP.
    pub fn enqueue_at(
        &mut self,
        stage: Stage,
        delivery: Delivery,
        now_ms: u64,
        dst: &mut BytesMut,
    ) -> Enqueued {
        let mut tally = Tally::accepted_one();
        let outcome = if delivery.message.is_expired(now_ms) {
            // [MQTT-3.3.2-5]
            tally.expired += 1;
            Outcome::Expired
        } else if delivery.qos == QoS::AtMostOnce {
            self.enqueue_qos0(delivery, now_ms, dst, &mut tally)
        } else {
            self.enqueue_reliable(stage, delivery, now_ms, dst, &mut tally)
        };
        if let Outcome::Dropped(reason) = outcome {
            tally.drop_one(reason);
        }
        Enqueued { outcome, tally }
    }

    /// Writes a QoS 0 PUBLISH that the caller encoded for [`version`](Self::version), with the full topic and no alias. This lets
    /// a fan-out encode only once. Returns `None` and does nothing if the frame cannot be sent unchanged now; use
    /// [`enqueue`](Self::enqueue) then.
    pub fn enqueue_frame(&mut self, frame: &[u8], dst: &mut BytesMut) -> Option<Tally> {
        let link = self.link.as_ref()?;
        if !link.takes_frame(frame) || self.queue.has_qos0() || !self.has_capacity(dst) {
            return None;
        }
        dst.extend_from_slice(frame);
        let mut tally = Tally::accepted_one();
        tally.delivered += 1;
        tally.published[0] += 1;
        Some(tally)
    }

    /// The socket is full: publishes are queued until it is writable again.
    pub fn handle_congested(&mut self) {
        if let Some(link) = &mut self.link {
            link.set(Flag::Congested, true);
        }
    }

    /// The socket is writable again: sending resumes.
    pub fn handle_writable(&mut self, now_ms: u64, dst: &mut BytesMut) -> Tally {
        if let Some(link) = &mut self.link {
            link.set(Flag::Congested, false);
        }
        self.poll_send(now_ms, dst)
    }

    /// Writes as much as possible, alternating between QoS 1/2 (resends first) and QoS 0. Call it when bytes have left the buffer
    /// and [`wants_write`](Self::wants_write) is true.
    pub fn poll_send(&mut self, now_ms: u64, dst: &mut BytesMut) -> Tally {
        let mut tally = Tally::default();
        while self.has_capacity(dst) {
            let reliable = self.resend_next(now_ms, dst, &mut tally)
                || self.send_next_reliable(now_ms, dst, &mut tally);
            let qos0 = self.has_capacity(dst) && self.send_next_qos0(now_ms, dst, &mut tally);
            if !reliable && !qos0 {
                break;
            }
        }
        self.renew_skips();
        tally
    }

    /// Drops expired waiting copies, in linear time. A timer is enough for this, because sending also checks expiry.
    pub fn expire(&mut self, now_ms: u64) -> Tally {
        let expired = self.queue.extract(|copy| copy.message.is_expired(now_ms));
        Tally::expired(expired.len())
    }

    /// Asserts the invariants, in linear time. For tests.
    pub fn check_invariants(&self) {
        self.flight.check_invariants();
        self.queue.check_invariants(self.flight.sent_end());
        let own = self.queued() - self.held_stored();
        // The newest copy may wait beside a full window.
        assert!(own <= self.config.queue_max_messages.max(self.flight.len() + 1));
        assert!(
            self.window()
                .is_none_or(|window| self.flight.used() <= window.into())
        );
    }

    fn enqueue_qos0(
        &mut self,
        delivery: Delivery,
        now_ms: u64,
        dst: &mut BytesMut,
        tally: &mut Tally,
    ) -> Outcome {
        let can_go =
            !self.queue.has_qos0() && self.has_capacity(dst) && !self.queue.must_line_up(&delivery);
        match &mut self.link {
            Some(link) if can_go => return send_qos0(link, &delivery, now_ms, dst, tally),
            None if !self.config.queue_qos0_offline => {
                return Outcome::Dropped(DropReason::QoS0Offline);
            }
            _ => {}
        }
        if !self.make_space(&delivery, now_ms, tally) {
            return Outcome::Dropped(DropReason::QueueFull);
        }
        self.queue.push_qos0(delivery);
        Outcome::Queued
    }

    fn enqueue_reliable(
        &mut self,
        stage: Stage,
        delivery: Delivery,
        now_ms: u64,
        dst: &mut BytesMut,
        tally: &mut Tally,
    ) -> Outcome {
        if !self.make_space(&delivery, now_ms, tally) {
            return Outcome::Dropped(DropReason::QueueFull);
        }
        let range = self.range_of(&delivery);
        let mut waiting = self.queue.number(range, delivery);
        waiting.stage = stage;
        let is_next = self.queue.front().is_none()
            && self.window_allows()
            && !(waiting.delivery.message.is_ordered && self.queue.has_qos0());
        if is_next && self.has_capacity(dst) && self.is_id_free(&waiting) {
            return self.send_first(waiting, now_ms, dst, tally);
        }
        self.queue.push(waiting);
        Outcome::Queued
    }

    fn resend_next(&mut self, now_ms: u64, dst: &mut BytesMut, tally: &mut Tally) -> bool {
        let used = self.flight.used();
        let Some(link) = self.link.as_mut().filter(|link| used < link.window()) else {
            return false;
        };
        let Some(window) = self.flight.resending() else {
            return false;
        };
        let Some((sequence, id, slot)) = window.next_resend() else {
            return false;
        };
        let written = match slot {
            Slot::Published(copy) => {
                let copy = copy.borrowed();
                let written = link.write(copy, Some(id), Dup::Repeated, now_ms, dst);
                if written.is_ok() {
                    tally.publish_one(copy);
                }
                written
            }
            Slot::Borrowed { .. } => Err(DropReason::SessionEnd),
            Slot::Released => {
                link.write_pubrel(id, ReasonCode::Success, dst);
                tally.released += 1;
                Ok(())
            }
            Slot::Received => Ok(()),
        };
        let Err(reason) = written else {
            window.advance();
            return true;
        };
        // For example, this connection has a lower limit than the connection that first sent the copy.
        window.complete(sequence);
        tally.drop_one(reason);
        true
    }

    fn send_next_reliable(&mut self, now_ms: u64, dst: &mut BytesMut, tally: &mut Tally) -> bool {
        self.skip_unsent(now_ms);
        if !self.may_send_front() {
            return false;
        }
        let Some(waiting) = self.queue.pop() else {
            return false;
        };
        self.queue.count_sent(&waiting.delivery);
        if self.take_stored(&waiting) {
            self.send_stored(waiting, now_ms, dst, tally);
        } else if waiting.delivery.message.is_expired(now_ms) {
            tally.expired += 1;
        } else if let Outcome::Dropped(reason) = self.send_first(waiting, now_ms, dst, tally) {
            tally.drop_one(reason);
        }
        true
    }

    fn send_next_qos0(&mut self, now_ms: u64, dst: &mut BytesMut, tally: &mut Tally) -> bool {
        let Some(link) = &mut self.link else {
            return false;
        };
        let Some(delivery) = self.queue.pop_qos0() else {
            return false;
        };
        self.queue.count_sent(&delivery);
        if delivery.message.is_expired(now_ms) {
            tally.expired += 1;
        } else if let Outcome::Dropped(reason) = send_qos0(link, &delivery, now_ms, dst, tally) {
            tally.drop_one(reason);
        }
        true
    }

    /// Sends a copy for the first time. The caller has checked the window.
    fn send_first(
        &mut self,
        waiting: Waiting,
        now_ms: u64,
        dst: &mut BytesMut,
        tally: &mut Tally,
    ) -> Outcome {
        if let (QoS::AtMostOnce, Some(link)) = (waiting.delivery.qos, &mut self.link) {
            return send_qos0(link, &waiting.delivery, now_ms, dst, tally);
        }
        let (sequence, id) = self.assign_id(&waiting);
        let link = self
            .link
            .as_mut()
            .expect("an open window implies a connection");
        let delivery = waiting.delivery;
        let dup = match waiting.stage {
            Stage::New => Dup::First,
            Stage::Repeated | Stage::Received => Dup::Repeated,
        };
        // [MQTT-4.3.2-2], [MQTT-4.3.3-2]
        if let Err(reason) = link.write(delivery.borrowed(), Some(id), dup, now_ms, dst) {
            return Outcome::Dropped(reason);
        }
        tally.publish_one(delivery.borrowed());
        let slot = self.slot_of(waiting.range, delivery);
        self.flight.push(waiting.range, sequence, slot);
        Outcome::Sent
    }

    fn may_send_front(&self) -> bool {
        let front = self.queue.front();
        front.is_some_and(|first| {
            let needs_no_window =
                first.delivery.qos == QoS::AtMostOnce && first.delivery.message.is_ordered;
            (needs_no_window || self.window_allows() && self.is_id_free(first))
                && !self.queue.is_behind_qos0(first)
                && !self.waits_for_skips(first)
        })
    }

    /// Whether a copy may be sent for the first time [MQTT-4.9.0-2]. Pending resends must go first.
    fn window_allows(&self) -> bool {
        let window = self.link.as_ref().map_or(0, Link::window);
        self.flight.used() < window && !self.flight.has_resends()
    }

    fn has_capacity(&self, dst: &BytesMut) -> bool {
        self.link.as_ref().is_some_and(|link| {
            let has_enough = dst.len() >= THRIFTY_BYTES && link.has(Flag::Thrifty);
            link.is_open() && dst.len() < self.config.dst_bytes_max && !has_enough
        })
    }

    fn write_pubrel(&self, id: PacketId, reason: ReasonCode, dst: &mut BytesMut) -> Tally {
        let Some(link) = &self.link else {
            return Tally::default();
        };
        link.write_pubrel(id, reason, dst);
        Tally::released_one()
    }
}

/// A QoS 0 copy counts as delivered once it is written.
fn send_qos0(
    link: &mut Link,
    delivery: &Delivery,
    now_ms: u64,
    dst: &mut BytesMut,
    tally: &mut Tally,
) -> Outcome {
    let delivery = delivery.borrowed();
    if let Err(reason) = link.write(delivery, None, Dup::First, now_ms, dst) {
        return Outcome::Dropped(reason);
    }
    tally.delivered += 1;
    tally.publish_one(delivery);
    Outcome::Sent
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use smallvec::smallvec;

    use super::super::Overflow;
    use super::*;
    use crate::codec::Decoder;
    use crate::packet::{Packet, Publish};
    use crate::session::message::testing::Tag;
    use crate::session::outbound::outcome::{AckOutcome, Acked};
    use crate::session::{Message, Readiness, TAIL_BYTES};
    use crate::topic::SubscriptionFilter;
    use crate::topic::{Mountpoint, TopicName};

    const NOW: u64 = 1_000_000;

    struct Bench {
        outbound: Outbound,
        dst: BytesMut,
        /// What the last `connect` returned.
        connected: Tally,
    }

    impl Bench {
        fn new(config: OutboundConfig) -> Self {
            Self {
                outbound: Outbound::new(Arc::new(config)),
                dst: BytesMut::new(),
                connected: Tally::default(),
            }
        }

        fn connected(config: OutboundConfig, peer: Peer) -> Self {
            let mut bench = Self::new(config);
            bench.connect(peer);
            bench
        }

        fn connect(&mut self, peer: Peer) {
            self.connected = self.outbound.connect(peer, NOW, &mut self.dst);
            self.outbound.check_invariants();
        }

        fn enqueue(&mut self, delivery: Delivery) -> Enqueued {
            let enqueued = self.outbound.enqueue(delivery, NOW, &mut self.dst);
            self.outbound.check_invariants();
            enqueued
        }

        fn puback(&mut self, id: u16) -> Acked {
            let id = PacketId::new(id).unwrap();
            let acked = self
                .outbound
                .handle_puback(id, ReasonCode::Success, NOW, &mut self.dst);
            self.outbound.check_invariants();
            acked.unwrap()
        }

        fn pubrec(&mut self, id: u16, reason: ReasonCode) -> Acked {
            let id = PacketId::new(id).unwrap();
            let acked = self
                .outbound
                .handle_pubrec(id, reason, NOW, &mut self.dst)
                .unwrap();
            self.outbound.check_invariants();
            acked
        }

        fn pubcomp(&mut self, id: u16) -> Acked {
            let id = PacketId::new(id).unwrap();
            let acked = self
                .outbound
                .handle_pubcomp(id, NOW, &mut self.dst)
                .unwrap();
            self.outbound.check_invariants();
            acked
        }

        fn bytes(&mut self) -> Vec<u8> {
            self.dst.split().to_vec()
        }

        /// The written packets: `payload/id` for PUBLISH, with a star for DUP, and `rel id` for PUBREL.
        fn written(&mut self) -> Vec<String> {
            let mut decoder = Decoder::new(usize::MAX);
            decoder.set_version(self.outbound.version().unwrap());
            let mut written = Vec::new();
            while let Some(packet) = decoder.decode(&mut self.dst).unwrap() {
                written.push(match packet {
                    Packet::Publish(publish) => describe(&publish),
                    Packet::PubRel(pubrel) => format!("rel {}", pubrel.packet_id),
                    other => panic!("{other:?} is not for a subscriber"),
                });
            }
            written
        }
    }

    fn describe(publish: &Publish) -> String {
        let payload = str::from_utf8(&publish.payload).unwrap();
        let id = publish.packet_id.map_or(0, PacketId::value);
        format!("{payload}/{id}{}", if publish.dup { "*" } else { "" })
    }

    fn message(payload: &str) -> Message {
        Message {
            topic: TopicName::try_from("t").unwrap(),
            payload: Bytes::copy_from_slice(payload.as_bytes()),
            properties: Default::default(),
            qos: QoS::ExactlyOnce,
            retain: false,
            publisher: "p".try_into().unwrap(),
            expires_at_ms: None,
            is_ordered: false,
        }
    }

    fn of(message: Message, qos: u8) -> Delivery {
        Delivery {
            message: Arc::new(message),
            qos: QoS::try_from(qos).unwrap(),
            retain: false,
            subscription_ids: smallvec![],
            share: None,
        }
    }

    fn copy(payload: &str, qos: u8) -> Delivery {
        of(message(payload), qos)
    }

    fn shared(payload: &str, qos: u8) -> Delivery {
        Delivery {
            share: Some(Tag::of("$share/g/t")),
            ..copy(payload, qos)
        }
    }

    fn small_window(receive_maximum: u16) -> Peer {
        Peer {
            receive_maximum,
            ..Peer::unlimited(Version::V5)
        }
    }

    const V4: Peer = Peer::unlimited(Version::V4);
    const V5: Peer = Peer::unlimited(Version::V5);

    #[test]
    fn a_large_payload_is_not_copied_and_blocks_later_packets() {
        let config = OutboundConfig::default();
        let mut bench = Bench::connected(config, Peer::unlimited(Version::V5));
        let text = "x".repeat(TAIL_BYTES);
        let large = copy(&text, 1);
        let payload = large.message.payload.clone();
        bench.enqueue(large);
        bench.enqueue(copy("next", 1));
        bench.enqueue(copy("zero", 0));
        let tail = bench.outbound.tail_mut().unwrap();
        assert_eq!(tail.at, bench.dst.len());
        assert_eq!(tail.payload.as_ptr(), payload.as_ptr(), "zero-copy");
        bench.dst.extend_from_slice(&payload);
        assert_eq!(bench.written(), [format!("{text}/1")]);
        assert!(
            !bench.outbound.wants_write(),
            "something has to be written first"
        );
        bench.outbound.handle_tail_written();
        assert!(bench.outbound.wants_write());
        let _ = bench.outbound.poll_send(NOW, &mut bench.dst);
        assert_eq!(bench.written(), ["next/2", "zero/0"]);
    }

    #[test]
    fn the_rest_of_a_large_payload_is_dropped_on_disconnect() {
        let config = OutboundConfig::default();
        let mut bench = Bench::connected(config, Peer::unlimited(Version::V5));
        bench.enqueue(copy(&"x".repeat(TAIL_BYTES), 1));
        bench.outbound.tail_mut().unwrap().payload.truncate(7);
        let _ = bench.outbound.disconnect();
        assert!(bench.outbound.tail_mut().is_none());
        bench.dst.clear();
        bench.connect(Peer::unlimited(Version::V5));
        let tail = bench.outbound.tail_mut().unwrap();
        assert_eq!(tail.payload.len(), TAIL_BYTES, "all of it is sent again");
    }

    #[test]
    fn ordered_copies_keep_their_order_at_any_qos_while_other_qos0_passes() {
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(1));
        bench.enqueue(copy("busy", 1));
        bench.outbound.handle_congested();
        for (payload, qos) in [("on", 0), ("off", 1), ("back", 0)] {
            bench.enqueue(of(
                Message {
                    is_ordered: true,
                    ..message(payload)
                },
                qos,
            ));
        }
        bench.enqueue(copy("other", 0));
        let _ = bench.outbound.handle_writable(NOW, &mut bench.dst);
        assert_eq!(bench.written(), ["busy/1", "on/0", "other/0"]);
        bench.puback(1);
        assert_eq!(bench.written(), ["off/2", "back/0"]);
    }

    #[test]
    fn an_ordered_copy_passes_only_the_qos0_of_other_topics() {
        let mut bench = Bench::connected(OutboundConfig::default(), V4);
        bench.outbound.handle_congested();
        let topic = TopicName::try_from("other").unwrap();
        bench.enqueue(of(
            Message {
                topic,
                ..message("x")
            },
            0,
        ));
        bench.enqueue(copy("a", 0));
        bench.enqueue(copy("b", 0));
        bench.enqueue(of(
            Message {
                is_ordered: true,
                ..message("c")
            },
            1,
        ));
        bench.enqueue(copy("d", 0));
        let _ = bench.outbound.handle_writable(NOW, &mut bench.dst);
        assert_eq!(bench.written(), ["a/0", "b/0", "c/1", "x/0", "d/0"]);
    }

    #[test]
    fn a_full_queue_drops_ordered_qos0_before_qos1() {
        let config = OutboundConfig {
            queue_max_messages: 3,
            overflow: Overflow::DropOld,
            ..OutboundConfig::default()
        };
        let mut bench = Bench::connected(config, small_window(1));
        for (payload, qos) in [("busy", 1), ("off", 1), ("on", 0), ("last", 1)] {
            bench.enqueue(of(
                Message {
                    is_ordered: true,
                    ..message(payload)
                },
                qos,
            ));
        }
        (1..=2).for_each(|id| drop(bench.puback(id)));
        assert_eq!(bench.written(), ["busy/1", "off/2", "last/3"]);
    }

    #[test]
    fn an_idle_session_is_small() {
        assert!(size_of::<Outbound>() <= 200, "{}", size_of::<Outbound>());
    }

    #[test]
    fn qos0_goes_straight_out_and_is_delivered() {
        let mut bench = Bench::connected(OutboundConfig::default(), V4);
        let enqueued = bench.enqueue(copy("x", 0));
        assert_eq!(enqueued.outcome, Outcome::Sent);
        assert_eq!((enqueued.tally.accepted, enqueued.tally.delivered), (1, 1));
        assert_eq!(bench.bytes(), [0x30, 4, 0, 1, b't', b'x']);
        assert!(bench.outbound.is_empty() && bench.outbound.bytes() == 0);
    }

    #[test]
    fn qos1_is_held_until_puback() {
        let mut bench = Bench::connected(OutboundConfig::default(), V4);
        assert_eq!(bench.enqueue(copy("x", 1)).tally.delivered, 0);
        assert_eq!(bench.bytes(), [0x32, 6, 0, 1, b't', 0, 1, b'x']);
        assert_eq!((bench.outbound.queued(), bench.outbound.inflight()), (1, 1));
        let acked = bench.puback(1);
        assert_eq!(
            (acked.outcome, acked.tally.delivered),
            (AckOutcome::Completed, 1)
        );
        assert_eq!(acked.delivery.unwrap().message.payload, "x");
        assert!(bench.outbound.is_empty());
        assert_eq!(bench.puback(1).outcome, AckOutcome::Unknown);
    }

    #[test]
    fn an_unheld_copy_uses_the_window_until_its_acknowledgement() {
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(1));
        let copy = copy("x", 1);
        let send = |bench: &mut Bench| {
            bench
                .outbound
                .send_borrowed(copy.borrowed(), &mut bench.dst)
        };
        assert!(send(&mut bench).is_some() && send(&mut bench).is_none());
        assert_eq!(Arc::strong_count(&copy.message), 1);
        assert_eq!(bench.outbound.bytes(), copy.message.held_bytes());
        assert_eq!(bench.puback(1).tally.delivered, 1);
        assert!(send(&mut bench).is_some());
        assert_eq!(bench.written(), ["x/1", "x/2"]);
    }

    #[test]
    fn qos2_runs_through_release_to_completion() {
        let mut bench = Bench::connected(OutboundConfig::default(), V5);
        bench.enqueue(copy("x", 2));
        assert_eq!(bench.bytes(), [0x34, 7, 0, 1, b't', 0, 1, 0, b'x']);
        let acked = bench.pubrec(1, ReasonCode::Success);
        assert_eq!(
            (acked.outcome, acked.tally.delivered),
            (AckOutcome::Released, 0)
        );
        assert_eq!(bench.bytes(), [0x62, 2, 0, 1]);
        assert_eq!((bench.outbound.inflight(), bench.outbound.bytes()), (1, 0));
        let repeated = bench.pubrec(1, ReasonCode::Success);
        assert!(repeated.delivery.is_none());
        assert_eq!(bench.bytes(), [0x62, 2, 0, 1], "PUBREL is repeated");
        assert_eq!(bench.pubcomp(1).tally.delivered, 1);
        assert!(bench.outbound.is_empty());
    }

    #[test]
    fn an_unknown_pubrec_is_answered_so_the_client_can_continue() {
        let mut bench = Bench::connected(OutboundConfig::default(), V5);
        assert_eq!(
            bench.pubrec(7, ReasonCode::Success).outcome,
            AckOutcome::Unknown
        );
        assert_eq!(bench.bytes(), [0x62, 3, 0, 7, 0x92]);
        let mut bench = Bench::connected(OutboundConfig::default(), V4);
        bench.pubrec(7, ReasonCode::Success);
        assert_eq!(bench.bytes(), [0x62, 2, 0, 7]);
    }

    #[test]
    fn a_refused_message_is_done_and_never_resent() {
        let mut bench = Bench::connected(OutboundConfig::default(), V5);
        bench.enqueue(copy("x", 2));
        let acked = bench.pubrec(1, ReasonCode::NotAuthorized);
        assert_eq!(
            acked.outcome,
            AckOutcome::Refused(ReasonCode::NotAuthorized)
        );
        assert_eq!(acked.tally.delivered, 1);
        assert_eq!(bench.written(), ["x/1"]);
        bench.connect(V5);
        assert!(bench.written().is_empty());
    }

    #[test]
    fn acknowledgements_of_the_wrong_kind_are_protocol_errors() {
        let mut bench = Bench::connected(OutboundConfig::default(), V5);
        bench.enqueue(copy("x", 1));
        bench.enqueue(copy("y", 2));
        let [one, two] = [1, 2].map(|id| PacketId::new(id).unwrap());
        let (outbound, dst) = (&mut bench.outbound, &mut bench.dst);
        let ok = ReasonCode::Success;
        assert!(outbound.handle_pubrec(one, ok, NOW, dst).is_err());
        assert!(outbound.handle_pubcomp(one, NOW, dst).is_err());
        assert!(outbound.handle_puback(two, ok, NOW, dst).is_err());
        let error = outbound.handle_pubcomp(two, NOW, dst).unwrap_err();
        assert_eq!(error.reason(), ReasonCode::ProtocolError);
    }

    #[test]
    fn resend_after_reconnect_keeps_order_and_ids() {
        let mut bench = Bench::connected(OutboundConfig::default(), V5);
        for (payload, qos) in [("a", 1), ("b", 2), ("c", 2), ("d", 1)] {
            bench.enqueue(copy(payload, qos));
        }
        bench.pubrec(2, ReasonCode::Success);
        bench.puback(4);
        bench.written();
        let _ = bench.outbound.disconnect();
        bench.enqueue(copy("e", 1));
        bench.connect(V5);
        assert_eq!(bench.written(), ["a/1*", "rel 2", "c/3*", "e/5"]);
    }

    #[test]
    fn the_window_counts_open_messages_up_to_the_receive_maximum() {
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(2));
        for payload in ["a", "b", "c", "d"] {
            bench.enqueue(copy(payload, 1));
        }
        assert_eq!(bench.written(), ["a/1", "b/2"]);
        bench.puback(2);
        assert_eq!(bench.written(), ["c/3"]);
        bench.puback(1);
        assert_eq!(bench.written(), ["d/4"]);
    }

    #[test]
    fn packet_ids_wrap_around_an_open_message_and_skip_its_id() {
        for (make, open) in [(copy as fn(&str, u8) -> Delivery, 1), (shared, 32_768)] {
            let mut bench = Bench::connected(OutboundConfig::default(), small_window(2));
            for payload in ["open", "x", "x"] {
                bench.enqueue(make(payload, 1));
            }
            let others = (open + 1..=open + WINDOW_MAX).cycle();
            for id in others.take(70_000) {
                assert_eq!(bench.written().last(), Some(&format!("x/{id}")));
                assert_eq!(bench.puback(id).outcome, AckOutcome::Completed);
                assert_eq!(bench.enqueue(make("x", 1)).outcome, Outcome::Queued);
            }
            assert_eq!(bench.puback(open).delivery.unwrap().message.payload, "open");
        }
    }

    #[test]
    fn a_pace_limits_the_window_and_is_reported_once() {
        let mut bench = Bench::connected(OutboundConfig::default(), V4);
        assert!(bench.outbound.set_pace(2));
        bench.outbound.watch_pace();
        let reached = ["a", "b", "c"].map(|payload| {
            bench.enqueue(copy(payload, 1));
            bench.outbound.take_pace_reached()
        });
        assert_eq!(reached, [false, true, false]);
        assert_eq!(bench.written(), ["a/1", "b/2"]);
        assert_eq!(bench.outbound.window(), Some(1_024));
        assert!(!bench.outbound.set_pace(u16::MAX) && bench.outbound.wants_write());
    }

    #[test]
    fn a_queue_that_is_full_of_sent_messages_keeps_the_newest_one() {
        let config = OutboundConfig {
            queue_max_messages: 1,
            ..Default::default()
        };
        let mut bench = Bench::connected(config, V4);
        for payload in ["a", "b", "c"] {
            bench.enqueue(copy(payload, 1));
        }
        assert_eq!(bench.written(), ["a/1"]);
        bench.puback(1);
        assert_eq!(bench.written(), ["c/3"]);
    }

    #[test]
    fn a_smaller_window_after_reconnect_holds_for_resends_too() {
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(10));
        for payload in ["a", "b", "c"] {
            bench.enqueue(copy(payload, 1));
        }
        bench.written();
        bench.connect(small_window(1));
        assert_eq!(bench.written(), ["a/1*"]);
        bench.enqueue(copy("d", 1));
        bench.puback(1);
        assert_eq!(bench.written(), ["b/2*"]);
        bench.puback(2);
        bench.puback(3);
        assert_eq!(bench.written(), ["c/3*", "d/4"]);
    }

    #[test]
    fn qos0_overtakes_messages_waiting_for_the_window() {
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(1));
        bench.enqueue(copy("a", 1));
        bench.enqueue(copy("b", 1));
        bench.enqueue(copy("c", 0));
        assert_eq!(bench.written(), ["a/1", "c/0"]);
    }

    #[test]
    fn packet_ids_follow_the_sequence_around_their_range() {
        let mut bench = Bench::connected(OutboundConfig::default(), V4);
        for sequence in 0..70_000_u32 {
            bench.enqueue(copy("x", 1));
            let id = (sequence % 32_767 + 1) as u16;
            assert_eq!(bench.outbound.queued(), 1);
            assert_eq!(bench.puback(id).outcome, AckOutcome::Completed);
            bench.dst.clear();
        }
    }

    #[test]
    fn a_congested_socket_queues_everything_in_order() {
        let mut bench = Bench::connected(OutboundConfig::default(), V5);
        bench.outbound.handle_congested();
        for (payload, qos) in [("a", 0), ("b", 1), ("c", 0)] {
            assert_eq!(bench.enqueue(copy(payload, qos)).outcome, Outcome::Queued);
        }
        assert!(!bench.outbound.wants_write() && bench.dst.is_empty());
        let tally = bench.outbound.handle_writable(NOW, &mut bench.dst);
        assert_eq!(tally.delivered, 2);
        assert_eq!(bench.written(), ["b/1", "a/0", "c/0"]);
    }

    #[test]
    fn a_full_buffer_stops_sending_until_it_is_polled() {
        let config = OutboundConfig {
            dst_bytes_max: 10,
            ..Default::default()
        };
        let mut bench = Bench::connected(config, V4);
        for payload in ["a", "b", "c", "d"] {
            bench.enqueue(copy(payload, 0));
        }
        assert_eq!(bench.written(), ["a/0", "b/0"]);
        assert!(bench.outbound.wants_write());
        let tally = bench.outbound.poll_send(NOW, &mut bench.dst);
        assert_eq!(tally.delivered, 2);
        assert_eq!(bench.written(), ["c/0", "d/0"]);
        assert!(!bench.outbound.wants_write());
    }

    #[test]
    fn a_full_queue_drops_the_oldest_unsent_message() {
        let config = OutboundConfig {
            queue_max_messages: 3,
            ..Default::default()
        };
        let mut bench = Bench::connected(config, small_window(1));
        for payload in ["a", "b", "c"] {
            bench.enqueue(copy(payload, 1));
        }
        let enqueued = bench.enqueue(copy("d", 1));
        assert_eq!(enqueued.outcome, Outcome::Queued);
        assert_eq!(enqueued.tally.dropped(DropReason::QueueFull), 1);
        bench.outbound.handle_congested();
        let enqueued = bench.enqueue(copy("e", 0));
        assert_eq!(enqueued.outcome, Outcome::Dropped(DropReason::QueueFull));
        let _ = bench.outbound.handle_writable(NOW, &mut bench.dst);
        bench.puback(1);
        bench.puback(3);
        assert_eq!(
            bench.written(),
            ["a/1", "c/3", "d/4"],
            "b had sequence 1, and so id 2"
        );
    }

    #[test]
    fn a_long_queue_stops_growing_and_can_be_cut_while_memory_is_short() {
        for overflow in [Overflow::DropNew, Overflow::DropOld] {
            let config = OutboundConfig {
                overflow,
                ..Default::default()
            };
            let short = Arc::clone(&config.shortage);
            let mut bench = Bench::new(config);
            let mut drops = |count| -> u32 {
                let tallies = (0..count).map(|_| bench.enqueue(copy("a", 1)).tally);
                tallies.map(|one| one.dropped(DropReason::QueueFull)).sum()
            };
            short.set_severe(true);
            assert_eq!(drops(100), 0, "a short queue grows");
            short.set_severe(false);
            assert_eq!(drops(4_000), 0);
            short.set_severe(true);
            assert_eq!(drops(10), 10);
            assert_eq!(bench.outbound.queued(), 4_100);
            short.set_limits(Some(1), Some(bench.outbound.bytes() / 2));
            let cut = bench.outbound.shrink(0).dropped(DropReason::QueueFull);
            assert_eq!(
                cut,
                if overflow == Overflow::DropOld {
                    2_050
                } else {
                    0
                }
            );
        }
    }

    #[test]
    fn drop_new_refuses_the_new_message() {
        let config = OutboundConfig {
            queue_max_bytes: 300,
            overflow: Overflow::DropNew,
            ..Default::default()
        };
        let mut bench = Bench::new(config);
        bench.enqueue(copy("a", 1));
        bench.enqueue(copy("b", 1));
        let enqueued = bench.enqueue(copy("c", 1));
        assert_eq!(enqueued.outcome, Outcome::Dropped(DropReason::QueueFull));
        bench.connect(V5);
        assert_eq!(bench.written(), ["a/1", "b/2"]);
    }

    #[test]
    fn expired_messages_free_space_under_any_policy() {
        for overflow in [Overflow::DropNew, Overflow::DropOld] {
            let config = OutboundConfig {
                queue_max_messages: 3,
                overflow,
                ..Default::default()
            };
            let mut bench = Bench::new(config);
            bench.enqueue(copy("a", 1));
            let short = Message {
                expires_at_ms: Some(NOW + 1),
                ..message("b")
            };
            bench.enqueue(of(short, 1));
            bench.enqueue(copy("c", 1));
            let mut enqueue = |payload, now| {
                let enqueued = bench
                    .outbound
                    .enqueue(copy(payload, 1), now, &mut bench.dst);
                bench.outbound.check_invariants();
                enqueued.tally
            };
            let tally = enqueue("d", NOW + 1);
            assert_eq!((tally.expired, tally.dropped_total()), (1, 0));
            let tally = enqueue("e", NOW + 1);
            assert_eq!((tally.expired, tally.dropped_total()), (0, 1));
            bench.connect(V5);
            let expected = match overflow {
                Overflow::DropNew => ["a/1", "c/3", "d/4"],
                Overflow::DropOld => ["c/3", "d/4", "e/5"],
            };
            assert_eq!(bench.written(), expected);
        }
    }

    #[test]
    fn denied_messages_are_removed_from_queue_and_resends() {
        let denied = |copy: &Delivery| copy.message.payload.starts_with(b"no");
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(2));
        for payload in ["no 1", "a", "no 2", "b"] {
            bench.enqueue(copy(payload, 2));
        }
        assert_eq!(bench.written(), ["no 1/1", "a/2"]);
        let (shared, tally) = bench.outbound.withdraw(denied);
        bench.outbound.check_invariants();
        assert!(shared.is_empty());
        let denials = tally.dropped(DropReason::Denied);
        assert_eq!(denials, 1, "the client has the sent messages");
        let _ = bench.outbound.disconnect();
        let (_, tally) = bench.outbound.withdraw(denied);
        bench.outbound.check_invariants();
        assert_eq!(tally.dropped(DropReason::Denied), 1);
        bench.connect(V5);
        assert_eq!(bench.written(), ["a/2*", "b/4"]);
        // A late PUBREC matches no copy.
        assert_eq!(
            bench.pubrec(1, ReasonCode::Success).outcome,
            AckOutcome::Unknown
        );
    }

    #[test]
    fn an_oversized_message_is_accepted_if_the_queue_is_at_most_half_full() {
        for (others, outcome) in [
            (2, Outcome::Queued),
            (3, Outcome::Dropped(DropReason::QueueFull)),
        ] {
            let config = OutboundConfig {
                queue_max_bytes: 4 * copy("a", 1).message.held_bytes(),
                ..OutboundConfig::default()
            };
            let mut bench = Bench::new(config);
            for _ in 0..others {
                bench.enqueue(copy("a", 1));
            }
            let enqueued = bench.enqueue(copy(&"x".repeat(10_000), 1));
            assert_eq!(enqueued.outcome, outcome);
            let lost = usize::from(outcome != Outcome::Queued);
            assert_eq!(enqueued.tally.dropped_total() as usize, lost);
        }
    }

    #[test]
    fn a_replay_leaves_space_for_live_messages() {
        let config = OutboundConfig {
            queue_max_messages: 8,
            ..OutboundConfig::default()
        };
        let mut bench = Bench::new(config);
        let has_capacity = |bench: &Bench, bytes| bench.outbound.can_take_replayed(bytes);
        assert!(has_capacity(&bench, usize::MAX / 2), "the queue is empty");
        bench.enqueue(copy("a", 1));
        assert!(has_capacity(&bench, 100) && !has_capacity(&bench, 20 << 20));
        bench.enqueue(copy("b", 1));
        assert!(!has_capacity(&bench, 100));
    }

    #[test]
    fn the_queue_never_holds_two_oversized_messages() {
        let config = OutboundConfig {
            queue_max_bytes: 200,
            ..Default::default()
        };
        let mut bench = Bench::new(config);
        let big = "x".repeat(300);
        assert_eq!(bench.enqueue(copy(&big, 1)).outcome, Outcome::Queued);
        let refused = bench.enqueue(copy(&big, 1));
        assert_eq!(refused.outcome, Outcome::Dropped(DropReason::QueueFull));
        assert_eq!(
            refused.tally.dropped_total(),
            1,
            "nothing is evicted in vain"
        );
    }

    #[test]
    fn qos0_for_an_offline_client_is_dropped_unless_configured() {
        let mut bench = Bench::new(OutboundConfig::default());
        let enqueued = bench.enqueue(copy("a", 0));
        assert_eq!(enqueued.outcome, Outcome::Dropped(DropReason::QoS0Offline));
        let config = OutboundConfig {
            queue_qos0_offline: true,
            ..Default::default()
        };
        let mut bench = Bench::new(config);
        assert_eq!(bench.enqueue(copy("a", 0)).outcome, Outcome::Queued);
        bench.connect(V5);
        assert_eq!(bench.connected.delivered, 1);
        assert_eq!(bench.written(), ["a/0"]);
    }

    #[test]
    fn expiry_counts_before_the_first_sending_only() {
        let expiring = |payload: &str, at| {
            let expires_at_ms = Some(at);
            of(
                Message {
                    expires_at_ms,
                    ..message(payload)
                },
                2,
            )
        };
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(1));
        assert_eq!(
            bench.enqueue(expiring("gone", NOW)).outcome,
            Outcome::Expired
        );
        bench.enqueue(expiring("a", NOW + 2_500));
        assert_eq!(
            bench.bytes(),
            [0x34, 12, 0, 1, b't', 0, 1, 5, 2, 0, 0, 0, 3, b'a'],
            "the remaining expiry is sent"
        );
        bench.enqueue(expiring("b", NOW + 2_500));
        bench.enqueue(copy("c", 1));
        let later = NOW + 3_000;
        let _ = bench
            .outbound
            .connect(small_window(1), later, &mut bench.dst);
        assert_eq!(
            bench.written(),
            ["a/1*"],
            "once sent, it is no longer subject to expiry"
        );
        let id = PacketId::new(1).unwrap();
        let error = ReasonCode::UnspecifiedError;
        let acked = bench
            .outbound
            .handle_pubrec(id, error, later, &mut bench.dst)
            .unwrap();
        assert_eq!((acked.tally.expired, acked.tally.delivered), (1, 1));
        assert_eq!(bench.written(), ["c/3"]);
    }

    #[test]
    fn expire_removes_expired_messages_from_the_queue() {
        let mut bench = Bench::new(OutboundConfig::default());
        for at in [NOW + 1, NOW + 1_000] {
            let expires_at_ms = Some(at);
            bench.enqueue(of(
                Message {
                    expires_at_ms,
                    ..message("x")
                },
                1,
            ));
        }
        assert_eq!(bench.outbound.expire(NOW + 1).expired, 1);
        bench.outbound.check_invariants();
        assert_eq!(bench.outbound.queued(), 1);
    }

    #[test]
    fn a_message_too_large_for_the_client_is_dropped_as_if_delivered() {
        let peer = Peer {
            max_packet_size: Some(9),
            ..V5
        };
        let mut bench = Bench::connected(OutboundConfig::default(), V5);
        bench.enqueue(copy("xyz", 1));
        bench.written();
        bench.connect(peer);
        assert_eq!(
            bench.connected.dropped(DropReason::TooLarge),
            1,
            "sent before under another limit"
        );
        for qos in [0, 1] {
            let outcome = bench.enqueue(copy("abcdefgh", qos)).outcome;
            assert_eq!(outcome, Outcome::Dropped(DropReason::TooLarge));
        }
        bench.enqueue(copy("x", 1));
        assert_eq!(bench.written(), ["x/3"]);
    }

    #[test]
    fn topics_are_sent_once_if_the_client_accepts_aliases() {
        let peer = Peer {
            topic_alias_maximum: 1,
            ..V5
        };
        let mut bench = Bench::connected(OutboundConfig::default(), peer.clone());
        bench.enqueue(copy("a", 0));
        assert_eq!(bench.bytes(), [0x30, 8, 0, 1, b't', 3, 0x23, 0, 1, b'a']);
        bench.enqueue(copy("b", 0));
        assert_eq!(bench.bytes(), [0x30, 7, 0, 0, 3, 0x23, 0, 1, b'b']);
        let topic = TopicName::try_from("u").unwrap();
        bench.enqueue(of(
            Message {
                topic,
                ..message("c")
            },
            0,
        ));
        assert_eq!(
            bench.bytes(),
            [0x30, 5, 0, 1, b'u', 0, b'c'],
            "only one alias is allowed"
        );
        assert!(
            bench
                .outbound
                .enqueue_frame(&[0x30, 0], &mut bench.dst)
                .is_none()
        );
        bench.connect(peer);
        bench.enqueue(copy("a", 0));
        assert_eq!(bench.bytes()[3], 1, "aliases end with the connection");
    }

    #[test]
    fn topics_lose_their_mountpoint() {
        let peer = Peer {
            topic_alias_maximum: 1,
            mountpoint: Some(Mountpoint::parse("m").unwrap()),
            ..V5
        };
        let to = |topic: &str, qos| {
            let topic = TopicName::try_from(topic).unwrap();
            let message = Message {
                topic,
                ..message("x")
            };
            of(message, qos)
        };
        let mut bench = Bench::connected(OutboundConfig::default(), peer);
        bench.enqueue(to("m/a", 0));
        assert_eq!(bench.bytes(), [0x30, 8, 0, 1, b'a', 3, 0x23, 0, 1, b'x']);
        bench.enqueue(to("m/a", 0));
        assert_eq!(bench.bytes(), [0x30, 7, 0, 0, 3, 0x23, 0, 1, b'x']);
        for qos in [0, 1] {
            let outcome = bench.enqueue(to("m", qos)).outcome;
            assert_eq!(outcome, Outcome::Dropped(DropReason::Unmounted));
        }
        let frame = [0x30, 4, 0, 1, b'm', b'x'];
        assert!(
            bench
                .outbound
                .enqueue_frame(&frame, &mut bench.dst)
                .is_none()
        );
    }

    #[test]
    fn subscription_identifiers_and_retain_are_written() {
        let mut bench = Bench::connected(OutboundConfig::default(), V5);
        let mut delivery = copy("x", 0);
        delivery.subscription_ids = smallvec![1, 200];
        delivery.retain = true;
        bench.enqueue(delivery);
        let expected = [0x31, 10, 0, 1, b't', 5, 0x0B, 1, 0x0B, 0xC8, 1, b'x'];
        assert_eq!(bench.bytes(), expected);
    }

    #[test]
    fn an_encoded_frame_is_sent_as_it_is_or_not_at_all() {
        let mut bench = Bench::new(OutboundConfig::default());
        let frame = [0x30, 4, 0, 1, b't', b'x'];
        assert!(
            bench
                .outbound
                .enqueue_frame(&frame, &mut bench.dst)
                .is_none()
        );
        bench.connect(V4);
        let tally = bench
            .outbound
            .enqueue_frame(&frame, &mut bench.dst)
            .unwrap();
        assert_eq!((tally.accepted, tally.delivered), (1, 1));
        assert_eq!(bench.bytes(), frame);
        bench.outbound.handle_congested();
        assert!(
            bench
                .outbound
                .enqueue_frame(&frame, &mut bench.dst)
                .is_none()
        );
    }

    #[test]
    fn a_leaving_member_returns_messages_that_another_may_receive() {
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(3));
        bench.enqueue(shared("a", 1));
        bench.enqueue(shared("b", 2));
        bench.enqueue(copy("c", 1));
        bench.enqueue(shared("d", 2));
        bench.enqueue(copy("e", 1));
        assert_eq!(bench.written(), ["a/32768", "b/32769", "c/1"]);
        let taken = bench.outbound.take_undelivered_shared(|_| true);
        bench.outbound.check_invariants();
        let payloads: Vec<_> = taken.iter().map(|copy| &copy.message.payload[..]).collect();
        assert_eq!(payloads, [b"a", b"d"]);
        let _ = bench.outbound.disconnect();
        bench.connect(V5);
        assert_eq!(bench.written(), ["c/1*", "b/32769*", "e/2"]);
    }

    #[test]
    fn unsubscribing_returns_only_unsent_messages() {
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(1));
        bench.enqueue(shared("a", 1));
        bench.enqueue(shared("b", 1));
        bench.enqueue(copy("c", 1));
        bench.enqueue(shared("d", 2));
        assert_eq!(bench.written(), ["a/32768"]);
        let other = SubscriptionFilter::try_from("$share/other/t").unwrap();
        assert!(bench.outbound.take_unsent_shared(&other).is_empty());
        let filter = SubscriptionFilter::try_from("$share/g/t").unwrap();
        let taken = bench.outbound.take_unsent_shared(&filter);
        bench.outbound.check_invariants();
        let payloads: Vec<_> = taken.iter().map(|copy| &copy.message.payload[..]).collect();
        assert_eq!(payloads, [b"b", b"d"]);
        bench.puback(32_768);
        assert_eq!(bench.written(), ["c/1"]);
    }

    #[test]
    fn readiness_predicts_the_outcome_of_the_next_enqueue() {
        let config = OutboundConfig {
            queue_max_messages: 3,
            ..OutboundConfig::default()
        };
        let mut bench = Bench::new(config);
        assert_eq!(bench.outbound.readiness(1), Readiness::Away);
        bench.connect(small_window(1));
        assert_eq!(bench.outbound.readiness(1), Readiness::Ready);
        assert_eq!(
            bench.outbound.readiness(usize::MAX / 2),
            Readiness::Ready,
            "an empty queue accepts any copy"
        );
        bench.enqueue(shared("a", 1));
        assert_eq!(bench.outbound.readiness(1), Readiness::Waiting);
        bench.outbound.handle_congested();
        assert_eq!(bench.outbound.readiness(1), Readiness::Blocked);
        bench.enqueue(shared("b", 1));
        bench.enqueue(shared("c", 1));
        assert_eq!(bench.outbound.readiness(1), Readiness::Full);
    }

    #[test]
    fn ending_a_session_counts_its_remaining_messages() {
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(1));
        for qos in [1, 1, 2] {
            bench.enqueue(copy("x", qos));
        }
        assert_eq!(bench.outbound.end().dropped(DropReason::SessionEnd), 3);
        assert!(bench.outbound.is_empty() && bench.outbound.bytes() == 0);
    }

    /// A drain waits only for the copies that were queued when it began, not for later copies.
    #[test]
    fn is_done_before_ignores_messages_queued_later() {
        let mut bench = Bench::connected(OutboundConfig::default(), small_window(2));
        assert!(bench.outbound.is_done_before(bench.outbound.queue_end()));
        for payload in ["a", "b", "c"] {
            bench.enqueue(copy(payload, 1));
        }
        bench.enqueue(shared("s", 1));
        let end = bench.outbound.queue_end();
        assert!(bench.outbound.has_unsent() && !bench.outbound.is_done_before(end));
        for id in [1, 2] {
            bench.puback(id);
            bench.enqueue(copy("later", 1));
            assert!(!bench.outbound.is_done_before(end), "{id}");
        }
        bench.puback(3);
        assert!(bench.outbound.is_done_before(end) && bench.outbound.has_unsent());
        assert!(!bench.outbound.is_done_before(bench.outbound.queue_end()));
    }
}
