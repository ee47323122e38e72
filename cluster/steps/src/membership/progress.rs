//! Tells operators how far the cluster is from the shape that it should have, and what it waits for. Pure.

use std::collections::BTreeSet;

use flotte_cluster_state::meta::{Layout, MetaState, ReplicaSet};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::replica::GroupStatus;

use super::choice::has_majority;
use super::{Planner, Voting, next_move};

/// The state of all moves. It ignores the replicas of members that are Down for long: only the meta leader knows when they are due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// The session groups that have the right number of replicas in the right zones, and do not move.
    pub groups_done: usize,
    /// All groups have the right number of voters in the right zones, and no move is pending.
    pub is_done: bool,
    /// Why nothing moves, although the cluster is not done.
    pub waits: Option<String>,
}

impl Progress {
    /// `status` is that of the meta group.
    pub fn new(meta: &MetaState, status: &GroupStatus) -> Progress {
        let (members, placement) = (meta.members(), meta.placement());
        let factor = meta.settings().replication_factor.max(1);
        let (size, has_moves) = if meta.feature_level() >= FeatureLevel::ZONES {
            let planner = Planner::new(members, placement, factor);
            (planner.size(), !planner.moves().is_empty())
        } else {
            let size = Layout::new(members).nodes().min(factor as usize);
            (size, next_move(members, placement, factor).is_some())
        };
        let layout = Layout::new(members);
        let fits = |voters: &[NodeId], size: usize| {
            voters.len() == size && (!layout.can_spread(size) || layout.is_safe(voters))
        };
        let is_placed = |one: &&ReplicaSet| !one.moving && fits(&one.members, size);
        let groups_done = placement.values().filter(is_placed).count();
        let (wanted, next) = voters(meta, status);
        let is_active = has_moves
            || next.is_some()
            || status.joint.is_some()
            || placement
                .values()
                .any(|one| one.moving && !is_stuck(one, meta));
        let is_done = !is_active && groups_done == placement.len() && fits(&status.voters, wanted);
        Progress {
            groups_done,
            is_done,
            waits: (!is_done && !is_active).then(|| awaited(meta)),
        }
    }
}

/// Says why a leaving member cannot hand over a replica or its vote now. `status` is that of the meta group.
pub fn leave_waits(id: NodeId, meta: &MetaState, status: &GroupStatus) -> Option<String> {
    if meta.feature_level() < FeatureLevel::ZONES {
        return None;
    }
    let factor = meta.settings().replication_factor;
    let planner = Planner::new(meta.members(), meta.placement(), factor);
    let mut held = meta.placement().iter();
    let stuck = held.find(|(group, one)| match one.moving {
        true => (one.names(id) || one.has_unknown_source()) && is_stuck(one, meta),
        false => one.names(id) && planner.mend(**group, &one.members).is_none(),
    });
    let keeps_vote = || {
        status.joint.is_none() && status.voters.contains(&id) && voters(meta, status).1.is_none()
    };
    let group = stuck.map(|(group, _)| *group);
    let group = group.or_else(|| keeps_vote().then_some(GroupId::META))?;
    Some(format!(
        "{group} cannot move without risking its majority, now or at the loss of a zone, so {}",
        awaited(meta)
    ))
}

/// The number of voters that the meta group should have, and its next voters once all learners have caught up.
fn voters(meta: &MetaState, status: &GroupStatus) -> (usize, Option<BTreeSet<NodeId>>) {
    let voting = Voting {
        members: meta.members(),
        voters: &status.voters.iter().copied().collect(),
        ready: &meta.members().keys().copied().collect(),
        voters_max: meta.settings().voters.max(1),
        level: meta.feature_level(),
    };
    (voting.wanted(), voting.next())
}

/// Tells whether a moving group has a majority neither of its former members nor of its new ones.
fn is_stuck(assigned: &ReplicaSet, meta: &MetaState) -> bool {
    let sets = [&assigned.former, &assigned.members];
    !sets.iter().any(|set| has_majority(set, meta.members()))
}

fn awaited(meta: &MetaState) -> String {
    let away = meta.members().values().filter_map(|one| {
        let why = if !one.up {
            "down"
        } else if one.leaving {
            return None;
        } else if one.draining {
            "draining"
        } else if one.unfit_groups.is_empty() {
            return None;
        } else {
            "too little memory or disk"
        };
        Some(format!("{} ({why})", one.name))
    });
    let away: Vec<String> = away.collect();
    match away.is_empty() {
        true => "it waits for a new node".into(),
        false => format!("it waits for a new node or for {}", away.join(", ")),
    }
}
