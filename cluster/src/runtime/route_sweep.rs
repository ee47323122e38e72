//! Frees the routes of nodes that are gone, in short steps. They match nothing any more, so only memory waits for this.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_state::meta::MetaMachine;

/// Each step locks the routes. Publishers have them to themselves for this long after it.
const PAUSE: Duration = Duration::from_millis(2);

/// Sweeps after each change of the membership.
pub async fn sweep_routes(meta: Arc<MetaMachine>) {
    let mut membership = meta.membership();
    loop {
        while meta.sweep() {
            tokio::time::sleep(PAUSE).await;
        }
        if membership.changed().await.is_err() {
            return;
        }
    }
}
