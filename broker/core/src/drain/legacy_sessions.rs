//! Durable sessions from before feature level 4, which exist only in the memory of one node. They are ended once the cluster
//! replicates sessions. Their clients then start new sessions, which are available on every node.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::level::FeatureLevel;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::drain;
use crate::session::Session;
use crate::state::Shared;

/// Interval between checks of the feature level and of the remaining legacy sessions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to keep checking after the upgrade: CONNECTs in flight may still create legacy sessions.
const LAST_CONNECT: Duration = Duration::from_secs(30);
/// The disconnects are spread over this time, so that the clients do not all reconnect at once.
const SENDING_TIME: Duration = Duration::from_secs(10);

/// Ends the legacy sessions once the cluster replicates sessions.
pub async fn end_them(shared: Arc<Shared>) {
    let cluster = shared.cluster();
    while cluster.feature_level() < FeatureLevel::DURABLE_SESSIONS {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let until = Instant::now() + LAST_CONNECT;
    loop {
        let sessions = legacy(&shared);
        if !sessions.is_empty() {
            end(&shared, sessions).await;
        } else if Instant::now() >= until {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn legacy(shared: &Shared) -> Vec<Arc<Session>> {
    let mut sessions = shared.registry.all();
    sessions.retain(|session| session.is_resumable() && !session.is_durable());
    sessions
}

async fn end(shared: &Shared, sessions: Vec<Arc<Session>>) {
    let count = sessions.len();
    let (connected, offline): (Vec<_>, Vec<_>) =
        sessions.into_iter().partition(|one| one.is_connected());
    info!(
        sessions = count,
        connected = connected.len(),
        "ending unreplicated durable sessions from before feature level {}: their clients start new sessions",
        FeatureLevel::DURABLE_SESSIONS
    );
    // These sessions end with their connections. The clients get replicated sessions when they reconnect.
    connected.iter().for_each(|session| session.doom());
    drain::send_some_away(connected, SENDING_TIME).await;
    for session in offline {
        let client = session.client.as_bytes().clone();
        if let Err(error) = shared
            .cluster()
            .clients()
            .purge_left(client, session.epoch())
            .await
        {
            warn!(%error, "cannot end a legacy session yet");
            return;
        }
    }
}
