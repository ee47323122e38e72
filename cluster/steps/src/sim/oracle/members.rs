//! Checks a cluster whose members change: no group loses its majority for good, and in the end all moves are complete.

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_types::id::{GroupId, NodeId};

use super::Oracle;
use crate::sim::node::process::Process;
use crate::sim::world::ctx::{Ctx, id_of};
use crate::sim::world::run::World;
use crate::sim::world::zones::ZONES;

/// What must occur for the checks to mean anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Situation {
    Join,
    Leave,
    /// A member was removed by force.
    Removal,
    NewDisk,
    /// All nodes restarted, and one of them lost its disk.
    Blackout,
    /// A node serves, but is not ready, because a group lacks a voter.
    Growing,
    Move,
    /// A replica that moves away was started again.
    OutgoingRestart,
    /// A connection got messages from a replica on another node.
    RemotePage,
    /// A replica stopped while a connection read from it.
    MovedUnderConnection,
    Resignation,
    /// A node that nobody could call went Down.
    BarredIsDown,
    /// A zone was killed or cut off.
    ZoneLost,
    /// A node died for good, and stays a member.
    Abandoned,
    /// A leader found that the move of its group cannot end.
    TakenBack,
    /// A move ended with more replicas than any cluster is founded with.
    FiveReplicas,
}

/// How often each situation has occurred.
pub type Situations = BTreeMap<Situation, u64>;

impl Oracle {
    pub fn note(&mut self, situation: Situation) {
        *self.situations.entry(situation).or_default() += 1;
    }

    /// Whether the cluster may refuse a node.
    pub fn is_removed(&self, node: NodeId) -> bool {
        let member = self.meta.members().get(&node);
        self.meta.is_banned(node) || member.is_some_and(|member| member.expelled)
    }
}

impl Process {
    /// A voter runs its replica, once its node has followed the newest placement.
    pub fn check_replicas(&self, ctx: &mut Ctx) {
        if self.meta().placement() != ctx.oracle.meta.placement() {
            return;
        }
        let node = self.idx;
        for (group, log) in &ctx.logs {
            if log.voters().1.all.contains(&id_of(node)) && !self.replicas.contains_key(group) {
                let what = format!("node {node} votes in group {group}, but runs no replica");
                ctx.oracle.fail("majority", what);
            }
        }
    }
}

impl World {
    pub fn check_majorities(&mut self) {
        let ctx = &mut self.ctx;
        for (group, log) in &ctx.logs {
            let (_, voters) = log.voters();
            if !voters.has_quorum(|id| !ctx.machines[ctx.node_of(*id)].is_destroyed) {
                let what = format!("group {group} has lost its majority for good: {voters:?}");
                ctx.oracle.fail("majority", what);
            }
        }
    }

    /// A cluster that was founded with zones survives the loss of any zone at each moment.
    pub fn check_zones(&mut self) {
        let is_promised = self.ctx.zoned().is_some_and(|zoned| zoned.is_founded_so);
        if is_promised && let Some(what) = self.unsafe_group() {
            self.ctx.oracle.fail("zones", what);
        }
    }

    fn unsafe_group(&self) -> Option<String> {
        let ctx = &self.ctx;
        ctx.zoned()?;
        ctx.logs.iter().find_map(|(group, log)| {
            let (_, voters) = log.voters();
            let is_needed =
                |zone: &&str| !voters.has_quorum(|id| ctx.zone(ctx.node_of(*id)) != *zone);
            let zone = ZONES.into_iter().find(is_needed)?;
            Some(format!("group {group} needs zone {zone}: {voters:?}"))
        })
    }

    /// The final check.
    pub fn check_members(&mut self) {
        if self.ctx.operator.is_none() {
            return;
        }
        let unready = (!self.are_all_ready()).then(|| "a node is not ready".into());
        if let Some(what) = self.incomplete().or(unready).or(self.unsafe_group()) {
            self.ctx.oracle.fail("placement", what);
        }
    }

    /// Describes what the cluster lacks to have all its replicas on the machines that exist.
    pub fn incomplete(&self) -> Option<String> {
        let meta = &self.ctx.oracle.meta;
        let present: BTreeSet<NodeId> = self.present().into_iter().map(id_of).collect();
        let abandoned = self.ctx.zoned().and_then(|zoned| zoned.abandoned);
        let members: BTreeSet<NodeId> = present
            .iter()
            .copied()
            .chain(abandoned.map(id_of))
            .collect();
        let staying = meta.members().iter().filter(|(_, one)| !one.leaving);
        if !staying.map(|(id, _)| id).eq(&members) || meta.members().len() != members.len() {
            return Some(format!(
                "{present:?} exist, but the members are {:?}",
                meta.members()
            ));
        }
        self.ctx.logs.iter().find_map(|(group, log)| {
            let ((since, voters), settings) = (log.voters(), meta.settings());
            let replicas: BTreeSet<NodeId> = log.replicas.iter().copied().map(id_of).collect();
            let assigned = meta.placement().get(group);
            let is_placed = if *group == GroupId::META {
                let most = settings.voters.min(present.len() as u32) as usize;
                replicas == members && voters.all.len() == most - usize::from(most == 4)
            } else {
                assigned.is_some_and(|one| !one.moving && one.members.iter().eq(&voters.all))
                    && replicas == voters.all
                    && replicas.len() == settings.replication_factor as usize
            };
            let is_settled = voters.joint.is_none() && *since <= log.committed;
            (!is_placed || !is_settled || !voters.all.is_subset(&present))
                .then(|| format!("group {group} has {replicas:?} and {voters:?}, for {assigned:?}"))
        })
    }
}
