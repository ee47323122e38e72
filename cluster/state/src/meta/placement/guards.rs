//! Applies changes of the cluster's shape, and refuses those and leaves that would cost a majority or the safety of zones.

use bytes::Bytes;
use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Leaving, Reshape};

use super::{Layout, can_take};
use crate::meta::membership::refused;
use crate::meta::state::MetaState;

/// The same limit as in the configuration.
const FACTOR_MAX: u32 = 7;

impl MetaState {
    pub(in crate::meta) fn reshape(&mut self, reshape: Reshape) -> Bytes {
        if let Some(why) = self.refuses_reshape(reshape) {
            return refused(why);
        }
        if reshape.voters > 0 {
            self.settings.voters = reshape.voters;
        }
        if reshape.replication_factor > 0 {
            self.settings.replication_factor = reshape.replication_factor;
        }
        Bytes::new()
    }

    /// Returns the reason why the cluster cannot take this shape now, if any. A value that does not change is always accepted.
    pub fn refuses_reshape(&self, reshape: Reshape) -> Option<String> {
        if self.level < FeatureLevel::ZONES {
            let (level, needed) = (self.level, FeatureLevel::ZONES);
            return Some(format!(
                "the cluster has feature level {level}, and this needs level {needed}: upgrade all nodes first"
            ));
        }
        let new = |asked: u32, now: u32| (asked != 0 && asked != now).then_some(asked);
        let voters = new(reshape.voters, self.settings.voters);
        let factor = new(reshape.replication_factor, self.settings.replication_factor);
        let of_voters = voters.and_then(|voters| match voters {
            3 | 5 => self.refuses_size(voters, "`voters`"),
            _ => Some(format!("`voters` must be 3 or 5, not {voters}")),
        });
        of_voters.or_else(|| self.refuses_factor(factor?))
    }

    fn refuses_factor(&self, factor: u32) -> Option<String> {
        if factor > FACTOR_MAX {
            return Some(format!(
                "`replication_factor` must be 1 to {FACTOR_MAX}, not {factor}"
            ));
        }
        let is_up = |id: &&NodeId| self.members.get(id).is_some_and(|member| member.up);
        for (group, assigned) in &self.placement {
            let all = &assigned.members;
            let (up, count) = (all.iter().filter(is_up).count(), all.len());
            if up * 2 <= count {
                return Some(format!(
                    "{up} of the {count} replicas of {group} are up, which is no majority: start their nodes first"
                ));
            }
        }
        // One or two replicas survive no loss at all. That is the operator's choice only if they did not before either, or if no
        // zone is named.
        let has_zones = self.members.values().any(|member| !member.zone.is_empty());
        let is_safe = has_zones && self.settings.replication_factor >= 3;
        if factor < 3 && is_safe && Layout::new(&self.members).can_spread(3) {
            return Some(format!(
                "with a `replication_factor` of {factor}, the loss of a zone would cost groups their majority: use 3 or more"
            ));
        }
        self.refuses_size(factor, "`replication_factor`")
    }

    fn refuses_size(&self, count: u32, key: &str) -> Option<String> {
        let (layout, size) = (Layout::new(&self.members), count as usize);
        let nodes = layout.nodes();
        if nodes < size {
            return Some(format!(
                "{key} = {count} needs {count} nodes, and the cluster has {nodes}: add nodes first"
            ));
        }
        let able = self.members.values().filter(|one| can_take(one)).count();
        if able < size {
            return Some(format!(
                "{key} = {count} needs {count} nodes that are up and not draining, and the cluster has {able}"
            ));
        }
        (layout.size(size) < size).then(|| {
            format!(
                "{key} = {count} needs more zones, or more nodes in the small ones: a zone may hold {} of the {count}, or its loss \
                 would cost the majority",
                (count - 1) / 2
            )
        })
    }

    /// Returns a reason if a member is the last of one of three zones. A member that is Down protects nothing, and fewer than
    /// three nodes survive no loss anyway.
    pub(in crate::meta) fn needs_zone_of(&self, id: NodeId, leaving: &Leaving) -> Option<String> {
        let member = self.members.get(&id).filter(|member| member.up)?;
        let zone = self.zone_of(id)?;
        // A member that leaves waits for a successor that is Down. One that is expelled does not.
        let layout = |is_in: bool| {
            Layout::counting(&self.members, |other, one| match other == id {
                true => is_in,
                false => !one.leaving && (one.up || !leaving.expel),
            })
        };
        let (with, without) = (layout(true), layout(false));
        let is_needed = with.can_spread(3) && !without.can_spread(3) && without.nodes() >= 3;
        is_needed.then(|| {
            format!(
                "no other node could take the place of {:?} in zone {zone:?}, and with two zones the loss of one can cost the \
                 majority: add or start a node in this zone or in a new one first",
                member.name
            )
        })
    }
}
