//! The sending end of a link, as a pure state machine. It numbers QoS 1/2 messages and keeps them, across reconnects, until they
//! are acknowledged. The ticket of a shared delivery is kept longer, until the subscription member has completed (*settled*) the
//! delivery. If the peer fails before that, the message must go to another member.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use flotte_proto::{Forward, LinkFrame, Part, Taken};

use super::large::{Item, LargeQueue, size};

/// How much a link holds before it applies backpressure.
pub const LIMITS: LinkLimits = LinkLimits {
    messages: 100_000,
    bytes: 64 << 20,
    // Capacity for exactly one message of the maximum size.
    large_bytes: 256 << 20,
    // More than a member's default queue limit, so a member that never acknowledges fills only its own queue.
    unsettled_messages: 100_000,
    unsettled_bytes: 128 << 20,
};

/// A frame is full at this many bytes. Its last message may exceed the limit.
const FRAME_BYTES_MAX: usize = 64 << 10;
const FRAME_MESSAGES_MAX: usize = 512;

/// Bounds of a link's queue.
#[derive(Debug, Clone, Copy)]
pub struct LinkLimits {
    /// QoS 1/2 publishers are paused at this many messages. QoS 0 messages are dropped slightly earlier.
    pub messages: usize,
    /// The same limit in bytes.
    pub bytes: usize,
    /// The byte limit for large messages and for later messages of the same publishers.
    pub large_bytes: usize,
    /// Maximum number of unsettled shared deliveries to keep. Further deliveries count as settled once they are enqueued.
    pub unsettled_messages: usize,
    /// The same limit in bytes.
    pub unsettled_bytes: usize,
}

/// The outcome of sending a QoS 1/2 message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forwarded {
    /// The message is in the outbound queues of the peer.
    Queued,
    /// The peer had no member of the shared subscription. Another node should get the message.
    NoMember,
    /// The peer has dropped the message, because its publisher has a newer connection. It must not be acknowledged.
    Overtaken,
    /// The peer is gone, and the message was never sent to it.
    NodeGone,
    /// The peer is gone and did not acknowledge the message, which may or may not have been enqueued.
    Unknown,
    /// The peer is gone. It had queued the message for a member, but the member had not acknowledged it.
    Lost,
}

/// Whether a message was accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pushed {
    /// Accepted, and the publisher may continue.
    Accepted,
    /// QoS 1/2: accepted, but the publisher should wait until the queue of this size class has capacity again.
    Full(SizeClass),
    /// QoS 0: dropped, because the queue was almost full.
    Dropped,
}

/// The queue sizes of a sender.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Queued {
    /// Messages that are unsent or unacknowledged.
    pub messages: usize,
    /// Size of these messages.
    pub bytes: usize,
    /// Shared deliveries that are enqueued but not settled.
    pub unsettled: usize,
    /// Size of these deliveries.
    pub unsettled_bytes: usize,
}

/// A link has one queue for each size class. A full queue pauses only its own publishers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SizeClass {
    /// For messages of normal size.
    Main,
    /// For large messages and for later messages of the same publishers.
    Large,
}

/// The sending end, for one incarnation of the peer. `T` is the ticket of a caller that waits for a QoS 1/2 message.
#[derive(Debug)]
pub struct Sender<T> {
    limits: LinkLimits,
    /// Not sent yet.
    queue: VecDeque<Item<T>>,
    /// Sent but unacknowledged, in sequence order. Includes large QoS 0 messages, which have no ticket. They are numbered because
    /// the peer must receive them to release their parts.
    unacked: VecDeque<Item<T>>,
    /// How many of `unacked`, from the front, were sent on this connection.
    resent: usize,
    /// Enqueued shared deliveries that are not settled, with their bytes, by sequence.
    unsettled: BTreeMap<u64, (usize, T)>,
    unsettled_bytes: usize,
    /// Number of shared deliveries that were not kept because of the limits.
    untracked: u64,
    /// The highest sequence that the peer has acknowledged, as enqueued or as not enqueued.
    acked: u64,
    next_sequence: u64,
    /// Total size of `queue` and `unacked`.
    bytes: usize,
    large: LargeQueue<T>,
    /// For each queue, whether a publisher is waiting for capacity.
    awaited: [bool; 2],
}

