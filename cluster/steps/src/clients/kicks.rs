//! A kick orders a node to end a client's connection or session. Kicks use the control stream, or lease answers if that stream is
//! cut. A kick is retried until the node answers or is gone.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use flotte_cluster_state::group::Ended;
use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_proto::{Kick, Lease, RenewRequest};

const RETRY: Duration = Duration::from_millis(100);
/// After this timeout, the kick is also relayed through lease answers.
pub const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of kicks that wait to be relayed.
const RELAYED_MAX: usize = 256;

/// The result of a kick.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The node has executed the kick. It has proposed a Close, which reports how the connection ended.
    Ended,
    /// The target node is gone, or the local incarnation has ended.
    Gone,
}

/// An action for the runtime.
#[derive(Debug, PartialEq)]
pub enum Order<T> {
    /// Execute the kick on this node, then report [`Kicks::handle_done`].
    Execute(Kick),
    /// Call the target node, then report [`Kicks::handle_done`] or [`Kicks::handle_unanswered`].
    Send(Kick),
    /// Report [`Kicks::handle_retry`] after the delay.
    Retry(Duration, Kick),
    Notify(T, Answer),
}

/// The kicks of one incarnation. `T` identifies a waiter. Take the orders after every `handle_*`.
pub struct Kicks<T> {
    me: NodeRef,
    /// The unfinished kicks. Bounded by the clients that are being displaced.
    pending: HashMap<Kick, Pending<T>>,
    /// Kicks for nodes that this node cannot reach.
    relayed: Vec<Kick>,
    /// Kicks from lease answers that this node has executed. The next renewal reports them.
    executed: Vec<Kick>,
    pub orders: Vec<Order<T>>,
}

/// The waiters of a kick. `None` stands for a node that sent the kick through the meta leader.
type Pending<T> = Vec<Option<T>>;

impl<T> Kicks<T> {
    pub fn new(me: NodeRef) -> Self {
        Kicks {
            me,
            pending: HashMap::new(),
            relayed: Vec::new(),
            executed: Vec::new(),
            orders: Vec::new(),
        }
    }

    /// Starts a kick, or joins the same kick in flight.
    pub fn handle_kick(&mut self, kick: Kick, waiter: T, meta: &MetaState) {
        let waiters = self.pending.entry(kick.clone()).or_default();
        waiters.push(Some(waiter));
        if waiters.len() == 1 {
            self.handle_retry(kick, meta);
        }
    }

    pub fn handle_retry(&mut self, kick: Kick, meta: &MetaState) {
        if target(&kick) == self.me {
            self.orders.push(Order::Execute(kick));
        } else if meta.is_gone(target(&kick)) {
            self.finish(&kick, Answer::Gone);
        } else if self.pending.contains_key(&kick) {
            self.orders.push(Order::Send(kick));
        }
    }

    pub fn handle_done(&mut self, kick: &Kick) {
        self.finish(kick, Answer::Ended);
    }

    pub fn handle_unanswered(&mut self, kick: Kick) {
        // A lease answer may have confirmed the kick during the call.
        if self.pending.contains_key(&kick) {
            if self.relayed.len() < RELAYED_MAX && !self.relayed.contains(&kick) {
                self.relayed.push(kick.clone());
            }
            self.orders.push(Order::Retry(RETRY, kick));
        }
    }

    /// Adds the requested kicks and the executed kicks to a renewal.
    pub fn attach_to(&mut self, request: &mut RenewRequest) {
        request.kicks = self.relayed.clone();
        request.kicked = std::mem::take(&mut self.executed);
    }

    /// Handles a lease answer. It lists the kicks for this node, and the kicks that other nodes have executed.
    pub fn handle_lease(&mut self, lease: Lease) {
        lease.kicked.iter().for_each(|kick| self.handle_done(kick));
        for kick in lease.kicks {
            // The answers repeat a kick until it is reported, so a kick that is being executed can be skipped.
            if let Entry::Vacant(entry) = self.pending.entry(kick.clone()) {
                entry.insert(vec![None]);
                self.orders.push(Order::Execute(kick));
            }
        }
    }

    fn finish(&mut self, kick: &Kick, answer: Answer) {
        self.relayed.retain(|relayed| relayed != kick);
        for waiter in self.pending.remove(kick).unwrap_or_default() {
            match waiter {
                Some(waiter) => self.orders.push(Order::Notify(waiter, answer)),
                None if self.executed.len() < RELAYED_MAX => self.executed.push(kick.clone()),
                None => {}
            }
        }
    }
}

/// The incarnation that must execute a kick.
pub fn target(kick: &Kick) -> NodeRef {
    NodeRef::new(kick.node_id, kick.incarnation)
}

/// The kick that ends a session at its previous home.
pub fn end_session(group: GroupId, ended: &Ended) -> Kick {
    Kick {
        group: group.0,
        client: ended.client.clone(),
        epoch: ended.epoch,
        node_id: ended.home.node.0,
        incarnation: ended.home.incarnation,
        session: true,
    }
}

#[cfg(test)]
impl<T> Kicks<T> {
    pub fn unfinished(&self) -> usize {
        self.pending.len() + self.relayed.len()
    }
}
