//! Large messages at the sending end of a link. Their properties and payload are sent ahead in parts, a few at a time. Several
//! large messages take turns, and messages of other publishers pass between the parts. Once the peer has all parts, the now empty
//! message enters the main queue and gets its sequence number. So the sequence logic does not know about parts. Later messages of
//! the same publisher wait here to keep their order.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use flotte_proto::{Forward, Large, Part, Taken};

/// A message is sent in parts if its properties and payload exceed this size.
pub(super) const LARGE_BYTES: usize = 256 << 10;
const PART_BYTES: usize = 64 << 10;
/// Limit on the bytes of all parts in flight. A small message waits behind at most this much data.
const WINDOW_BYTES: usize = 1 << 20;
/// Maximum number of concurrent large messages. Bounds the memory that the peer needs for this node.
pub(super) const GOING_MAX: usize = 64;
/// The same limit in bytes. A single message may have any size.
pub(super) const GOING_BYTES_MAX: usize = 512 << 20;

/// A message, with a ticket if its publisher waits for the outcome.
pub(super) type Item<T> = (Forward, Option<T>);

/// The large messages of a link, and the messages queued behind them.
///
/// - Getters: [`claims`](Self::claims), [`len`](Self::len), [`bytes`](Self::bytes), [`has_moved`](Self::has_moved),
///   [`waiting`](Self::waiting).
/// - Input: `handle_*`.
/// - Commands: [`push`](Self::push), [`drain`](Self::drain).
/// - Output: [`poll_part`](Self::poll_part), [`poll_ready`](Self::poll_ready).
#[derive(Debug)]
pub(super) struct LargeQueue<T> {
    /// By publisher. Bounded by the queue's backpressure.
    backlogs: BTreeMap<Bytes, Backlog<T>>,
    /// Publishers whose large message has not begun, in order.
    waiting: VecDeque<Bytes>,
    /// The publisher of each message whose parts are being sent, by message id.
    going: BTreeMap<u64, Bytes>,
    /// Ids of the messages with unsent parts, in round-robin order.
    turns: VecDeque<u64>,
    /// Number of large messages that have begun and are not enqueued yet. The peer holds their parts.
    there: usize,
    there_bytes: usize,
    /// Bytes of parts that are sent but unacknowledged.
    on_their_way: usize,
    last_id: u64,
    /// Messages that are ready for the main queue, in order.
    ready: VecDeque<Item<T>>,
    messages: usize,
    bytes: usize,
    /// Whether the peer has acknowledged more parts since the waiters were last notified.
    moved: bool,
}

/// A large message, and the later messages of its publisher.
#[derive(Debug)]
struct Backlog<T> {
    large: Item<T>,
    total: usize,
    sent: usize,
    taken: usize,
    behind: VecDeque<Item<T>>,
}

impl<T> LargeQueue<T> {
    pub(super) fn new() -> Self {
        LargeQueue {
            backlogs: BTreeMap::new(),
            waiting: VecDeque::new(),
            going: BTreeMap::new(),
            turns: VecDeque::new(),
            there: 0,
            there_bytes: 0,
            on_their_way: 0,
            last_id: 0,
            ready: VecDeque::new(),
            messages: 0,
            bytes: 0,
            moved: false,
        }
    }

    /// Whether a message must use this queue: it is large, or its publisher still has a large message here.
    pub(super) fn claims(&self, message: &Forward) -> bool {
        is_large(message)
            || (!self.backlogs.is_empty() && self.backlogs.contains_key(&message.publisher))
    }

    pub(super) fn len(&self) -> usize {
        self.messages
    }

    /// Total size of the messages in this queue.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the peer has acknowledged more parts since the last [`handle_notified`](Self::handle_notified).
    pub(super) fn has_moved(&self) -> bool {
        self.moved
    }

