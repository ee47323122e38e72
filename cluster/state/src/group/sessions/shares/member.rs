//! A member of a shared subscription and the messages assigned to it. Each member numbers its own messages, so its node can
//! report the outcome of many messages as one range.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_types::id::NodeRef;
use flotte_mqtt::QoS;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::session::IdBlock;
use flotte_proto::{BackupMember, JoinShare, LaneWish};

use super::legacy;
use super::slots::score;

/// A member with this many unsettled bytes gets no further message from a lane. Its node bounds the sum of all lanes.
const BYTES_MAX: u64 = 32 << 20;
/// A member with a smaller window wants few jobs at a time.
pub const WIDE_WINDOW_MIN: u32 = 16;

/// A message assigned to a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Given {
    /// The member's node sends the message. Holds the sequence number in the queue and the QoS.
    Here(u64, u8),
    /// QoS 2: the member's node checks its rules before the message moves. Holds the sequence number in the queue.
    Offered(u64),
    /// QoS 2: the message is being moved into the client's session under this key.
    Moving(u64),
    /// The message is in the session. The client may not have received it yet.
    Moved,
}

/// The subscription settings of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Terms {
    pub options: SubscribeOptions,
    /// The subscription identifier, or 0 if there is none.
    pub id: u32,
    /// Maximum number of messages assigned to the member at a time.
    pub window: u32,
    /// Whether the member has a durable session.
    pub is_durable: bool,
    /// Whether rules may deny the member some topics.
    pub is_restricted: bool,
    /// Whether the member remembers the messages that its connection leaves open.
    pub remembers: bool,
    /// Whether only unsettled messages count against the window. Otherwise it starts at the first unsettled message.
    pub counts_open: bool,
    /// How many packet ids the member has for this lane. 0 if the queue has no lanes.
    pub lane_ids: u32,
    /// A hash of what the member may read, or 0.
    pub rights: u64,
    pub lane_wish: LaneWish,
}

/// How long a member without capacity may make no progress before it counts as hanging.
pub(super) const STALL_MS: u64 = 10_000;

/// What a lane knows about the jobs that a member's node has *taken*. A job that is assigned but not taken was never sent, so it
/// can go to another member, even at QoS 2. The member's *credit* limits the number of such jobs.
#[derive(Debug, Clone, Copy)]
pub(super) struct Credit {
    /// The jobs from this number on are not known to be taken. At QoS 1, they may have been sent.
    pub taken_end: u64,
    /// How many more jobs the lane may assign.
    pub left: u32,
}

#[derive(Debug, Clone)]
pub(super) struct Member {
    pub client: Arc<[u8]>,
    pub client_hash: u32,
    /// The member's key among the watchers of the group.
    pub watcher_key: Arc<[u8]>,
    /// The epoch of the member's latest connection.
    pub epoch: u64,
    /// The node of that connection, or `None` after it has ended.
    pub node: Option<NodeRef>,
    pub terms: Terms,
    /// The sequences of the QoS 1 messages that the latest connection left open, by number. Other members may take them. Bounded
    /// by the window.
    pub left_open: BTreeMap<u64, u64>,
    /// Messages below this number may have been sent on previous connections.
    pub repeated_end: u64,
    /// The state time since which the member has had no capacity and has settled nothing. 0 if that is not being timed: see
    /// `assigning`.
    pub full_since_ms: u64,
    /// The member has held up the queue, so its topics go to other members.
    pub is_stalled: bool,
    /// The keys of the pending moves to previous connections. Those messages may come back, so the member gets no later message
    /// until the moves have ended.
    pub stray_moves: BTreeSet<u64>,
    /// `None` while the member is offline, or below feature level 10.
    pub credit: Option<Credit>,
    /// How many parked chunks the member may pass, from the first one on: see `parking`.
    pub passed_chunks: usize,
    /// The messages below this number were assigned under other rights, so their refusals do not count.
    pub old_rights_end: u64,
    /// This added lane gives the member no jobs yet: see `lane`.
    pub is_shut: bool,
    /// In the home group of added lanes, the state time since which the member has been sent all its old jobs.
    pub through_ms: Option<u64>,
    /// The number that the next message gets.
    end: u64,
    /// The unsettled messages and their sizes, by number. Bounded by the window.
    given: BTreeMap<u64, (Given, u64)>,
    /// The sum of those sizes.
    bytes: u64,
}

impl Given {
    /// `None` if the message moves or has moved.
    fn sequence(self) -> Option<u64> {
        match self {
            Given::Here(sequence, _) | Given::Offered(sequence) => Some(sequence),
            Given::Moving(_) | Given::Moved => None,
        }
    }
}

