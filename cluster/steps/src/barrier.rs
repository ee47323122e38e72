//! Waits until all relevant nodes have applied a route. After that, every publish that any node accepts sees the subscription.
//! Pure: `handle_*` are inputs, `poll_*` are outputs.
//!
//! A node is relevant if the local replica shows it Up at the awaited index and it has not gone Down since. The fast path queries
//! each node over its link, once per batch. The slow path uses the lowest applied index from lease replies.
//!
//! In a large cluster, one node *gathers* the answers for all others, so the queries do not grow with the square of the nodes. The
//! index chooses that node. If it fails, each node queries all others itself.

use std::collections::BTreeMap;
use std::time::Duration;

use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::NodeRef;
use flotte_cluster_types::level::FeatureLevel;

/// Longest election timeout of the meta group, in ms.
const META_ELECTION_MS_MAX: u64 = 600;
/// How long a node may take to apply an index before the request is retried.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed request.
pub const RETRY: Duration = Duration::from_millis(50);
/// How long the gathering node may take.
pub const GATHER_TIMEOUT: Duration = Duration::from_millis(500);
/// The barrier is shared from this many Up nodes on. In a smaller cluster, the second round trip would cost more than it saves.
const SHARED_FROM: usize = 6;
/// One node gathers for this many consecutive indexes. Then the next one does, so that all nodes share the work.
const GATHERED_INDEXES: u64 = 128;

/// The pending waits of one node. `T` is the ticket used to notify a waiter.
#[derive(Debug)]
pub struct Barrier<T> {
    me: NodeRef,
    /// The known applied index of every other node that is Up.
    nodes: BTreeMap<NodeRef, Peer>,
    /// Meta index up to which `nodes` holds every node that is Up.
    members_index: u64,
    /// Every node that was Up at the time of a lease reply had applied this index.
    lowest: u64,
    /// Keyed by index and a counter, which separates waiters for the same index.
    waiters: BTreeMap<(u64, u64), T>,
    next_number: u64,
    /// The nodes that take turns to gather. Empty unless the barrier is shared.
    gatherers: Vec<NodeRef>,
    shared_from: usize,
    turn_indexes: u64,
    /// The request to a gathering node that is in flight.
    delegated: Option<(NodeRef, u64)>,
    /// This node queries all others itself while an index up to this one is awaited.
    direct: u64,
}

#[derive(Debug, Default, Clone, Copy)]
struct Peer {
    applied: u64,
    /// The index asked for by the query in flight.
    asked: Option<u64>,
}

impl<T> Barrier<T> {
    /// Creates a barrier with no other nodes.
    pub fn new(me: NodeRef) -> Self {
        Barrier {
            me,
            nodes: BTreeMap::new(),
            members_index: 0,
            lowest: 0,
            waiters: BTreeMap::new(),
            next_number: 0,
            gatherers: Vec::new(),
            shared_from: SHARED_FROM,
            turn_indexes: GATHERED_INDEXES,
            delegated: None,
            direct: 0,
        }
    }

    /// Lets the few nodes and entries of a simulation share the barrier.
    #[cfg(test)]
    pub fn shared_from(mut self, nodes: usize) -> Self {
        (self.shared_from, self.turn_indexes) = (nodes, 4);
        self
    }

    /// Tells whether one node gathers for all.
    fn is_shared(&self) -> bool {
        !self.gatherers.is_empty()
    }

    /// Reads the members from the local replica.
    pub fn handle_meta(&mut self, meta: &MetaState) {
        let up = meta.up_members().map(|(up, one)| (up, one.since_index));
        let up: Vec<_> = up.collect();
        self.handle_members(&up, meta.index());
        self.gatherers.clear();
        if up.len() >= self.shared_from && meta.feature_level() >= FeatureLevel::SHARED_REQUESTS {
            self.gatherers.extend(up.iter().map(|(node, _)| *node));
        }
    }