    /// The first ticket of each waiting publisher. One is enough, because a publisher's messages are queued in order.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &T> {
        self.backlogs.values().filter_map(|backlog| {
            let mut items = std::iter::once(&backlog.large).chain(&backlog.behind);
            items.find_map(|(_, ticket)| ticket.as_ref())
        })
    }

    /// Records that all waiters were notified of the progress.
    pub(super) fn handle_notified(&mut self) {
        self.moved = false;
    }

    /// Adds a message that this queue [`claims`](Self::claims).
    pub(super) fn push(&mut self, item: Item<T>) {
        self.messages += 1;
        self.bytes += size(&item.0);
        match self.backlogs.get_mut(&item.0.publisher) {
            Some(backlog) => backlog.behind.push_back(item),
            None => self.begin_backlog(item, VecDeque::new()),
        }
        self.begin_waiting();
    }

    /// The next part to send, if the window has capacity.
    pub(super) fn poll_part(&mut self) -> Option<Part> {
        if self.on_their_way >= WINDOW_BYTES {
            return None;
        }
        let id = self.turns.pop_front()?;
        let backlog = self.backlogs.get_mut(self.going.get(&id)?)?;
        let part = Part {
            id,
            offset: backlog.sent as u64,
            total: backlog.total as u64,
            data: backlog.next_piece(),
        };
        backlog.sent += part.data.len();
        self.on_their_way += part.data.len();
        if backlog.sent < backlog.total {
            self.turns.push_back(id);
        }
        Some(part)
    }

    /// The next message that is ready for the main queue.
    pub(super) fn poll_ready(&mut self) -> Option<Item<T>> {
        self.ready.pop_front()
    }

    /// Handles the peer's acknowledgement of parts. Calls `progressed` with the ticket of each message that made progress.
    pub(super) fn handle_taken(&mut self, taken: &[Taken], mut progressed: impl FnMut(&T)) {
        for updates in taken {
            let Some(backlog) = backlog_of(&mut self.backlogs, &self.going, updates.id) else {
                continue;
            };
            let has = usize::try_from(updates.bytes).unwrap_or(usize::MAX);
            let has = has.min(backlog.sent);
            if has <= backlog.taken {
                continue;
            }
            self.on_their_way -= has - backlog.taken;
            backlog.taken = has;
            self.moved = true;
            if let Some(ticket) = &backlog.large.1 {
                progressed(ticket);
            }
            if has == backlog.total {
                self.finish(updates.id);
            }
        }
        self.begin_waiting();
    }

    /// Handles the acknowledgement of a large message, enqueued or not. The peer has released its parts.
    pub(super) fn handle_enqueued(&mut self, large: &Large) {
        self.there = self.there.saturating_sub(1);
        let bytes = usize::try_from(large.bytes).unwrap_or(usize::MAX);
        self.there_bytes = self.there_bytes.saturating_sub(bytes);
        self.begin_waiting();
    }

    /// Resumes each message on a new connection, at the offset that the peer reports.
    pub(super) fn handle_resumed(&mut self, taken: &[Taken], progressed: impl FnMut(&T)) {
        self.on_their_way = 0;
        self.turns.clear();
        let known: BTreeMap<u64, u64> = taken
            .iter()
            .map(|updates| (updates.id, updates.bytes))
            .collect();
        for (id, publisher) in &self.going {
            let Some(backlog) = self.backlogs.get_mut(publisher) else {
                continue;
            };
            let has = known.get(id).copied().unwrap_or(0);
            let has = usize::try_from(has)
                .unwrap_or(usize::MAX)
                .min(backlog.total);
            // Count the received bytes as in flight. `handle_taken` below then acknowledges them.
            (backlog.taken, backlog.sent) = (0, has);
            self.on_their_way += has;
            if has < backlog.total {
                self.turns.push_back(*id);
            }
        }
        self.handle_taken(taken, progressed);
    }

    /// Empties the queue and returns all tickets, in no particular order.
    pub(super) fn drain(&mut self) -> Vec<T> {
        let this = std::mem::replace(self, Self::new());
        let backlogs = this.backlogs.into_values();
        let items =
            backlogs.flat_map(|backlog| std::iter::once(backlog.large).chain(backlog.behind));
        let items = items.chain(this.ready);
        items.filter_map(|(_, ticket)| ticket).collect()
    }

    fn begin_backlog(&mut self, large: Item<T>, behind: VecDeque<Item<T>>) {
        let publisher = large.0.publisher.clone();
        let backlog = Backlog {
            total: held(&large.0),
            large,
            sent: 0,
            taken: 0,
            behind,
        };
        self.waiting.push_back(publisher.clone());
        self.backlogs.insert(publisher, backlog);
    }

    /// Starts as many waiting messages as the limits allow.
    fn begin_waiting(&mut self) {
        while let Some(publisher) = self.waiting.front() {
            let bytes = self
                .backlogs
                .get(publisher)
                .map_or(0, |backlog| backlog.total);
            let is_full = self.there >= GOING_MAX || self.there_bytes + bytes > GOING_BYTES_MAX;
            if is_full && self.there > 0 {
                return;
            }
            let Some(publisher) = self.waiting.pop_front() else {
                return;
            };
            self.last_id += 1;
            (self.there, self.there_bytes) = (self.there + 1, self.there_bytes + bytes);
            self.going.insert(self.last_id, publisher);
            self.turns.push_back(self.last_id);
        }
    }

    /// Releases a message whose parts have all arrived, and the messages behind it up to the next large one.
    fn finish(&mut self, id: u64) {
        let Some(publisher) = self.going.remove(&id) else {
            return;
        };
        let Some(mut backlog) = self.backlogs.remove(&publisher) else {
            return;
        };
        let large = Large {
            id,
            properties_bytes: backlog.large.0.properties.len() as u64,
            bytes: backlog.total as u64,
        };
        self.make_ready(backlog.large, Some(large));
        while let Some(next) = backlog.behind.pop_front() {
            if is_large(&next.0) {
                return self.begin_backlog(next, backlog.behind);
            }
            self.make_ready(next, None);
        }
    }

    fn make_ready(&mut self, (mut message, ticket): Item<T>, large: Option<Large>) {
        self.messages -= 1;
        self.bytes -= size(&message);
        if large.is_some() {
            (message.properties, message.payload) = (Bytes::new(), Bytes::new());
            message.large = large;
        }
        self.ready.push_back((message, ticket));
    }
}