impl Terms {
    /// Reads the settings from a command. The options were already validated when the client subscribed.
    pub fn of(join: &JoinShare) -> Self {
        let options = SubscribeOptions::from_byte(join.options as u8);
        Self {
            options: options.unwrap_or(SubscribeOptions::with_qos(QoS::AtMostOnce)),
            id: join.id,
            window: join.window,
            is_durable: join.durable,
            is_restricted: join.restricted,
            remembers: join.remembers,
            counts_open: join.counts_open,
            lane_ids: join.ids,
            rights: join.rights,
            lane_wish: join.lane_wish(),
        }
    }

    /// The settings in one lane of a queue with this number of lanes, or in a queue without lanes.
    pub fn in_lane(join: &JoinShare, lanes: u32) -> Self {
        Self {
            window: lane_window(join, lanes),
            lane_ids: join.ids.checked_div(lanes).map_or(0, |ids| ids.max(1)),
            ..Self::of(join)
        }
    }

    /// Messages whose numbers differ by a multiple of this have the same packet id.
    fn ids(self) -> u64 {
        match self.lane_ids {
            0 => IdBlock::IDS,
            ids => ids.into(),
        }
    }
}

/// The window of a member in each of this number of lanes. It uses at most half of the lane's packet ids, so new messages do not
/// get the ids that the previous connection left open.
fn lane_window(join: &JoinShare, lanes: u32) -> u32 {
    let Some(ids) = join.ids.checked_div(lanes) else {
        return join.window;
    };
    let window = match join.credit {
        Some(_) => join.window,
        None => legacy::lane_window(join, lanes),
    };
    window.min((ids / 2).max(1))
}

