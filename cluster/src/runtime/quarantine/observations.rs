//! Saves how far the nodes have synced and the groups have committed. After a restart, that reveals outdated disks and forks.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotte_cluster_datadir::Observed;
use flotte_cluster_process::tick;
use futures::StreamExt as _;
use futures::future::ready;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use crate::runtime::node::Node;

/// A power cut loses the observations of this time.
const SYNC_AFTER: Duration = Duration::from_secs(5);
/// So many changes in a row are written at once. Further ones are written once a tick.
const BURST: u32 = 16;

/// Runs until the process ends. It writes nothing while the peers are idle, and so never on a single node.
pub async fn save_observations(node: Arc<Node>) {
    // The time at which a whole burst is allowed again. Each write adds a tick.
    let mut refilled = Instant::now();
    let mut sync_at = None;
    loop {
        let mut change = pin!(next_change(&node));
        let (observed, dir) = (observe(&node), node.store.dir().to_owned());
        if observed.peers.is_empty() {
            node.network.journal_ends().changed().await;
            continue;
        }
        // The write with the sync reports an error.
        let _ = tokio::task::spawn_blocking(move || observed.write(&dir)).await;
        let now = Instant::now();
        refilled = refilled.max(now) + tick::TICK;
        if refilled > now + tick::TICK * BURST {
            tick::pause(tick::TICK).await;
        }
        let due = *sync_at.get_or_insert(now + SYNC_AFTER);
        if due <= now || timeout_at(due, &mut change).await.is_err() {
            sync_observations(&node).await;
            sync_at = None;
            change.await;
        }
    }
}

/// Saves the observations durably.
pub async fn sync_observations(node: &Arc<Node>) {
    let (observed, node) = (observe(node), Arc::clone(node));
    if observed.peers.is_empty() {
        return;
    }
    let sync = move || observed.write(node.store.dir())?.sync_data();
    if let Ok(Err(error)) = tokio::task::spawn_blocking(sync).await {
        debug!(%error, "cannot save how far the peers have synced");
    }
}

/// Resolves once a peer has synced more, or a group has committed more than at this call.
fn next_change(node: &Node) -> impl Future<Output = ()> {
    let commits = FuturesUnordered::from_iter(node.all_groups().into_iter().map(|group| {
        let next = group.applied() + 1;
        async move { group.wait_applied(next).await.is_ok() }
    }));
    async move {
        tokio::select! {
            () = node.network.journal_ends().changed() => {}
            true = commits.any(ready) => {}
        }
    }
}

fn observe(node: &Node) -> Observed {
    // The replicas of session groups start late.
    let mut commits = (*node.host.commits).clone();
    let groups = node.all_groups().into_iter();
    commits.extend(groups.filter_map(|group| Some((group.id(), group.last_commit()?))));
    Observed {
        synced: node.host.journal.synced().load(Ordering::Acquire),
        peers: node.network.journal_ends().all(),
        commits,
    }
}
