//! Turns the state of a cluster that has lost its majority into the state of a new cluster with one member. Pure.

use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::lanes::Lanes;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_proto::{Member, Wants};

use super::machine::MetaMachine;
use super::placement::ReplicaSet;
use super::shares::QueueRoute;

impl MetaMachine {
    /// Makes `founder` the only member, with all replicas. The state goes on at `index`. It keeps retained messages, users, bans of
    /// clients and settings. It drops all routes, because the replicas of the session groups may be ahead of it, behind it, or lost.
    pub fn recover(&self, founder: Member, index: u64) {
        let state = &mut *self.state.write();
        let id = NodeId(founder.node_id);
        // A member that was never Up has no clients. It may be an empty node that waits for this cluster, so it may join.
        let former = std::mem::take(&mut state.members).into_iter();
        let former = former.filter(|(_, member)| member.incarnation > 0);
        state.refused.extend(former.map(|(id, _)| id));
        state.refused.insert(NodeId(state.cluster_id));
        (state.cluster_id, state.index) = (id.0, index);
        let founder = Member {
            since_index: index,
            since_ms: state.time_ms,
            ..founder
        };
        state.members.insert(id, founder);
        for assigned in state.placement.values_mut() {
            *assigned = ReplicaSet {
                members: vec![id],
                first: vec![id],
                ..ReplicaSet::default()
            };
        }
        state.routes = Default::default();
        state.ended_queues = Default::default();
        state.assemblies = Default::default();
        state.ledger = Default::default();
        // The groups may disagree on how far a restore is, so none can be finished or reported as complete.
        state.gate = Default::default();
    }

    /// Adds the routes that a recovered session group needs, and bans the `nodes` that the group knows. The ban makes the group's
    /// leader take their clients offline, even if this replica never heard of these nodes.
    pub fn recover_group(
        &self,
        group: GroupId,
        nodes: Vec<NodeId>,
        routes: Vec<(SubscriptionFilter, Wants, u32)>,
    ) {
        let state = &mut *self.state.write();
        state.refused.extend(nodes);
        let index = state.index;
        for (SubscriptionFilter { share, filter }, wants, count) in routes {
            let active = state.devices.active();
            if share.is_none() && active.leads_to(filter.as_str().as_bytes(), group) {
                continue;
            }
            let routes = &mut state.routes;
            let queue_route = QueueRoute {
                lanes: Lanes { home: group, count },
                wants,
                version: index,
                index,
                added_ms: 0,
            };
            match &share {
                None => routes.set_group(&filter, group, wants, index, index),
                Some(name) => routes.set_queue_route(name, &filter, queue_route),
            };
        }
    }

    /// Tells whether a recovery has replaced the other cluster `cluster_id` with this one. The id of a cluster is the id of its
    /// founder, and a recovery bans that id.
    pub fn succeeds(&self, cluster_id: u64) -> bool {
        let state = self.read();
        cluster_id != state.cluster_id && state.is_banned(NodeId(cluster_id))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use flotte_cluster_types::id::NodeRef;
    use flotte_cluster_types::machine::Machine;
    use flotte_proto::RestoreState;
    use flotte_proto::restore_state::Stage;

    use super::*;
    use crate::group::parse_filter;
    use crate::meta::a_founding_entry;

    fn recover(meta: &MetaMachine, node_id: u64, index: u64) {
        let founder = Member {
            node_id,
            ..Member::default()
        };
        meta.recover(founder, index);
    }

    #[test]
    fn routes_are_made_anew_and_all_earlier_clusters_are_known() {
        let meta = MetaMachine::default();
        meta.apply(1, 1, a_founding_entry(3)).unwrap();
        let first = meta.read().cluster_id();
        let filter = parse_filter("a/#".into()).unwrap();
        let route = || meta.read().routes().group_route(&filter.filter, GroupId(1));
        recover(&meta, 70, 1_000);
        let routes = vec![(filter.clone(), Wants::Reliable, 0)];
        meta.recover_group(GroupId(1), vec![NodeId(50)], routes);
        assert_eq!(route(), Some((Wants::Reliable, 1_000, 1_000)));
        assert!(meta.read().is_gone(NodeRef::new(50, 9)));
        recover(&meta, 80, 2_000);
        assert_eq!(route(), None);
        assert_eq!(meta.read().members().len(), 1);
        let known = [first, 70, 80, 90].map(|cluster| meta.succeeds(cluster));
        assert_eq!(known, [true, true, false, false]);
    }

    #[test]
    fn no_restore_is_unfinished_or_complete_afterwards() {
        for stage in [Stage::Loading, Stage::Sealed, Stage::Idle] {
            let meta = MetaMachine::default();
            let restore = RestoreState {
                attempt: 1,
                stage: stage.into(),
                backup: 7,
                epoch: 0,
            };
            meta.state.write().gate = Some(restore).into();
            recover(&meta, 70, 1_000);
            assert!(!meta.read().is_restoring());
            assert_eq!(meta.read().gate.record(), None);
        }
    }
}
