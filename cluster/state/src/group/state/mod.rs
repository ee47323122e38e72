//! The state machine of a session group: each client's owner, epoch, will and home. Apply is a pure function of state and entry.
//!
//! ```text
//!            Open                      Close / Offline
//!  (none) ---------> connected ----------------------------> offline ----> (none)
//!                    |   ^  Open: new epoch, previous owner    |   End: expiry passed
//!                    +---+  is kicked                          |   FireWill: delay passed
//!                      ^--------------- Open ------------------+
//! ```
//! See `wills` for the handling of wills. A command with an old epoch can still affect wills, but not the current connection.

mod adoption;
mod assembling;
mod capturing;
mod closing;
mod devices;
mod loading;
mod opening;
mod orphans;
mod paging;
mod presence;
mod sessions;
mod shares;
mod sinks;
mod sn;
mod timers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
pub use devices::{device_version, device_will_yields, index_of_version, is_device_version};
use flotte_cluster_types::id::{GroupId, NodeId, NodeRef};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::session_command::Command;
use flotte_proto::{Batch, BatchReply, EntryReply, Owner, PurgeReply, Replies, batch_reply};
pub use orphans::OrphanSearch;
use prost::Message;
use timers::{end_due, next_due};

use super::clients::{Client, Clients};
use super::commands::read_command;
use super::ended_shares::EndedShares;
use super::ordered_topics::OrderedTopics;
use super::outbox::Outbox;
use super::pending_kicks::{Ended, PendingKicks};
use super::presence::PresenceEvents;
use super::queue_rules::QueueRules;
use super::sessions::{PayloadDir, SessionNo, Sessions, Unwanted};
use super::users::Users;
use crate::assemblies::Assemblies;
use crate::backup::gate::Gate;
use crate::entries;
use crate::fences::Fences;
use crate::ledger::{Admission, BatchStream, Ledger, reply_at};
use crate::meta::{MixedTopics, RetainedSet, UnknownEntry};
use crate::outbox_keys::OutboxKeys;

/// Byte budget for outbox messages in a batch's replies; the last may exceed it. Replies are stored as state and sent in one piece.
pub(super) const REPLIED_BYTES_MAX: usize = 1 << 20;

/// The expiry interval of a session that never expires [MQTT5 3.1.2.11.2].
pub const NEVER_S: u32 = u32::MAX;

/// The effects of a log entry that the runtime must act on.
#[derive(Debug, Default, PartialEq)]
pub struct Effects {
    /// The outbox has new messages.
    pub fired: bool,
    /// There are new presence events.
    pub has_presence: bool,
    /// Ended sessions whose homes must be notified.
    pub ended: Vec<Ended>,
    /// Nodes that opened a client, joined a share or began a multi-part message. The leader checks that they are Up.
    pub openers: BTreeSet<NodeRef>,
    /// Connected clients that have new messages in their queues.
    pub updates: Vec<Arc<[u8]>>,
    /// Filters that no session of the group wants any more.
    pub unwanted: Vec<Unwanted>,
    /// Messages of shared subscriptions have to be moved into sessions.
    pub moves: bool,
    /// Shared subscriptions that have ended.
    pub ended_shares: Vec<Unwanted>,
    /// For the log.
    pub ended_backlogs: Vec<super::EndedBacklog>,
    /// The reason for each void batch. No version can apply such a batch, so it changed nothing.
    pub void: Vec<String>,
    /// The entry asks for a digest, or names one.
    pub comparison: Option<flotte_proto::Comparison>,
}

