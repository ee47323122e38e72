//! The connections that began during an upgrade, before the cluster could keep presence events. They get theirs afterwards.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::level::FeatureLevel;
use flotte_mqtt::ClientId;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Shared;

const LEVEL_CHECK: Duration = Duration::from_millis(200);
const PROPOSALS_MAX: usize = 1_000;

/// The epochs of those connections, while they are open.
#[derive(Debug, Default)]
pub struct EarlyConnections {
    epochs: Mutex<HashMap<ClientId, u64>>,
    added: Notify,
}

impl EarlyConnections {
    pub(crate) fn insert(&self, client: ClientId, epoch: u64) {
        let mut epochs = self.epochs.lock();
        let newest = epochs.entry(client).or_default();
        *newest = epoch.max(*newest);
        self.added.notify_one();
    }

    pub(crate) fn remove(&self, client: &ClientId, epoch: u64) {
        let mut epochs = self.epochs.lock();
        if epochs.get(client) == Some(&epoch) {
            epochs.remove(client);
        }
    }
}

/// Asks for the events of the early connections, once the feature level allows it.
pub async fn begin_presence(shared: Arc<Shared>) {
    let (early, cluster) = (&shared.early_connections, shared.cluster());
    loop {
        early.added.notified().await;
        while cluster.feature_level() < FeatureLevel::PRESENCE {
            tokio::time::sleep(LEVEL_CHECK).await;
        }
        let connections = stream::iter(std::mem::take(&mut *early.epochs.lock()));
        let begin = |(client, epoch): (ClientId, u64)| async move {
            // An error means that the incarnation has ended, and the connection with it.
            let _ = cluster
                .clients()
                .begin_presence(client.as_bytes().clone(), epoch)
                .await;
        };
        connections.for_each_concurrent(PROPOSALS_MAX, begin).await;
    }
}