impl<T> Backlog<T> {
    /// The data for the next part. The properties are sent before the payload.
    fn next_piece(&self) -> Bytes {
        let Forward {
            properties,
            payload,
            ..
        } = &self.large.0;
        let (of, begin) = match self.sent.checked_sub(properties.len()) {
            Some(begin) => (payload, begin),
            None => (properties, self.sent),
        };
        of.slice(begin..of.len().min(begin + PART_BYTES))
    }
}

fn backlog_of<'a, T>(
    backlogs: &'a mut BTreeMap<Bytes, Backlog<T>>,
    going: &BTreeMap<u64, Bytes>,
    id: u64,
) -> Option<&'a mut Backlog<T>> {
    backlogs.get_mut(going.get(&id)?)
}

fn is_large(message: &Forward) -> bool {
    held(message) > LARGE_BYTES
}

fn held(message: &Forward) -> usize {
    message.properties.len() + message.payload.len()
}

pub(super) fn size(message: &Forward) -> usize {
    message.topic.len()
        + message.payload.len()
        + message.properties.len()
        + message.publisher.len()
        + 48
}

#[cfg(test)]
mod tests {
    use flotte_cluster_types::id::{NodeId, NodeRef};

    use super::super::core::{Forwarded, LinkLimits, Pushed, Sender, SizeClass};
    use super::super::parts::PartError;
    use super::super::receiver::{Arrival, Receiver};
    use super::*;

    const LIMITS: LinkLimits = LinkLimits {
        messages: 1_000,
        bytes: 1 << 30,
        large_bytes: 1 << 30,
        unsettled_messages: 1_000,
        unsettled_bytes: 1 << 30,
    };
    const FROM: NodeRef = NodeRef {
        node: NodeId(1),
        incarnation: 1,
    };
    const NEWER: NodeRef = NodeRef {
        incarnation: 2,
        ..FROM
    };