/// The state of one session group.
#[derive(Debug, Default)]
pub struct GroupState {
    pub(super) clients: Clients,
    /// Timers of offline clients: (state time, client id). Derived data. A client has at most one timer, here or in `put_off`.
    timers: BTreeSet<(u64, Bytes)>,
    /// Timers of clients whose wills are postponed. They are separate because, after a stop of all nodes, very many of them may
    /// be overdue but must not be handled yet.
    put_off: BTreeSet<(u64, Bytes)>,
    pub(super) outbox: Outbox,
    pub(super) presence: PresenceEvents,
    pub(super) pending_kicks: PendingKicks,
    pub(super) sessions: Sessions,
    /// The number of messages that each lane of a sink has delivered.
    pub(super) sink_delivered: BTreeMap<Bytes, u64>,
    /// Partial messages whose parts are still arriving.
    pub(super) assemblies: Assemblies,
    /// Deduplication keys of the wills and QoS 2 publishes that were enqueued.
    pub(super) keys: OutboxKeys,
    pub(super) ended_shares: EndedShares,
    /// The retained messages of device topics.
    pub(super) retained: RetainedSet,
    /// Deduplication keys of the outbox messages that were retained.
    pub(super) retained_keys: OutboxKeys,
    pub(super) adoption: adoption::Adoption,
    pub(super) mixed_topics: MixedTopics,
    pub(super) ordered_topics: OrderedTopics,
    /// Publishers whose previous connections may still have messages in flight.
    pub(super) fences: Fences,
    /// How far the restore of a backup is.
    pub(super) gate: Gate,
    /// Queue rules that all sessions are known to follow. It only saves work, so it may differ between replicas.
    followed: Option<QueueRules>,
    pub(super) last_epoch: u64,
    pub(super) ledger: Ledger,
    pub(super) time_ms: u64,
    pub(super) index: u64,
    /// The term of the entry that is being applied. Snapshots do not hold it.
    pub(super) term: u64,
}

impl GroupState {
    /// Payloads of long queues go into files in `payloads`. With `None` they stay in memory.
    pub fn new(payloads: Option<&PayloadDir>) -> Self {
        let mut state = Self::default();
        if let Some(dir) = payloads {
            state.sessions.set_payload_dir(dir);
        }
        state
    }

    /// Applies the commands of one entry. Returns the encoded [`EntryReply`]. The paging of long queues must follow.
    pub(super) fn apply_commands(
        &mut self,
        group: GroupId,
        index: u64,
        entry: &[u8],
        effects: &mut Effects,
    ) -> Result<Bytes, UnknownEntry> {
        let unknown = |what: String| UnknownEntry { group, index, what };
        let entry = entries::read(entry, &mut effects.void).map_err(unknown)?;
        let level = entries::level_of(&entry);
        effects.comparison = entry.comparison;
        self.index = index;
        self.time_ms = self.time_ms.max(entry.time_ms);
        if self.last_epoch == 0 && level >= FeatureLevel::TIMED_EPOCHS {
            self.last_epoch = self.time_ms;
        }
        (self.sessions.copies_max, self.sessions.level) = (entry.copies_max, level);
        self.sessions.set_spill_rule(
            entry
                .spill
                .filter(|_| level >= FeatureLevel::CHUNKS)
                .unwrap_or_default(),
        );
        self.retained.expire(self.time_ms, devices::EXPIRED_MAX);
        let mut reply = EntryReply::default();
        for batch in entry.batches {
            reply
                .batches
                .push(self.apply_batch(group, batch, level, effects));
        }
        if effects.moves {
            self.sessions.note_moves();
        }
        effects.moves |= self.sessions.has_jobs_going_back();
        Ok(reply.encode_to_vec().into())
    }

    fn apply_batch(
        &mut self,
        group: GroupId,
        batch: Batch,
        level: FeatureLevel,
        effects: &mut Effects,
    ) -> BatchReply {
        let from = NodeRef::new(batch.node_id, batch.incarnation);
        let stream = BatchStream::of(&batch);
        let read = |command| read_command(command, level);
        let void = &mut effects.void;
        let commands = match self.ledger.open(&batch, self.index, read, void) {
            Ok(commands) => commands,
            Err(reply) => return reply,
        };
        if from.incarnation > self.ledger.incarnation_of(from.node) {
            self.assemblies.drop_of(from.node);
        }
        let (mut replies, mut budget) = (Replies::default(), REPLIED_BYTES_MAX);
        for command in commands {
            if self.sessions.is_at_copies_max() && matches!(command, Command::Enqueue(_)) {
                self.evict_for_burst(group, effects);
            }
            let reply = self.apply_command(from, command, level, effects, &mut budget);
            replies.replies.push(reply);
        }
        let reply = reply_at(self.index, batch_reply::Result::Replies(replies));
        let encoded = reply.encode_to_vec().into();
        self.ledger.record(from, stream, batch.sequence, encoded);
        reply
    }

