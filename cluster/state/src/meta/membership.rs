//! Applies joins and removals of members.

use bytes::Bytes;
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Forget, Join, Leaving, Limits, Member, RefusedReply, SetUnfitGroups};
use prost::Message;

use super::state::{Effects, MetaState};

pub(super) fn refused(reason: String) -> Bytes {
    RefusedReply { reason }.encode_to_vec().into()
}

impl MetaState {
    pub(super) fn join(&mut self, join: Join) -> Bytes {
        let id = NodeId(join.node_id);
        if let Some(why) = self.refuses_join(&join) {
            return refused(why);
        }
        let namesakes = self.members.iter();
        let namesakes = namesakes.filter(|(old, member)| **old != id && member.name == join.name);
        let replaced: Vec<NodeId> = namesakes.map(|(old, _)| *old).collect();
        for old in replaced {
            self.remove_member(old);
        }
        let (since_index, since_ms) = (self.index, self.time_ms);
        let is_new = !self.members.contains_key(&id);
        self.members.entry(id).or_insert_with(|| Member {
            node_id: id.0,
            name: join.name,
            advertise: join.advertise,
            since_index,
            since_ms,
            feature_level: join.feature_level,
            ..Member::default()
        });
        self.raise_level();
        if is_new {
            self.set_zone(id, join.zone);
        }
        Bytes::new()
    }

    /// The zone of a member, if it names one.
    pub fn zone_of(&self, id: NodeId) -> Option<&str> {
        let zone = self.members.get(&id).map(|member| member.zone.as_str());
        zone.filter(|zone| !zone.is_empty())
    }

    /// Does nothing below the level of zones: replicas of older versions would not store the zone.
    pub(super) fn set_zone(&mut self, id: NodeId, zone: String) {
        if self.level >= FeatureLevel::ZONES
            && let Some(member) = self.members.get_mut(&id)
        {
            member.zone = zone;
        }
    }

    pub(super) fn set_clients_budget(&mut self, id: NodeId, budget: Option<Limits>) {
        if self.level >= FeatureLevel::SHARED_QUOTAS
            && let Some(member) = self.members.get_mut(&id)
        {
            member.clients_budget = budget;
        }
    }

    pub(super) fn set_unfit_groups(
        &mut self,
        id: NodeId,
        unfit: SetUnfitGroups,
        effects: &mut Effects,
    ) {
        if let Some(member) = self.members.get_mut(&id) {
            member.unfit_groups = unfit.groups;
            effects.membership = true;
        }
    }

    /// The feature level that all members support. Commands of higher levels are not used yet.
    pub fn feature_level(&self) -> FeatureLevel {
        self.level
    }

    /// Raises the cluster's level to the lowest level of its members. Call it when members or their levels change.
    pub(super) fn raise_level(&mut self) {
        let known = self.members.values();
        let lowest = known.map(|member| FeatureLevel::from_wire(member.feature_level));
        self.level = lowest
            .min()
            .map_or(self.level, |lowest| lowest.max(self.level));
    }

    /// Returns the reason for rejecting a node that supports only level `known`, or `None` if that level is enough.
    pub(super) fn lacks_level(&self, name: &str, known: u32) -> Option<String> {
        let known = FeatureLevel::from_wire(known);
        (known < self.level).then(|| {
            let level = self.level;
            format!("node {name:?} knows feature level {known}, and the cluster uses level {level}: it needs a newer version")
        })
    }

    /// The display name of a member, or the id if the node is not a member.
    pub fn name_of(&self, id: NodeId) -> String {
        let member = self.members.get(&id);
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// Tells whether this id belonged to a member and may never join again.
    pub fn is_banned(&self, id: NodeId) -> bool {
        self.refused.contains(&id)
    }

    pub(super) fn leaving(&mut self, leaving: &Leaving) -> Bytes {
        if let Some(why) = self.refuses_leaving(leaving) {
            return refused(why);
        }
        if let Some(member) = self.members.get_mut(&NodeId(leaving.node_id)) {
            member.leaving = !leaving.stays;
            member.expelled = leaving.expel && !leaving.stays;
        }
        Bytes::new()
    }

    pub(super) fn forget(
        &mut self,
        from: NodeRef,
        forget: &Forget,
        effects: &mut Effects,
    ) -> Bytes {
        let id = NodeId(forget.node_id);
        let Some(member) = self.members.get(&id) else {
            return Bytes::new();
        };
        if member.up && from.node != id {
            return refused(format!("node {id} is up"));
        }
        // An operator who cancelled the leave was told that the node stays, so the node must not remove itself.
        let is_to_stay = from.node == id && !member.leaving;
        if is_to_stay && self.level >= FeatureLevel::GUARDED_REMOVAL {
            return refused(format!("node {id} is to stay"));
        }
        self.remove_member(id);
        self.raise_level();
        effects.membership = true;
        effects.all_routes = true;
        Bytes::new()
    }

    fn remove_member(&mut self, id: NodeId) {
        self.routes.remove_node(id);
        self.assemblies.drop_of(id);
        // A new node may replace this one before all groups have taken its clients offline.
        let removed = self.members.remove(&id);
        (self.removed_ends).extend(removed.map(|member| (id, member.ended_index)));
        self.ledger.forget(id);
        self.refused.insert(id);
    }
}