    /// Sets the nodes that are Up in the local replica at `index`, each with the index of its Up entry.
    fn handle_members(&mut self, up: &[(NodeRef, u64)], index: u64) {
        self.members_index = index;
        self.nodes
            .retain(|node, _| up.iter().any(|(other, _)| other == node));
        for (node, since_index) in up.iter().filter(|(node, _)| *node != self.me) {
            let peer = self.nodes.entry(*node).or_default();
            // A node opens its listeners only after applying its Up entry, so all earlier entries count as applied.
            peer.applied = peer.applied.max(*since_index);
        }
    }

    /// Adds a waiter for an index that this node has already applied.
    pub fn handle_wait(&mut self, index: u64, ticket: T) {
        self.next_number += 1;
        self.waiters.insert((index, self.next_number), ticket);
    }

    /// Adds a waiter for another node, like [`Self::handle_wait`]. It is never passed on, so requests cannot go in a circle.
    pub fn handle_gather(&mut self, index: u64, ticket: T) {
        self.direct = self.direct.max(index);
        self.handle_wait(index, ticket);
    }

    /// The gathering node answered that all nodes meet the condition for this index. `None` if the request failed.
    pub fn handle_gathered(&mut self, answer: Option<u64>) {
        let Some((_, asked)) = self.delegated.take() else {
            return;
        };
        match answer {
            Some(index) if index >= asked => self.handle_lowest(index),
            Some(_) | None => self.direct = self.direct.max(asked),
        }
    }

    /// A node answered that it has applied an index.
    pub fn handle_applied(&mut self, node: NodeRef, index: u64) {
        if let Some(peer) = self.nodes.get_mut(&node) {
            peer.applied = peer.applied.max(index);
            peer.asked = None;
        }
    }

    /// Records that a query got no reply, so it can be retried.
    pub fn handle_unanswered(&mut self, node: NodeRef) {
        if let Some(peer) = self.nodes.get_mut(&node) {
            peer.asked = None;
        }
    }

    /// Records the index from a lease reply: every node that is Up has applied at least this index.
    pub fn handle_lowest(&mut self, index: u64) {
        self.lowest = self.lowest.max(index);
    }

    /// Returns the node that must gather the answers for an index. Call it after [`Self::poll_passed`] and before
    /// [`Self::poll_asks`]. At most one such request is in flight.
    pub fn poll_gatherer(&mut self) -> Option<(NodeRef, u64)> {
        let (&(highest, _), _) = self.waiters.last_key_value()?;
        if self.asks_directly() {
            return None;
        }
        if let Some((gatherer, _)) = self.delegated {
            if !self.nodes.contains_key(&gatherer) {
                self.direct = highest;
            }
            return None;
        }
        let turn = highest / self.turn_indexes % self.gatherers.len() as u64;
        let gatherer = self.gatherers[turn as usize];
        if self.nodes.contains_key(&gatherer) {
            self.delegated = Some((gatherer, highest));
        } else {
            self.direct = highest;
        }
        self.delegated
    }

    fn asks_directly(&self) -> bool {
        let first = self.waiters.first_key_value();
        !self.is_shared() || first.is_some_and(|((index, _), _)| *index <= self.direct)
    }

    /// Returns the queries to send now, for the highest awaited index. At most one query per node is in flight.
    pub fn poll_asks(&mut self) -> Vec<(NodeRef, u64)> {
        let Some(highest) = self.waiters.last_key_value().map(|((index, _), _)| *index) else {
            return Vec::new();
        };
        let mut asks = Vec::new();
        if !self.asks_directly() {
            return asks;
        }
        for (node, peer) in &mut self.nodes {
            if peer.applied < highest && peer.asked.is_none() && self.lowest < highest {
                peer.asked = Some(highest);
                asks.push((*node, highest));
            }
        }
        asks
    }

