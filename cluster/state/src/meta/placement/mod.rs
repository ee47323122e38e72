//! Applies the moves of session groups. From feature level 9 on, each state of a placement has a number, so a command that was
//! meant for an earlier state changes nothing.
//!
//! ```text
//!              Place                  Settled
//!   settled ----------> moving ------------------> settled
//!                        |  ^
//!                        +--+ Place: the group's leader takes the move back
//! ```

mod guards;
mod layout;
mod legacy;

use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Member, Place, Placement, Settled};

use super::state::MetaState;
pub use layout::{Layout, Zone};

/// Where the replicas of a session group should be.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaSet {
    /// The nodes that should hold a replica.
    pub members: Vec<NodeId>,
    /// The initial members. Each of them creates the group with exactly this list.
    pub first: Vec<NodeId>,
    /// The group has not yet changed its own members to match.
    pub moving: bool,
    /// The members before the move. Empty if the group does not move, or if its move began below feature level 9.
    pub former: Vec<NodeId>,
    /// Rises when a move begins, is taken back, or ends. It stays 0 below feature level 9.
    pub number: u64,
}

impl From<Placement> for ReplicaSet {
    fn from(placement: Placement) -> ReplicaSet {
        let members = ids(placement.members);
        let first = match placement.first.is_empty() {
            true => members.clone(),
            false => ids(placement.first),
        };
        ReplicaSet {
            members,
            first,
            moving: placement.moving,
            former: ids(placement.former),
            number: placement.number,
        }
    }
}

impl ReplicaSet {
    /// Tells whether a node is a member, or is one until the move ends.
    pub fn names(&self, id: NodeId) -> bool {
        self.members.contains(&id) || self.former.contains(&id)
    }

    /// The members, and then those who are members until the move ends.
    pub fn named(&self) -> impl Iterator<Item = NodeId> {
        let outgoing = self.former.iter().filter(|id| !self.members.contains(id));
        self.members.iter().chain(outgoing).copied()
    }

    /// Tells whether the group moves away from a node that the placement does not name. Such a move began below feature level 9.
    pub fn has_unknown_source(&self) -> bool {
        self.moving && self.former.is_empty()
    }

    /// The nodes that get a replica by the current move, as far as they are known.
    pub fn incoming(&self) -> impl Iterator<Item = NodeId> {
        let is_new = |id: &NodeId| !self.former.is_empty() && !self.former.contains(id);
        self.members.iter().copied().filter(is_new)
    }

    pub(super) fn record(&self, group: GroupId) -> Placement {
        let numbers = |ids: &[NodeId]| ids.iter().map(|id| id.0).collect();
        Placement {
            group: group.0,
            members: numbers(&self.members),
            first: numbers(&self.first),
            moving: self.moving,
            former: numbers(&self.former),
            number: self.number,
        }
    }
}

/// Tells whether a member may get a new replica. A member with a full disk is draining.
pub fn can_take(member: &Member) -> bool {
    member.up && !member.draining && !member.leaving
}

/// As [`can_take`], for one group. The member must not have reported that this group does not fit.
pub fn can_take_group(member: &Member, group: GroupId) -> bool {
    can_take(member) && !member.unfit_groups.contains(&group.0)
}

fn ids(numbers: Vec<u64>) -> Vec<NodeId> {
    numbers.into_iter().map(NodeId).collect()
}

impl MetaState {
    /// Begins a move, or takes one back. Returns whether the placement has changed.
    pub(super) fn place(&mut self, place: Place) -> bool {
        if self.level < FeatureLevel::ZONES {
            return self.place_one(place);
        }
        let members = ids(place.members);
        let Some(assigned) = self.placement.get_mut(&GroupId(place.group)) else {
            return false;
        };
        let is_set = !members.is_empty() && members.is_sorted_by(|a, b| a < b);
        if place.number != Some(assigned.number) || !is_set || members == assigned.members {
            return false;
        }
        // A node that began to leave after the move was planned may already have found that it holds nothing.
        let mut new = members.iter().filter(|id| !assigned.members.contains(id));
        if !assigned.moving && !new.all(|id| self.members.get(id).is_some_and(can_take)) {
            return false;
        }
        assigned.former = std::mem::replace(&mut assigned.members, members);
        assigned.moving = true;
        assigned.number += 1;
        true
    }

    pub(super) fn settled(&mut self, settled: Settled) -> bool {
        let Some(assigned) = self.placement.get_mut(&GroupId(settled.group)) else {
            return false;
        };
        let is_current = settled.number == assigned.number;
        if !assigned.moving || !is_current || assigned.members != ids(settled.members) {
            return false;
        }
        assigned.moving = false;
        assigned.former.clear();
        assigned.number += u64::from(self.level >= FeatureLevel::ZONES);
        true
    }
}