impl<T: Clone> Sender<T> {
    pub fn new(limits: LinkLimits) -> Self {
        Sender {
            limits,
            queue: VecDeque::new(),
            unacked: VecDeque::new(),
            resent: 0,
            unsettled: BTreeMap::new(),
            unsettled_bytes: 0,
            untracked: 0,
            acked: 0,
            next_sequence: 1,
            bytes: 0,
            large: LargeQueue::new(),
            awaited: [false; 2],
        }
    }

    /// Queues a message. A message with a ticket is kept until it is acknowledged. A message without a ticket never pauses its
    /// publisher. It is dropped when the queue is almost full, to leave capacity for messages with tickets.
    pub fn push(&mut self, message: Forward, ticket: Option<T>) -> Pushed {
        let class = if self.large.claims(&message) {
            SizeClass::Large
        } else {
            SizeClass::Main
        };
        let waits = ticket.is_some();
        if !waits && !self.has_capacity_without_ticket(class, size(&message)) {
            return Pushed::Dropped;
        }
        match class {
            SizeClass::Main => self.enqueue((message, ticket)),
            SizeClass::Large => self.large.push((message, ticket)),
        }
        if waits && self.is_full(class) {
            Pushed::Full(class)
        } else {
            Pushed::Accepted
        }
    }

    fn enqueue(&mut self, item: Item<T>) {
        self.bytes += size(&item.0);
        self.queue.push_back(item);
    }

    /// Whether the publishers of this size class must wait.
    pub fn is_full(&self, class: SizeClass) -> bool {
        let (messages, bytes, bytes_max) = self.fill(class);
        messages >= self.limits.messages || bytes >= bytes_max
    }

    /// Like [`Sender::is_full`], for a caller that waits if the queue is full. [`Sender::poll_capacity`] reports new capacity.
    pub fn handle_waiting(&mut self, class: SizeClass) -> bool {
        let is_full = self.is_full(class);
        self.awaited[class as usize] |= is_full;
        is_full
    }

    /// Returns `true` once when an awaited queue has capacity again. Call it after every operation that can free capacity.
    pub fn poll_capacity(&mut self) -> bool {
        let mut has_capacity = false;
        for class in [SizeClass::Main, SizeClass::Large] {
            if self.awaited[class as usize] && !self.is_full(class) {
                self.awaited[class as usize] = false;
                has_capacity = true;
            }
        }
        has_capacity
    }

    /// A QoS 0 flood must leave capacity for messages with tickets. An empty queue accepts a message of any size.
    fn has_capacity_without_ticket(&self, class: SizeClass, more: usize) -> bool {
        let (messages, bytes, bytes_max) = self.fill(class);
        let almost = |limit: usize| limit - limit / 8;
        messages == 0 || messages < almost(self.limits.messages) && bytes + more < almost(bytes_max)
    }

    /// Returns the message count, the bytes and the byte limit of a queue.
    fn fill(&self, class: SizeClass) -> (usize, usize, usize) {
        match class {
            SizeClass::Main => {
                let messages = self.queue.len() + self.unacked.len();
                (messages, self.bytes, self.limits.bytes)
            }
            SizeClass::Large => {
                let large = &self.large;
                (large.len(), large.bytes(), self.limits.large_bytes)
            }
        }
    }

    /// Number of unsent or unacknowledged messages.
    pub(crate) fn len(&self) -> usize {
        self.queue.len() + self.unacked.len() + self.large.len()
    }

    /// The queue sizes, for metrics.
    pub fn queued(&self) -> Queued {
        Queued {
            messages: self.len(),
            bytes: self.bytes + self.large.bytes(),
            unsettled: self.unsettled.len(),
            unsettled_bytes: self.unsettled_bytes,
        }
    }

