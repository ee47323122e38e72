//! Chooses exactly one founder among the nodes that expect each other, in whatever order they start. Pure.
//!
//! An empty node *grants* its bootstrap to only one node, and persists the grant before it answers. A founder needs the grants of
//! exactly the expected nodes, including its own. If two nodes compete, the node with the higher id releases its grants. If a
//! cluster already exists, the node joins it instead.
//!
//! Each grant carries the *attempt* number of its holder. Before a holder releases grants, it ends the attempt on disk and never
//! counts that attempt's grants again. A release frees only the grant with the same number. So delayed, duplicated or reordered
//! messages are harmless: a late release only frees a grant that no node relies on.

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_types::grant::Grant;
use flotte_cluster_types::id::NodeId;
use flotte_proto::probe_request::Ask;

/// Another node's answer to a probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Probed {
    pub node: NodeId,
    /// The node's cluster, or 0 if the node is empty.
    pub cluster_id: u64,
    /// The number of nodes it expects, or 0 if it never founds a cluster.
    pub expect: u32,
    /// The grant that the node gave.
    pub grant: Option<Grant>,
}

/// The next step of the bootstrap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Probe the other nodes again after a while. Holds a human-readable reason.
    Wait(String),
    /// Ask these nodes for their grants, under the current attempt.
    Ask(BTreeSet<NodeId>),
    /// Release the grants of these nodes. Each value is the attempt of the grant.
    Release(BTreeMap<NodeId, u64>),
    /// All expected grants have arrived: found the cluster with exactly these nodes.
    Found(BTreeSet<NodeId>),
    /// A cluster exists: join it.
    Join(u64),
    /// The bootstrap can never succeed with this configuration.
    Conflict(String),
}

/// An action for the runtime. Run the orders of a step in sequence, and before any answer. If a write fails, undo the step.
#[derive(Debug, Clone, Copy)]
pub enum GrantOrder {
    SaveAttempt(u64),
    SaveGrant(Option<Grant>),
    /// Send a request with an attempt number to a node.
    Send(NodeId, Ask, u64),
}

/// The bootstrap of one empty node.
#[derive(Debug, Clone)]
pub struct Bootstrap {
    me: NodeId,
    /// `bootstrap_expect`. With 0, this node never founds a cluster.
    expect: u32,
    /// The grant that this node gave. It is persisted before any other node learns of it.
    grant: Option<Grant>,
    /// The current attempt. This node requests and counts grants only under this number. It is persisted before the grants of the
    /// previous attempt are released.
    attempt: u64,
    /// Latest answer of each other node.
    seen: BTreeMap<NodeId, Probed>,
}

impl Bootstrap {
    /// `grant` and `attempt` are the persisted values.
    pub fn new(me: NodeId, expect: u32, grant: Option<Grant>, attempt: u64) -> Self {
        Bootstrap {
            me,
            expect,
            grant,
            attempt,
            seen: BTreeMap::new(),
        }
    }

    /// Records a node's answer to a probe.
    pub fn handle_probed(&mut self, probed: Probed) {
        if probed.node != self.me {
            self.seen.insert(probed.node, probed);
        }
    }

    /// Starts a new round of probes. Nodes that do not answer in this round no longer count.
    pub fn forget_probes(&mut self) {
        self.seen.clear();
    }

    /// Carries out [`Step::Ask`]. This node's own grant comes first: if another node holds it, no other node is asked.
    pub fn request_grants(&mut self, nodes: &BTreeSet<NodeId>) -> Result<Vec<GrantOrder>, String> {
        let mut orders = match nodes.contains(&self.me) {
            true => self.handle_request(Ask::Grant, self.asks_for(), self.expect)?,
            false => Vec::new(),
        };
        let others = nodes.iter().filter(|node| **node != self.me);
        orders.extend(others.map(|node| GrantOrder::Send(*node, Ask::Grant, self.attempt)));
        Ok(orders)
    }

    /// Carries out [`Step::Release`]. The attempt ends on disk before any grant is released.
    pub fn release_grants(&mut self, grants: &BTreeMap<NodeId, u64>) -> Vec<GrantOrder> {
        self.handle_giving_back(grants);
        let mut orders = vec![GrantOrder::SaveAttempt(self.attempt)];
        orders.push(GrantOrder::SaveGrant(self.grant));
        let others = grants.iter().filter(|(node, _)| **node != self.me);
        orders
            .extend(others.map(|(node, attempt)| GrantOrder::Send(*node, Ask::Release, *attempt)));
        orders
    }

