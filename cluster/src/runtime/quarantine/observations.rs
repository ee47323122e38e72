//! Saves how far the peers have synced and the groups have committed. After a restart, that reveals outdated disks and forks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_base::tick;
use flotte_cluster_store::Observed;
use tracing::debug;

use crate::runtime::node::Node;

/// The kill of the process loses the observations of one tick, and a power cut those of this time.
const SYNC_AFTER: Duration = Duration::from_secs(5);
/// A replica learns of a commit soon after its peers have synced the entry.
const COMMITS_WITHIN: Duration = Duration::from_millis(500);

/// Runs until the process ends. It writes nothing while the peers are idle, and so never on a single node.
pub async fn save_observations(node: Arc<Node>) {
    let (ends, mut saved) = (node.network.journal_ends(), Observed::default());
    loop {
        ends.changed().await;
        let (began, mut changed) = (Instant::now(), Instant::now());
        while let Some(left) = SYNC_AFTER.checked_sub(began.elapsed()) {
            let observed = observe(&node);
            if observed != saved {
                (saved, changed) = (observed.clone(), Instant::now());
                let node = Arc::clone(&node);
                // The write with the sync reports an error.
                let _ = tokio::task::spawn_blocking(move || observed.write(node.store.dir())).await;
            }
            if changed.elapsed() < COMMITS_WITHIN {
                tick::pause(tick::TICK).await;
            } else {
                let _ = tokio::time::timeout(left, ends.changed()).await;
            }
        }
        sync_observations(&node).await;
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

fn observe(node: &Node) -> Observed {
    // The replicas of session groups start late.
    let mut commits = (*node.host.commits).clone();
    let groups = node.all_groups().into_iter();
    commits.extend(groups.filter_map(|group| Some((group.id(), group.last_commit()?))));
    Observed {
        peers: node.network.journal_ends().all(),
        commits,
    }
}