    struct Frame {
        messages: Vec<Forward>,
        part: Option<Part>,
    }

    #[derive(Default)]
    struct Reply {
        acked: u64,
        taken: Vec<Taken>,
    }

    /// Both ends of a link. [`Bench::cut`] drops everything in flight.
    struct Bench {
        from: NodeRef,
        sender: Sender<u32>,
        receiver: Receiver,
        frames: VecDeque<Frame>,
        replies: VecDeque<Reply>,
        delivered: Vec<Forward>,
        forwarded: Vec<(u32, Forwarded)>,
    }

    impl Bench {
        fn new() -> Bench {
            Bench::with(LIMITS)
        }

        fn with(limits: LinkLimits) -> Bench {
            Bench {
                from: FROM,
                sender: Sender::new(limits),
                receiver: Receiver::default(),
                frames: VecDeque::new(),
                replies: VecDeque::new(),
                delivered: Vec::new(),
                forwarded: Vec::new(),
            }
        }

        /// Sends one frame. Returns `false` if there is nothing to send.
        fn send(&mut self) -> bool {
            let frame = Frame {
                messages: self.sender.poll_frame(),
                part: self.sender.poll_part(),
            };
            let sent = frame.part.is_some() || !frame.messages.is_empty();
            if sent {
                self.frames.push_back(frame);
            }
            sent
        }

        /// The peer receives one frame. Returns `false` if none is in flight.
        fn receive(&mut self) -> bool {
            let Some(frame) = self.frames.pop_front() else {
                return false;
            };
            let mut reply = Reply::default();
            if let Some(part) = &frame.part {
                let taken = self.receiver.handle_part(self.from, part);
                reply.taken.extend(taken.expect("a sound sender"));
            }
            for mut message in frame.messages {
                if message.sequence == 0 {
                    self.delivered.push(message);
                    continue;
                }
                match self.receiver.handle(self.from, &mut message) {
                    Arrival::New => self.delivered.push(message),
                    Arrival::Repeat => {}
                    Arrival::Gap | Arrival::Gone => {
                        panic!("a gap, though nothing was lost: {message:?}")
                    }
                }
            }
            reply.acked = self.receiver.last(self.from);
            self.replies.push_back(reply);
            true
        }

        /// The sender receives one reply. Returns `false` if none is in flight.
        fn settle(&mut self) -> bool {
            let Some(reply) = self.replies.pop_front() else {
                return false;
            };
            let forwarded = self.sender.handle_ack(reply.acked, &[], &[]);
            self.forwarded.extend(forwarded);
            self.sender.handle_taken(&reply.taken);
            true
        }

        /// Drops everything in flight and reconnects.
        fn cut(&mut self) {
            self.frames.clear();
            self.resume();
        }

        /// Reconnects while frames of the old connection are still in flight.
        fn resume(&mut self) {
            self.replies.clear();
            self.sender.handle_disconnected();
            let forwarded = self
                .sender
                .handle_resumed(self.receiver.last(self.from), &[], &[]);
            self.forwarded.extend(forwarded);
            let taken = self.receiver.taken(self.from);
            self.sender.handle_taken_before(&taken);
        }

        /// Runs until a message is delivered and its acknowledgement is in flight.
        fn run_to_delivery(&mut self) {
            loop {
                self.send();
                self.receive();
                if !self.delivered.is_empty() {
                    return;
                }
                self.settle();
            }
        }

        /// Runs until everything is sent and acknowledged.
        fn run(&mut self) {
            while self.send() | self.receive() | self.settle() {}
        }

        fn names(&self) -> Vec<String> {
            self.delivered.iter().map(name).collect()
        }
    }

    /// Returns `publisher:number`. Asserts that every payload byte equals the number.
    fn name(message: &Forward) -> String {
        let publisher = String::from_utf8_lossy(&message.publisher);
        let number = message.payload[0];
        let whole = vec![number; message.payload.len()];
        assert!(message.payload == whole, "mixed up");
        format!("{publisher}:{number}")
    }