    /// Handles a node that asks for this node's grant or releases it. That node expects `expect` founders.
    pub fn handle_request(
        &mut self,
        ask: Ask,
        grant: Grant,
        expect: u32,
    ) -> Result<Vec<GrantOrder>, String> {
        let before = self.grant;
        match ask {
            Ask::Grant => drop(self.handle_ask(grant, expect)?),
            Ask::Release => self.handle_release(grant),
            Ask::Nothing | Ask::Join => {}
        }
        let save = (self.grant != before).then_some(GrantOrder::SaveGrant(self.grant));
        Ok(save.into_iter().collect())
    }

    /// Tells whether this node granted its bootstrap to the founder of a cluster. The cluster id is the founder's id.
    pub fn has_granted(&self, cluster_id: u64) -> bool {
        self.grant.is_some_and(|grant| grant.holder.0 == cluster_id)
    }

    /// Handles a request for this node's grant, possibly from itself.
    fn handle_ask(&mut self, asked: Grant, asker_expect: u32) -> Result<Grant, String> {
        if asker_expect != self.expect {
            return Err(format!(
                "it expects {asker_expect} nodes, this node {}",
                self.expect
            ));
        }
        match self.grant {
            Some(given) if given.holder != asked.holder => {
                Err(format!("the grant is held by {}", given.holder))
            }
            Some(given) if given.attempt > asked.attempt => Err("that attempt has ended".into()),
            _ => {
                self.grant = Some(asked);
                Ok(asked)
            }
        }
    }

    /// Frees the current grant if it equals `released`.
    fn handle_release(&mut self, released: Grant) {
        if self.grant == Some(released) {
            self.grant = None;
        }
    }

    /// Ends the attempt of the grants that this node is about to release.
    fn handle_giving_back(&mut self, grants: &BTreeMap<NodeId, u64>) {
        let latest = grants.values().max().copied().unwrap_or(0);
        self.attempt = self.attempt.max(latest.saturating_add(1));
        if let Some(attempt) = grants.get(&self.me) {
            self.handle_release(Grant {
                holder: self.me,
                attempt: *attempt,
            });
        }
    }

    /// The grant that this node gave.
    pub fn grant(&self) -> Option<Grant> {
        self.grant
    }

    /// The grant that this node currently asks for.
    fn asks_for(&self) -> Grant {
        Grant {
            holder: self.me,
            attempt: self.attempt,
        }
    }

    /// Decides the next step from the latest probes.
    pub fn poll(&self) -> Step {
        if let Some(member) = self.seen.values().find(|p| p.cluster_id != 0) {
            return Step::Join(member.cluster_id);
        }
        if self.expect == 0 {
            return Step::Wait("looking for a cluster to join".into());
        }
        let held = self.held();
        // A grant for a future attempt means that this node's disk is an older copy.
        let is_behind = held.values().any(|attempt| *attempt > self.attempt);
        let yields = self.rivals().first().is_some_and(|rival| *rival < self.me);
        if is_behind || yields && !held.is_empty() {
            return Step::Release(held);
        }
        match self.expected() {
            Ok(set) => self.compete(set, &held),
            Err(step) => step,
        }
    }

    /// The expected nodes, if exactly these were found.
    fn expected(&self) -> Result<BTreeSet<NodeId>, Step> {
        let differs = |p: &&Probed| p.expect != 0 && p.expect != self.expect;
        if let Some(other) = self.seen.values().find(differs) {
            return Err(Step::Conflict(format!(
                "node {} expects {} nodes, this node {}",
                other.node, other.expect, self.expect
            )));
        }
        let same = self.seen.values().filter(|p| p.expect == self.expect);
        let mut set: BTreeSet<NodeId> = same.map(|p| p.node).collect();
        set.insert(self.me);
        let expected = usize::try_from(self.expect).unwrap_or(usize::MAX);
        match set.len().cmp(&expected) {
            std::cmp::Ordering::Equal => Ok(set),
            std::cmp::Ordering::Less => Err(Step::Wait(format!(
                "{} of {} expected nodes found",
                set.len(),
                self.expect
            ))),
            std::cmp::Ordering::Greater => Err(Step::Conflict(format!(
                "{} nodes found where {} are expected",
                set.len(),
                self.expect
            ))),
        }
    }