    fn apply_command(
        &mut self,
        from: NodeRef,
        command: Command,
        level: FeatureLevel,
        effects: &mut Effects,
        budget: &mut usize,
    ) -> Bytes {
        match command {
            Command::Open(open) => {
                return encoded(&self.open(from, open, effects, budget));
            }
            Command::Close(close) => self.close(from.node, close, effects),
            Command::Offline(o) => self.offline(&o, effects),
            Command::FireWill(f) => self.fire_due_will(&f.client, f.epoch, effects),
            Command::OutboxDone(done) => self.outbox.remove(done.key),
            Command::BeginPresence(begin) => self.begin_presence(begin, effects),
            Command::PresenceDone(done) => self.presence.remove_below(done.floor),
            Command::AdvanceLane(advance) => return encoded(&self.advance_lane(&advance, effects)),
            Command::End(end) => self.end_due(&end.client, end.epoch, effects),
            Command::TakeOutbox(take) => {
                return self.take_outbox(take, budget).encode_to_vec().into();
            }
            Command::Notified(t) => self
                .pending_kicks
                .heard(NodeId(t.node_id), &t.client, t.epoch),
            Command::HomeGone(gone) => self.home_gone(NodeRef::new(gone.node_id, gone.incarnation)),
            Command::Purge(purge) => {
                let found = self.purge(&purge, effects);
                return PurgeReply { found }.encode_to_vec().into();
            }
            Command::ChangeWill(change) => return encoded(&self.change_will(change)),
            Command::StoreTopicId(store) => return encoded(&self.store_topic_id(store)),
            Command::Enqueue(enqueue) => {
                return encoded(&self.enqueue(from.node, enqueue, effects));
            }
            Command::Subscribe(subscribe) => return encoded(&self.subscribe(&subscribe, effects)),
            Command::DeviceSubscribe(own) => return encoded(&self.subscribe_device(own, effects)),
            Command::DeviceRetain(retain) => return encoded(&self.retain(from.node, retain)),
            Command::Adopt(adopt) => return encoded(&self.adopt(from.node, adopt)),
            Command::Settle(settle) => return self.settle(&settle, effects).encode_to_vec().into(),
            Command::StorePublish(store) => return encoded(&self.store_publish(from.node, store)),
            Command::RefusePublish(refuse) => return self.refuse(&refuse).encode_to_vec().into(),
            Command::Release(release) => return self.release(&release).encode_to_vec().into(),
            Command::ApplyQueueRules(rules) => self.apply_queue_rules(&rules.rules),
            Command::GiveWay(asked) => self.sessions.give_way(from.node, asked, self.time_ms),
            Command::DropExpired(queues) => self.drop_expired(&queues, effects),
            Command::Part(part) => return self.part(from, &part, effects).encode_to_vec().into(),
            Command::JoinShare(join) => {
                return self.join_share(from, &join, effects).encode_to_vec().into();
            }
            Command::LeaveShare(leave) => self.leave_share(from, &leave, level, effects),
            Command::AskLane(ask) => return encoded(&self.ask_lane(&ask.share)),
            Command::AddLanes(add) => return encoded(&self.add_lanes(&add)),
            Command::AskKey(ask) => return encoded(&self.ask_key(&ask)),
            Command::SetLane(order) => return encoded(&self.set_lane(&order, effects)),
            Command::OrderTopic(order) => return encoded(&self.order_topic(&order)),
            Command::Moved(moved) => self.moved(&moved, effects),
            Command::Restore(restore) => {
                self.followed = None;
                return self.load(from.node, restore).encode_to_vec().into();
            }
        }
        Bytes::new()
    }

