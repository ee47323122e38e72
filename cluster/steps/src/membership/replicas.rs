//! Decides which replicas a node runs, and whether a starting node is ready. Pure.

use std::collections::BTreeSet;

use flotte_cluster_state::meta::{MetaState, ReplicaSet};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::replica::GroupStatus;

use super::{Margin, Planner};

/// Nodes that came Up within this time have started together.
const TOGETHER_MS: u64 = 30_000;

/// Tells whether node `me` starts the replica of a group, if it does not run yet. `has_log` asks the node's disk.
pub fn starts_replica(me: NodeId, assigned: &ReplicaSet, has_log: impl FnOnce() -> bool) -> bool {
    // An outgoing replica votes until the move is finished, also after a restart.
    assigned.names(me) || assigned.has_unknown_source() && has_log()
}

/// Tells whether node `me` stops its replica of a group.
pub fn stops_replica(me: NodeId, assigned: &ReplicaSet) -> bool {
    !assigned.members.contains(&me) && !assigned.moving
}

/// What one incarnation waits for. It is ready when no group is `growing` or `behind`.
#[derive(Debug)]
pub struct Readiness {
    me: NodeId,
    /// The groups that have not had all their voters at any time in this incarnation.
    short: BTreeSet<GroupId>,
}

impl Readiness {
    pub fn new(me: NodeId, session_groups: u32) -> Self {
        let short = (0..=session_groups).map(GroupId).collect();
        Readiness { me, short }
    }

    /// The groups that have lacked a voter since this node came Up, and are getting one. The lost disk of this node may be the
    /// cause. A group that was complete once no longer counts: the loss of another node must not take this one out of service.
    /// `status` is that of the meta group.
    pub fn growing(&mut self, meta: &MetaState, status: &GroupStatus) -> Vec<GroupId> {
        let mut growing = Vec::new();
        if self.short.is_empty() {
            return growing;
        }
        let (members, settings, level) = (meta.members(), meta.settings(), meta.feature_level());
        let factor = settings.replication_factor.max(1);
        let planner = Planner::new(members, meta.placement(), factor);
        // Waiting for a move holds up a rolling restart. If all nodes have just started, it would only keep the clients out.
        let since_ms = members.get(&self.me).map_or(0, |me| me.since_ms);
        let mut up = members.values().filter(|one| one.up);
        let all_are_new = up.all(|one| one.since_ms + TOGETHER_MS > since_ms);
        let me = self.me;
        // An outgoing replica still votes, and `behind` does not cover it.
        let is_spared = |one: &ReplicaSet| {
            let is_outgoing = one.names(me) && !one.members.contains(&me);
            let is_whole = planner.is_whole(&one.former) && planner.is_whole(&one.members);
            all_are_new && is_whole && !is_outgoing
        };
        self.short.retain(|id| {
            let margin = match meta.placement().get(id) {
                Some(assigned) if is_spared(assigned) => Margin::Full,
                Some(assigned) if level >= FeatureLevel::ZONES => {
                    Margin::of_planned(*id, assigned, members, &planner)
                }
                Some(assigned) => Margin::of_sessions(*id, assigned, members, factor),
                None => Margin::of_meta(status, members, settings.voters.max(1), level),
            };
            growing.extend((margin == Margin::Growing).then_some(*id));
            margin != Margin::Full
        });
        growing
    }

    /// The groups assigned to this node whose local replica is not among those that have `caught_up`.
    pub fn behind(&self, meta: &MetaState, caught_up: &BTreeSet<GroupId>) -> Vec<GroupId> {
        let is_behind = |(id, assigned): &(&GroupId, &ReplicaSet)| {
            // A replica that is moving here counts only while its group is short.
            let is_holder = !assigned.moving || assigned.former.contains(&self.me);
            let counts = is_holder || self.short.contains(id);
            counts && assigned.members.contains(&self.me) && !caught_up.contains(id)
        };
        let behind = meta.placement().iter().filter(is_behind);
        behind.map(|(id, _)| *id).collect()
    }
}
