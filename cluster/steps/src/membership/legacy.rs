//! Plans replicas, voters and leaders below feature level 9. It must agree with the older nodes, or each new leader would undo the
//! moves of the last. A cluster is at such a level until the last of its members has started with a newer version.

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_state::meta::ReplicaSet;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::Member;

use super::{Margin, Move, Voting, place};

/// Returns the next replica move once the previous move is complete. Only membership changes
/// move replicas. A node that goes down causes no move, and no replica moves to a node that is down.
pub fn next_move(
    members: &BTreeMap<NodeId, Member>,
    placement: &BTreeMap<GroupId, ReplicaSet>,
    factor: u32,
) -> Option<Move> {
    // A move to a removed node would never complete, so it is planned again.
    let is_lost =
        |assigned: &ReplicaSet| assigned.members.iter().any(|id| !members.contains_key(id));
    let mut moving = placement.values().filter(|assigned| assigned.moving);
    if moving.any(|assigned| !is_lost(assigned)) {
        return None;
    }
    let stay = staying(members);
    placement.iter().find_map(|(group, assigned)| {
        let wanted = place(*group, &stay, factor);
        let to = step(&assigned.members, &wanted, members)?;
        Some(Move {
            group: *group,
            from: assigned.members.clone(),
            to,
            number: None,
        })
    })
}

/// The members that are not leaving.
fn staying(members: &BTreeMap<NodeId, Member>) -> Vec<NodeId> {
    let stay = members.iter().filter(|(_, member)| !member.leaving);
    stay.map(|(id, _)| *id).collect()
}

fn step(
    now: &[NodeId],
    wanted: &[NodeId],
    members: &BTreeMap<NodeId, Member>,
) -> Option<Vec<NodeId>> {
    let is_up = |id: &NodeId| members.get(id).is_some_and(|member| member.up);
    let coming = wanted.iter().filter(|id| !now.contains(id));
    let comes = coming.copied().find(is_up);
    let going = now.iter().filter(|id| !wanted.contains(id));
    // Drop removed nodes first, because their replicas are already lost.
    let goes = going
        .copied()
        .min_by_key(|id| (members.contains_key(id), is_up(id)));
    let is_full = now.len() >= wanted.len();
    let goes = goes.filter(|id| {
        // Prefer adding a replica to replacing one, and replacing to dropping. A removed node is always dropped.
        let is_gone = !members.contains_key(id);
        is_gone || comes.is_some() && is_full || wanted.iter().all(|id| now.contains(id))
    });
    let mut to: Vec<NodeId> = now.iter().copied().filter(|id| Some(*id) != goes).collect();
    to.extend(comes);
    to.sort_unstable();
    (to != now && !to.is_empty()).then_some(to)
}

/// The voter that should lead a group. Voters take turns in the order of their ids.
pub fn preferred_leader(
    group: GroupId,
    voters: impl IntoIterator<Item = NodeId>,
) -> Option<NodeId> {
    let mut voters: Vec<NodeId> = voters.into_iter().collect();
    voters.sort_unstable();
    voters.get(group.0 as usize % voters.len().max(1)).copied()
}

impl Voting<'_> {
    pub(super) fn next_without_zones(&self) -> Option<BTreeSet<NodeId>> {
        let stays = |id: &NodeId| self.members.get(id).is_some_and(|member| !member.leaving);
        let is_up = |id: &NodeId| self.members.get(id).is_some_and(|member| member.up);
        let wanted = self.wanted();
        let mut ranked: Vec<(bool, bool, NodeId)> = Vec::new();
        for id in self.voters.iter().filter(|id| stays(id)) {
            ranked.push((!is_up(id), false, *id));
        }
        let ready = self.ready.difference(self.voters);
        for id in ready.filter(|id| stays(id) && is_up(id)) {
            ranked.push((false, true, *id));
        }
        // Prefer nodes that are up, then nodes that already vote.
        ranked.sort_unstable();
        let next: BTreeSet<NodeId> = ranked.into_iter().take(wanted).map(|(.., id)| id).collect();
        let has_quorum =
            |set: &BTreeSet<NodeId>| set.iter().filter(|id| is_up(id)).count() * 2 > set.len();
        // If too few learners are ready and the number of voters would be even, wait.
        let is_worth_it = next.len() == wanted || next.len() % 2 == 1;
        let keeps = has_quorum(self.voters) && has_quorum(&next);
        (next != *self.voters && is_worth_it && keeps).then_some(next)
    }
}

impl Margin {
    /// The margin of a session group. The placement does not say whether a move replaces a lost replica, so
    /// each move counts.
    pub fn of_sessions(
        group: GroupId,
        assigned: &ReplicaSet,
        members: &BTreeMap<NodeId, Member>,
        factor: u32,
    ) -> Margin {
        let now = &assigned.members;
        let wanted = place(group, &staying(members), factor);
        let has_lost = now.iter().any(|id| !members.contains_key(id));
        if assigned.moving && !has_lost {
            Margin::short(now.iter().all(|id| members[id].up))
        } else if has_lost || now.len() < wanted.len() {
            Margin::short(step(now, &wanted, members).is_some())
        } else {
            Margin::Full
        }
    }
}
