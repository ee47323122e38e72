//! Checks the promises during a run. Unlike a node, the oracle sees every commit and everything that clients receive.
//! It applies all committed entries to its own replicas.

pub mod committed;
pub mod durable;
pub mod jobs;
pub mod members;
pub mod updates;
mod wills;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotte_cluster_state::group::GroupState;
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{GroupId, NodeId, NodeRef};

use self::durable::{DurableSession, Owed};
use self::wills::WillState;
use super::world::ctx::{Machine, Msg};
use super::world::net::MS;
use super::world::topics::{TOPICS, matches};

/// Without faults, a displaced connection may be served for at most this long.
const OVERLAP_MAX: u64 = 4_000 * MS;

pub type Proposer = (GroupId, BatchStream, NodeRef);

/// A connection that a node holds.
#[derive(Debug)]
pub struct OpenConn {
    pub client: usize,
    pub node: NodeRef,
    pub epoch: u64,
    /// The messages that were delivered to the connection.
    pub received: BTreeSet<u64>,
    /// The index of the newest retained message received, by topic.
    retained: BTreeMap<usize, u64>,
    /// The number of the last message received, by publishing connection and topic.
    last_number: BTreeMap<(usize, usize), u64>,
    /// The highest epoch from which a message was received, by publishing client.
    heard: BTreeMap<usize, u64>,
}

/// A subscription whose SUBACK was sent.
#[derive(Debug, Clone, Copy)]
struct Sub {
    node: NodeRef,
    since: u64,
    /// For each topic, the index up to which its retained messages were replayed.
    replay: [Option<u64>; TOPICS.len()],
}

#[derive(Debug, Default)]
pub struct Oracle {
    pub violation: Option<String>,
    pub meta: MetaState,
    pub groups: BTreeMap<GroupId, GroupState>,
    pub digests: BTreeMap<(GroupId, u64), u32>,
    pub pushed: BTreeMap<Proposer, Vec<Bytes>>,
    /// The incarnation and sequence number of the last accepted batch of each node.
    pub taken: BTreeMap<(GroupId, BatchStream, NodeId), (u64, u64)>,
    pub replies: BTreeMap<Proposer, Vec<(u64, Bytes)>>,
    /// The connections by their Open command, and by their epoch.
    pub opens: BTreeMap<(Proposer, u64), usize>,
    pub by_epoch: BTreeMap<(GroupId, u64), usize>,
    /// The times at which the client opened and left each connection.
    pub began: BTreeMap<usize, u64>,
    pub gone: BTreeMap<usize, u64>,
    leases: BTreeMap<usize, (NodeRef, u64)>,
    /// The largest lead of state time over a clock that runs 12% fast, and the last state time.
    pub time_ahead: BTreeMap<GroupId, i64>,
    pub time_last: BTreeMap<GroupId, u64>,
    /// Nodes whose processes carry the time of a group.
    pub carriers: BTreeSet<(GroupId, usize)>,
    pub alive: BTreeMap<usize, OpenConn>,
    subs: BTreeMap<(usize, usize), Sub>,
    /// The subscriptions that must receive each message before it is acknowledged.
    owed: BTreeMap<u64, Vec<(usize, usize, u64)>>,
    /// The durable sessions by client, and the durable subscriptions that must receive each message.
    pub durable: BTreeMap<usize, DurableSession>,
    owed_durable: BTreeMap<u64, Vec<Owed>>,
    /// The number of copies queued for each client, over all its sessions.
    pub accepted: BTreeMap<usize, u64>,
    /// The newest committed epoch of each client, and when it was committed.
    pub newest: BTreeMap<usize, (u64, u64)>,
    pub wills: BTreeMap<u64, WillState>,
    /// The connections, by client and epoch, whose publishes wait for the wills of previous connections.
    pub outbox_first: BTreeSet<(usize, u64)>,
    /// The client and epoch of each connection, including closed ones.
    connections: BTreeMap<usize, (usize, u64)>,
    /// The log index of each retained message, and the acknowledged retained messages.
    retained: BTreeMap<u64, u64>,
    retained_acked: Vec<(u64, usize)>,
    links: BTreeMap<(NodeRef, NodeRef), (Vec<u64>, usize)>,
    pub jobs: jobs::Jobs,
    pub counts: Counts,
    pub situations: members::Situations,
    pub offers: updates::Offers,
}

/// Event counts. They show that the simulation had enough activity to test the promises.
#[derive(Debug, Default, Clone, Copy)]
pub struct Counts {
    pub acks: u64,
    pub subacks: u64,
    /// Barriers that one node has passed for another.
    pub gathered: u64,
    pub deliveries: u64,
    pub entries: u64,
    pub downs: u64,
    pub wills: u64,
    pub takeovers: u64,
    /// Deliveries to clients with durable sessions.
    pub durable: u64,
    /// Messages that session groups have retained.
    pub device_retains: u64,
    /// Patterns that were added to a running cluster.
    pub patterns: u64,
    /// Entries after which a queue had chunks.
    pub with_chunks: u64,
    /// How often the feature level rose.
    pub levels: u64,
}