    fn message(publisher: &'static str, number: u8, bytes: usize) -> Forward {
        Forward {
            publisher: publisher.into(),
            payload: vec![number; bytes].into(),
            all: true,
            ..Forward::default()
        }
    }

    fn small(publisher: &'static str, number: u8) -> Forward {
        message(publisher, number, 10)
    }

    fn large(publisher: &'static str, number: u8) -> Forward {
        message(publisher, number, LARGE_BYTES * 2 + 7)
    }

    #[test]
    fn a_message_at_the_threshold_is_not_split() {
        let mut bench = Bench::new();
        bench.sender.push(message("p", 1, LARGE_BYTES), Some(1));
        assert_eq!(bench.sender.poll_frame().len(), 1);
        assert_eq!(bench.sender.poll_part(), None);
    }

    #[test]
    fn only_small_messages_of_other_publishers_overtake() {
        let mut bench = Bench::new();
        bench.sender.push(small("p", 1), Some(1));
        bench.sender.push(large("p", 2), Some(2));
        bench.sender.push(small("p", 3), Some(3));
        bench.sender.push(small("p", 4), None);
        bench.sender.push(small("q", 5), Some(5));
        assert!(bench.send() && bench.receive());
        assert_eq!(bench.names(), ["p:1", "q:5"]);
        bench.run();
        assert_eq!(bench.names(), ["p:1", "q:5", "p:2", "p:3", "p:4"]);
        let sequences: Vec<u64> = bench.delivered.iter().map(|m| m.sequence).collect();
        assert_eq!(sequences, [1, 2, 3, 4, 0]);
        assert!(bench.sender.is_empty());
    }

    #[test]
    fn a_message_arrives_whole_with_its_properties() {
        let mut bench = Bench::new();
        let sent = Forward {
            properties: vec![7; LARGE_BYTES + 5].into(),
            topic: "t".into(),
            qos: 1,
            ..large("p", 1)
        };
        bench.sender.push(sent.clone(), Some(1));
        bench.run();
        let expected = Forward {
            sequence: 1,
            ..sent
        };
        assert_eq!(bench.delivered, [expected]);
        assert_eq!(bench.forwarded, [(1, Forwarded::Queued)]);
    }

    #[test]
    fn several_large_messages_go_in_turn() {
        let mut bench = Bench::new();
        bench.sender.push(large("p", 1), Some(1));
        bench.sender.push(large("q", 2), Some(2));
        let ids: Vec<u64> = (0..4)
            .filter_map(|_| bench.sender.poll_part())
            .map(|part| part.id)
            .collect();
        assert_eq!(ids, [1, 2, 1, 2]);
    }

    #[test]
    fn at_most_one_window_is_in_flight() {
        let mut bench = Bench::new();
        bench.sender.push(message("p", 1, 4 << 20), Some(1));
        let mut bytes = 0;
        while let Some(part) = bench.sender.poll_part() {
            bytes += part.data.len();
        }
        assert_eq!(bytes, WINDOW_BYTES);
        bench.sender.handle_taken(&[Taken {
            id: 1,
            bytes: PART_BYTES as u64,
        }]);
        assert!(bench.sender.poll_part().is_some());
        assert_eq!(bench.sender.poll_part(), None);
    }

    #[test]
    fn two_large_messages_of_one_publisher_keep_their_order() {
        let mut bench = Bench::new();
        for number in 1..=4 {
            let message = if number % 2 == 0 { small } else { large }("p", number);
            bench.sender.push(message, Some(u32::from(number)));
        }
        bench.run();
        assert_eq!(bench.names(), ["p:1", "p:2", "p:3", "p:4"]);
        assert!(bench.sender.is_empty());
    }

    #[test]
    fn large_messages_of_qos_0_arrive_once_and_leave_nothing() {
        let mut bench = Bench::new();
        bench.sender.push(large("p", 1), None);
        bench.run_to_delivery();
        // The acknowledgement is lost, but the message must not be delivered again.
        bench.cut();
        bench.run();
        assert_eq!(bench.names(), ["p:1"]);
        assert!(bench.sender.is_empty() && bench.forwarded.is_empty());
        assert!(bench.receiver.taken(FROM).is_empty());
    }