    /// All known grants, each with the node that gave it.
    fn grants(&self) -> impl Iterator<Item = (NodeId, Grant)> {
        let others = self.seen.values().filter_map(|p| Some((p.node, p.grant?)));
        others.chain(self.grant.map(|own| (self.me, own)))
    }

    /// The grants that this node holds, from any attempt.
    fn held(&self) -> BTreeMap<NodeId, u64> {
        let own = self.grants().filter(|(_, grant)| grant.holder == self.me);
        own.map(|(node, grant)| (node, grant.attempt)).collect()
    }

    /// The other nodes that hold a grant.
    fn rivals(&self) -> BTreeSet<NodeId> {
        let holders = self.grants().map(|(_, grant)| grant.holder);
        holders.filter(|holder| *holder != self.me).collect()
    }

    fn compete(&self, set: BTreeSet<NodeId>, held: &BTreeMap<NodeId, u64>) -> Step {
        // Count only grants of this attempt. For older grants, a release may be in flight.
        let counts = |node: &NodeId| held.get(node) == Some(&self.attempt);
        if set.iter().all(counts) {
            return Step::Found(set);
        }
        let is_gone = |(_, grant): &(NodeId, Grant)| !set.contains(&grant.holder);
        if let Some((giver, grant)) = self.grants().find(is_gone) {
            return Step::Wait(format!(
                "node {giver} granted its bootstrap to node {}, which does not answer; if its disk is lost, empty the data \
                 directory of node {giver}",
                grant.holder
            ));
        }
        let rivals = self.rivals();
        if let Some(rival) = rivals.first().filter(|rival| **rival < self.me) {
            return Step::Wait(format!("node {rival} is founding the cluster"));
        }
        // Without rivals, the lowest id starts. Any other node continues only if it already holds a grant.
        if rivals.is_empty() && held.is_empty() && set.first() != Some(&self.me) {
            return Step::Wait("a node with a lower id founds the cluster".into());
        }
        Step::Ask(set.into_iter().filter(|node| !counts(node)).collect())
    }
}

#[cfg(test)]
mod model;

#[cfg(test)]
mod tests {
    use super::*;

    fn probed(node: u64, grant: Option<u64>) -> Probed {
        Probed {
            node: NodeId(node),
            cluster_id: 0,
            expect: 3,
            grant: grant.map(|holder| given(holder, 0)),
        }
    }

    fn given(holder: u64, attempt: u64) -> Grant {
        Grant {
            holder: NodeId(holder),
            attempt,
        }
    }

