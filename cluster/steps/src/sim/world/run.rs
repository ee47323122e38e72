//! The event loop of a simulation. It runs the oracle's checks after each event.

use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::meta_command::Command;
use flotte_proto::{Batch, ClusterSettings, Found, GroupEntry, Member, Placement};
use prost::Message as _;

use super::ctx::{Broken, Ctx, Event, id_of};
use super::log::{LeaderView, Log};
use super::message::Input;
use super::net::MS;
use super::operator::{CHANGING_FROM, Operator};
use super::zones::ZONED_FROM;
use crate::sim::broker::jobs::client::take_turn;
use crate::sim::node::process::Process;
use crate::sim::oracle::Counts;
use crate::sim::oracle::jobs::JobCounts;
use crate::sim::oracle::members::Situations;

/// The duration of the phase with faults and load.
const FAULTS_FOR: u64 = 9_000 * MS;
/// After the faults, the load continues for `LOAD_AFTER`. The cluster then has `REST` to finish its work.
const LOAD_AFTER: u64 = 2_000 * MS;
const REST: u64 = 7_000 * MS;
/// From this time on, clients with durable sessions stay connected.
pub const QUIET_FROM: u64 = FAULTS_FOR + LOAD_AFTER - 500 * MS;
/// The number of clients with durable sessions, in addition to `World::clients`.
const DURABLE_CLIENTS: usize = 3;
const PULSE: u64 = 50 * MS;
const GROUPS: u32 = 2;

pub struct World {
    pub ctx: Ctx,
    pub processes: Vec<Option<Process>>,
    /// The inputs that wait for each paused node.
    pub held: Vec<Vec<Input>>,
    pub clients: usize,
    /// The only faults are long isolations of one node.
    pub isolates: bool,
    /// The cluster is founded with device topics, if all nodes know them.
    wants_devices: bool,
    /// It gets them while it runs.
    adds_devices: bool,
}

/// The result of a simulation.
#[derive(Debug)]
pub struct Outcome {
    pub violation: Option<String>,
    pub trace: Vec<String>,
    pub steps: u64,
    pub counts: Counts,
    pub jobs: JobCounts,
    pub situations: Situations,
    /// The digest of the final state of all groups. It is equal for two runs of one seed.
    pub digest: u32,
}

impl World {
    pub fn new(seed: u64, broken: Option<Broken>) -> World {
        let operator = (seed >= CHANGING_FROM).then(|| Operator::new(seed));
        let fixed = if seed % 4 == 3 { 5 } else { 3 };
        let nodes = operator.as_ref().map_or(fixed, |one| one.founders);
        // With zones, there must be more replicas than nodes, or few would move.
        let groups = if seed >= ZONED_FROM {
            2 * GROUPS
        } else {
            GROUPS
        };
        let mut ctx = Ctx::new(seed, nodes, groups, broken);
        operator.into_iter().for_each(|one| one.begin(&mut ctx));
        let clients = 6;
        for group in 0..=groups {
            let delay = ctx.rng.below(PULSE);
            ctx.after(delay, Event::Pulse(GroupId(group)));
            ctx.after(1_000 * MS, Event::Voters(GroupId(group)));
        }
        for node in 0..nodes {
            let delay = ctx.rng.below(800 * MS);
            ctx.after(delay, Event::Undo(super::ctx::Undo::Start(node)));
        }
        for client in 0..clients + DURABLE_CLIENTS {
            let delay = 700 * MS + ctx.rng.below(500 * MS);
            ctx.after(delay, Event::Client(client));
        }
        let first_fault = ctx.rng.range(1_000, 2_500) * MS;
        ctx.after(first_fault, Event::Fault);
        ctx.at(FAULTS_FOR, Event::Heal);
        ctx.at(FAULTS_FOR + LOAD_AFTER + REST, Event::End);
        World {
            ctx,
            processes: (0..nodes).map(|_| None).collect(),
            held: (0..nodes).map(|_| Vec::new()).collect(),
            clients,
            wants_devices: seed % 5 == 3,
            adds_devices: seed % 5 == 4,
            isolates: seed % 5 == 1 && seed < CHANGING_FROM,
        }
    }

    /// Runs to the end, or to the first violation.
    pub fn run(mut self) -> Outcome {
        self.found();
        let mut steps = 0;
        while let Some(((at, _), event)) = self.ctx.queue.pop_first() {
            self.ctx.now = at;
            steps += 1;
            let is_last = matches!(event, Event::End);
            self.handle(event);
            self.ctx.oracle.step(at, &self.ctx.machines);
            if is_last || self.ctx.oracle.violation.is_some() {
                break;
            }
        }
        let mut digest = crc32fast::Hasher::new();
        for group in self.ctx.logs.keys() {
            digest.update(&self.ctx.oracle.truth_digest(*group).to_le_bytes());
        }
        Outcome {
            violation: self.ctx.oracle.violation.take(),
            trace: self.ctx.trace.take().unwrap_or_default(),
            steps,
            counts: self.ctx.oracle.counts,
            jobs: self.ctx.oracle.jobs.counts,
            situations: self.ctx.oracle.situations,
            digest: digest.finalize(),
        }
    }