    #[test]
    fn a_full_lane_holds_back_its_own_publishers_only() {
        let mut bench = Bench::with(LinkLimits {
            large_bytes: 1 << 20,
            ..LIMITS
        });
        let sender = &mut bench.sender;
        assert_eq!(sender.push(large("p", 1), Some(1)), Pushed::Accepted);
        assert_eq!(
            sender.push(message("q", 2, 1 << 20), Some(2)),
            Pushed::Full(SizeClass::Large)
        );
        assert_eq!(
            sender.push(large("r", 3), None),
            Pushed::Dropped,
            "QoS 0 is dropped"
        );
        assert_eq!(sender.push(small("s", 4), Some(4)), Pushed::Accepted);
        assert_eq!(sender.push(small("s", 5), None), Pushed::Accepted);
        assert_eq!(
            sender.push(small("p", 6), Some(6)),
            Pushed::Full(SizeClass::Large)
        );
        bench.run();
        assert!(!bench.sender.is_full(SizeClass::Large));
        assert_eq!(bench.delivered.len(), 5);
    }

    #[test]
    fn a_connection_lost_after_any_number_of_steps_loses_and_doubles_nothing() {
        for steps in 0..80 {
            let mut bench = Bench::new();
            bench.sender.push(large("p", 1), Some(1));
            bench.sender.push(small("p", 2), Some(2));
            bench.sender.push(large("q", 3), Some(3));
            bench.sender.push(small("r", 4), Some(4));
            for step in 0..steps {
                match step % 4 {
                    0 | 1 => drop(bench.send()),
                    2 => drop(bench.receive()),
                    _ => drop(bench.settle()),
                }
            }
            bench.cut();
            bench.run();
            let mut names = bench.names();
            let place = |wanted: &str| names.iter().position(|name| name == wanted);
            assert!(place("p:1") < place("p:2"), "{steps}: {names:?}");
            names.sort();
            assert_eq!(names, ["p:1", "p:2", "q:3", "r:4"], "{steps}");
            assert!(bench.sender.is_empty(), "{steps}");
            assert!(bench.receiver.taken(FROM).is_empty(), "{steps}");
        }
    }

    #[test]
    fn frames_of_the_old_connection_that_come_late_change_nothing() {
        for late in 1..12 {
            let mut bench = Bench::new();
            bench.sender.push(large("p", 1), Some(1));
            for _ in 0..3 {
                bench.send();
                bench.receive();
            }
            let taken = bench.receiver.taken(FROM);
            for _ in 0..late {
                bench.send();
            }
            // The new connection resumes at the offsets from before the late frames arrived.
            bench.replies.clear();
            bench.sender.handle_disconnected();
            bench.sender.handle_resumed(0, &[], &[]);
            bench.sender.handle_taken_before(&taken);
            bench.run();
            assert_eq!(bench.names(), ["p:1"]);
            assert!(bench.sender.is_empty());
            assert!(bench.receiver.taken(FROM).is_empty());
        }
    }

    #[test]
    fn a_late_part_does_not_restart_a_finished_message() {
        let mut bench = Bench::new();
        bench.sender.push(large("p", 1), Some(1));
        let first = bench.sender.poll_part().expect("a part");
        bench.cut();
        bench.run();
        assert_eq!(bench.receiver.handle_part(FROM, &first), Ok(None));
        assert!(bench.receiver.taken(FROM).is_empty());
    }

    #[test]
    fn a_new_incarnation_drops_the_partial_messages_of_the_sender() {
        let mut bench = Bench::new();
        bench.sender.push(large("p", 1), Some(1));
        bench.send();
        bench.receive();
        assert_eq!(bench.receiver.taken(FROM).len(), 1);
        let mut again = Bench::new();
        (again.from, again.receiver) = (NEWER, bench.receiver);
        again.sender.push(large("p", 2), Some(1));
        again.run();
        assert_eq!(again.names(), ["p:2"]);
        let late = bench.sender.poll_part().expect("a part");
        assert_eq!(again.receiver.handle_part(FROM, &late), Ok(None));
        assert!(again.receiver.taken(FROM).is_empty());
    }