impl Oracle {
    pub fn new(groups: u32) -> Oracle {
        let groups = (1..=groups).map(|group| (GroupId(group), GroupState::default()));
        Oracle {
            groups: groups.collect(),
            ..Oracle::default()
        }
    }

    /// Records a violation. Only the first one is reported.
    pub fn fail(&mut self, promise: &str, what: impl Into<String>) {
        let what = format!("{promise}: {}", what.into());
        self.violation.get_or_insert(what);
    }

    // ---- leases ----

    pub fn lease(&mut self, node: usize, me: NodeRef, deadline: u64) {
        self.leases.insert(node, (me, deadline));
    }

    pub fn process_ended(&mut self, node: usize) {
        self.leases.remove(&node);
        self.carriers.retain(|(_, carrier)| *carrier != node);
    }

    /// Checks after each step that every node with a lease is Up.
    pub fn step(&mut self, now: u64, machines: &[Machine]) {
        for (node, (me, deadline)) in &self.leases {
            if *deadline > machines[*node].boot_ns(now) && !self.meta.is_up(*me) {
                let what = format!("P7: {me} holds a lease after its Down was committed");
                self.violation.get_or_insert(what);
            }
        }
    }

    // ---- connections ----

    /// A client connects.
    pub fn began(&mut self, conn: usize, now: u64) {
        self.began.insert(conn, now);
    }

    /// A client leaves a connection.
    pub fn gone(&mut self, conn: usize, now: u64) {
        self.gone.entry(conn).or_insert(now);
    }

    pub fn is_gone(&self, conn: usize) -> bool {
        self.gone.contains_key(&conn)
    }

    pub fn opened(&mut self, conn: usize, client: usize, node: NodeRef, epoch: u64) {
        let alive = OpenConn {
            client,
            node,
            epoch,
            received: BTreeSet::new(),
            retained: BTreeMap::new(),
            last_number: BTreeMap::new(),
            heard: BTreeMap::new(),
        };
        self.connections.insert(conn, (client, epoch));
        self.alive.insert(conn, alive);
    }

    pub fn closed(&mut self, conn: usize) {
        self.alive.remove(&conn);
        self.subs.retain(|(of, _), _| *of != conn);
    }

    /// Checks that a node may send an acknowledgement on a connection.
    pub fn serves(&mut self, conn: usize, me: NodeRef, now: u64, calm_since: u64) {
        if !self.meta.is_up(me) {
            self.fail("P7", format!("{me} sends an acknowledgement while Down"));
        }
        let Some(alive) = self.alive.get(&conn) else {
            return;
        };
        let newest = self.newest.get(&alive.client).copied().unwrap_or_default();
        if alive.epoch < newest.0 && now - newest.1.max(calm_since) > OVERLAP_MAX {
            let what = format!("conn {conn} is served after takeover by epoch {}", newest.0);
            self.fail("P4", what);
        }
    }

    // ---- subscriptions and messages ----

    pub fn subscribed(&mut self, conn: usize, filter: usize, node: NodeRef, now: u64) {
        self.counts.subacks += 1;
        let sub = Sub {
            node,
            since: now,
            replay: Default::default(),
        };
        self.subs.entry((conn, filter)).or_insert(sub);
    }

    pub fn unsubscribed(&mut self, conn: usize, filter: usize) {
        self.subs.remove(&(conn, filter));
    }

    pub fn is_subscribed(&self, conn: usize, filter: usize) -> bool {
        self.subs.contains_key(&(conn, filter))
    }

    /// The subscriptions that match a topic, on nodes that are Up.
    pub fn subscribers(&self, topic: usize) -> Vec<(usize, usize, u64)> {
        let subs = self.subs.iter();
        let wanted =
            subs.filter(|((_, filter), sub)| matches(*filter, topic) && self.meta.is_up(sub.node));
        wanted
            .map(|((conn, filter), sub)| (*conn, *filter, sub.since))
            .collect()
    }

    /// Whether a subscription has existed without interruption, and its node is Up.
    fn is_active(&self, conn: usize, filter: usize, since: u64) -> bool {
        let sub = self.subs.get(&(conn, filter));
        sub.is_some_and(|sub| sub.since == since && self.meta.is_up(sub.node))
    }

    fn has(&self, conn: usize, message: u64) -> bool {
        let alive = self.alive.get(&conn);
        alive.is_some_and(|alive| alive.received.contains(&message))
    }