    /// Whether the peer has acknowledged more parts since the last [`Sender::poll_waiting`].
    pub fn has_moved(&self) -> bool {
        self.large.has_moved()
    }

    /// Returns one ticket per publisher in the `LargeQueue`, to report progress. Includes publishers that wait behind others.
    pub fn poll_waiting(&mut self) -> Vec<T> {
        self.large.handle_notified();
        self.large.waiting().cloned().collect()
    }

    /// Whether all messages are sent and acknowledged.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The next messages to be sent on this connection, in order; empty when there are none.
    pub fn poll_frame(&mut self) -> Vec<Forward> {
        let (mut frame, mut bytes) = (Vec::new(), 0);
        while frame.len() < FRAME_MESSAGES_MAX && bytes < FRAME_BYTES_MAX {
            let message = if let Some((message, _)) = self.unacked.get(self.resent) {
                self.resent += 1;
                message.clone()
            } else if let Some(item) = self.queue.pop_front() {
                self.sent(item)
            } else {
                break;
            };
            bytes += size(&message);
            frame.push(message);
        }
        frame
    }

    /// The next part of a large message, to be sent with the next frame.
    pub fn poll_part(&mut self) -> Option<Part> {
        self.large.poll_part()
    }

    /// Numbers a message that has to be acknowledged, and keeps it until then.
    fn sent(&mut self, (mut message, ticket): Item<T>) -> Forward {
        if ticket.is_none() && message.large.is_none() {
            self.bytes -= size(&message);
            return message;
        }
        message.sequence = self.next_sequence;
        self.next_sequence += 1;
        self.unacked.push_back((message.clone(), ticket));
        self.resent += 1;
        message
    }

    /// Handles the peer's acknowledgement of parts. Returns the tickets of the large messages that made progress.
    pub fn handle_taken(&mut self, taken: &[Taken]) -> Vec<T> {
        let mut progressed = Vec::new();
        if !taken.is_empty() {
            let note = |ticket: &T| progressed.push(ticket.clone());
            self.large.handle_taken(taken, note);
            self.enqueue_ready();
        }
        progressed
    }

    fn enqueue_ready(&mut self) {
        while let Some(item) = self.large.poll_ready() {
            self.enqueue(item);
        }
    }

    /// Takes the tickets of the messages that the peer has dropped as overtaken. Call it before `handle_ack`.
    pub(super) fn take_overtaken(&mut self, overtaken: &[u64]) -> Vec<(T, Forwarded)> {
        let tickets = overtaken.iter().filter_map(|sequence| {
            let at = self
                .unacked
                .binary_search_by_key(sequence, |(one, _)| one.sequence);
            self.unacked[at.ok()?].1.take()
        });
        tickets
            .map(|ticket| (ticket, Forwarded::Overtaken))
            .collect()
    }

    /// Handles an acknowledgement: all messages up to `acked` are enqueued, except `not_enqueued`. Releases the `settled` shared
    /// deliveries. Returns the tickets of the acknowledged messages, in order.
    pub fn handle_ack(
        &mut self,
        acked: u64,
        not_enqueued: &[u64],
        settled: &[u64],
    ) -> Vec<(T, Forwarded)> {
        let mut done = Vec::new();
        self.acked = self.acked.max(acked);
        while self
            .unacked
            .front()
            .is_some_and(|(message, _)| message.sequence <= acked)
        {
            let Some((message, ticket)) = self.unacked.pop_front() else {
                break;
            };
            self.resent = self.resent.saturating_sub(1);
            self.bytes -= size(&message);
            if let Some(large) = &message.large {
                self.large.handle_enqueued(large);
            }
            let Some(ticket) = ticket else { continue };
            let forwarded = if not_enqueued.contains(&message.sequence) {
                Forwarded::NoMember
            } else {
                if !message.shares.is_empty() {
                    self.keep(&message, &ticket);
                }
                Forwarded::Queued
            };
            done.push((ticket, forwarded));
        }
        for sequence in settled {
            self.release(*sequence);
        }
        done
    }

