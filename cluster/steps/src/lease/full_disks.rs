//! Decides which groups take no new data, from the full disks that a lease names. Pure.

use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{GroupId, NodeId};

/// The groups that can commit only by writing to a full disk. `voters` are those of the meta group.
pub fn full_groups(meta: &MetaState, voters: &[NodeId], full: &[u64]) -> Vec<GroupId> {
    if full.is_empty() {
        return Vec::new();
    }
    let is_up = |id: NodeId| meta.members().get(&id).is_some_and(|member| member.up);
    let placed = meta.placement().iter();
    let all = placed.map(|(group, assigned)| (*group, &assigned.members[..]));
    all.chain([(GroupId::META, voters)])
        .filter(|(_, members)| is_full(members, full, is_up))
        .map(|(group, _)| group)
        .collect()
}

fn is_full(members: &[NodeId], full: &[u64], is_up: impl Fn(NodeId) -> bool) -> bool {
    let with_headroom = members
        .iter()
        .filter(|id| is_up(**id) && !full.contains(&id.0));
    members.iter().any(|id| full.contains(&id.0)) && with_headroom.count() * 2 <= members.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_full_if_its_majority_needs_a_full_disk() {
        let judge = |full: &[u64], down: &[u64]| {
            is_full(&[1, 2, 3].map(NodeId), full, |id| !down.contains(&id.0))
        };
        assert!(!judge(&[1, 4, 5], &[]));
        assert!(judge(&[1, 2], &[]));
        assert!(judge(&[1], &[2]));
        assert!(!judge(&[1], &[1]));
        assert!(!judge(&[4], &[1, 2]), "it lacks a quorum, not room");
    }
}
