//! Tracks whether the local replicas have caught up, and whether the groups have all their voters again. A rolling restart
//! waits for both before it stops the next node.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_steps::lease::Follower;
use flotte_cluster_types::id::GroupId;
use futures::future::join_all;
use tracing::info;

use crate::runtime::incarnation::Incarnation;
use crate::runtime::incarnation::read_index::read_index;
use crate::runtime::node::Node;

/// After this time, other nodes learn which replicas are behind. The report of a shorter catch-up would outlast it.
pub const LAG_REPORTED_AFTER: Duration = Duration::from_secs(3);
/// The pause before a lagging replica is checked again.
const AGAIN: Duration = Duration::from_millis(50);
/// The timeout for one attempt to get the leader's commit index and apply up to it.
const ROUND_MAX: Duration = Duration::from_secs(2);

/// Marks each local replica as caught up once it reaches the commit index from its leader. Runs for one incarnation.
pub async fn catch_up(node: Arc<Node>, incarnation: Arc<Incarnation>) {
    let mut membership = node.meta.membership();
    loop {
        membership.borrow_and_update();
        let is_growing = !growing(&node, &incarnation).is_empty();
        let lagging = behind(&node, &incarnation);
        let rounds = lagging.iter().map(|group| async {
            let round = tokio::time::timeout(ROUND_MAX, reaches_its_group(&node, *group));
            if matches!(round.await, Ok(Some(()))) {
                incarnation
                    .caught_up
                    .send_if_modified(|all| all.insert(*group));
            }
        });
        join_all(rounds).await;
        let is_done = behind(&node, &incarnation).is_empty();
        if is_done && !lagging.is_empty() {
            let replicas = incarnation.caught_up.borrow().len();
            info!(replicas, "all replicas on this node have caught up");
        }
        tokio::select! {
            _ = membership.changed() => {}
            () = tokio::time::sleep(AGAIN), if !is_done || is_growing => {}
        }
    }
}

/// Resolves when this node is Up and its replicas have caught up.
pub async fn caught_up(node: &Node) {
    let (mut incarnations, mut membership) =
        (node.incarnations.subscribe(), node.meta.membership());
    loop {
        incarnations.borrow_and_update();
        membership.borrow_and_update();
        let incarnation = node.incarnation();
        let mut caught_up = incarnation
            .as_ref()
            .map(|incarnation| incarnation.caught_up.subscribe());
        if incarnation.is_some_and(|incarnation| behind(node, &incarnation).is_empty()) {
            return;
        }
        let more = async {
            match &mut caught_up {
                Some(caught_up) => drop(caught_up.changed().await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = more => {}
            _ = incarnations.changed() => {}
            _ = membership.changed() => {}
        }
    }
}

/// The groups assigned to this node whose local replica has not caught up in this incarnation.
pub fn behind(node: &Node, incarnation: &Incarnation) -> Vec<GroupId> {
    let meta = node.meta.read();
    incarnation
        .readiness
        .lock()
        .behind(&meta, &incarnation.caught_up.borrow())
}

/// The other voters of the session groups that this node leads, as far as they are Up.
pub fn followers(node: &Node) -> Vec<Follower> {
    let mut all = Vec::new();
    for group in node.session_groups().iter().filter(|one| one.is_leader()) {
        let status = group.status();
        let others = status.voters.iter().filter(|id| **id != node.id);
        all.extend(others.map(|id| Follower {
            group: group.id(),
            node: *id,
            matched: group.matched(*id).unwrap_or(0),
            committed: status.committed,
        }));
    }
    let meta = node.meta.read();
    all.retain(|one| {
        meta.members()
            .get(&one.node)
            .is_some_and(|member| member.up)
    });
    all
}

/// The groups that have lacked a voter since this node came Up, and are getting one.
pub fn growing(node: &Node, incarnation: &Incarnation) -> Vec<GroupId> {
    let (status, meta) = (node.meta_group.status(), node.meta.read());
    incarnation.readiness.lock().growing(&meta, &status)
}

/// Asks the group's leader for the commit index and waits until the local replica has applied it.
async fn reaches_its_group(node: &Node, id: GroupId) -> Option<()> {
    let replica = node.replica(id)?;
    let index = read_index(node.id, &node.network, &replica.group).await?;
    replica.group.wait_applied(index).await.ok()?;
    // The replica may have moved away meanwhile. If it counted as caught up, this node would never poll for updates.
    (!replica.machine.is_retired()).then_some(())
}