    /// Handles the peer's state on a new connection. `open` lists the unsettled shared deliveries. Call
    /// [`Sender::handle_taken_before`] as well.
    pub fn handle_resumed(
        &mut self,
        acked: u64,
        not_enqueued: &[u64],
        open: &[u64],
    ) -> Vec<(T, Forwarded)> {
        let done = self.handle_ack(acked, not_enqueued, &[]);
        let open: BTreeSet<u64> = open.iter().copied().collect();
        let known = self.unsettled.keys().copied();
        let settled: Vec<u64> = known.filter(|sequence| !open.contains(sequence)).collect();
        settled
            .into_iter()
            .for_each(|sequence| self.release(sequence));
        done
    }

    /// Resumes large messages on a new connection, at the peer's offsets. Returns the tickets of those that the peer has parts
    /// of.
    pub fn handle_taken_before(&mut self, taken: &[Taken]) -> Vec<T> {
        let mut progressed = Vec::new();
        let note = |ticket: &T| progressed.push(ticket.clone());
        self.large.handle_resumed(taken, note);
        self.enqueue_ready();
        progressed
    }

    /// The highest acknowledged sequence. The peer does not need to repeat results up to it.
    pub fn confirmed(&self) -> u64 {
        self.acked
    }

    /// Number of shared deliveries that are enqueued but not settled.
    #[cfg(test)]
    pub fn unsettled(&self) -> usize {
        self.unsettled.len()
    }

    /// Shared deliveries that could not be kept since the last call.
    pub fn poll_untracked(&mut self) -> u64 {
        std::mem::take(&mut self.untracked)
    }

    fn keep(&mut self, message: &Forward, ticket: &T) {
        let bytes = whole_size(message);
        // A single delivery is kept regardless of its size.
        let is_full = self.unsettled.len() >= self.limits.unsettled_messages
            || !self.unsettled.is_empty()
                && self.unsettled_bytes + bytes > self.limits.unsettled_bytes;
        if is_full {
            self.untracked += 1;
            return;
        }
        self.unsettled_bytes += bytes;
        self.unsettled
            .insert(message.sequence, (bytes, ticket.clone()));
    }

    fn release(&mut self, sequence: u64) {
        if let Some((bytes, _)) = self.unsettled.remove(&sequence) {
            self.unsettled_bytes -= bytes;
        }
    }

    /// Handles a disconnect. The next connection first resends all unacknowledged messages.
    pub fn handle_disconnected(&mut self) {
        self.resent = 0;
    }

    /// Ends the link because the peer's incarnation is gone. Returns all tickets with their outcomes.
    pub fn end(&mut self) -> Vec<(T, Forwarded)> {
        (self.bytes, self.unsettled_bytes, self.resent) = (0, 0, 0);
        let unsettled = std::mem::take(&mut self.unsettled).into_values();
        let lost = unsettled.map(|(_, ticket)| (ticket, Forwarded::Lost));
        let unacked = self.unacked.drain(..);
        let unknown = unacked.filter_map(|(_, ticket)| Some((ticket?, Forwarded::Unknown)));
        let queued = self.queue.drain(..).filter_map(|(_, ticket)| ticket);
        let queued = queued.chain(self.large.drain());
        let gone = queued.map(|ticket| (ticket, Forwarded::NodeGone));
        lost.chain(unknown).chain(gone).collect()
    }
}

/// Approximate size of a frame in bytes.
pub fn bytes_of(frame: &LinkFrame) -> u64 {
    let messages = frame.messages.iter().map(size);
    let parts = frame.parts.iter().map(|part| part.data.len());
    messages.chain(parts).map(|bytes| bytes as u64).sum()
}

