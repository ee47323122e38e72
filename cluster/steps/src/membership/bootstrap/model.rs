//! Checks that no interleaving of three bootstrapping nodes yields two founders. Messages may be delayed, duplicated, reordered
//! or lost, and nodes may crash between any two steps.
//!
//! Each step rebuilds the node from its disk, as after a crash. A sent message may arrive at any later time, any number of times.
//! A probe may return any grant that the node ever gave to the asker, or a grant to any other holder. Nodes never join a cluster,
//! because joining would only remove behaviours.

use std::collections::{BTreeMap, HashMap, HashSet};

use flotte_cluster_types::id::NodeId;

use super::{Bootstrap, Grant, Probed, Step};

const NODES: usize = 3;
/// Maximum number of attempts tracked per node.
const ATTEMPTS: usize = 4;

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Disk {
    attempt: u8,
    /// Holder and attempt.
    grant: Option<(u8, u8)>,
    founded: bool,
}

/// A bit for each (from, to, attempt).
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Sent(u64);

impl Sent {
    fn bit(from: usize, to: usize, attempt: usize) -> u64 {
        1 << ((from * NODES + to) * ATTEMPTS + attempt)
    }
    fn add(&mut self, from: usize, to: usize, attempt: usize) {
        self.0 |= Self::bit(from, to, attempt);
    }
    /// The bits of one sender.
    fn of(self, from: usize) -> u64 {
        let all = (1 << (NODES * ATTEMPTS)) - 1;
        self.0 >> (from * NODES * ATTEMPTS) & all
    }
    fn has(self, from: usize, to: usize, attempt: usize) -> bool {
        self.0 & Self::bit(from, to, attempt) != 0
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    disks: [Disk; NODES],
    asks: Sent,
    releases: Sent,
    /// All grants ever given, indexed by (holder, giver, attempt).
    given: Sent,
}

/// Whether attempts are numbered or all use the number 0.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempts {
    Numbered,
    AllAlike,
}

/// Caches a node's possible steps by all their inputs: the node, its disk, and the grants it ever received.
type Decided = HashMap<(usize, Disk, u64), Vec<Step>>;

#[derive(Clone, Copy)]
struct Model {
    expect: u32,
    attempts: Attempts,
    attempts_max: usize,
}

fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

fn grant_of(holder: u8, attempt: u8) -> Grant {
    Grant {
        holder: id(usize::from(holder)),
        attempt: u64::from(attempt),
    }
}

fn packed(grant: Grant) -> (u8, u8) {
    (grant.holder.0 as u8 - 1, grant.attempt as u8)
}

impl State {
    fn start(&self, node: usize, expect: u32) -> Bootstrap {
        let disk = &self.disks[node];
        let grant = disk
            .grant
            .map(|(holder, attempt)| grant_of(holder, attempt));
        Bootstrap::new(id(node), expect, grant, u64::from(disk.attempt))
    }

    fn founders(&self) -> usize {
        self.disks.iter().filter(|disk| disk.founded).count()
    }

    /// Asks `to` for its grant and persists the result. Returns `false` if `to` refuses.
    fn ask(&mut self, from: usize, to: usize, attempt: usize, expect: u32) -> bool {
        let asked = grant_of(from as u8, attempt as u8);
        let mut node = self.start(to, expect);
        let is_given = node.handle_ask(asked, expect).is_ok();
        if is_given {
            self.disks[to].grant = node.grant().map(packed);
            self.given.add(from, to, attempt);
        }
        is_given
    }
}

impl Model {
    /// Explores all reachable states. Returns their number, and the first state with two founders.
    fn explore(self) -> (usize, Option<State>) {
        let mut seen: HashSet<State, foldhash::fast::RandomState> = HashSet::default();
        let mut decided = Decided::default();
        let mut open = vec![State::default()];
        while let Some(state) = open.pop() {
            if state.founders() > 1 {
                return (seen.len(), Some(state));
            }
            if seen.insert(state) {
                self.deliver(&state, &mut open);
                for node in (0..NODES).filter(|node| !state.disks[*node].founded) {
                    let known = (node, state.disks[node], state.given.of(node));
                    let steps = decided
                        .entry(known)
                        .or_insert_with(|| self.decisions(&state, node));
                    for step in steps {
                        self.step(&state, node, step, &mut open);
                    }
                }
            }
        }
        (seen.len(), None)
    }

    /// Adds a successor state for each message that may arrive.
    fn deliver(self, state: &State, open: &mut Vec<State>) {
        for from in 0..NODES {
            for to in 0..NODES {
                for attempt in 0..self.attempts_max {
                    let mut next = *state;
                    if state.asks.has(from, to, attempt) && next.ask(from, to, attempt, self.expect)
                    {
                        open.push(next);
                    }
                    if state.releases.has(from, to, attempt) {
                        let mut next = *state;
                        let mut node = state.start(to, self.expect);
                        node.handle_release(grant_of(from as u8, attempt as u8));
                        next.disks[to].grant = node.grant().map(packed);
                        open.push(next);
                    }
                }
            }
        }
    }