    #[test]
    fn a_gone_sender_has_no_partial_messages() {
        let mut bench = Bench::new();
        bench.sender.push(large("p", 1), Some(1));
        bench.sender.push(large("q", 2), Some(2));
        let late = bench.sender.poll_part().expect("a part");
        bench.send();
        bench.receive();
        bench.receiver.handle_gone(FROM);
        assert_eq!(bench.receiver.handle_part(FROM, &late), Ok(None));
        assert!(bench.receiver.taken(FROM).is_empty());
    }

    #[test]
    fn the_end_of_a_link_releases_all_waiters() {
        let mut bench = Bench::new();
        bench.sender.push(large("p", 1), Some(1));
        bench.run();
        bench.sender.push(large("p", 2), Some(2));
        bench.sender.push(small("p", 3), Some(3));
        bench.sender.push(small("p", 4), None);
        bench.send();
        let mut ended = bench.sender.end();
        ended.sort_by_key(|(ticket, _)| *ticket);
        assert_eq!(ended, [(2, Forwarded::NodeGone), (3, Forwarded::NodeGone)]);
        assert!(bench.sender.is_empty());
    }

    #[test]
    fn one_whose_answer_is_open_at_the_end_may_have_been_placed() {
        let mut bench = Bench::new();
        bench.sender.push(large("p", 1), Some(1));
        bench.run_to_delivery();
        bench.replies.clear();
        assert_eq!(bench.sender.end(), [(1, Forwarded::Unknown)]);
    }

    #[test]
    fn the_memory_of_the_receiver_is_bounded() {
        let mut bench = Bench::new();
        for number in 0..=GOING_MAX {
            let publisher = Bytes::from(number.to_string());
            let message = Forward {
                publisher,
                ..large("", 1)
            };
            bench.sender.push(message, Some(0));
        }
        let mut begun = std::collections::BTreeSet::new();
        for _ in 0..20 * GOING_MAX {
            bench.send();
            if let Some(Frame {
                part: Some(part), ..
            }) = bench.frames.front()
            {
                begun.insert(part.id);
            }
            bench.receive();
            if bench.delivered.is_empty() {
                assert!(begun.len() <= GOING_MAX);
            }
            bench.settle();
        }
        bench.run();
        assert_eq!(bench.delivered.len(), GOING_MAX + 1);
    }

    fn part(id: u64, offset: u64, total: u64, bytes: usize) -> Part {
        Part {
            id,
            offset,
            total,
            data: vec![0; bytes].into(),
        }
    }

    #[test]
    fn a_bad_peer_is_found_out() {
        let handle = |before: &[Part], bad: Part| {
            let mut receiver = Receiver::default();
            for part in before {
                receiver.handle_part(FROM, part).expect("a good part");
            }
            receiver.handle_part(FROM, &bad)
        };
        let begun = [part(1, 0, 100, 10)];
        assert_eq!(handle(&[], part(1, 10, 100, 10)), Err(PartError::Gap));
        assert_eq!(handle(&begun, part(1, 11, 100, 10)), Err(PartError::Gap));
        assert_eq!(handle(&begun, part(1, 10, 100, 91)), Err(PartError::Length));
        assert_eq!(handle(&begun, part(1, 10, 101, 10)), Err(PartError::Length));
        assert_eq!(
            handle(&begun, part(1, u64::MAX, 100, 10)),
            Err(PartError::Length)
        );
        assert_eq!(handle(&[], part(1, 0, u64::MAX, 1)), Err(PartError::Length));
        let many: Vec<Part> = (1..=GOING_MAX as u64).map(|id| part(id, 0, 9, 1)).collect();
        assert_eq!(handle(&many, part(99, 0, 9, 1)), Err(PartError::TooMuch));
        let giants = [part(1, 0, 256 << 20, 1), part(2, 0, 256 << 20, 1)];
        assert_eq!(handle(&giants, part(3, 0, 9, 1)), Err(PartError::TooMuch));
    }

