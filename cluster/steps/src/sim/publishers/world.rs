//! Time, the streams of the nodes, and waits.

use std::collections::BTreeMap;

use super::cluster::Cluster;
use super::connection::Connection;
use super::oracle::{Oracle, Violation};
use super::plan::Plan;
use crate::sim::world::rng::Rng;

/// The longest time on a stream that does not stall. A handover takes many of these.
const HOP_MS: u64 = 8;
/// The longest time that a message spends in the queue of the durable subscriber.
const BACKLOG_MS: u64 = 2_000;
/// By this time all is done, also what waits for the leader.
const END_MS: u64 = 50_000;
pub const FOREVER_MS: u64 = u64::MAX / 2;

/// A stream of a node, which keeps its order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    /// To the subscribers' node.
    Link,
    /// Messages for the session group.
    Messages,
    /// Other commands for it.
    Commands,
    Meta,
    /// Calls from other nodes.
    Calls,
}

type Event = Box<dyn FnOnce(&mut World)>;
/// Learns whether its wait has ended in time.
type Then = Box<dyn FnOnce(&mut World, bool)>;

struct Waiter {
    is_over: Box<dyn Fn(&World) -> bool>,
    until_ms: u64,
    then: Then,
}

pub struct World {
    pub rng: Rng,
    pub now_ms: u64,
    pub plan: Plan,
    pub cluster: Cluster,
    /// One for each visit that has its CONNACK.
    pub connections: Vec<Connection>,
    pub oracle: Oracle,
    pub trace: Option<Vec<String>>,
    events: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
    waiters: Vec<Waiter>,
    /// When the last item of each stream arrives. The flag is set for the replies.
    arrivals_ms: BTreeMap<(usize, Way, bool), u64>,
    backlog_ms: u64,
    stalled_until_ms: u64,
}

impl World {
    pub fn new(seed: u64, is_traced: bool) -> Self {
        let mut rng = Rng::new(seed);
        let plan = Plan::draw(&mut rng);
        Self {
            rng,
            now_ms: 1,
            cluster: Cluster::default(),
            connections: Vec::new(),
            oracle: Oracle::default(),
            trace: is_traced.then(|| vec![format!("{plan:?}")]),
            plan,
            events: BTreeMap::new(),
            scheduled: 0,
            waiters: Vec::new(),
            arrivals_ms: BTreeMap::new(),
            backlog_ms: 0,
            stalled_until_ms: 0,
        }
    }

    pub fn run(&mut self) -> Result<(), Violation> {
        self.connect(0);
        // The leader looks at its outbox after each event.
        (1..END_MS / 1_000).for_each(|second| self.later(second * 1_000, |_| ()));
        while let Some(((at_ms, _), event)) = self.events.pop_first() {
            self.now_ms = at_ms;
            event(self);
            while self.serve() || self.wake() {}
            self.lead();
        }
        let is_done = self.connections.len() == self.plan.visits.len()
            && self.connections.iter().all(Connection::is_idle)
            && self.cluster.group.outbox().iter().next().is_none();
        self.oracle.check(&self.plan, is_done)
    }

    pub fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:6} {}", self.now_ms, line()));
        }
    }

    pub fn later(&mut self, ms: u64, event: impl FnOnce(&mut Self) + 'static) {
        self.scheduled += 1;
        self.events
            .insert((self.now_ms + ms, self.scheduled), Box::new(event));
    }

    /// Calls `then` with `true` once the condition holds, or with `false` at the limit.
    pub fn wait(
        &mut self,
        limit_ms: u64,
        is_over: impl Fn(&Self) -> bool + 'static,
        then: impl FnOnce(&mut Self, bool) + 'static,
    ) {
        if limit_ms < FOREVER_MS {
            self.later(limit_ms, |_| ());
        }
        self.waiters.push(Waiter {
            is_over: Box::new(is_over),
            until_ms: self.now_ms + limit_ms,
            then: Box::new(then),
        });
    }

    /// Sends a request on a stream, runs `handle` at the other end, and brings its result back.
    pub fn call<R: 'static>(
        &mut self,
        node: usize,
        way: Way,
        handle: impl FnOnce(&mut Self) -> R + 'static,
        then: impl FnOnce(&mut Self, R) + 'static,
    ) {
        self.send(node, way, move |world| {
            let reply = handle(world);
            world.reply(node, way, |world| then(world, reply));
        });
    }

    pub fn send(&mut self, node: usize, way: Way, event: impl FnOnce(&mut Self) + 'static) {
        let ms = self.delay_ms(node, way, false);
        self.later(ms, event);
    }

    pub fn reply(&mut self, node: usize, way: Way, event: impl FnOnce(&mut Self) + 'static) {
        let ms = self.delay_ms(node, way, true);
        self.later(ms, event);
    }

    /// Runs `event` when the durable subscriber has read its queue up to here.
    pub fn dequeue(&mut self, event: impl FnOnce(&mut Self) + 'static) {
        let ms_max = if self.rng.percent(20) {
            BACKLOG_MS
        } else {
            HOP_MS
        };
        self.backlog_ms = self.backlog_ms.max(self.now_ms + self.rng.range(1, ms_max));
        self.later(self.backlog_ms - self.now_ms, event);
    }

    /// Begins the stall, if it belongs to this visit.
    pub fn begin_visit(&mut self, visit: usize) {
        if let Some(stall) = self.plan.stall.filter(|stall| stall.visit == visit) {
            let after_ms = self.rng.below(3 * HOP_MS);
            self.later(after_ms, move |world| {
                world.note(|| "the stall begins".into());
                world.stalled_until_ms = world.now_ms + stall.ms;
            });
        }
    }

    fn delay_ms(&mut self, node: usize, way: Way, is_reply: bool) -> u64 {
        let is_stalled = self.plan.stall.is_some_and(|stall| {
            self.plan.visits[stall.visit].node == node && stall.way.is_none_or(|one| one == way)
        });
        let from_ms = self
            .now_ms
            .max(if is_stalled { self.stalled_until_ms } else { 0 });
        let last_ms = self.arrivals_ms.entry((node, way, is_reply)).or_default();
        *last_ms = (*last_ms).max(from_ms + self.rng.range(1, HOP_MS));
        *last_ms - self.now_ms
    }

    /// Ends the oldest wait that is over. Returns whether there was one.
    fn wake(&mut self) -> bool {
        let is_due = |one: &Waiter| (one.is_over)(self) || one.until_ms <= self.now_ms;
        let Some(at) = self.waiters.iter().position(is_due) else {
            return false;
        };
        let waiter = self.waiters.remove(at);
        let is_in_time = (waiter.is_over)(self);
        (waiter.then)(self, is_in_time);
        true
    }
}