    /// Grants from these nodes, all for the same attempt.
    fn of_attempt(attempt: u64, nodes: &[u64]) -> BTreeMap<NodeId, u64> {
        nodes.iter().map(|id| (NodeId(*id), attempt)).collect()
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn a_lone_node_founds_its_own_cluster() {
        let mut lone = Bootstrap::new(NodeId(5), 1, None, 0);
        assert_eq!(lone.poll(), Step::Ask(ids(&[5])));
        lone.handle_ask(given(5, 0), 1).unwrap();
        assert_eq!(lone.poll(), Step::Found(ids(&[5])));
    }

    #[test]
    fn the_lowest_id_collects_all_grants() {
        let mut low = Bootstrap::new(NodeId(1), 3, None, 0);
        let mut high = Bootstrap::new(NodeId(3), 3, None, 0);
        low.handle_probed(probed(2, None));
        assert!(matches!(low.poll(), Step::Wait(_)));
        low.handle_probed(probed(3, None));
        assert_eq!(low.poll(), Step::Ask(ids(&[1, 2, 3])));
        high.handle_probed(probed(1, None));
        high.handle_probed(probed(2, None));
        assert!(matches!(high.poll(), Step::Wait(_)));
        low.handle_ask(given(1, 0), 3).unwrap();
        low.handle_probed(probed(2, Some(1)));
        assert_eq!(low.poll(), Step::Ask(ids(&[3])));
        low.handle_probed(probed(3, Some(1)));
        assert_eq!(low.poll(), Step::Found(ids(&[1, 2, 3])));
    }

    #[test]
    fn a_grant_is_given_to_one_only() {
        let mut node = Bootstrap::new(NodeId(2), 3, None, 0);
        assert_eq!(node.handle_ask(given(3, 0), 3), Ok(given(3, 0)));
        assert!(node.handle_ask(given(1, 0), 3).is_err());
        node.handle_release(given(1, 0));
        assert_eq!(
            node.grant(),
            Some(given(3, 0)),
            "only the holder gives it back"
        );
        node.handle_release(given(3, 0));
        assert_eq!(node.handle_ask(given(1, 0), 3), Ok(given(1, 0)));
    }

    #[test]
    fn a_late_release_frees_nothing_that_was_given_again() {
        let mut node = Bootstrap::new(NodeId(2), 3, None, 0);
        node.handle_ask(given(3, 0), 3).unwrap();
        node.handle_ask(given(3, 1), 3).unwrap();
        node.handle_release(given(3, 0));
        assert_eq!(node.grant(), Some(given(3, 1)));
        assert!(
            node.handle_ask(given(3, 0), 3).is_err(),
            "an ask that was late as well"
        );
    }

    #[test]
    fn grants_of_an_attempt_that_is_over_do_not_count() {
        let mut node = Bootstrap::new(NodeId(1), 3, Some(given(1, 1)), 1);
        node.handle_probed(probed(2, Some(1)));
        node.handle_probed(Probed {
            grant: Some(given(1, 1)),
            ..probed(3, None)
        });
        assert_eq!(node.poll(), Step::Ask(ids(&[2])));
    }

    #[test]
    fn the_attempt_is_over_before_its_grants_are_given_back() {
        let mut node = Bootstrap::new(NodeId(3), 3, Some(given(3, 0)), 0);
        node.handle_giving_back(&of_attempt(0, &[2, 3]));
        assert_eq!(node.asks_for(), given(3, 1));
        assert_eq!(node.grant(), None);
        node.handle_giving_back(&of_attempt(0, &[2]));
        assert_eq!(node.asks_for(), given(3, 1), "one of before that came late");
    }

    #[test]
    fn a_holder_that_is_gone_is_named() {
        let mut node = Bootstrap::new(NodeId(1), 3, Some(given(9, 0)), 0);
        node.handle_probed(probed(2, None));
        node.handle_probed(probed(3, None));
        let Step::Wait(why) = node.poll() else {
            panic!("{:?}", node.poll());
        };
        assert!(why.contains(&NodeId(9).to_string()), "{why}");
    }

    #[test]
    fn a_node_that_cannot_found_does_not_block_the_founding() {
        // The node finds only two of three nodes, and the node with the lower id needs its grant.
        let mut node = Bootstrap::new(NodeId(3), 3, Some(given(3, 0)), 0);
        node.handle_probed(probed(1, Some(1)));
        assert_eq!(node.poll(), Step::Release(of_attempt(0, &[3])));
    }

    #[test]
    fn the_higher_of_two_rivals_gives_back() {
        let mut high = Bootstrap::new(NodeId(3), 3, Some(given(3, 0)), 0);
        high.handle_probed(probed(1, Some(1)));
        high.handle_probed(probed(2, Some(3)));
        assert_eq!(high.poll(), Step::Release(of_attempt(0, &[2, 3])));
        let mut low = Bootstrap::new(NodeId(1), 3, Some(given(1, 0)), 0);
        low.handle_probed(probed(2, Some(3)));
        low.handle_probed(probed(3, Some(3)));
        assert_eq!(low.poll(), Step::Ask(ids(&[2, 3])));
    }

    #[test]
    fn a_cluster_that_exists_is_joined() {
        let mut node = Bootstrap::new(NodeId(1), 3, Some(given(1, 0)), 0);
        node.handle_probed(probed(2, None));
        node.handle_probed(Probed {
            cluster_id: 77,
            ..probed(3, None)
        });
        assert_eq!(node.poll(), Step::Join(77));
    }

    #[test]
    fn without_an_expectation_nothing_is_founded() {
        let node = Bootstrap::new(NodeId(1), 0, None, 0);
        assert!(matches!(node.poll(), Step::Wait(_)));
    }

    #[test]
    fn different_expectations_are_named() {
        let mut node = Bootstrap::new(NodeId(1), 3, None, 0);
        node.handle_probed(Probed {
            expect: 5,
            ..probed(2, None)
        });
        assert!(matches!(node.poll(), Step::Conflict(_)));
        assert!(node.handle_ask(given(2, 0), 5).is_err());
    }
}
