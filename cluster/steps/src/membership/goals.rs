//! Derives from the meta state what the leaders work towards: the members of each group, and the removal of members. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use flotte_cluster_state::meta::{MetaState, ReplicaSet, can_take_group};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::replica::GroupStatus;
use flotte_proto::Member;

use super::choice::{has_majority, is_up};
use super::{Goal, Move, Planner, Voting, holds_nothing, needed_by, next_move};

/// A leaving member without replicas counts as having left once it has been Down for this many T.
const SILENT_TS: u32 = 5;

impl Goal {
    /// The meta group contains exactly the cluster's members, with the right number of voters. `ready` have caught up.
    pub fn of_meta(meta: &MetaState, status: &GroupStatus, ready: &BTreeSet<NodeId>) -> Goal {
        let voters: BTreeSet<NodeId> = status.voters.iter().copied().collect();
        let learners = status.learners.iter().copied();
        let voting = Voting {
            members: meta.members(),
            voters: &voters,
            ready: &learners.filter(|id| ready.contains(id)).collect(),
            voters_max: meta.settings().voters.max(1),
            level: meta.feature_level(),
        };
        let voters = voting.next().unwrap_or(voters);
        let learners = meta.members().keys().filter(|id| !voters.contains(id));
        Goal {
            learners: learners.copied().collect(),
            voters,
        }
    }

    /// The voters of a session group are those of its placement. Returns `None` if its leader has nothing to do.
    pub fn of_sessions(assigned: &ReplicaSet, status: &GroupStatus) -> Option<Goal> {
        let goal = Goal {
            voters: assigned.members.iter().copied().collect(),
            learners: BTreeSet::new(),
        };
        let is_there = status.joint.is_none() && status.voters.iter().eq(&goal.voters);
        (!is_there || assigned.moving).then_some(goal)
    }
}

/// The moves that the meta leader `me` begins now. `now_ms` is the state time of the meta group.
pub fn next_moves(me: NodeId, meta: &MetaState, now_ms: u64, replace_after: Duration) -> Vec<Move> {
    let (members, placement) = (meta.members(), meta.placement());
    let factor = meta.settings().replication_factor.max(1);
    if meta.feature_level() < FeatureLevel::ZONES {
        return next_move(members, placement, factor).into_iter().collect();
    }
    // Only the time since this node came Up counts. Otherwise, after a stop of the whole cluster, its first nodes would replace
    // the last.
    let up_since_ms = members.get(&me).map_or(now_ms, |member| member.since_ms);
    let overdue = members.iter().filter(|(_, member)| {
        let away_ms = now_ms.saturating_sub(member.since_ms.max(up_since_ms));
        !member.up && Duration::from_millis(away_ms) >= replace_after
    });
    let overdue = overdue.map(|(id, _)| *id).collect();
    let planner = Planner::new(members, placement, factor);
    planner.replacing(overdue).moves()
}

/// The move back to a group's actual voters, if its current move cannot be completed. Only the group's leader knows them for
/// sure, so it proposes this. It finishes a change of voters first. `status` is that of the group.
pub fn taken_back(group: GroupId, meta: &MetaState, status: &GroupStatus) -> Option<Move> {
    let (members, assigned) = (meta.members(), meta.placement().get(&group)?);
    let (voters, goal) = (&*status.voters, assigned.members.as_slice());
    let is_open = assigned.moving && status.joint.is_none() && !status.is_changing;
    if meta.feature_level() < FeatureLevel::ZONES || !is_open || voters == goal {
        return None;
    }
    let (kept, new): (Vec<NodeId>, Vec<NodeId>) = goal.iter().partition(|id| voters.contains(id));
    let is_able = |member: &Member| can_take_group(member, group);
    let has_targets = new.iter().all(|id| members.get(id).is_some_and(is_able));
    let has_heir = goal.len() == 1 || kept.iter().any(|id| is_up(id, members));
    let can_end = has_targets && has_heir && has_majority(goal, members);
    (!can_end).then(|| Move::numbered(group, assigned, voters.to_vec()))
}

/// The Down member that the meta leader removes next: it was expelled, has been Down for `forget_after`, or handed over all its
/// replicas but failed before it could commit its leave. `me` is that leader. `status` and `now_ms` are those of the meta group.
pub fn member_to_forget(
    me: NodeId,
    meta: &MetaState,
    status: &GroupStatus,
    now_ms: u64,
    down_after: Duration,
    forget_after: Option<Duration>,
) -> Option<NodeId> {
    if status.joint.is_some() {
        return None;
    }
    let voters: BTreeSet<NodeId> = status.voters.iter().copied().collect();
    let since = |ms: u64| Duration::from_millis(now_ms.saturating_sub(ms));
    // An outage of the whole cluster does not count, only the time in which some member has been Up. For a moment after an
    // outage, members that have not returned are still listed as Up.
    let serving = meta
        .members()
        .get(&me)
        .map_or(Duration::ZERO, |me| since(me.since_ms));
    let open = match serving >= down_after * SILENT_TS {
        true => since(meta.open_since_ms()),
        false => serving,
    };
    let is_due = |id: &NodeId, member: &Member| {
        let away = since(member.since_ms);
        let has_handed_over = || !voters.contains(id) && holds_nothing(*id, meta.placement());
        member.expelled
            || forget_after.is_some_and(|after| away.min(open) >= after)
            || member.leaving && away >= down_after * SILENT_TS && has_handed_over()
    };
    let mut down = meta.members().iter().filter(|(_, member)| !member.up);
    let due = down.find(|(id, member)| {
        is_due(id, member) && needed_by(**id, meta.members(), &voters, meta.placement()).is_none()
    });
    due.map(|(id, _)| *id)
}
