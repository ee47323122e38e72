//! The state that all simulated nodes share: time, randomness, the network, the modelled logs, disks, clocks and the oracle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::replica::{GroupStatus, Role};

use super::log::{LeaderView, Log, Voters};
use super::message::{Input, Message};
use super::net::{MS, Net, Packet, Stream};
use super::operator::Operator;
use super::rng::Rng;
use super::topics::group_of;
use crate::sim::broker::jobs::client::Client;
use crate::sim::oracle::Oracle;

/// The default T. Some nodes start with a multiple of it, as during a rolling change of the configuration.
pub const T: u64 = 2_000 * MS;

/// A rule that the broker stand-in breaks, to show that the oracle notices. Only `tests/mutants` breaks the product's steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Broken {
    /// SUBACK does not wait for the barrier.
    Barrier,
    /// Clients are served without the lease.
    Lease,
    /// Retained messages are matched before they are committed.
    RetainedEarly,
    /// A client's publishes do not wait for the wills of its previous connections.
    OutboxFirst,
}

#[derive(Debug)]
pub enum Event {
    Arrive {
        from: usize,
        to: usize,
        packet: Packet,
    },
    Input {
        node: usize,
        generation: u64,
        input: Input,
    },
    /// A periodic tick that runs elections and lets lagging replicas catch up.
    Pulse(GroupId),
    Commit {
        group: GroupId,
        term: u64,
        index: u64,
    },
    Client(usize),
    /// Changes the desired voters of a group.
    Voters(GroupId),
    /// The operator looks at the cluster.
    Operator,
    Fault,
    Undo(Undo),
    Heal,
    End,
}

/// The end of a fault.
#[derive(Debug, Clone, Copy)]
pub enum Undo {
    Start(usize),
    Continue(usize),
    Heal(usize, usize),
    Speed,
}

/// Outlives the processes of a node.
#[derive(Debug, Default)]
pub struct Disk {
    pub incarnation: u64,
    pub snapshots: BTreeMap<GroupId, (u64, Bytes)>,
    /// The groups of which the node has a log.
    pub logs: BTreeSet<GroupId>,
}

#[derive(Debug, Default)]
pub struct Machine {
    pub disk: Disk,
    /// A node with a new disk is a new machine with a new id, but with the same name.
    pub name: usize,
    /// The machine never starts again, and its disk is lost.
    pub is_destroyed: bool,
    /// The offset of CLOCK_BOOTTIME, and its rate in millionths of the true rate.
    boot_offset: u64,
    rate_ppm: u64,
    /// The error of the wall clock.
    pub wall_offset_ms: i64,
    /// The highest feature level that the node's version supports.
    pub level: u32,
    /// The node's configured T, as a multiple of [`T`].
    pub t_times: u64,
    /// The additional delay before entries are applied.
    pub apply_delay: u64,
    /// Increases with each crash. Inputs for previous processes are dropped.
    pub generation: u64,
    pub running: bool,
    pub paused: bool,
}

impl Machine {
    pub fn new(rng: &mut Rng, name: usize, level: FeatureLevel) -> Machine {
        Machine {
            name,
            boot_offset: rng.below(1_000_000 * MS),
            rate_ppm: rng.range(990_000, 1_010_000),
            level: level.number(),
            t_times: 1,
            ..Machine::default()
        }
    }

    pub fn works(&self) -> bool {
        self.running && !self.paused
    }

    pub fn boot_ns(&self, now: u64) -> u64 {
        self.boot_offset + now * self.rate_ppm / 1_000_000
    }

    /// The true time in which at least `delay` passes on this machine's clock.
    pub fn true_ns(&self, delay: Duration) -> u64 {
        (delay.as_nanos() as u64 * 1_000_000).div_ceil(self.rate_ppm)
    }

    pub fn wall_ms(&self, now: u64) -> u64 {
        (1_000_000_000 + (now / MS) as i64 + self.wall_offset_ms) as u64
    }
}

/// A connection, as its client sees it.
#[derive(Debug)]
pub struct Conn {
    pub client: usize,
    pub node: usize,
    pub is_open: bool,
    /// The client has received CONNACK.
    pub is_connected: bool,
    /// Delay of its will in seconds, and the message.
    pub will: Option<(u32, u64)>,
    pub expiry_s: u32,
    pub is_clean: bool,
    /// The session is durable.
    pub durable: bool,
    pub numbers: u64,
}