    /// Commits the founding entry of the meta group, which lists the members.
    fn found(&mut self) {
        let node = self.ctx.rng.index(self.processes.len());
        let known = FeatureLevel::KNOWN.number();
        let has_devices = self.wants_devices
            && !self.ctx.oracle.jobs.is_on
            && self.ctx.machines.iter().all(|one| one.level == known);
        if self.adds_devices && !self.ctx.oracle.jobs.is_on {
            self.ctx.adds_pattern_at = Some(self.ctx.rng.range(2_000, 6_000) * MS);
        }
        let members = self.ctx.founders().into_iter().map(|one| Member {
            feature_level: if has_devices {
                known
            } else {
                one.feature_level
            },
            ..one
        });
        let placement = |(group, log): (&GroupId, &Log)| Placement {
            group: group.0,
            members: log.replicas.iter().map(|node| id_of(*node).0).collect(),
            ..Placement::default()
        };
        let found = Found {
            cluster_id: 1,
            members: members.collect(),
            settings: Some(ClusterSettings {
                session_groups: self.ctx.logs.len() as u32 - 1,
                ..self
                    .ctx
                    .operator
                    .as_ref()
                    .map(|one| one.settings)
                    .unwrap_or_default()
            }),
            placement: self.ctx.logs.iter().skip(1).map(placement).collect(),
            device_topics: Vec::from_iter(has_devices.then(|| super::topics::PATTERN.to_owned())),
        };
        let batch = Batch {
            node_id: id_of(node).0,
            incarnation: 0,
            sequence: 1,
            commands: vec![Command::Found(found).into_bytes()],
            ..Batch::default()
        };
        let entry = GroupEntry {
            time_ms: 1,
            batches: vec![batch],
            ..GroupEntry::default()
        };
        let now = self.ctx.now;
        if let Some(log) = self.ctx.logs.get_mut(&GroupId::META) {
            log.elect(node, 0, now);
            log.append(Some(entry.encode_to_vec().into()), now);
        }
        self.commit(GroupId::META, 2);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrive { from, to, packet } => {
                if let Some(packet) = self.ctx.net.arrive(from, to, packet) {
                    let message = packet.message;
                    self.input(to, Input::Message { from, message });
                }
            }
            Event::Input {
                node,
                generation,
                input,
            } => {
                if self.ctx.machines[node].generation == generation {
                    self.input(node, input);
                }
            }
            Event::Pulse(group) => self.pulse(group),
            Event::Commit { group, term, index } => {
                let log = &self.ctx.logs[&group];
                if let Some(leader) = log.truth.leader
                    && log.truth.term == term
                    && self.ctx.has_quorum(group, leader)
                {
                    self.commit(group, index);
                }
            }
            Event::Client(client) if self.ctx.oracle.jobs.is_on => take_turn(&mut self.ctx, client),
            Event::Client(client) => {
                if self.ctx.now < FAULTS_FOR + LOAD_AFTER || client >= self.clients {
                    self.client_acts(client);
                }
            }
            Event::Voters(group) => self.ctx.pick_voters(group),
            Event::Operator => self.operate(),
            Event::Fault if self.ctx.operator.as_ref().is_some_and(|one| one.bars) => {}
            Event::Fault => self.fault(),
            Event::Undo(undo) => self.undo(undo),
            Event::Heal => self.heal(),
            Event::End => self.settle(),
        }
    }

    pub fn input(&mut self, node: usize, input: Input) {
        if self.ctx.machines[node].paused {
            self.held[node].push(input);
        } else if let Some(process) = &mut self.processes[node] {
            process.handle(&mut self.ctx, input);
        }
    }

    // ---- the logs ----

    fn commit(&mut self, group: GroupId, index: u64) {
        let now = self.ctx.now;
        let Some(log) = self.ctx.logs.get_mut(&group) else {
            return;
        };
        for index in log.committed + 1..=index.min(log.last()) {
            let entry = log.entry(index).clone();
            self.ctx.oracle.committed(group, index, &entry, now);
            if self.ctx.operator.is_some() {
                self.ctx.oracle.note_offers(group, index);
            }
            log.committed = index;
        }
        let (leader, replicas) = (log.truth.leader, log.replicas.clone());
        for node in replicas {
            let most = if leader == Some(node) { 2 } else { 12 };
            let delay = self.ctx.rng.below(most * MS) + self.ctx.machines[node].apply_delay;
            if self.hears_leader(group, node) {
                self.ctx.input(node, delay, Input::Advance(group));
            }
        }
    }

    fn hears_leader(&self, group: GroupId, node: usize) -> bool {
        let leader = self.ctx.logs[&group].truth.leader;
        leader.is_some_and(|leader| {
            leader == node
                || self.ctx.machines[leader].works()
                    && !self.ctx.net.is_cut(leader, node)
                    && !self.ctx.net.bars(leader, node)
        })
    }

    fn pulse(&mut self, group: GroupId) {
        self.ctx.after(PULSE, Event::Pulse(group));
        let truth = self.ctx.logs[&group].truth;
        let leads = truth
            .leader
            .is_some_and(|leader| self.ctx.has_quorum(group, leader));
        // A random transfer would do the work of a leader that must resign.
        let may_transfer = !self.ctx.healed && self.ctx.net.barred.is_none();
        let transfers = may_transfer && self.ctx.rng.percent(1);
        if leads && !transfers {
            let last = self.ctx.logs[&group].last();
            if let Some(log) = self.ctx.logs.get_mut(&group) {
                log.leaderless = None;
            }
            if self.ctx.rng.percent(30) {
                self.commit(group, last);
            }
        } else {
            self.elect(group, transfers);
        }
        self.notify_replicas(group);
    }

    /// After a timeout, elects a node that reaches a quorum. A random prefix of the uncommitted entries survives.
    fn elect(&mut self, group: GroupId, at_once: bool) {
        let now = self.ctx.now;
        let timeout = self.ctx.rng.range(300, 900) * MS;
        let Some(log) = self.ctx.logs.get_mut(&group) else {
            return;
        };
        let (since, timeout) = *log.leaderless.get_or_insert((now, timeout));
        if !at_once && now - since < timeout {
            return;
        }
        let (committed, open) = (log.committed, log.last() - log.committed);
        let kept = self.ctx.rng.below(open + 1);
        let able = self.ctx.electable(group, committed + kept);
        if let Some(node) = self.ctx.rng.pick(&able) {
            self.ctx.elect(group, node, kept);
        }
    }

    /// Notifies the replicas of the leader and the commit index.
    fn notify_replicas(&mut self, group: GroupId) {
        let log = &self.ctx.logs[&group];
        let (truth, committed) = (log.truth, log.committed);
        for node in log.replicas.clone() {
            let log = &self.ctx.logs[&group];
            let (view, applied) = (log.view(node), log.applied.get(&node).copied());
            let Some(applied) = applied.filter(|_| self.ctx.machines[node].running) else {
                continue;
            };
            let hears = self.hears_leader(group, node);
            if hears && view != truth && self.ctx.rng.percent(60) {
                self.set_view(group, node, truth);
            } else if !hears && view.leader.is_some() && self.ctx.rng.percent(4) {
                let leader = None;
                self.set_view(group, node, LeaderView { leader, ..view });
            }
            if hears && applied < committed {
                let delay = self.ctx.machines[node].apply_delay;
                self.ctx.input(node, delay, Input::Advance(group));
            }
        }
    }

    fn set_view(&mut self, group: GroupId, node: usize, view: LeaderView) {
        // A node that is paused learns nothing.
        if self.ctx.machines[node].paused {
            return;
        }
        if let Some(log) = self.ctx.logs.get_mut(&group) {
            log.views.insert(node, view);
        }
        self.ctx.input(node, 0, Input::Status(group));
    }

    // ---- the end ----

    fn settle(&mut self) {
        for (node, process) in self.processes.iter().enumerate() {
            let left = match process {
                Some(process) => process.unfinished(&self.ctx),
                None if self.ctx.machines[node].is_destroyed => continue,
                None => vec!["the process is not running".into()],
            };
            if !left.is_empty() {
                let what = format!("node {node}: {}", left.join("; "));
                return self.ctx.oracle.fail("liveness", what);
            }
        }
        for process in self.processes.iter().flatten() {
            for (group, replica) in &process.replicas {
                let log = &self.ctx.logs[group];
                let (applied, committed) = (replica.applied, log.committed);
                if applied != committed {
                    let what = format!(
                        "group {group} at node {}: {applied} of {committed}",
                        process.idx
                    );
                    return self.ctx.oracle.fail("liveness", what);
                }
                if replica.digest() != self.ctx.oracle.truth_digest(*group) {
                    let what =
                        format!("group {group} at node {} differs from the log", process.idx);
                    return self.ctx.oracle.fail("P6", what);
                }
            }
        }
        self.check_members();
        for (group, log) in self.ctx.logs.iter().filter(|_| self.ctx.operator.is_none()) {
            let (_, voters) = log.voters();
            if voters.joint.is_some() || voters.all != log.goal {
                let what = format!("group {group} has {voters:?}, expected {:?}", log.goal);
                return self.ctx.oracle.fail("voters", what);
            }
        }
        // The simulation never downgrades a node.
        let present = self.ctx.machines.iter().filter(|one| !one.is_destroyed);
        let lowest = present.map(|machine| machine.level).min();
        let level = self.ctx.oracle.meta.feature_level().number();
        if lowest != Some(level) {
            let what = format!("the cluster is at level {level}, but all nodes support {lowest:?}");
            return self.ctx.oracle.fail("feature level", what);
        }
        let messages = std::mem::take(&mut self.ctx.messages);
        self.ctx.oracle.settled(&messages);
        self.ctx.oracle.check_jobs(&self.ctx.job_clients);
    }
}
