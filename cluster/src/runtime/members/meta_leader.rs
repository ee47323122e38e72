//! The duties of the meta leader. It adds every member to the meta group, keeps enough voters, and
//! moves the replicas of session groups to the right nodes.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_process::task::spawn;
use flotte_cluster_process::tick;
use flotte_cluster_steps::membership::{Goal, member_to_forget, next_moves};
use flotte_cluster_types::replica::GroupStatus;
use flotte_proto::{Forget, RefusedReply, meta_command};
use prost::Message;
use tracing::{info, warn};

use super::probes::Membership;
use super::voter_change::{LAG_MAX, change_members};
use crate::runtime::node::{LogKey, Node};

/// How often the actual memberships are compared with the desired ones.
const CARE_EVERY: Duration = Duration::from_millis(500);

/// Maintains the membership while this node leads the meta group. This task waits for commits, so it is separate from the
/// task that declares nodes Down, which must never wait.
pub async fn maintain_members(node: Arc<Node>, members: Arc<Membership>) {
    let mut tick = tick::interval(CARE_EVERY);
    let mut membership = node.meta.membership();
    loop {
        tokio::select! {
            () = node.shutdown.cancelled() => return,
            Ok(()) = membership.changed() => {}
            _ = tick.tick() => {}
            // One entry removes only a limited number of expired retained messages, so repeat soon.
            () = tokio::time::sleep(tick::TICK), if leads_and_something_expired(&node) => {}
        }
        if node.meta_group.leader().is_none() {
            members.find_again().await;
        }
        maintain(&node).await;
    }
}

fn leads_and_something_expired(node: &Node) -> bool {
    let end = node.meta.read().retained().next_end_ms();
    node.meta_group.is_leader() && end.is_some_and(|end| end <= node.meta.time().now_ms())
}

async fn maintain(node: &Node) {
    let status = node.meta_group.status();

    // Until its first Up, this process is replaying the log and may see an outdated member list.
    if status.leader != Some(node.id) || *node.incarnations.borrow() == 0 {
        return;
    }
    if leads_and_something_expired(node) {
        node.meta_leader.advance();
    }
    adjust_voters(node, &status).await;
    move_replicas(node);
    remove_expired_members(node);
}

/// Takes one step towards a meta group that contains exactly the cluster's members, with the right number of voters.
async fn adjust_voters(node: &Node, status: &GroupStatus) {
    let ready = node.meta_group.caught_up(LAG_MAX);
    let (goal, members) = {
        let meta = node.meta.read();
        (Goal::of_meta(&meta, status, &ready), meta.members().clone())
    };
    change_members(node, &node.meta_group, &goal, &members).await;
}

/// Begins the moves of session groups that the planner asks for.
fn move_replicas(node: &Node) {
    let Some(incarnation) = node.incarnation() else {
        return;
    };
    let now_ms = node.meta.time().now_ms();
    let moves = next_moves(
        node.id,
        &node.meta.read(),
        now_ms,
        node.config.replace_after.unwrap_or(Duration::MAX),
    );
    for moved in moves {
        let line = LogKey::Moves(moved.group, moved.to.clone());
        if node.is_due(line).is_some() {
            let (from, to) = (node.names_of(&moved.from), node.names_of(&moved.to));
            info!(group = %moved.group, from, to, "a replica moves");
        }
        // A duplicate proposal for the same move has no effect.
        let place = meta_command::Command::Place(moved.into());
        drop(incarnation.proposers.meta(place));
    }
}

/// Removes a Down member whose time has come.
fn remove_expired_members(node: &Node) {
    let Some(incarnation) = node.incarnation() else {
        return;
    };
    let now = node.meta.time().now_ms();
    let (down_after, forget_after) = (node.config.node_down_after, node.config.forget_after);
    let status = node.meta_group.status();
    let gone = member_to_forget(
        node.id,
        &node.meta.read(),
        &status,
        now,
        down_after,
        forget_after,
    );
    let Some(id) = gone else { return };
    let name = node.name_of(id);
    if node.is_due(LogKey::Forgotten(id)).is_some() {
        let is_ordered = node
            .meta
            .read()
            .members()
            .get(&id)
            .is_some_and(|member| member.expelled);
        match is_ordered {
            true => info!(node = name, "removing a member that is down"),
            false => warn!(node = name, "removing a member that is down"),
        }
    }
    let forget = incarnation
        .proposers
        .meta(meta_command::Command::Forget(Forget { node_id: id.0 }));
    spawn(async move {
        if let Ok((_, reply)) = forget.await
            && let Ok(refused) = RefusedReply::decode(reply)
            && !refused.reason.is_empty()
        {
            info!(node = name, why = %refused.reason, "cannot remove the member");
        }
    });
}