#[derive(Debug, Clone, Copy)]
pub struct Msg {
    pub conn: usize,
    pub topic: usize,
    /// The position among the publishes of its connection.
    pub number: u64,
    pub retain: bool,
    pub is_will: bool,
}

#[derive(Debug)]
pub struct Ctx {
    pub now: u64,
    base: Instant,
    pub rng: Rng,
    pub queue: BTreeMap<(u64, u64), Event>,
    counter: u64,
    pub net: Net,
    pub logs: BTreeMap<GroupId, Log>,
    pub machines: Vec<Machine>,
    pub conns: Vec<Conn>,
    pub messages: Vec<Msg>,
    /// The clients of the load for QoS 2 and shares. If there are any, they replace the other clients.
    pub job_clients: Vec<Client>,
    pub oracle: Oracle,
    pub broken: Option<Broken>,
    /// `None` if the members are fixed.
    pub operator: Option<Operator>,
    /// The lines of the trace, if tracing is on.
    pub trace: Option<Vec<String>>,
    pub healed: bool,
    /// The last time at which a fault began or ended.
    pub calm_since: u64,
    /// The maximum delay of a commit.
    pub commit_max: u64,
    /// When the pattern of device topics is added, if the cluster is not founded with it.
    pub adds_pattern_at: Option<u64>,
}

impl Ctx {
    pub fn new(seed: u64, nodes: usize, groups: u32, broken: Option<Broken>) -> Ctx {
        let mut rng = Rng::new(seed);
        // Most runs start at the newest feature level. The others upgrade node by node.
        let level = match seed % 3 {
            0 => FeatureLevel::FIRST,
            _ => FeatureLevel::KNOWN,
        };
        let machines = (0..nodes)
            .map(|name| Machine::new(&mut rng, name, level))
            .collect();
        let everyone: Vec<usize> = (0..nodes).collect();
        let mut logs = BTreeMap::from([(GroupId::META, Log::new(everyone))]);
        for group in 1..=groups {
            let replicas = (0..3).map(|i| (i + group as usize) % nodes).collect();
            logs.insert(GroupId(group), Log::new(replicas));
        }
        Ctx {
            now: MS,
            base: Instant::now(),
            rng,
            queue: BTreeMap::new(),
            counter: 0,
            net: Net::default(),
            logs,
            machines,
            conns: Vec::new(),
            messages: Vec::new(),
            job_clients: Vec::new(),
            oracle: Oracle::new(groups),
            broken,
            operator: None,
            adds_pattern_at: None,
            trace: None,
            healed: false,
            calm_since: 0,
            commit_max: 8 * MS,
        }
    }

