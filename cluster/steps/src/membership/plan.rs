//! Plans the meta leader's changes to members, voters and replicas, one step at a time. Pure: call it again after each step.

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_state::meta::{Layout, ReplicaSet};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Member, Place};

use super::choice::{Choice, Claim};

/// A step that moves a replica of a session group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    pub group: GroupId,
    /// The current placement of the replicas.
    pub from: Vec<NodeId>,
    /// The new placement. Below feature level 9, it adds one node, removes one node, or both.
    pub to: Vec<NodeId>,
    /// The number of the current placement, from feature level 9 on.
    pub number: Option<u64>,
}

impl Move {
    pub fn numbered(group: GroupId, assigned: &ReplicaSet, to: Vec<NodeId>) -> Move {
        Move {
            group,
            from: assigned.members.clone(),
            to,
            number: Some(assigned.number),
        }
    }
}

impl From<Move> for Place {
    fn from(moved: Move) -> Place {
        let numbers = |ids: Vec<NodeId>| ids.into_iter().map(|id| id.0).collect();
        Place {
            group: moved.group.0,
            from: numbers(moved.from),
            members: numbers(moved.to),
            number: moved.number,
        }
    }
}

/// The input for choosing the voters of the meta group.
#[derive(Debug, Clone, Copy)]
pub struct Voting<'a> {
    pub members: &'a BTreeMap<NodeId, Member>,
    pub voters: &'a BTreeSet<NodeId>,
    /// The candidates: learners that have caught up.
    pub ready: &'a BTreeSet<NodeId>,
    /// `cluster.voters`
    pub voters_max: u32,
    pub level: FeatureLevel,
}

impl Voting<'_> {
    /// Returns the new voters, chosen from the members that are not leaving. A member that is up replaces a voter that is down.
    /// Returns `None` if no change is needed or the change could lose the quorum.
    pub fn next(&self) -> Option<BTreeSet<NodeId>> {
        if self.level >= FeatureLevel::ZONES {
            self.next_in_zones()
        } else {
            self.next_without_zones()
        }
    }

    /// The number of voters that the meta group should have. Members have no zones below feature level 9.
    pub fn wanted(&self) -> usize {
        let layout = Layout::new(self.members);
        layout.size(voter_count(layout.nodes(), self.voters_max))
    }

    /// A vote costs no copy of data, so that of a member that is Down is overdue at once.
    fn next_in_zones(&self) -> Option<BTreeSet<NodeId>> {
        let claim = |id: &NodeId, member: &Member| match self.voters.contains(id) {
            false if member.leaving || !member.up => None,
            false => self.ready.contains(id).then_some(Claim::Newcomer),
            true if member.leaving => Some(Claim::Leaving),
            true if member.up => Some(Claim::Voter),
            true => Some(Claim::Overdue),
        };
        let ranked = self.members.iter();
        let ranked = ranked.filter_map(|(id, one)| Some((claim(id, one)?, one.draining, *id)));
        let ranked: BTreeSet<_> = ranked.collect();
        let choice = Choice {
            members: self.members,
            layout: &Layout::new(self.members),
            now: &self.voters.iter().copied().collect::<Vec<_>>(),
            ranked: ranked.into_iter().map(|(.., id)| id).collect(),
        };
        let next = choice.next(self.wanted(), |size| size % 2 == 1)?;
        Some(next.into_iter().collect())
    }
}

/// Returns min(members, voters_max), but 3 instead of 4, because a fourth voter tolerates no extra failure. 2 stays 2.
pub fn voter_count(members: usize, voters_max: u32) -> usize {
    match members.min(usize::try_from(voters_max).unwrap_or(usize::MAX)) {
        4 => 3,
        count => count,
    }
}

/// Tells whether a node holds no replica of a session group and no move is in progress that could involve it.
pub fn holds_nothing(id: NodeId, placement: &BTreeMap<GroupId, ReplicaSet>) -> bool {
    let mut assigned = placement.values();
    assigned.all(|assigned| !assigned.has_unknown_source() && !assigned.names(id))
}

