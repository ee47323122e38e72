//! Decides which replicas a node gives up when its backlogs reach a derived limit. Pure.
//!
//! A cut deletes messages at all replicas. So a node must not cut a group in which a majority of the voters has more than twice
//! its memory or disk space. The node is *outvoted* in such a group, and gives up its replica. A node that is not outvoted keeps
//! its replicas, and cuts the backlog instead. The comparison uses the sizes of the machines, not their loads, so that similar
//! nodes never outvote each other.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::{Measure, NodeSize};

use super::fitting::SMALL_BYTES;

/// The sizes that the members have last reported. `None` stands for a member whose version is too old to report one.
#[derive(Debug, Default)]
pub struct Sizes(pub BTreeMap<NodeId, Option<NodeSize>>);

impl Sizes {
    /// The size that a majority of `voters` has at least, if that is over twice the size of `me`. A member that has never
    /// answered counts as large. Otherwise its restart would cause a cut.
    pub fn outvoting(&self, me: NodeId, voters: &[NodeId], measure: Measure) -> Option<u64> {
        let known = voters.iter().chain([&me]).filter_map(|id| *self.0.get(id)?);
        let has_spaces = known.into_iter().all(|size| size.space_bytes > 0);
        let bytes = |id: &NodeId| match (self.0.get(id), measure) {
            (None, _) => u64::MAX,
            (Some(None), _) => 0,
            (Some(Some(size)), Measure::Resident) => size.memory_bytes,
            (Some(Some(size)), Measure::Whole) if has_spaces => size.space_bytes,
            (Some(Some(size)), Measure::Whole) => size.disk_bytes,
        };
        outvoting(bytes(&me), voters.iter().map(bytes))
    }
}

/// Tells whether `node` is outvoted among `voters` in memory. It compares their budgets for retained messages, because those
/// depend on a node's memory and are replicated.
pub fn has_less_memory(meta: &MetaState, node: NodeId, voters: &[NodeId]) -> bool {
    let budget = |id: &NodeId| meta.members().get(id).map_or(0, |one| one.retained_budget);
    budget(&node) > 0 && outvoting(budget(&node), voters.iter().map(budget)).is_some()
}

/// Tells whether one machine has over twice as much of a resource as another.
pub fn is_larger(bytes: u64, than: u64) -> bool {
    bytes > than.saturating_mul(2)
}

fn outvoting(own: u64, voters: impl Iterator<Item = u64>) -> Option<u64> {
    let mut all = Vec::from_iter(voters);
    all.sort_unstable_by_key(|bytes| Reverse(*bytes));
    all.get(all.len() / 2)
        .copied()
        .filter(|of_majority| is_larger(*of_majority, own))
}

/// Chooses the replicas to give up, the largest first, until the `held` bytes fit into the limit. Very small replicas stay,
/// because they would free almost nothing.
pub fn to_give_up(mut candidates: Vec<(GroupId, u64)>, mut held: u64, limit: u64) -> Vec<GroupId> {
    let least = SMALL_BYTES.max(limit / 16 / candidates.len().max(1) as u64);
    candidates.sort_unstable_by_key(|(_, bytes)| Reverse(*bytes));
    let mut chosen = Vec::new();
    for (group, bytes) in candidates {
        if held > limit && bytes > least {
            held = held.saturating_sub(bytes);
            chosen.push(group);
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the first of these disks is outvoted. Further voters have never answered.
    fn is_outvoted(disks: &[u64], voters: u64) -> bool {
        let size = |&space_bytes| {
            Some(NodeSize {
                space_bytes,
                disk_bytes: 1,
                memory_bytes: 1,
            })
        };
        let sizes = Sizes((0..).map(NodeId).zip(disks.iter().map(size)).collect());
        let voters = Vec::from_iter((0..voters).map(NodeId));
        sizes
            .outvoting(NodeId(0), &voters, Measure::Whole)
            .is_some()
    }

    #[test]
    fn only_a_majority_with_over_twice_its_space_outvotes_a_node() {
        assert!(is_outvoted(&[100, 201, 900], 3));
        assert!(is_outvoted(&[100, 900], 3));
        assert!(is_outvoted(&[100, 50, 900, 900, 900], 5));
        assert!(!is_outvoted(&[100, 200, 900], 3));
        assert!(!is_outvoted(&[100, 100], 3));
        assert!(!is_outvoted(&[100, 900], 2));
        assert!(!is_outvoted(&[100], 1));
    }

    #[test]
    fn the_largest_replicas_go_until_the_rest_fits() {
        let candidates = Vec::from_iter((1..).map(GroupId).zip([30 << 20, 1 << 20, 50 << 20]));
        let chosen =
            [100, 140, 900].map(|held| to_give_up(candidates.clone(), held << 20, 100 << 20));
        assert_eq!(
            chosen,
            [vec![], vec![GroupId(3)], vec![GroupId(3), GroupId(1)]]
        );
    }
}
