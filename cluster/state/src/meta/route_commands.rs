//! Applies the commands that set or withdraw routes.

use bytes::Bytes;
use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_proto::{SetGroupRoute, SetRoute, SetShare};

use super::node_wants::NodeWants;
use super::routes::{parse_filter, parse_share_name};
use super::shares::{QueueRoute, ShareMembers};
use super::state::{Effects, MetaState};

impl MetaState {
    pub(super) fn set_route(
        &mut self,
        from: NodeRef,
        route: SetRoute,
        effects: &mut Effects,
    ) -> Result<Bytes, String> {
        let filter = parse_filter(route.filter)?;
        let wants = match (route.present, route.qos0_only) {
            (false, _) => NodeWants::Nothing,
            (true, false) => NodeWants::All,
            (true, true) => NodeWants::Qos0,
        };
        self.routes.set_node(&filter, from, self.index, wants);
        effects.routes.push(filter);
        Ok(Bytes::new())
    }

    pub(super) fn set_group_route(
        &mut self,
        route: SetGroupRoute,
        effects: &mut Effects,
    ) -> Result<Bytes, String> {
        let queue_route = QueueRoute::of(&route, self.index, self.time_ms);
        let QueueRoute { wants, version, .. } = queue_route;
        let filter = parse_filter(route.filter)?;
        let group = GroupId(route.group);
        let Some(name) = route.share else {
            if self
                .routes
                .set_group(&filter, group, wants, version, self.index)
            {
                effects.routes.push(filter);
            }
            return Ok(Bytes::new());
        };
        let share = SubscriptionFilter {
            share: Some(parse_share_name(name)?),
            filter,
        };
        if self.set_queue_route(&share, queue_route, route.added) {
            effects.routes.push(share.filter.clone());
            effects.share_changes.push(share);
        }
        Ok(Bytes::new())
    }

    pub(super) fn set_share(
        &mut self,
        from: NodeRef,
        share: SetShare,
        effects: &mut Effects,
    ) -> Result<Bytes, String> {
        let filter = parse_filter(share.filter)?;
        let group = parse_share_name(share.group)?;
        let members = ShareMembers {
            count: share.members,
            away: share.away,
        };
        self.routes
            .set_share(&group, &filter, from, members, self.index);
        effects.routes.push(filter);
        Ok(Bytes::new())
    }
}
