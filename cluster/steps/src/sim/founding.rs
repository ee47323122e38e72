//! Runs [`Bootstrap`] with late, lost and repeated messages, crashes between any two writes, and overlapping peer lists.
//! There must never be two founders. If all nodes know each other, they must end in one cluster.

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_types::grant::Grant;
use flotte_cluster_types::id::NodeId;
use flotte_proto::probe_request::Ask;

use super::world::net::MS;
use super::world::rng::Rng;
use crate::membership::{Bootstrap, GrantOrder, Probed, Step};

/// The duration of the phase with message faults and crashes.
const FAULTS_FOR: u64 = 8_000 * MS;
const END: u64 = 20_000 * MS;
const ROUND: u64 = 300 * MS;

#[derive(Debug, Default, Clone)]
struct Disk {
    grant: Option<Grant>,
    attempt: u64,
    cluster: u64,
}

struct Node {
    id: NodeId,
    disk: Disk,
    bootstrap: Option<Bootstrap>,
    /// The configured peers.
    list: Vec<usize>,
    /// Increases with each crash.
    generation: u64,
    round: u64,
}

#[derive(Debug, Clone)]
enum Message {
    Probe(u64),
    Answer(u64, Probed),
    Request(Ask, Grant),
    /// The founder announces the cluster id. Only nodes that gave their grant accept it.
    Member(u64),
}

#[derive(Debug)]
enum Event {
    Arrive(usize, usize, Message),
    /// The wait for the answers of a round has ended.
    Decide(usize, u64, u64),
    Round(usize, u64),
    Start(usize),
}

struct Founding {
    now: u64,
    rng: Rng,
    queue: BTreeMap<(u64, u64), Event>,
    counter: u64,
    nodes: Vec<Node>,
    expect: u32,

    founders: BTreeSet<NodeId>,
}

impl Founding {
    /// With `whole`, each node knows and expects all nodes. Otherwise it expects a majority, so that the sets overlap.
    fn new(seed: u64, whole: bool) -> Founding {
        let mut rng = Rng::new(seed);
        let count = rng.range(2, 6) as usize;
        let expect = match whole {
            true => count as u32,
            false => rng.range(count as u64 / 2 + 1, count as u64 + 1) as u32,
        };
        let nodes = (0..count).map(|node| {
            let others = (0..count).filter(|other| *other != node);
            Node {
                id: NodeId(node as u64 + 1),
                disk: Disk::default(),
                bootstrap: None,
                list: others.filter(|_| whole || rng.percent(60)).collect(),
                generation: 0,
                round: 0,
            }
        });
        let nodes = nodes.collect();
        let mut founding = Founding {
            now: 0,
            rng,
            queue: BTreeMap::new(),
            counter: 0,
            nodes,
            expect,
            founders: BTreeSet::new(),
        };
        for node in 0..count {
            let delay = founding.rng.below(2_000 * MS);
            founding.after(delay, Event::Start(node));
        }
        founding
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.counter += 1;
        self.queue.insert((self.now + delay, self.counter), event);
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        let faulty = self.now < FAULTS_FOR;
        let copies = match self.rng.below(20) {
            0..=2 if faulty => 0,
            3..=4 if faulty => 2,
            _ => 1,
        };
        for _ in 0..copies {
            let most = if faulty && self.rng.percent(15) {
                4_000
            } else {
                120
            };
            let delay = self.rng.below(most * MS);
            self.after(delay, Event::Arrive(from, to, message.clone()));
        }
    }