/// Size of a message, including the parts sent ahead of it.
fn whole_size(message: &Forward) -> usize {
    let ahead = message.large.as_ref().map_or(0, |large| large.bytes);
    size(message).saturating_add(usize::try_from(ahead).unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: LinkLimits = LinkLimits {
        messages: 4,
        bytes: 1 << 20,
        large_bytes: 1 << 20,
        unsettled_messages: 3,
        unsettled_bytes: 1 << 20,
    };

    fn message(payload: &'static str) -> Forward {
        Forward {
            payload: payload.into(),
            ..Forward::default()
        }
    }

    fn payloads(frame: &[Forward]) -> Vec<&str> {
        frame
            .iter()
            .map(|m| std::str::from_utf8(&m.payload).unwrap_or(""))
            .collect()
    }

    #[test]
    fn unacknowledged_messages_go_again_first_and_in_order() {
        let mut sender = Sender::new(LIMITS);
        sender.push(message("a"), Some(1));
        sender.push(message("zero"), None);
        sender.push(message("b"), Some(2));
        assert_eq!(payloads(&sender.poll_frame()), ["a", "zero", "b"]);
        assert_eq!(sender.handle_ack(1, &[], &[]), [(1, Forwarded::Queued)]);
        sender.push(message("c"), Some(3));
        sender.handle_disconnected();
        assert_eq!(
            payloads(&sender.poll_frame()),
            ["b", "c"],
            "QoS 0 is not repeated"
        );
        assert!(sender.poll_frame().is_empty());
        assert_eq!(
            sender.handle_ack(3, &[3], &[]),
            [(2, Forwarded::Queued), (3, Forwarded::NoMember)]
        );
        assert!(sender.is_empty());
        assert_eq!(sender.bytes, 0);
    }

    #[test]
    fn a_full_queue_drops_qos_0_and_holds_back_the_rest() {
        let mut sender = Sender::new(LIMITS);
        for ticket in 0..3 {
            assert_eq!(sender.push(message("x"), Some(ticket)), Pushed::Accepted);
        }
        assert_eq!(
            sender.push(message("x"), Some(3)),
            Pushed::Full(SizeClass::Main)
        );
        assert_eq!(sender.push(message("x"), None), Pushed::Dropped);
        assert_eq!(
            sender.push(message("x"), Some(4)),
            Pushed::Full(SizeClass::Main),
            "what was matched is taken"
        );
    }

    #[test]
    fn a_qos_0_flood_causes_no_backpressure_and_leaves_capacity() {
        let limits = LinkLimits {
            messages: 16,
            ..LIMITS
        };
        let mut sender = Sender::new(limits);
        let taken = (0..100).filter(|_| sender.push(message("zero"), None) == Pushed::Accepted);
        assert_eq!(taken.count(), 14);
        assert_eq!(sender.push(message("a"), Some(1)), Pushed::Accepted);
        assert_eq!(
            sender.push(message("b"), Some(2)),
            Pushed::Full(SizeClass::Main)
        );
        let mut sender = Sender::new(LIMITS);
        let large = || Forward {
            payload: vec![0; LIMITS.large_bytes].into(),
            publisher: "p".into(),
            ..Forward::default()
        };
        assert_eq!(
            sender.push(large(), None),
            Pushed::Accepted,
            "any size alone"
        );
        assert_eq!(sender.push(large(), None), Pushed::Dropped);
        assert_eq!(
            sender.push(large(), Some(1)),
            Pushed::Full(SizeClass::Large)
        );
    }

    #[test]
    fn sent_qos_0_messages_end_backpressure() {
        let mut sender = Sender::new(LIMITS);
        for _ in 0..3 {
            sender.push(message("zero"), None);
        }
        sender.push(message("a"), Some(1));
        assert!(!sender.handle_waiting(SizeClass::Large));
        assert!(sender.handle_waiting(SizeClass::Main));
        assert!(!sender.poll_capacity(), "it is full");
        sender.poll_frame();
        assert!(sender.poll_capacity(), "nothing is acknowledged yet");
        assert!(!sender.poll_capacity(), "said once");
        assert!(!sender.handle_waiting(SizeClass::Main));
    }

    #[test]
    fn an_acknowledgement_ends_backpressure() {
        let mut sender = Sender::new(LIMITS);
        for ticket in 1..=4 {
            sender.push(message("x"), Some(ticket));
        }
        assert!(sender.handle_waiting(SizeClass::Main));
        sender.poll_frame();
        assert!(
            !sender.poll_capacity(),
            "they wait for their acknowledgements"
        );
        sender.handle_ack(1, &[], &[]);
        assert!(sender.poll_capacity());
    }

    #[test]
    fn one_shared_delivery_of_any_size_is_kept() {
        let mut sender = Sender::new(LinkLimits {
            unsettled_bytes: 10,
            ..LIMITS
        });
        for ticket in 1..=2 {
            sender.push(shared("more than ten bytes"), Some(ticket));
        }
        sender.poll_frame();
        sender.handle_ack(2, &[], &[]);
        assert_eq!((sender.unsettled(), sender.poll_untracked()), (1, 1));
        assert_eq!(sender.end(), [(1, Forwarded::Lost)]);
    }

    #[test]
    fn the_end_of_a_link_releases_all_waiters() {
        let mut sender = Sender::new(LIMITS);
        sender.push(message("a"), Some(1));
        sender.poll_frame();
        sender.push(message("b"), Some(2));
        assert_eq!(
            sender.end(),
            [(1, Forwarded::Unknown), (2, Forwarded::NodeGone)]
        );
        assert!(sender.is_empty());
    }

    fn shared(payload: &'static str) -> Forward {
        Forward {
            shares: vec![Default::default()],
            ..message(payload)
        }
    }

    #[test]
    fn a_shared_delivery_is_kept_until_it_is_settled() {
        let mut sender = Sender::new(LIMITS);
        for ticket in 1..=3 {
            sender.push(shared("x"), Some(ticket));
        }
        sender.poll_frame();
        let forwarded = sender.handle_ack(3, &[2], &[1]);
        assert_eq!(
            forwarded,
            [
                (1, Forwarded::Queued),
                (2, Forwarded::NoMember),
                (3, Forwarded::Queued)
            ]
        );
        assert_eq!((sender.unsettled(), sender.confirmed()), (1, 3));
        sender.push(message("plain"), Some(4));
        sender.poll_frame();
        sender.push(shared("x"), Some(5));
        assert_eq!(
            sender.end(),
            [
                (3, Forwarded::Lost),
                (4, Forwarded::Unknown),
                (5, Forwarded::NodeGone)
            ]
        );
        assert_eq!(
            (sender.unsettled(), sender.bytes, sender.unsettled_bytes),
            (0, 0, 0)
        );
    }

    #[test]
    fn a_new_connection_reports_the_open_deliveries() {
        let mut sender = Sender::new(LIMITS);
        for ticket in 1..=3 {
            sender.push(shared("x"), Some(ticket));
        }
        sender.poll_frame();
        sender.handle_ack(2, &[], &[]);
        sender.handle_disconnected();
        assert_eq!(
            sender.handle_resumed(3, &[], &[2]),
            [(3, Forwarded::Queued)]
        );
        assert_eq!(sender.end(), [(2, Forwarded::Lost)]);
    }

    #[test]
    fn kept_deliveries_are_bounded() {
        let mut sender = Sender::new(LIMITS);
        for ticket in 1..=5 {
            sender.push(shared("x"), Some(ticket));
        }
        sender.poll_frame();
        sender.handle_ack(5, &[], &[]);
        assert_eq!((sender.unsettled(), sender.poll_untracked()), (3, 2));
        assert_eq!(sender.poll_untracked(), 0);
    }

    #[test]
    fn a_frame_is_bounded() {
        let mut sender = Sender::new(LinkLimits {
            messages: 10_000,
            bytes: usize::MAX,
            ..LIMITS
        });
        for ticket in 0..1_000 {
            sender.push(message("x"), Some(ticket));
        }
        assert_eq!(sender.poll_frame().len(), FRAME_MESSAGES_MAX);
        let mut sender = Sender::new(LIMITS);
        for ticket in 0..2 {
            sender.push(
                Forward {
                    payload: vec![0; FRAME_BYTES_MAX].into(),
                    ..Forward::default()
                },
                Some(ticket),
            );
        }
        assert_eq!(sender.poll_frame().len(), 1);
    }
}
