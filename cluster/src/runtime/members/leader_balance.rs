//! Hands session groups to their preferred leaders. Without it a restarted node would lead nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_process::tick;
use flotte_cluster_raft::Group;
use flotte_cluster_state::meta::can_take;
use flotte_cluster_steps::membership::{Handovers, preferred_leader, preferred_leaders};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::envelope::Body;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{SessionsRequest, SubscribersAsked};
use tracing::debug;

use super::voter_change::LAG_MAX;
use crate::runtime::node::Node;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The next leader must reach this node's applied index within this time. Otherwise clients would wait for it.
const APPLIED_WITHIN: Duration = Duration::from_millis(250);

/// Runs until the process ends.
pub async fn spread_leaders(node: Arc<Node>) {
    let (mut handovers, mut look) = (Handovers::default(), tick::interval(LOOK_EVERY));
    let (mut membership, mut meta_leader) = (node.meta.membership(), None);
    let mut preferred = BTreeMap::new();
    loop {
        look.tick().await;
        let mut groups = node.session_groups();
        groups.retain(Group::is_leader);
        // The choice takes a search, so it is made again only after a change.
        let leader = node.meta_group.status().leader;
        let is_stale = membership.has_changed().unwrap_or(false) || leader != meta_leader;
        if is_stale && !groups.is_empty() {
            membership.mark_unchanged();
            meta_leader = leader;
            preferred = choose(&node, leader);
        }
        let fit = groups.iter().filter_map(|group| {
            let successor = *preferred.get(&group.id())?;
            is_fit(&node, group, successor).then_some((group.id(), successor))
        });
        for (id, successor) in handovers.handle_look(fit.collect()) {
            if let Some(group) = groups.iter().find(|group| group.id() == id)
                && keeps_up(&node, group, successor).await
            {
                let result = group.transfer_leader(Some(successor)).await;
                debug!(group = %id, ?result, "handed over to the preferred leader");
            }
        }
    }
}

/// The preferred leader of each group.
fn choose(node: &Node, meta_leader: Option<NodeId>) -> BTreeMap<GroupId, NodeId> {
    // The search runs on copies, so that apply does not wait for it.
    let (level, members, placement) = {
        let meta = node.meta.read();
        (
            meta.feature_level(),
            meta.members().clone(),
            meta.placement().clone(),
        )
    };
    if level >= FeatureLevel::ZONES {
        return preferred_leaders(&members, &placement, meta_leader);
    }
    let placed = placement.into_iter();
    let placed = placed.filter(|_| level >= FeatureLevel::DURABLE_SESSIONS);
    let leaders = placed.filter_map(|(id, one)| Some((id, preferred_leader(id, one.members)?)));
    leaders.collect()
}

/// Tells whether another voter can take over a group that this node leads. A group that moves keeps its leader, because a new one
/// would send the snapshot again.
fn is_fit(node: &Node, group: &Group, successor: NodeId) -> bool {
    let serves = || {
        let meta = node.meta.read();
        let (assigned, member) = (
            meta.placement().get(&group.id()),
            meta.members().get(&successor),
        );
        assigned.is_some_and(|assigned| !assigned.moving) && member.is_some_and(can_take)
    };
    successor != node.id
        && serves()
        && group.status().voters.contains(&successor)
        && group.caught_up(LAG_MAX).contains(&successor)
}

/// Sends an empty query as a test: a replica answers only after it has applied the index in the query.
async fn keeps_up(node: &Node, group: &Group, successor: NodeId) -> bool {
    let request = Body::SessionsRequest(SessionsRequest {
        group: group.id().0,
        index: group.applied(),
        ask: Some(Ask::Subscribers(SubscribersAsked::default())),
    });
    node.network
        .call(successor, request, APPLIED_WITHIN)
        .await
        .is_ok()
}
