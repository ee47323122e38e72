//! What follows a change of the subscriptions in a session group: its result, and the routes to that group.

use bytes::Bytes;
use flotte_cluster_state::group::parse_filter;
use flotte_cluster_steps::clients::commands::{group_route, set_group_route};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_proto::GroupWants;

use crate::runtime::{Incarnation, Node};

/// The result of a subscription change.
#[derive(Debug, Clone, Default)]
pub struct Subscribed {
    /// The log index of the change in the session group.
    pub index: u64,
    /// The highest meta index of the routes for these subscriptions, if they need routes.
    pub routed: Option<u64>,
    /// The own filters that match no retained message. They need no replay.
    pub unretained: Vec<Bytes>,
}

/// Sets a filter's route to a session group if needed, and returns its meta index. This node may not have applied it yet.
pub(super) async fn route(
    node: &Node,
    incarnation: &Incarnation,
    group: GroupId,
    filter: Bytes,
    wants: GroupWants,
) -> Result<u64, Refused> {
    let filter = parse_filter(filter).map_err(|_| Refused::NotServing)?;
    if let Some(index) = group_route(node.meta.read().routes(), &filter, group, wants) {
        return Ok(index);
    }
    let command = set_group_route(&filter, group, wants);
    Ok(incarnation.proposers.meta(command).await?.0)
}
