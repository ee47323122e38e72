//! The last meta index at which each member is known to have been alive. The wills of a dead node yield to later retained
//! messages. Renewals and their answers spread this knowledge among the voters, so it outlasts a leader. Pure.

use std::collections::BTreeMap;

use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::NodeId;
use flotte_proto::Sighting;

/// One node's knowledge. An index may be too low, but never too high, so the highest report is the best.
#[derive(Debug, Default)]
pub struct Sightings {
    /// Bounded by the members.
    indexes: BTreeMap<NodeId, u64>,
    /// The last two leaders with their terms. The last entries of a term are applied after its end.
    leaders: [Option<(NodeId, u64)>; 2],
}

impl Sightings {
    /// Records that a node was alive after the entry at `index` was written.
    pub fn handle_seen(&mut self, node: NodeId, index: u64) {
        let known = self.indexes.entry(node).or_default();
        *known = index.max(*known);
    }

    /// Adds what another node knows.
    pub fn handle_report(&mut self, report: &[Sighting]) {
        for one in report {
            self.handle_seen(NodeId(one.node_id), one.index);
        }
    }

    /// Records the meta leader and the term, as the local replica sees them.
    pub fn handle_leader(&mut self, leader: Option<NodeId>, term: u64) {
        let latest = leader.map(|leader| (leader, term));
        if latest.is_some() && latest != self.leaders[1] {
            self.leaders = [self.leaders[1], latest];
        }
    }

    /// Reads the local replica. A leader was alive at each entry of its term.
    pub fn handle_meta(&mut self, meta: &MetaState) {
        for (leader, term) in self.leaders.into_iter().flatten() {
            if let Some(index) = meta.last_index_of(term) {
                self.handle_seen(leader, index);
            }
        }
        self.indexes
            .retain(|node, _| meta.members().contains_key(node));
    }

    /// Returns `None` if no running node has heard of this one.
    pub fn of(&self, node: NodeId) -> Option<u64> {
        self.indexes.get(&node).copied()
    }

    /// What a learner tells the leader. All its knowledge in each renewal would grow with the square of the nodes.
    pub fn report_of(&self, node: NodeId) -> Vec<Sighting> {
        let node_id = node.0;
        Vec::from_iter(self.of(node).map(|index| Sighting { node_id, index }))
    }

    pub fn report(&self) -> Vec<Sighting> {
        let all = self.indexes.iter();
        all.map(|(node, index)| Sighting {
            node_id: node.0,
            index: *index,
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_report_of_a_node_counts() {
        let (mut follower, mut leader) = (Sightings::default(), Sightings::default());
        follower.handle_seen(NodeId(1), 9);
        follower.handle_seen(NodeId(2), 3);
        leader.handle_seen(NodeId(1), 4);
        leader.handle_seen(NodeId(2), 7);
        leader.handle_report(&follower.report());
        let known = [1, 2, 3].map(|node| leader.of(NodeId(node)));
        assert_eq!(known, [Some(9), Some(7), None]);
    }
}
