//! Finds the session groups that have no quorum, including those without a replica on this node.
//!
//! The placement cannot show that: during a move, a group may still have other voters. So the node asks for a ReadIndex, which
//! only a leader with a quorum gives. It asks only about groups that are moving, or of which it misses a member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_net::Priority;
use flotte_cluster_process::tick;
use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{GroupId, NodeId};
use futures::future::join_all;

use crate::runtime::incarnation::read_index::ask_read_index;
use crate::runtime::node::Node;

const ROUND: Duration = Duration::from_secs(2);
/// A group has no quorum once it has failed in this many rounds in a row. An election takes less time.
const ROUNDS_FAILED: u32 = 3;

/// Keeps [`Node::without_quorum`] up to date. Never returns.
pub async fn probe_quorums(node: Arc<Node>) {
    let mut rounds = tick::interval(ROUND);
    let mut failed: Vec<(GroupId, u32)> = Vec::new();
    loop {
        rounds.tick().await;
        let mut suspects = suspects(&node);
        // A node without a lease may be cut off itself. It finds no new loss, but a lost group is back only once it answers.
        if !node.lease.held() {
            let lost = node.without_quorum.lock();
            suspects.retain(|group, _| lost.contains(group));
        }
        let probes = suspects.into_iter().map(|(group, holders)| {
            let node = &node;
            async move { (!has_quorum(node, group, holders).await).then_some(group) }
        });
        let failing = join_all(probes).await.into_iter().flatten();
        let before = |group: GroupId| failed.iter().find(|(id, _)| *id == group);
        let count = |group| before(group).map_or(1, |(_, count)| count.saturating_add(1));
        failed = failing.map(|group| (group, count(group))).collect();
        let lost = failed.iter().filter(|(_, count)| *count >= ROUNDS_FAILED);
        *node.without_quorum.lock() = lost.map(|(group, _)| *group).collect();
    }
}

/// Tells whether every group has a quorum at this moment.
pub async fn all_have_quorum(node: &Node) -> bool {
    let probes = suspects(node)
        .into_iter()
        .map(|(group, holders)| has_quorum(node, group, holders));
    !join_all(probes).await.contains(&false) && node.lease.held()
}

/// Tells whether a group may still commit, as far as this node knows without asking.
pub fn may_commit(node: &Node, group: GroupId) -> bool {
    let is_lost = node.without_quorum.lock().contains(&group);
    let meta = node.meta.read();
    let has_majority = meta.placement().get(&group).is_some_and(|assigned| {
        let members = assigned.members.iter();
        members.filter(|id| is_there(node, &meta, **id)).count() * 2 > assigned.members.len()
    });
    has_majority && !is_lost
}

fn is_there(node: &Node, meta: &MetaState, id: NodeId) -> bool {
    let is_up = meta.members().get(&id).is_some_and(|member| member.up);
    is_up && (id == node.id || node.network.connected(id))
}

/// The groups that may have no quorum, each with the nodes that may lead it.
fn suspects(node: &Node) -> BTreeMap<GroupId, Vec<NodeId>> {
    let meta = node.meta.read();
    let is_there = |id: &NodeId| is_there(node, &meta, *id);
    let suspects = meta.placement().iter().filter_map(|(group, assigned)| {
        let holders = match assigned.moving {
            // A move that began below feature level 9 does not name its former members.
            true if assigned.former.is_empty() => meta.members().keys().copied().collect(),
            true => meta
                .members()
                .keys()
                .copied()
                .filter(|id| assigned.names(*id))
                .collect(),
            false if assigned.members.iter().all(is_there) => return None,
            false => assigned.members.clone(),
        };
        Some((*group, holders))
    });
    suspects.collect()
}

async fn has_quorum(node: &Node, id: GroupId, holders: Vec<NodeId>) -> bool {
    let ask = |holder: NodeId| {
        tokio::time::timeout(ROUND, async move {
            match holder == node.id {
                true => node.group(id)?.read_index(Priority::Now).await.ok(),
                false => ask_read_index(&node.network, holder, id).await,
            }
        })
    };
    let answers = join_all(holders.into_iter().map(ask)).await;
    answers.iter().any(|answer| matches!(answer, Ok(Some(_))))
}