    /// Stores an offline client only if it still has a session, a will, or publishes that may be in flight.
    pub(super) fn keep(&mut self, id: Bytes, client: Client) {
        let is_trace = client.is_trace() && client.unsettled_until_ms > self.time_ms;
        if client.home.is_some() || client.will.is_some() || client.session.is_some() || is_trace {
            self.arm(&id, &client);
            self.clients.insert(&id, client);
        }
    }

    /// Records that a home still holds an ended session. The leader notifies the home until it confirms.
    fn leave_behind(&mut self, home: NodeRef, id: &Bytes, epoch: u64, effects: &mut Effects) {
        let client = id.clone();
        let ended = Ended {
            home,
            client,
            epoch,
        };
        self.pending_kicks.insert(ended.clone(), self.time_ms);
        effects.ended.push(ended);
    }

    fn take_connected(&mut self, id: &Bytes, epoch: u64) -> Option<Client> {
        let client = self.clients.get(id)?;
        let is_it = client.epoch == epoch && client.is_connected();
        is_it.then(|| self.remove(id)).flatten()
    }

    pub(super) fn remove(&mut self, id: &Bytes) -> Option<Client> {
        let client = self.clients.remove(id)?;
        if let Some(due) = next_due(&client) {
            self.timers_of(&client).remove(&(due, id.clone()));
        }
        Some(client)
    }

    /// Storage usage per user.
    pub fn users(&self) -> &Arc<Users> {
        self.clients.users()
    }

    /// Iterates in order over the clients whose ids sort after `id`.
    pub fn clients_after(&self, id: &[u8]) -> impl Iterator<Item = (&[u8], &Client)> {
        self.clients.after(id)
    }

    /// The clients from `id` on, in order.
    pub fn clients_from(&self, id: &[u8]) -> impl Iterator<Item = (&[u8], &Client)> {
        self.clients.starting_at(id)
    }

    /// Wills to be published.
    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Previous homes that must be notified of ended sessions.
    pub fn pending_kicks(&self) -> &PendingKicks {
        &self.pending_kicks
    }

    pub fn client(&self, id: &[u8]) -> Option<&Client> {
        self.clients.get(id)
    }

    /// The durable session of a connection. Returns `None` if the client has a newer connection, or if its session has ended.
    pub fn session_of(&self, id: &[u8], epoch: u64) -> Option<SessionNo> {
        let client = self.client(id)?;
        client.session.filter(|_| client.epoch == epoch)
    }

    /// Returns the reply to an applied batch. The reply is stored for as long as the proposer may retry the batch.
    pub fn stored_reply(&self, batch: &Batch) -> Option<BatchReply> {
        let from = NodeRef::new(batch.node_id, batch.incarnation);
        match self
            .ledger
            .admit(from, BatchStream::of(batch), batch.sequence)
        {
            Admission::Repeat(reply) => prost::Message::decode(reply).ok(),
            Admission::Take | Admission::Gap(_) | Admission::Stale => None,
        }
    }

    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Approximate size of the clients, sessions, retained messages and events in a snapshot.
    pub fn bytes(&self) -> u64 {
        self.clients.bytes() + self.sessions.bytes() + self.retained.bytes() + self.presence.bytes()
    }

    /// Number of clients that are known.
    #[cfg(any(test, feature = "testing"))]
    pub fn len(&self) -> usize {
        self.clients.len()
    }

    /// Whether no client is known.
    #[cfg(any(test, feature = "testing"))]
    pub fn is_empty(&self) -> bool {
        self.clients.len() == 0
    }

    /// The highest epoch that was assigned.
    pub fn last_epoch(&self) -> u64 {
        self.last_epoch
    }

    /// State time in ms since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// The log index of the last applied entry.
    pub fn index(&self) -> u64 {
        self.index
    }
}

fn encoded(reply: &impl Message) -> Bytes {
    reply.encode_to_vec().into()
}

pub(super) fn owner(node: NodeRef, epoch: u64) -> Owner {
    Owner {
        node_id: node.node.0,
        incarnation: node.incarnation,
        epoch,
    }
}

/// The node that a record names.
pub fn node_ref(owner: Owner) -> NodeRef {
    NodeRef::new(owner.node_id, owner.incarnation)
}

#[cfg(any(test, feature = "testing"))]
mod invariants;