    /// Removes and returns the waiters that have passed the barrier, in index order.
    pub fn poll_passed(&mut self) -> Vec<T> {
        let slowest = self
            .nodes
            .values()
            .map(|peer| peer.applied)
            .min()
            .unwrap_or(u64::MAX)
            // Another node may have come Up after the index at which the members were read.
            .min(self.members_index);
        let through = slowest.max(self.lowest);
        let Some(beyond) = through.checked_add(1) else {
            return std::mem::take(&mut self.waiters).into_values().collect();
        };
        let rest = self.waiters.split_off(&(beyond, 0));
        std::mem::replace(&mut self.waiters, rest)
            .into_values()
            .collect()
    }

    /// The nodes that block the first waiter, with their applied indexes. For diagnostics.
    #[cfg(test)]
    pub fn laggards(&self) -> Vec<(NodeRef, u64)> {
        let Some(((index, _), _)) = self.waiters.first_key_value() else {
            return Vec::new();
        };
        self.nodes
            .iter()
            .filter(|(_, p)| p.applied < *index)
            .map(|(node, p)| (*node, p.applied))
            .collect()
    }

    #[cfg(test)]
    pub fn waiting(&self) -> usize {
        self.waiters.len()
    }
}

/// The longest time that a barrier takes with the given T.
pub fn barrier_max(node_down_after: Duration) -> Duration {
    node_down_after * 2 + Duration::from_millis(META_ELECTION_MS_MAX * 2)
}

#[cfg(test)]
mod tests {
    use flotte_cluster_types::id::NodeId;

    use super::*;

    fn node(id: u64) -> NodeRef {
        NodeRef {
            node: NodeId(id),
            incarnation: 1,
        }
    }

