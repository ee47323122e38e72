//! The background work of a session group's leader, as a pure core without IO. The leader takes the clients of gone nodes
//! offline, fires timers, publishes the outbox, notifies previous homes of ended sessions, and maintains the routes to the group. The
//! work restarts after each election and needs no memory of earlier events.

mod expiry;
mod home_kicks;
pub mod lanes;
mod outbox;
pub mod presence;
mod routes;
pub mod shares;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::sync::Arc;

use expiry::ExpirySweep;
use flotte_cluster_state::group::{Applied, Ended, GroupState, OrphanSearch, OutboxEntry};
use flotte_cluster_state::meta::{DeviceGroups, Routes};
use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_proto::session_command::Command;
use flotte_proto::{OutboxKey, SetGroupRoute};
use home_kicks::{HomeKicks, homes_gone};
use outbox::OutboxPublisher;
use routes::RouteSync;

/// The maximum number of timer commands in one round, and also of Offline commands.
const ROUND_MAX: usize = 1_000;

/// An action for the runtime, which reports completion with a [`Done`].
#[derive(Debug, Clone, PartialEq)]
#[allow(
    clippy::large_enum_variant,
    reason = "an order is run at once and never stored"
)]
pub enum Order {
    /// Propose these commands to the group, then report [`Done::Proposed`].
    Propose(Vec<Command>),
    /// Publish a message under its key, and report [`Done::Sent`] once it is routed. Propose OutboxDone once it is enqueued everywhere.
    /// Report [`Done::Published`] after that, or if publishing fails.
    Publish(OutboxKey, OutboxEntry),
    /// Ask a previous home to end a client's session. Report [`Done::Notified`] once the home has answered or is gone.
    Notify(Ended),
    /// End a client's session on this node, its previous home. Needs no report.
    End(Ended),
    /// Propose these routes to the meta group, then report [`Done::Routed`].
    Route(Vec<SetGroupRoute>),
}

/// The completion of an [`Order`].
#[derive(Debug, Clone, PartialEq)]
pub enum Done {
    /// The proposed commands are committed and applied locally.
    Proposed,
    Sent(u64),
    Published(u64),
    Notified(Ended),
    Routed,
}

/// The inputs of one step.
pub struct View<'a> {
    pub state: &'a GroupState,
    /// The current state time of the group.
    pub now_ms: u64,
    /// For how long this node has been Up.
    pub up_ms: u64,
    /// For how long at least one node has been accepting clients.
    pub open_ms: u64,
    /// Tells whether an incarnation has ended permanently.
    pub is_gone: &'a dyn Fn(NodeRef) -> bool,
    /// The meta index at which the connections of a gone incarnation ended, or 0 if it is unknown.
    pub ended_index: &'a dyn Fn(NodeRef) -> u64,
    /// The same moment in the state time of the meta group, for wills on device topics. `None` while it is being found out.
    pub ended_ms: &'a dyn Fn(NodeRef) -> Option<u64>,
}

/// The leader duties for one group during one incarnation. Pass events to `handle_*`, then fetch orders with `poll*`.
#[derive(Debug)]
pub struct Duties {
    group: GroupId,
    me: NodeRef,
    /// After a restart of all nodes, a node that has not returned may still be recorded as Up for this long.
    settled_after_ms: u64,
    leads: bool,
    /// A search for clients of gone nodes is needed. Events such as elections and membership changes set this, no timer does.
    reconciles: bool,
    search: OrphanSearch,
    /// A round of proposals is in flight.
    proposes: bool,
    /// Ended sessions that this node still holds.
    own: Vec<Ended>,
    publishing: OutboxPublisher,
    home_kicks: HomeKicks,
    routing: RouteSync,
    sweeping: ExpirySweep,
}

impl Duties {
    pub fn new(group: GroupId, me: NodeRef, settled_after_ms: u64) -> Self {
        Duties {
            group,
            me,
            settled_after_ms,
            leads: false,
            reconciles: true,
            search: OrphanSearch::default(),
            proposes: false,
            own: Vec::new(),
            publishing: OutboxPublisher::default(),
            home_kicks: HomeKicks::default(),
            routing: RouteSync::new(group),
            sweeping: ExpirySweep::default(),
        }
    }

    /// `leads` means that this node leads the group, is Up and holds its lease. Otherwise it only ends its own sessions.
    pub fn handle_leadership(&mut self, leads: bool) {
        if leads && !self.leads {
            self.reconciles = true;
            self.routing.begin();
        }
        self.leads = leads;
    }

