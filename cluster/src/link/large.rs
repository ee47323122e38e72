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
pub(super) struct LargeLane<T> {
    /// By publisher. Bounded by the lane's backpressure.
    lines: BTreeMap<Bytes, Line<T>>,
    /// Publishers whose large message has not begun, in order.
    waiting: VecDeque<Bytes>,
    /// The publisher of each message whose parts are being sent, by message id.
    going: BTreeMap<u64, Bytes>,
    /// Ids of the messages with unsent parts, in round-robin order.
    turns: VecDeque<u64>,
    /// Number of large messages that have begun and are not placed yet. The peer holds their parts.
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
struct Line<T> {
    large: Item<T>,
    total: usize,
    sent: usize,
    taken: usize,
    behind: VecDeque<Item<T>>,
}

impl<T> LargeLane<T> {
    pub(super) fn new() -> Self {
        LargeLane {
            lines: BTreeMap::new(),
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

    /// Whether a message must use this lane: it is large, or its publisher still has a large message here.
    pub(super) fn claims(&self, message: &Forward) -> bool {
        is_large(message) || (!self.lines.is_empty() && self.lines.contains_key(&message.publisher))
    }

    /// Number of messages in this lane.
    pub(super) fn len(&self) -> usize {
        self.messages
    }

    /// Total size of the messages in this lane.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the peer has acknowledged more parts since the last [`handle_told`](Self::handle_told).
    pub(super) fn has_moved(&self) -> bool {
        self.moved
    }

    /// The first ticket of each waiting publisher. One is enough, because a publisher's messages are queued in order.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &T> {
        self.lines.values().filter_map(|line| {
            let mut items = std::iter::once(&line.large).chain(&line.behind);
            items.find_map(|(_, ticket)| ticket.as_ref())
        })
    }

    /// Records that all waiters were notified of the progress.
    pub(super) fn handle_told(&mut self) {
        self.moved = false;
    }

    /// Queues a message that this lane [`claims`](Self::claims).
    pub(super) fn push(&mut self, item: Item<T>) {
        self.messages += 1;
        self.bytes += size(&item.0);
        match self.lines.get_mut(&item.0.publisher) {
            Some(line) => line.behind.push_back(item),
            None => self.begin_line(item, VecDeque::new()),
        }
        self.begin_waiting();
    }

    /// The next part to send, if the window has room.
    pub(super) fn poll_part(&mut self) -> Option<Part> {
        if self.on_their_way >= WINDOW_BYTES {
            return None;
        }
        let id = self.turns.pop_front()?;
        let line = self.lines.get_mut(self.going.get(&id)?)?;
        let part = Part {
            id,
            offset: line.sent as u64,
            total: line.total as u64,
            data: line.next_piece(),
        };
        line.sent += part.data.len();
        self.on_their_way += part.data.len();
        if line.sent < line.total {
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
        for news in taken {
            let Some(line) = line_of(&mut self.lines, &self.going, news.id) else {
                continue;
            };
            let has = usize::try_from(news.bytes).unwrap_or(usize::MAX);
            let has = has.min(line.sent);
            if has <= line.taken {
                continue;
            }
            self.on_their_way -= has - line.taken;
            line.taken = has;
            self.moved = true;
            if let Some(ticket) = &line.large.1 {
                progressed(ticket);
            }
            if has == line.total {
                self.finish(news.id);
            }
        }
        self.begin_waiting();
    }

    /// Handles the acknowledgement of a large message, placed or not. The peer has released its parts.
    pub(super) fn handle_placed(&mut self, large: &Large) {
        self.there = self.there.saturating_sub(1);
        let bytes = usize::try_from(large.bytes).unwrap_or(usize::MAX);
        self.there_bytes = self.there_bytes.saturating_sub(bytes);
        self.begin_waiting();
    }

    /// Resumes each message on a new connection, at the offset that the peer reports.
    pub(super) fn handle_resumed(&mut self, taken: &[Taken], progressed: impl FnMut(&T)) {
        self.on_their_way = 0;
        self.turns.clear();
        let known: BTreeMap<u64, u64> = taken.iter().map(|news| (news.id, news.bytes)).collect();
        for (id, publisher) in &self.going {
            let Some(line) = self.lines.get_mut(publisher) else {
                continue;
            };
            let has = known.get(id).copied().unwrap_or(0);
            let has = usize::try_from(has).unwrap_or(usize::MAX).min(line.total);
            // Count the received bytes as in flight. `handle_taken` below then acknowledges them.
            (line.taken, line.sent) = (0, has);
            self.on_their_way += has;
            if has < line.total {
                self.turns.push_back(*id);
            }
        }
        self.handle_taken(taken, progressed);
    }

    /// Empties the lane and returns all tickets, in no particular order.
    pub(super) fn drain(&mut self) -> Vec<T> {
        let this = std::mem::replace(self, Self::new());
        let lines = this.lines.into_values();
        let items = lines.flat_map(|line| std::iter::once(line.large).chain(line.behind));
        let items = items.chain(this.ready);
        items.filter_map(|(_, ticket)| ticket).collect()
    }

    fn begin_line(&mut self, large: Item<T>, behind: VecDeque<Item<T>>) {
        let publisher = large.0.publisher.clone();
        let line = Line {
            total: held(&large.0),
            large,
            sent: 0,
            taken: 0,
            behind,
        };
        self.waiting.push_back(publisher.clone());
        self.lines.insert(publisher, line);
    }

    /// Starts as many waiting messages as the limits allow.
    fn begin_waiting(&mut self) {
        while let Some(publisher) = self.waiting.front() {
            let bytes = self.lines.get(publisher).map_or(0, |line| line.total);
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
        let Some(mut line) = self.lines.remove(&publisher) else {
            return;
        };
        let large = Large {
            id,
            properties_bytes: line.large.0.properties.len() as u64,
            bytes: line.total as u64,
        };
        self.make_ready(line.large, Some(large));
        while let Some(next) = line.behind.pop_front() {
            if is_large(&next.0) {
                return self.begin_line(next, line.behind);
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

impl<T> Line<T> {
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

fn line_of<'a, T>(
    lines: &'a mut BTreeMap<Bytes, Line<T>>,
    going: &BTreeMap<u64, Bytes>,
    id: u64,
) -> Option<&'a mut Line<T>> {
    lines.get_mut(going.get(&id)?)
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
mod tests;
