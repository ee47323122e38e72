//! What the leader of a session group does besides answering, as steps without IO: it takes clients offline whose nodes are gone, fires what
//! is due, publishes wills, tells former homes what is over, and keeps the routes to the group right. It begins anew with each election and
//! depends on nothing that it saw before.

mod publishing;
mod routing;
mod sweeping;
mod telling;
#[cfg(test)]
mod tests;

use flotte_proto::session_command::Command;
use flotte_proto::{SetGroupRoute, WillKey};

use crate::group::{Applied, Ended, FiredWill, GroupState};
use crate::id::{GroupId, NodeRef};
use crate::meta::Routes;
use publishing::Publishing;
use routing::Routing;
use sweeping::Sweeping;
use telling::{Telling, homes_gone};

/// Commands of one round.
const ROUND_MAX: usize = 1_000;

/// What is to be done. Whoever does it says so by a [`Done`].
#[derive(Debug, Clone, PartialEq)]
pub enum Order {
    /// Propose these to the group: [`Done::Proposed`].
    Propose(Vec<Command>),
    /// Publish a will under its key: [`Done::Sent`] once it is on all its ways. Once it is placed everywhere, propose WillDone; after that, or
    /// where it cannot be published: [`Done::Published`].
    Publish(WillKey, FiredWill),
    /// Have a home end what it holds of a client: [`Done::Told`] once it has, or is no more.
    Tell(Ended),
    /// This node is such a home. Nobody waits for it.
    End(Ended),
    /// Propose these to the meta group: [`Done::Routed`].
    Route(Vec<SetGroupRoute>),
}

/// What became of an [`Order`].
#[derive(Debug, Clone, PartialEq)]
pub enum Done {
    /// The commands are committed, and applied here.
    Proposed,
    Sent(u64),
    Published(u64),
    Told(Ended),
    Routed,
}

/// What a step is decided by.
pub struct View<'a> {
    pub state: &'a GroupState,
    /// State time of the group as it passes.
    pub now_ms: u64,
    /// For how long this node has been Up.
    pub up_ms: u64,
    /// For how long clients could connect to some node.
    pub open_ms: u64,
    /// Whether a start of a node was Up and never is again.
    pub is_gone: &'a dyn Fn(NodeRef) -> bool,
}

/// The duties for one group during one start of this node. Tell it what happened (`handle_*`), then take what is to be done (`poll*`).
#[derive(Debug)]
pub struct Duties {
    group: GroupId,
    me: NodeRef,
    /// After a stop of all nodes one that is not back yet may count as up from before for this long.
    settled_after_ms: u64,
    leads: bool,
    /// There may be clients whose nodes are gone. That comes by elections and changes of members, not with time.
    reconciles: bool,
    /// A round is under way.
    proposes: bool,
    /// This node holds what is over.
    own: Vec<Ended>,
    publishing: Publishing,
    telling: Telling,
    routing: Routing,
    sweeping: Sweeping,
}

impl Duties {
    pub fn new(group: GroupId, me: NodeRef, settled_after_ms: u64) -> Self {
        Duties {
            group,
            me,
            settled_after_ms,
            leads: false,
            reconciles: true,
            proposes: false,
            own: Vec::new(),
            publishing: Publishing::default(),
            telling: Telling::default(),
            routing: Routing::new(group),
            sweeping: Sweeping::default(),
        }
    }

    /// Whether this node leads the group, is Up, and has its lease: else it does nothing for the others.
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

    /// Entries were applied here, whoever leads.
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
            Done::Told(ended) => self.telling.handle_told(ended),
            Done::Routed => self.routing.handle_routed(),
        }
    }

    /// What is to be done now. Call it whenever something happened.
    pub fn poll(&mut self, view: &View<'_>) -> Vec<Order> {
        // A home whose own replica knows waits for nobody.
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
        let wills = self.publishing.poll(self.group, outbox, view.now_ms);
        orders.extend(wills.map(|(key, fired)| Order::Publish(key, fired)));
        orders
    }

    /// What is to be done from time to time: call it ten times a second.
    pub fn poll_tick(&mut self, state: &GroupState, routes: &Routes, now_ms: u64) -> Vec<Order> {
        if !self.leads {
            return Vec::new();
        }
        let due = self.telling.poll(state.untold(), now_ms);
        let mut orders: Vec<Order> = due.into_iter().map(Order::Tell).collect();
        let set = self.routing.poll(state, routes, now_ms);
        orders.extend((!set.is_empty()).then_some(Order::Route(set)));
        orders
    }

    fn round(&mut self, view: &View<'_>) -> Vec<Command> {
        let state = view.state;
        let is_settled = view.up_ms >= self.settled_after_ms;
        let open_ms = if is_settled { view.open_ms } else { 0 };
        let mut commands = state.due(view.now_ms, open_ms, ROUND_MAX);
        commands.extend(self.telling.take_told(state.untold()));
        let expired = self.sweeping.poll(state.sessions(), view.now_ms);
        commands.extend(expired.map(Command::DropExpired));
        if self.reconciles {
            let is_up = |node| !(view.is_gone)(node);
            let orphans = state.orphans(is_up, ROUND_MAX);
            self.reconciles = orphans.len() == ROUND_MAX;
            commands.extend(orphans);
            commands.extend(homes_gone(state, view.is_gone));
        }
        commands
    }
}