    /// Returns every step that a node may choose, over all possible answers to its probes.
    fn decisions(self, state: &State, node: usize) -> Vec<Step> {
        let [one, other] = match node {
            0 => [1, 2],
            1 => [0, 2],
            _ => [0, 1],
        };
        let others = self.answers(state, node, other);
        let mut steps = Vec::new();
        for first in self.answers(state, node, one) {
            for second in &others {
                let mut bootstrap = state.start(node, self.expect);
                for probed in [&first, second].into_iter().flatten() {
                    bootstrap.handle_probed(probed.clone());
                }
                let step = match bootstrap.poll() {
                    // Safety must not depend on which node starts, so here any node may start.
                    Step::Wait(_) => Step::Ask((0..NODES).map(id).collect()),
                    step => step,
                };
                if !steps.contains(&step) {
                    steps.push(step);
                }
            }
        }
        steps
    }

    /// The possible answers of `asked`. `None` means no answer.
    fn answers(self, state: &State, asker: usize, asked: usize) -> Vec<Option<Probed>> {
        let probed = |grant| {
            Some(Probed {
                node: id(asked),
                cluster_id: 0,
                expect: self.expect,
                grant,
            })
        };
        let rivals = (0..NODES).filter(|rival| *rival != asker);
        let rivals = rivals.map(|rival| grant_of(rival as u8, 0));
        let own = (0..self.attempts_max).filter(|k| state.given.has(asker, asked, *k));
        let own = own.map(|k| grant_of(asker as u8, k as u8));
        let mut all = vec![None, probed(None)];
        all.extend(rivals.chain(own).map(|grant| probed(Some(grant))));
        all
    }

    fn step(self, state: &State, node: usize, step: &Step, open: &mut Vec<State>) {
        match step {
            Step::Wait(_) | Step::Conflict(_) | Step::Join(_) => {}
            Step::Found(_) => {
                let mut next = *state;
                next.disks[node].founded = true;
                open.push(next);
            }
            Step::Ask(nodes) => {
                let nodes = nodes.iter().map(|node| node.0 as usize - 1).collect();
                self.ask(nodes, state, node, open);
            }
            Step::Release(grants) => self.give_back(state, node, grants, open),
        }
    }

    /// A node takes its own grant first. If a rival holds that grant, the node asks no others.
    fn ask(self, mut nodes: Vec<usize>, state: &State, node: usize, open: &mut Vec<State>) {
        let attempt = usize::from(state.disks[node].attempt);
        let mut next = *state;
        if let Some(own) = nodes.iter().position(|asked| *asked == node) {
            if !next.ask(node, node, attempt, self.expect) {
                return;
            }
            nodes.swap_remove(own);
        }
        for to in nodes {
            next.asks.add(node, to, attempt);
        }
        open.push(next);
    }

    fn give_back(
        self,
        state: &State,
        node: usize,
        grants: &BTreeMap<NodeId, u64>,
        open: &mut Vec<State>,
    ) {
        let mut bootstrap = state.start(node, self.expect);
        bootstrap.handle_giving_back(grants);
        let mut next = *state;
        if self.attempts == Attempts::Numbered {
            let attempt = bootstrap.asks_for().attempt as usize;
            if attempt >= self.attempts_max {
                return;
            }
            next.disks[node].attempt = attempt as u8;
        }
        // The node may also crash before it persists its own grant.
        open.push(next);
        next.disks[node].grant = bootstrap.grant().map(packed);
        for (to, attempt) in grants {
            let to = to.0 as usize - 1;
            if to != node {
                next.releases.add(node, to, *attempt as usize);
            }
        }
        open.push(next);
    }
}

#[test]
fn no_interleaving_makes_two_founders() {
    // With 2, the expected sets differ but overlap. With 3, all nodes expect each other.
    for expect in [2, 3] {
        let model = Model {
            expect,
            attempts: Attempts::Numbered,
            attempts_max: 2,
        };
        let start = std::time::Instant::now();
        let (states, bad) = model.explore();
        eprintln!("expect {expect}: {states} states in {:?}", start.elapsed());
        assert!(bad.is_none());
        assert!(states > 1_000, "only {states} states were reached");
    }
}

/// Shows that attempt numbers are needed, and that the search can find a violation.
#[test]
fn without_numbers_a_late_release_makes_two_founders() {
    let model = Model {
        expect: 2,
        attempts: Attempts::AllAlike,
        attempts_max: 1,
    };
    assert!(model.explore().1.is_some());
}