    /// Runs to the end. Returns the number of founders, or the violation.
    fn run(mut self, whole: bool) -> Result<usize, String> {
        while let Some(((at, _), event)) = self.queue.pop_first() {
            self.now = at;
            if at > END {
                break;
            }
            self.handle(event);
            if self.founders.len() > 1 {
                return Err(format!(
                    "two clusters at {} ms: {:?}",
                    at / MS,
                    self.founders
                ));
            }
        }
        let clusters: BTreeSet<u64> = self.nodes.iter().map(|node| node.disk.cluster).collect();
        if whole && (clusters.len() != 1 || clusters.contains(&0)) {
            return Err(format!("the nodes did not form one cluster: {clusters:?}"));
        }
        Ok(self.founders.len())
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Start(node) => {
                let state = &mut self.nodes[node];
                let (grant, attempt) = (state.disk.grant, state.disk.attempt);
                state.bootstrap = Some(Bootstrap::new(state.id, self.expect, grant, attempt));
                let generation = state.generation;
                self.after(0, Event::Round(node, generation));
            }
            Event::Arrive(from, to, message) => {
                if self.nodes[to].bootstrap.is_some() {
                    self.arrive(from, to, message);
                }
            }
            Event::Round(node, generation) => {
                if self.nodes[node].generation == generation {
                    self.begin_round(node);
                }
            }
            Event::Decide(node, generation, round) => {
                let state = &self.nodes[node];
                if state.generation == generation && state.round == round {
                    self.decide(node);
                }
            }
        }
    }

    fn crash(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        state.bootstrap = None;
        state.generation += 1;
        let delay = self.rng.below(1_500 * MS);
        self.after(delay, Event::Start(node));
    }

    fn may_crash(&mut self, node: usize) -> bool {
        let crashes = self.now < FAULTS_FOR && self.rng.percent(6);
        if crashes {
            self.crash(node);
        }
        crashes
    }

    fn begin_round(&mut self, node: usize) {
        if self.may_crash(node) {
            return;
        }
        let state = &mut self.nodes[node];
        state.round += 1;
        let (generation, round, cluster) = (state.generation, state.round, state.disk.cluster);
        if let Some(bootstrap) = &mut state.bootstrap {
            bootstrap.forget_probes();
        }
        for other in state.list.clone() {
            let message = match self.nodes[node].id.0 == cluster {
                true => Message::Member(cluster),
                false => Message::Probe(round),
            };
            self.send(node, other, message);
        }
        self.after(ROUND, Event::Decide(node, generation, round));
    }

    fn arrive(&mut self, from: usize, to: usize, message: Message) {
        let expect = self.expect;
        let state = &mut self.nodes[to];
        let Some(bootstrap) = &mut state.bootstrap else {
            return;
        };
        match message {
            Message::Probe(round) => {
                let probed = Probed {
                    node: state.id,
                    cluster_id: state.disk.cluster,
                    expect,
                    grant: bootstrap.grant(),
                };
                self.send(to, from, Message::Answer(round, probed));
            }
            Message::Answer(round, probed) => {
                if round == state.round {
                    bootstrap.handle_probed(probed);
                }
            }
            Message::Request(ask, grant) if state.disk.cluster == 0 => {
                let orders = bootstrap.handle_request(ask, grant, expect);
                self.run_orders(to, orders.unwrap_or_default());
            }
            Message::Request(..) => {}
            Message::Member(cluster) => {
                if state.disk.cluster == 0 && bootstrap.has_granted(cluster) {
                    state.disk.cluster = cluster;
                }
            }
        }
    }

    fn decide(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        let Some(bootstrap) = &mut state.bootstrap else {
            return;
        };
        let step = match state.disk.cluster {
            0 => bootstrap.poll(),
            _ => Step::Wait(String::new()),
        };
        let generation = state.generation;
        match step {
            Step::Wait(_) | Step::Conflict(_) => {}
            Step::Join(cluster) => state.disk.cluster = cluster,
            Step::Ask(nodes) => {
                let orders = bootstrap.request_grants(&nodes);
                self.run_orders(node, orders.unwrap_or_default());
            }
            Step::Release(grants) => {
                let orders = bootstrap.release_grants(&grants);
                self.run_orders(node, orders);
            }
            Step::Found(_) => {
                state.disk.cluster = state.id.0;
                self.founders.insert(state.id);
            }
        }
        let delay = self.rng.below(ROUND);
        self.after(delay, Event::Round(node, generation));
    }

    /// The node may crash before any order.
    fn run_orders(&mut self, node: usize, orders: Vec<GrantOrder>) {
        for order in orders {
            if self.may_crash(node) {
                return;
            }
            let (holder, disk) = (self.nodes[node].id, &mut self.nodes[node].disk);
            match order {
                GrantOrder::SaveAttempt(attempt) => disk.attempt = attempt,
                GrantOrder::SaveGrant(grant) => disk.grant = grant,
                GrantOrder::Send(to, ask, attempt) => {
                    let request = Message::Request(ask, Grant { holder, attempt });
                    self.send(node, to.0 as usize - 1, request);
                }
            }
        }
    }
}

#[test]
fn there_are_never_two_clusters() {
    let mut founded = 0;
    for seed in 0..1_500 {
        for whole in [true, false] {
            let outcome = Founding::new(seed, whole).run(whole);
            founded += outcome.unwrap_or_else(|what| panic!("seed {seed}, whole {whole}: {what}"));
        }
    }
    assert!(founded > 1_500, "only {founded} clusters were founded");
}