impl Member {
    /// Creates an offline member whose messages are numbered from `first`.
    pub fn new(share: &str, client: &[u8], terms: Terms, first: u64) -> Self {
        Self {
            client: client.into(),
            client_hash: crc32fast::hash(client),
            watcher_key: watcher_key(share.as_bytes(), client),
            epoch: 0,
            node: None,
            terms,
            left_open: BTreeMap::new(),
            repeated_end: 0,
            full_since_ms: 0,
            is_stalled: false,
            stray_moves: BTreeSet::new(),
            credit: None,
            passed_chunks: 0,
            old_rights_end: 0,
            is_shut: false,
            through_ms: None,
            end: first,
            given: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Applies a join, of a new connection or of the current one.
    pub fn connect(&mut self, epoch: u64, node: NodeRef, terms: Terms) {
        if terms.rights != self.terms.rights {
            self.old_rights_end = self.end;
        }
        self.left_open.clear();
        (self.epoch, self.node, self.terms) = (epoch, Some(node), terms);
    }

    /// The number and the sequence of each message from `from` on, unless it moves or has moved.
    pub fn unmoved(&self, from: u64) -> impl Iterator<Item = (u64, u64)> {
        self.given(from)
            .filter_map(|(number, given, _)| Some((number, given.sequence()?)))
    }

    /// A hash slot goes to the member with the highest rank.
    pub fn rank(&self, slot: u32) -> (bool, u64) {
        (!self.is_stalled, score(slot, self.client_hash))
    }

    /// Tells whether the member can take a message.
    pub fn has_capacity(&self) -> bool {
        let has_space = self.bytes < legacy::bytes_max(&self.terms).unwrap_or(BYTES_MAX);
        let is_ready = self.node.is_some() && self.stray_moves.is_empty() && !self.is_shut;
        let has_credit = self.credit.is_none_or(|credit| credit.left > 0);
        is_ready && has_credit && self.load() < self.terms.window.into() && has_space
    }

    /// How many places of the window are used.
    pub fn load(&self) -> u64 {
        match self.terms.counts_open {
            true => self.given.len() as u64,
            false => self.end - self.first(),
        }
    }

    /// Tells whether the member's node has still to accept or refuse a message.
    pub fn has_offer(&self) -> bool {
        self.given(0)
            .any(|(_, one, _)| matches!(one, Given::Offered(_)))
    }

    /// The number of the first unsettled message, or of the next message if there is none.
    pub fn first(&self) -> u64 {
        self.given.keys().next().copied().unwrap_or(self.end)
    }

    /// The number that the next message gets.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The unsettled messages from this number on, each with its number and size.
    pub fn given(&self, from: u64) -> impl Iterator<Item = (u64, Given, u64)> {
        let all = self.given.range(from..);
        all.map(|(number, (given, bytes))| (*number, *given, *bytes))
    }

    /// Assigns a message of this size under the number `end`.
    pub fn give(&mut self, one: Given, bytes: u64) {
        self.restore(one, if self.terms.counts_open { bytes } else { 0 });
        // Skip numbers whose packet id is still in use. A message with the id of an open message would block all later ones.
        while self.terms.counts_open && self.is_id_taken(self.end) {
            self.end += 1;
        }
    }

    fn is_id_taken(&self, number: u64) -> bool {
        let ids = self.terms.ids();
        let Some(last) = number.checked_sub(ids) else {
            return false;
        };
        let has_free_id = (self.given.len() as u64) < ids;
        let mut earlier = self.given.range(..=last);
        has_free_id && earlier.any(|(open, _)| (number - open).is_multiple_of(ids))
    }

    /// Appends a message from a snapshot.
    pub fn restore(&mut self, one: Given, bytes: u64) {
        self.given.insert(self.end, (one, bytes));
        self.bytes += bytes;
        self.end += 1;
    }

    /// Appends settled numbers from a snapshot.
    pub fn skip(&mut self, count: u64) {
        self.end += count;
    }

    /// Settles a message. Returns its state, or `None` if it was settled before.
    pub fn settle(&mut self, number: u64) -> Option<Given> {
        self.remove(number).inspect(|_| self.full_since_ms = 0)
    }

    /// Like `settle`, but it is no sign of progress.
    pub fn remove(&mut self, number: u64) -> Option<Given> {
        let (given, bytes) = self.given.remove(&number)?;
        self.bytes -= bytes;
        Some(given)
    }

    /// Records that a moving message has reached the session.
    pub fn note_moved(&mut self, number: u64) {
        if let Some((given, _)) = self.given.get_mut(&number) {
            *given = Given::Moved;
        }
    }

    /// Replaces the sequences of the member's messages. `new` returns `None` for a settled message.
    pub fn renumber(&mut self, new: impl Fn(u64) -> Option<u64>) {
        for (given, _) in self.given.values_mut() {
            if let Given::Here(sequence, _) | Given::Offered(sequence) = given {
                *sequence = new(*sequence).unwrap_or(*sequence);
            }
        }
        self.left_open
            .retain(|_, sequence| new(*sequence).map(|new| *sequence = new).is_some());
    }

    /// Notes a message that the client may have been sent, and has not acknowledged.
    pub fn note_open(&mut self, number: u64, given: Given) {
        if let Given::Here(sequence, 1) = given
            && self.terms.remembers
        {
            self.left_open.insert(number, sequence);
        }
    }

    /// Assigns the open messages again, under their numbers [MQTT-4.4.0-1]. `take` claims a sequence if its message still waits,
    /// and returns the size. Call it after `leave`.
    pub fn resume(&mut self, mut take: impl FnMut(u64) -> Option<u64>) {
        for (number, sequence) in std::mem::take(&mut self.left_open) {
            if let Some(bytes) = take(sequence) {
                self.given.insert(number, (Given::Here(sequence, 1), bytes));
                self.bytes += bytes;
            }
        }
        self.repeated_end = self.end;
    }

    /// Marks the member as offline and returns its assigned messages with their numbers. The numbering does not restart.
    pub fn leave(&mut self) -> Vec<(u64, Given)> {
        (self.node, self.bytes, self.credit) = (None, 0, None);
        (self.full_since_ms, self.is_stalled) = (0, false);
        let given = std::mem::take(&mut self.given).into_iter();
        given.map(|(number, (given, _))| (number, given)).collect()
    }

    /// Tells whether the member could take more messages, and is not stalled.
    pub fn is_idle(&self) -> bool {
        self.has_capacity() && !self.is_stalled
    }

    /// Tells whether the member is connected and may be served, but has no capacity.
    pub fn is_full(&self) -> bool {
        self.node.is_some() && !self.is_shut && !self.has_capacity()
    }

    /// Tells whether the member has been full for [`STALL_MS`] without progress.
    pub fn hangs(&self, now_ms: u64) -> bool {
        self.full_since_ms != 0 && now_ms >= self.full_since_ms + STALL_MS
    }

    pub fn connection_hash(&self) -> u64 {
        score(self.epoch as u32, self.client_hash)
    }

    pub fn backup(&self) -> BackupMember {
        BackupMember {
            client: Bytes::copy_from_slice(&self.client),
            options: self.terms.options.to_byte().into(),
            id: self.terms.id,
            epoch: 0,
        }
    }
}

/// Separates the share from the client id in a watcher key. Neither filters nor client ids contain a null character.
const BETWEEN: u8 = 0;

pub(super) fn watcher_key(share: &[u8], client: &[u8]) -> Arc<[u8]> {
    [share, &[BETWEEN], client].concat().into()
}

/// Splits a watcher key into share and client id. Returns `None` for the watcher of a session.
pub(super) fn parts_of(watcher: &[u8]) -> Option<(&[u8], &[u8])> {
    let at = watcher.iter().position(|byte| *byte == BETWEEN)?;
    Some((&watcher[..at], &watcher[at + 1..]))
}