/// Returns a human-readable reason if a group would lose its majority without the member `leaves`.
pub fn needed_by(
    leaves: NodeId,
    members: &BTreeMap<NodeId, Member>,
    voters: &BTreeSet<NodeId>,
    placement: &BTreeMap<GroupId, ReplicaSet>,
) -> Option<String> {
    // An expelled member stays Up until its lease ends, but it no longer counts.
    let is_up = |id: &&NodeId| members.get(id).is_some_and(|one| one.up && !one.expelled);
    let lacks = |all: &mut dyn Iterator<Item = &NodeId>, count: usize| {
        let others = all.filter(|id| **id != leaves).filter(is_up).count();
        (others * 2 <= count).then_some((others, count))
    };
    let meta = voters
        .contains(&leaves)
        .then(|| lacks(&mut voters.iter(), voters.len()));
    let meta = meta.flatten().map(|lack| (GroupId::META, lack));
    // A group that moves may need a majority of either set.
    let sets = placement.iter();
    let sets = sets.flat_map(|(group, one)| [(group, &one.members), (group, &one.former)]);
    let sessions = sets.filter(|(_, set)| set.contains(&leaves));
    let mut sessions =
        sessions.filter_map(|(group, set)| Some((*group, lacks(&mut set.iter(), set.len())?)));
    let Some((group, (others, count))) = meta.or_else(|| sessions.next()) else {
        // Before feature level 9 a move does not name its source, which may be any member that is down.
        let mut moving = placement.iter();
        let (group, _) =
            moving.find(|(_, one)| one.has_unknown_source() && one.members.contains(&leaves))?;
        let is_risky = is_up(&&leaves) && members.keys().any(|id| !is_up(&id));
        return is_risky.then(|| format!("{group} is moving while another node is down, so it may need this node for its majority"));
    };
    Some(format!(
        "without it {others} of the {count} replicas of {group} would be up, which is no majority"
    ))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::membership::{next_move, place};

    fn member(up: bool, leaving: bool) -> Member {
        Member {
            up,
            leaving,
            ..Member::default()
        }
    }

    fn all_up(ids: &[u64]) -> BTreeMap<NodeId, Member> {
        let ids = ids.iter().map(|id| (NodeId(*id), member(true, false)));
        ids.collect()
    }

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn list(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn assigned(members: &[u64]) -> ReplicaSet {
        ReplicaSet {
            members: list(members),
            first: list(members),
            ..ReplicaSet::default()
        }
    }

    fn next_voters(
        members: &BTreeMap<NodeId, Member>,
        voters: &[u64],
        ready: &[u64],
        voters_max: u32,
    ) -> Option<Vec<u64>> {
        let voting = Voting {
            members,
            voters: &set(voters),
            ready: &set(ready),
            voters_max,
            level: FeatureLevel::FIRST,
        };
        let level = FeatureLevel::ZONES;
        let in_zones = Voting { level, ..voting };
        assert_eq!(voting.next(), in_zones.next(), "no member names a zone");
        let next = voting.next()?;
        Some(next.into_iter().map(|id| id.0).collect())
    }

    #[test]
    fn a_node_is_needed_while_it_has_a_replica_or_a_move_runs() {
        let (four, one) = (NodeId(4), GroupId(1));
        let mut placement = BTreeMap::from([(one, assigned(&[1, 2, 3]))]);
        assert!(holds_nothing(four, &placement));
        placement.insert(GroupId(2), assigned(&[2, 3, 4]));
        assert!(!holds_nothing(four, &placement));
        let moving = ReplicaSet {
            moving: true,
            ..assigned(&[1, 2, 3])
        };
        placement.insert(GroupId(2), moving);
        assert!(!holds_nothing(four, &placement), "the last one leaves it");
    }

    #[test]
    fn four_voters_count_as_three() {
        let counts: Vec<usize> = (1..=6).map(|members| voter_count(members, 5)).collect();
        assert_eq!(counts, [1, 2, 3, 3, 5, 5]);
        assert_eq!(voter_count(5, 3), 3);
    }

    #[test]
    fn a_cluster_grows_from_one_voter_to_five_and_back() {
        let grown = all_up(&[1, 2]);
        assert_eq!(
            next_voters(&grown, &[1], &[], 5),
            None,
            "none has caught up"
        );
        assert_eq!(next_voters(&grown, &[1], &[2], 5), Some(vec![1, 2]));
        let grown = all_up(&[1, 2, 3, 4, 5]);
        assert_eq!(
            next_voters(&grown, &[1, 2, 3], &[4], 5),
            None,
            "four are no better"
        );
        assert_eq!(
            next_voters(&grown, &[1, 2, 3], &[4, 5], 5),
            Some(vec![1, 2, 3, 4, 5])
        );
        let mut shrunk = grown.clone();
        shrunk.insert(NodeId(2), member(true, true));
        assert_eq!(
            next_voters(&shrunk, &[1, 2, 3, 4, 5], &[], 5),
            Some(vec![1, 3, 4])
        );
    }

    #[test]
    fn a_dead_voter_is_replaced_if_there_is_a_candidate() {
        let mut members = all_up(&[1, 2, 3, 4]);
        members.insert(NodeId(2), member(false, false));
        assert_eq!(
            next_voters(&members, &[1, 2, 3], &[4], 3),
            Some(vec![1, 3, 4])
        );
        assert_eq!(next_voters(&members, &[1, 2, 3], &[], 3), None);
        members.insert(NodeId(3), member(false, false));
        assert_eq!(
            next_voters(&members, &[1, 2, 3], &[4], 3),
            None,
            "there is no quorum"
        );
    }

    #[test]
    fn a_removed_member_loses_its_vote() {
        let members = all_up(&[1, 3]);
        assert_eq!(next_voters(&members, &[1, 2, 3], &[], 3), Some(vec![1, 3]));
    }

    #[test]
    fn nothing_moves_for_a_node_that_is_down_or_to_one() {
        let mut members = all_up(&[1, 2, 3]);
        let placement = BTreeMap::from([(GroupId(1), assigned(&[1, 2, 3]))]);
        members.insert(NodeId(2), member(false, false));
        assert_eq!(next_move(&members, &placement, 3), None);
        members.insert(NodeId(2), member(true, true));
        members.insert(NodeId(4), member(false, false));
        assert_eq!(
            next_move(&members, &placement, 3),
            None,
            "nobody can take it"
        );
        members.insert(NodeId(4), member(true, false));
        let moved = next_move(&members, &placement, 3).map(|moved| moved.to);
        assert_eq!(moved, Some(list(&[1, 3, 4])));
    }

    #[test]
    fn a_move_waits_for_another_unless_its_target_is_gone() {
        let members = all_up(&[1, 2, 3, 4]);
        let moving = |ids: &[u64]| ReplicaSet {
            moving: true,
            ..assigned(ids)
        };
        let mut placement = BTreeMap::from([
            (GroupId(1), moving(&[1, 2, 3])),
            (GroupId(2), assigned(&[1, 2, 9])),
        ]);
        assert_eq!(next_move(&members, &placement, 3), None);
        placement.insert(GroupId(1), moving(&[1, 2, 8]));
        let moved = next_move(&members, &placement, 3).map(|moved| (moved.group, moved.from));
        assert_eq!(moved, Some((GroupId(1), list(&[1, 2, 8]))));
    }

    #[test]
    fn two_replicas_remain_when_one_of_three_nodes_leaves() {
        let mut members = all_up(&[1, 2, 3]);
        members.insert(NodeId(3), member(true, true));
        let placement = BTreeMap::from([(GroupId(1), assigned(&[1, 2, 3]))]);
        let moved = next_move(&members, &placement, 3).map(|moved| moved.to);
        assert_eq!(moved, Some(list(&[1, 2])));
    }

    #[test]
    fn a_node_without_which_a_majority_is_lost_is_needed() {
        let mut members = all_up(&[1, 2, 3]);
        let placement = BTreeMap::from([(GroupId(1), assigned(&[1, 2, 3]))]);
        let needed = |members: &_, id| needed_by(NodeId(id), members, &set(&[1, 2, 3]), &placement);
        assert_eq!(needed(&members, 3), None);
        members.insert(NodeId(2), member(false, false));
        assert_eq!(needed(&members, 2), None, "it is not there anyway");
        let why = needed(&members, 3).unwrap_or_default();
        assert!(why.contains("1 of the 3 replicas"), "{why}");
        members.remove(&NodeId(2));
        assert!(needed(&members, 1).is_some());
        // An expelled member stays Up until its lease ends, but it no longer counts.
        let expelled = Member {
            expelled: true,
            ..member(true, true)
        };
        members.insert(NodeId(2), expelled);
        assert_eq!(needed(&members, 2), None);
        assert!(needed(&members, 3).is_some());
    }

    #[test]
    fn a_node_is_needed_for_the_majority_of_the_set_that_a_group_leaves() {
        let mut members = all_up(&[1, 2, 3, 4]);
        for former in [list(&[1, 2, 3]), Vec::new()] {
            let moving = ReplicaSet {
                former,
                moving: true,
                ..assigned(&[2, 3, 4])
            };
            let placement = BTreeMap::from([(GroupId(1), moving)]);
            let mut is_needed = |first_is_up, id| {
                members.insert(NodeId(1), member(first_is_up, false));
                needed_by(NodeId(id), &members, &set(&[2, 3, 4]), &placement).is_some()
            };
            assert!(is_needed(false, 2));
            assert!(!is_needed(true, 2) && !is_needed(false, 1));
        }
    }

    proptest! {
        /// For any set of members, the moves reach the target placement one replica at a time. No replica is dropped while
        /// another could be added first.
        #[test]
        fn moves_lead_to_where_replicas_should_be(
            states in prop::collection::btree_map(1u64..9, (any::<bool>(), any::<bool>()), 1..8),
            first in prop::collection::btree_set(1u64..9, 1..4),
            factor in 1u32..5,
        ) {
            let states = states.into_iter();
            let members: BTreeMap<_, _> = states
                .map(|(id, (up, leaving))| (NodeId(id), member(up, leaving)))
                .collect();
            let first: Vec<u64> = first.into_iter().collect();
            let mut placement = BTreeMap::from([(GroupId(1), assigned(&first))]);
            for _ in 0..20 {
                let Some(moved) = next_move(&members, &placement, factor) else { break };
                let here = placement.get_mut(&GroupId(1)).unwrap();
                prop_assert_eq!(&moved.from, &here.members);
                let came = moved.to.iter().filter(|id| !moved.from.contains(id)).count();
                let went = moved.from.iter().filter(|id| !moved.to.contains(id)).count();
                prop_assert!(came <= 1 && went <= 1 && came + went > 0);
                here.members = moved.to;
            }
            prop_assert_eq!(next_move(&members, &placement, factor), None, "it comes to rest");
            let staying: Vec<_> = members.iter().filter(|(_, m)| !m.leaving).map(|(id, _)| *id).collect();
            if !staying.is_empty() && staying.iter().all(|id| members[id].up) {
                prop_assert_eq!(&placement[&GroupId(1)].members, &place(GroupId(1), &staying, factor));
            }
        }
    }
}