    #[test]
    fn a_message_with_missing_parts_is_rejected() {
        let mut receiver = Receiver::default();
        let parts = part(1, 0, 20, 10);
        receiver.handle_part(FROM, &parts).expect("a good part");
        for (bytes, properties_bytes) in [(20, 0), (10, 0), (20, 21)] {
            let mut message = Forward {
                sequence: 1,
                large: Some(Large {
                    id: 1,
                    properties_bytes,
                    bytes,
                }),
                ..Forward::default()
            };
            assert_eq!(receiver.handle(FROM, &mut message), Arrival::Gap);
        }
        assert_eq!(receiver.last(FROM), 0, "it can still come");
    }

    #[test]
    fn queued_publishers_get_progress_reports() {
        let mut sender = Sender::new(LinkLimits {
            messages: 1_000,
            bytes: usize::MAX,
            large_bytes: usize::MAX,
            unsettled_messages: 1,
            unsettled_bytes: 1,
        });
        let payload = Bytes::from(vec![0; LARGE_BYTES + 1]);
        let message = |publisher: usize| Forward {
            publisher: publisher.to_string().into(),
            payload: payload.clone(),
            ..Forward::default()
        };
        // The first message is QoS 0 and has no ticket, but the message behind it has one. The last message cannot begin.
        sender.push(message(0), None);
        let behind = Forward {
            payload: Bytes::new(),
            ..message(0)
        };
        sender.push(behind, Some(0));
        let last = GOING_MAX;
        for publisher in 1..=last {
            sender.push(message(publisher), Some(publisher));
        }
        let part = sender.poll_part().expect("there is room for parts");
        assert!(!sender.has_moved(), "nothing has arrived");
        let bytes = part.data.len() as u64;
        let progressed = sender.handle_taken(&[Taken { id: part.id, bytes }]);
        assert!(progressed.is_empty(), "nobody waits for that one");
        assert!(sender.has_moved());
        let mut notified = sender.poll_waiting();
        notified.sort_unstable();
        assert_eq!(notified, (0..=last).collect::<Vec<_>>());
        assert!(!sender.has_moved(), "told once");
    }

    /// A small, fast random generator (xorshift) whose sequence never changes.
    struct Dice(u64);

    impl Dice {
        fn roll(&mut self, sides: u64) -> u64 {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            self.0 % sides
        }
    }

    #[test]
    fn any_mix_of_messages_and_losses_keeps_each_publisher_in_order() {
        for seed in 1..=100_u64 {
            let (mut dice, mut bench) = (Dice(seed), Bench::new());
            let mut sent = Vec::new();
            for turn in 0..200_u8 {
                let publisher = ["p", "q", "r"][dice.roll(3) as usize];
                let choice = dice.roll(16);
                if choice < 4 {
                    let make = if choice == 0 { large } else { small };
                    bench.sender.push(make(publisher, turn), Some(0));
                    sent.push(format!("{publisher}:{turn}"));
                }
                match choice {
                    4..=7 => drop(bench.send()),
                    8..=11 => drop(bench.receive()),
                    12 | 13 => drop(bench.settle()),
                    14 => bench.cut(),
                    // The frames in flight arrive late, on the old connection.
                    15 => bench.resume(),
                    _ => {}
                }
            }
            bench.run();
            for publisher in ["p", "q", "r"] {
                let of = |names: &[String]| -> Vec<String> {
                    let mut names = names.to_vec();
                    names.retain(|name| name.starts_with(publisher));
                    names
                };
                assert_eq!(of(&bench.names()), of(&sent), "seed {seed}");
            }
            assert!(bench.sender.is_empty(), "seed {seed}");
            assert!(bench.receiver.taken(FROM).is_empty(), "seed {seed}");
            assert_eq!(bench.forwarded.len(), sent.len(), "seed {seed}");
        }
    }
}
