//! Judges whether a group tolerates as many failures as it should. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_state::meta::ReplicaSet;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::replica::GroupStatus;
use flotte_proto::Member;

use super::Planner;
use super::choice::is_up;
use super::plan::Voting;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Margin {
    /// The group has all its voters.
    Full,
    /// The group may lack a voter, and the cluster is adding one.
    Growing,
    /// The group may lack a voter until a member that is Down returns.
    Stuck,
}

impl Margin {
    /// The margin of a session group from feature level 9 on. Each move counts, so that a rolling restart interrupts none.
    pub fn of_planned(
        group: GroupId,
        assigned: &ReplicaSet,
        members: &BTreeMap<NodeId, Member>,
        planner: &Planner,
    ) -> Margin {
        let now = &assigned.members;
        if assigned.moving {
            let mut present = now.iter().filter(|id| members.contains_key(id));
            Margin::short(present.all(|id| is_up(id, members)))
        } else if planner.is_whole(now) {
            Margin::Full
        } else {
            Margin::short(planner.mend(group, now).is_some())
        }
    }

    pub fn of_meta(
        status: &GroupStatus,
        members: &BTreeMap<NodeId, Member>,
        voters_max: u32,
        level: FeatureLevel,
    ) -> Margin {
        if status.joint.is_some() || status.is_changing {
            return Margin::Growing;
        }
        let voters: BTreeSet<NodeId> = status.voters.iter().copied().collect();
        let has_lost = voters.iter().any(|id| !members.contains_key(id));
        let voting = Voting {
            members,
            voters: &voters,
            ready: &members.keys().copied().collect(),
            voters_max,
            level,
        };
        if !has_lost && voters.len() >= voting.wanted() {
            return Margin::Full;
        }
        Margin::short(voting.next().is_some())
    }

    pub(super) fn short(can_grow: bool) -> Margin {
        match can_grow {
            true => Margin::Growing,
            false => Margin::Stuck,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members 1 to 3.
    fn members(down: &[u64]) -> BTreeMap<NodeId, Member> {
        let member = |id: u64| Member {
            up: !down.contains(&id),
            ..Member::default()
        };
        (1..=3).map(|id| (NodeId(id), member(id))).collect()
    }

    #[test]
    fn a_session_group_is_short_until_its_last_replica_has_settled() {
        for (ids, moving, down, expected) in [
            (&[1, 2, 3][..], false, &[3][..], Margin::Full),
            (&[1, 2, 9], false, &[], Margin::Growing),
            (&[1, 2], false, &[], Margin::Growing),
            (&[1, 2], false, &[3], Margin::Stuck),
            (&[1, 2, 3], true, &[], Margin::Growing),
            (&[1, 2, 3], true, &[3], Margin::Stuck),
        ] {
            let assigned = ReplicaSet {
                members: ids.iter().copied().map(NodeId).collect(),
                moving,
                ..ReplicaSet::default()
            };
            let margin = Margin::of_sessions(GroupId(1), &assigned, &members(down), 3);
            assert_eq!(margin, expected, "{assigned:?}, down: {down:?}");
            let (members, placement) = (members(down), BTreeMap::new());
            let planner = Planner::new(&members, &placement, 3);
            let margin = Margin::of_planned(GroupId(1), &assigned, &members, &planner);
            assert_eq!(margin, expected, "{assigned:?}, down: {down:?}");
        }
    }

    #[test]
    fn the_meta_group_is_short_until_a_lost_voter_is_replaced() {
        for (ids, down, expected) in [
            (&[1, 2, 3][..], &[3][..], Margin::Full),
            (&[1, 2, 9], &[], Margin::Growing),
            (&[1, 2], &[], Margin::Growing),
            (&[1, 2], &[3], Margin::Stuck),
        ] {
            let status = GroupStatus {
                voters: ids.iter().copied().map(NodeId).collect(),
                ..GroupStatus::default()
            };
            for level in [FeatureLevel::FIRST, FeatureLevel::ZONES] {
                let margin = Margin::of_meta(&status, &members(down), 5, level);
                assert_eq!(margin, expected, "{ids:?}, down: {down:?}");
            }
        }
    }
}