    pub fn matched(&mut self, message: u64, msg: Msg) {
        let owed = self.subscribers(msg.topic);
        self.owed.insert(message, owed);
        let owed = self.durable_subscribers(msg.topic);
        self.owed_durable.insert(message, owed);
    }

    pub fn retained(&mut self, message: u64, index: u64) {
        self.retained.insert(message, index);
    }

    pub fn delivered(&mut self, conn: usize, message: u64, msg: Msg) {
        let index = self.retained.get(&message).copied();
        let Some(alive) = self.alive.get_mut(&conn) else {
            return;
        };
        self.counts.deliveries += 1;
        if !alive.received.insert(message) {
            let promise = if msg.is_will { "P5" } else { "P9" };
            return self.fail(promise, format!("conn {conn} got message {message} twice"));
        }
        if let Some(index) = index {
            let newest = alive.retained.entry(msg.topic).or_default();
            *newest = index.max(*newest);
        }
        if msg.is_will {
            return self.heard_will(conn, message);
        }
        if let Some(publisher) = self.connections.get(&msg.conn)
            && self.outbox_first.contains(publisher)
        {
            let heard = alive.heard.entry(publisher.0).or_default();
            *heard = publisher.1.max(*heard);
        }
        let last = alive.last_number.entry((msg.conn, msg.topic)).or_default();
        let before = std::mem::replace(last, msg.number);
        if before >= msg.number {
            let what = format!("conn {conn} got message {message} after a later one");
            self.fail("P9", what);
        }
    }

    /// Checks that all subscribers have a message when its PUBACK is sent.
    pub fn acked(&mut self, message: u64, me: NodeRef) {
        self.counts.acks += 1;
        for owed in self.owed.remove(&message).unwrap_or_default() {
            if self.is_active(owed.0, owed.1, owed.2) && !self.has(owed.0, message) {
                let (conn, ..) = owed;
                let what =
                    format!("message {message}, acknowledged by {me}, is missing at conn {conn}");
                self.fail("P3", what);
            }
        }
        let owed = self.owed_durable.remove(&message);
        self.check_queued(message, owed.unwrap_or_default());
        if let Some(index) = self.retained.get(&message) {
            self.retained_acked.push((*index, message as usize));
        }
    }

    /// A replay has ended for these topics, each with its bound.
    pub fn replayed_up_to(
        &mut self,
        conn: usize,
        filter: usize,
        bounds: impl Iterator<Item = (usize, u64)>,
    ) {
        if let Some(sub) = self.subs.get_mut(&(conn, filter)) {
            bounds.for_each(|(topic, index)| _ = sub.replay[topic].get_or_insert(index));
        }
    }

    pub fn replayed_items(&mut self, conn: usize, items: &[(usize, u64, u64)]) {
        let Some(alive) = self.alive.get_mut(&conn) else {
            return;
        };
        for (topic, _, index) in items {
            let newest = alive.retained.entry(*topic).or_default();
            *newest = (*index).max(*newest);
        }
    }

    // ---- links ----

    pub fn linked(&mut self, from: NodeRef, to: NodeRef, message: u64) {
        self.links.entry((from, to)).or_default().0.push(message);
    }

    pub fn arrived(&mut self, from: NodeRef, to: NodeRef, message: u64) {
        let (sent, next) = self.links.entry((from, to)).or_default();
        if sent.get(*next) != Some(&message) {
            let what = format!("message {message} came from {from} to {to} out of order");
            return self.fail("P9", what);
        }
        *next += 1;
    }

    // ---- the end ----

    /// The final checks, after all faults have ended and the cluster is idle.
    pub fn settled(&mut self, messages: &[Msg]) {
        let mut clients = BTreeMap::new();
        for (conn, alive) in &self.alive {
            if let Some(other) = clients.insert(alive.client, conn) {
                let what = format!("P4: conns {conn} and {other} of c{}", alive.client);
                self.violation.get_or_insert(what);
            }
        }
        self.check_wills();
        self.check_durable();
        for (index, message) in self.retained_acked.clone() {
            let topic = messages[message].topic;
            for (conn, filter, _) in self.subscribers(topic) {
                self.check_retained(conn, filter, index, message as u64, topic);
            }
        }
    }

    fn check_retained(
        &mut self,
        conn: usize,
        filter: usize,
        index: u64,
        message: u64,
        topic: usize,
    ) {
        let Some(replay) = self
            .subs
            .get(&(conn, filter))
            .and_then(|sub| sub.replay[topic])
        else {
            return;
        };
        let newest = self
            .alive
            .get(&conn)
            .and_then(|alive| alive.retained.get(&topic))
            .copied();
        let is_there = match index > replay {
            true => self.has(conn, message),
            false => newest >= Some(index),
        };
        if !is_there {
            let what = format!(
                "conn {conn} has retained message {message} (index {index}, read at {replay}) neither live nor replayed"
            );
            self.fail("P6", what);
        }
    }
}