    /// Adds a line to the trace.
    pub fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            let line = line();
            trace.push(format!("{:11.3} ms  {line}", self.now as f64 / MS as f64));
        }
    }

    pub fn at(&mut self, at: u64, event: Event) {
        self.counter += 1;
        self.queue.insert((at.max(self.now), self.counter), event);
    }

    pub fn after(&mut self, delay: u64, event: Event) {
        self.at(self.now + delay, event);
    }

    /// Schedules an input for a node. The input is dropped if the process ends first.
    pub fn input(&mut self, node: usize, delay: u64, input: Input) {
        let generation = self.machines[node].generation;
        let event = Event::Input {
            node,
            generation,
            input,
        };
        self.after(delay, event);
    }

    pub fn send(&mut self, from: usize, to: usize, stream: Stream, message: Message) {
        let sent = self.net.send(from, to, stream, self.now, &mut self.rng);
        if let Some((at, generation)) = sent {
            let packet = Packet {
                generation,
                message,
            };
            self.at(at, Event::Arrive { from, to, packet });
        }
    }

    pub fn next_id(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// The monotonic clock of a node, as the `Instant` that the product's steps take.
    pub fn instant(&self, node: usize) -> Instant {
        self.base + Duration::from_nanos(self.machines[node].boot_ns(self.now))
    }

    /// T of a node.
    pub fn down_after(&self, node: usize) -> Duration {
        Duration::from_nanos(T * self.machines[node].t_times)
    }

    /// The session group of a client.
    pub fn group_of(&self, client: usize) -> GroupId {
        group_of(client, self.logs.len() as u32 - 1)
    }

    /// A group as the replica on a node sees it.
    pub fn status(&self, group: GroupId, node: usize) -> GroupStatus {
        let log = &self.logs[&group];
        let (view, (since, voters)) = (log.view(node), log.voters());
        let replicas = log.replicas.iter().map(|node| id_of(*node));
        GroupStatus {
            role: if view.leader == Some(node) {
                Role::Leader
            } else {
                Role::Follower
            },
            term: view.term,
            leader: view.leader.map(id_of),
            voters: voters.all.iter().copied().collect(),
            joint: voters.joint.clone().map(Into::into),
            learners: replicas.filter(|id| !voters.all.contains(id)).collect(),
            is_changing: *since > log.committed,
            ..GroupStatus::default()
        }
    }

    pub fn boot_ns(&self, node: usize) -> u64 {
        self.machines[node].boot_ns(self.now)
    }

    pub fn view(&self, group: GroupId, node: usize) -> LeaderView {
        self.logs[&group].view(node)
    }

    /// Whether a quorum of the group would answer the node.
    pub fn has_quorum(&self, group: GroupId, node: usize) -> bool {
        self.is_heard_by(group, &self.logs[&group].voters().1, node)
    }

    /// Whether the node is active and a quorum of these voters would answer it.
    fn is_heard_by(&self, group: GroupId, voters: &Voters, node: usize) -> bool {
        let answers = |id: &NodeId| self.answers(group, node, self.node_of(*id));
        self.answers(group, node, node) && voters.has_quorum(answers)
    }

    /// Whether the replica at node `to` would answer a call.
    pub fn answers(&self, group: GroupId, from: usize, to: usize) -> bool {
        let runs = self.machines[to].works() && self.logs[&group].applied.contains_key(&to);
        runs && self.net.is_intact(from, to) && !self.net.bars(from, to)
    }

    /// The nodes that could win an election with a log that ends at `last`.
    pub fn electable(&self, group: GroupId, last: u64) -> Vec<usize> {
        let voters = &self.logs[&group].voters_at(last).1;
        let nodes = voters.all.iter().map(|id| self.node_of(*id));
        nodes
            .filter(|node| self.is_heard_by(group, voters, *node))
            .collect()
    }

    /// Makes a node the leader. The first `kept` uncommitted entries survive.
    pub fn elect(&mut self, group: GroupId, node: usize, kept: u64) {
        let (now, delay) = (self.now, self.rng.range(MS, 30 * MS));
        let Some(log) = self.logs.get_mut(&group) else {
            return;
        };
        let open = log.last() - log.committed;
        log.elect(node, kept, now);
        let (term, index) = (log.truth.term, log.last());
        self.note(|| {
            format!("group {group}: node {node} leads term {term}, {kept} of {open} entries kept")
        });
        self.after(delay, Event::Commit { group, term, index });
    }

    /// Transfers the leadership, if node `from` has it and `to` can win an election.
    pub fn hand_over(&mut self, group: GroupId, from: usize, term: u64, to: usize) {
        let log = &self.logs[&group];
        if log.is_led_by(from, term) && self.electable(group, log.last()).contains(&to) {
            self.elect(group, to, log.last() - log.committed);
        }
    }

    /// Appends an entry and schedules its commit. Returns its index, or `None` if the node is no longer the actual leader.
    pub fn append(&mut self, group: GroupId, node: usize, term: u64, data: Bytes) -> Option<u64> {
        let now = self.now;
        let delay = self.rng.range(MS / 2, self.commit_max);
        let log = self.logs.get_mut(&group)?;
        if !log.is_led_by(node, term) {
            return None;
        }
        let index = log.append(Some(data), now);
        self.after(delay, Event::Commit { group, term, index });
        Some(index)
    }

    pub fn node_of(&self, id: NodeId) -> usize {
        id.0 as usize - 1
    }

    /// The node closed a connection, or its process is gone.
    pub fn closed(&mut self, conn: usize) {
        self.conns[conn].is_open = false;
        self.oracle.closed(conn);
    }
}

pub fn id_of(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}