    fn barrier() -> Barrier<&'static str> {
        let mut barrier = Barrier::new(node(1));
        barrier.handle_members(&[(node(1), 1), (node(2), 2), (node(3), 3)], 100);
        barrier
    }

    #[test]
    fn a_lone_node_waits_for_nobody() {
        let mut barrier = Barrier::new(node(1));
        barrier.handle_members(&[(node(1), 1)], 9);
        barrier.handle_wait(9, "w");
        assert!(barrier.poll_asks().is_empty());
        assert_eq!(barrier.poll_passed(), ["w"]);
    }

    #[test]
    fn the_barrier_passes_when_all_other_nodes_have_applied() {
        let mut barrier = barrier();
        barrier.handle_wait(9, "w");
        assert_eq!(barrier.poll_asks(), [(node(2), 9), (node(3), 9)]);
        assert!(barrier.poll_asks().is_empty(), "one question at a time");
        barrier.handle_applied(node(2), 9);
        assert!(barrier.poll_passed().is_empty());
        barrier.handle_applied(node(3), 10);
        assert_eq!(barrier.poll_passed(), ["w"]);
    }

    #[test]
    fn a_node_that_goes_down_is_not_waited_for() {
        let mut barrier = barrier();
        barrier.handle_wait(9, "w");
        barrier.handle_applied(node(2), 9);
        barrier.handle_members(&[(node(1), 1), (node(2), 2)], 100);
        assert_eq!(barrier.poll_passed(), ["w"]);
    }

    #[test]
    fn a_new_incarnation_counts_as_having_applied_its_up() {
        let mut barrier = barrier();
        barrier.handle_wait(9, "w");
        barrier.handle_applied(node(2), 9);
        let newer = NodeRef {
            incarnation: 2,
            ..node(3)
        };
        barrier.handle_members(&[(node(1), 1), (node(2), 2), (newer, 12)], 100);
        assert_eq!(barrier.poll_passed(), ["w"]);
        barrier.handle_wait(13, "x");
        barrier.handle_applied(node(3), 13);
        barrier.handle_applied(node(2), 13);
        assert!(
            barrier.poll_passed().is_empty(),
            "the answer of an older incarnation does not count"
        );
    }

    #[test]
    fn a_cut_link_is_made_good_by_lease_answers() {
        let mut barrier = barrier();
        barrier.handle_wait(9, "w");
        barrier.poll_asks();
        barrier.handle_applied(node(2), 9);
        barrier.handle_unanswered(node(3));
        assert_eq!(barrier.poll_asks(), [(node(3), 9)]);
        barrier.handle_lowest(8);
        assert!(barrier.poll_passed().is_empty());
        assert_eq!(barrier.laggards(), [(node(3), 3)]);
        barrier.handle_lowest(9);
        assert_eq!(barrier.poll_passed(), ["w"]);
    }

    #[test]
    fn no_waiter_passes_beyond_the_index_of_the_member_list() {
        let mut barrier = Barrier::new(node(1));
        barrier.handle_members(&[(node(1), 1)], 8);
        barrier.handle_wait(8, "w");
        barrier.handle_wait(12, "x");
        assert_eq!(barrier.poll_passed(), ["w"], "node 2 came up with 9");
        barrier.handle_members(&[(node(1), 1), (node(2), 9)], 12);
        assert!(barrier.poll_passed().is_empty());
        assert_eq!(barrier.poll_asks(), [(node(2), 12)]);
        barrier.handle_applied(node(2), 12);
        assert_eq!(barrier.poll_passed(), ["x"]);
    }

    #[test]
    fn waiters_pass_in_order_of_their_index() {
        let mut barrier = barrier();
        barrier.handle_wait(12, "c");
        barrier.handle_wait(9, "a");
        barrier.handle_wait(9, "b");
        barrier.handle_applied(node(2), 12);
        barrier.handle_applied(node(3), 10);
        assert_eq!(barrier.poll_passed(), ["a", "b"]);
        assert_eq!(barrier.waiting(), 1);
    }

    /// A barrier of node 1, in which node 2 gathers for the indexes 4 to 7, and node 3 for 8 to 11.
    fn shared() -> Barrier<&'static str> {
        let mut barrier = barrier().shared_from(3);
        barrier.gatherers = vec![node(1), node(2), node(3)];
        barrier
    }

    #[test]
    fn a_shared_barrier_asks_one_node_for_all_waiters() {
        let mut barrier = shared();
        barrier.handle_wait(7, "a");
        barrier.handle_wait(9, "b");
        assert_eq!(barrier.poll_gatherer(), Some((node(3), 9)));
        barrier.handle_wait(10, "later");
        assert_eq!(barrier.poll_gatherer(), None);
        assert!(barrier.poll_asks().is_empty() && barrier.poll_passed().is_empty());
        barrier.handle_gathered(Some(9));
        assert_eq!(barrier.poll_passed(), ["a", "b"]);
        assert_eq!(barrier.poll_gatherer(), Some((node(3), 10)));
    }

    #[test]
    fn a_node_asks_all_others_if_the_gatherer_fails() {
        for answer in [None, Some(8)] {
            let mut barrier = shared();
            barrier.handle_wait(9, "w");
            barrier.poll_gatherer();
            barrier.handle_gathered(answer);
            assert!(barrier.poll_passed().is_empty());
            assert_eq!(barrier.poll_gatherer(), None);
            assert_eq!(barrier.poll_asks(), [(node(2), 9), (node(3), 9)]);
        }
    }

    #[test]
    fn nobody_waits_for_a_gatherer_that_is_down() {
        let mut barrier = shared();
        barrier.handle_wait(9, "w");
        barrier.poll_gatherer();
        barrier.handle_members(&[(node(1), 1), (node(2), 2)], 100);
        assert_eq!(barrier.poll_gatherer(), None);
        assert_eq!(barrier.poll_asks(), [(node(2), 9)]);
    }

    #[test]
    fn a_gatherer_passes_no_request_on() {
        let mut barrier = shared();
        barrier.handle_gather(9, "for another node");
        assert_eq!(barrier.poll_gatherer(), None);
        assert_eq!(barrier.poll_asks(), [(node(2), 9), (node(3), 9)]);
    }
}