    /// A node came up, or is gone.
    pub fn handle_members(&mut self) {
        self.reconciles = true;
    }

    /// Takes the active patterns of device topics. The filters that they lead to this group need no routes.
    pub fn handle_device_topics(&mut self, active: &Arc<DeviceGroups>) {
        self.routing.devices = Arc::clone(active);
    }

    /// Handles entries that the local replica has applied, on leaders and followers alike.
    pub fn handle_applied(&mut self, applied: Applied, is_gone: impl Fn(NodeRef) -> bool) {
        // An Open may be committed long after its node went Down: nothing else would ever take that client offline.
        self.reconciles |= applied.openers.into_iter().any(is_gone);
        let own = applied.ended.into_iter();
        self.own.extend(own.filter(|ended| ended.home == self.me));
        if self.leads {
            self.routing.handle_unwanted(applied.unwanted);
        }
    }

    pub fn handle_done(&mut self, done: Done) {
        match done {
            Done::Proposed => self.proposes = false,
            Done::Sent(key) => self.publishing.handle_sent(key),
            Done::Published(key) => self.publishing.handle_published(key),
            Done::Notified(ended) => self.home_kicks.handle_notified(ended),
            Done::Routed => self.routing.handle_routed(),
        }
    }

    /// Returns the orders that are due. Call it after every event.
    pub fn poll(&mut self, view: &View<'_>) -> Vec<Order> {
        // A home that learns of the end from its own replica does not wait for the leader.
        let own = std::mem::take(&mut self.own).into_iter();
        let mut orders: Vec<Order> = own.map(Order::End).collect();
        if !self.leads {
            return orders;
        }
        if !self.proposes {
            let commands = self.round(view);
            if !commands.is_empty() {
                self.proposes = true;
                orders.push(Order::Propose(commands));
            }
        }
        let outbox = view.state.outbox();
        let due = self.publishing.poll(self.group, outbox, view.now_ms);
        orders.extend(due.map(|(key, entry)| Order::Publish(key, entry)));
        orders
    }

    /// Tells whether work is under way that takes one step for each tick.
    pub fn is_busy(&self, state: &GroupState) -> bool {
        let has_steps = self.reconciles || self.routing.is_busy() || self.sweeping.is_busy();
        has_steps || !state.pending_kicks().is_empty()
    }

    /// Returns the periodic orders. Call it ten times a second while the leader [is busy](Self::is_busy), and otherwise now and then.
    pub fn poll_tick(&mut self, state: &GroupState, routes: &Routes, now_ms: u64) -> Vec<Order> {
        if !self.leads {
            return Vec::new();
        }
        let due = self.home_kicks.poll(state.pending_kicks(), now_ms);
        let mut orders: Vec<Order> = due.into_iter().map(Order::Notify).collect();
        let set = self.routing.poll(state, routes, now_ms);
        orders.extend((!set.is_empty()).then_some(Order::Route(set)));
        orders
    }

    fn round(&mut self, view: &View<'_>) -> Vec<Command> {
        let state = view.state;
        let is_settled = view.up_ms >= self.settled_after_ms;
        let open_ms = if is_settled { view.open_ms } else { 0 };
        let mut commands = state.due(view.now_ms, open_ms, ROUND_MAX);
        commands.extend(self.home_kicks.take_notified(state.pending_kicks()));
        let expired = self.sweeping.poll(state.sessions(), view.now_ms);
        // Any entry removes the retained messages that have expired.
        let end = state
            .retained()
            .next_end_ms()
            .filter(|end| *end <= view.now_ms);
        let expired = expired.or(end.map(|_| Default::default()));
        commands.extend(expired.map(Command::DropExpired));
        if self.reconciles {
            // The clients of a node wait until its end has a date.
            let waits = Cell::new(false);
            let is_up = |node| {
                let is_gone = (view.is_gone)(node);
                let is_undated = is_gone && (view.ended_ms)(node).is_none();
                waits.set(waits.get() || is_undated);
                !is_gone || is_undated
            };
            let mut orphans = state.orphans(is_up, ROUND_MAX, &mut self.search);
            for command in &mut orphans {
                if let Command::Offline(offline) = command {
                    let home = state.client(&offline.client).and_then(|client| client.home);
                    offline.ended_index = home.map_or(0, view.ended_index);
                    offline.ended_ms = home.and_then(view.ended_ms).unwrap_or(view.now_ms);
                }
            }
            self.reconciles = self.search.has_more() || waits.get();
            commands.extend(orphans);
            commands.extend(homes_gone(state, view.is_gone));
        }
        commands
    }
}
