//! Completes the readings of durable sessions with the figures of replicas on other nodes.

use std::cmp::Reverse;
use std::time::Duration;

use flotte_core::state::Shared;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::erased;
use crate::queries::paging::fitting;
use crate::queries::{self, Query};
use crate::reading::Reading;

/// How long to wait for the replicas on other nodes. It is short, because the node that has asked this one waits too.
const REPLICAS_WAIT: Duration = Duration::from_secs(1);

/// Adds the figures of the session groups without a local replica. It asks for as many sessions as fit into one query, those
/// with the longest backlog first.
pub(crate) async fn complete(shared: &Shared, mut readings: Vec<&mut Reading>) {
    readings.retain(|one| one.is_partial && (one.queued > 0 || one.counters.sent > 0));
    readings.sort_unstable_by_key(|one| Reverse(one.queued));
    let ids = readings
        .iter()
        .map(|one| one.session.client.as_str().to_owned());
    let queues = read(shared, ids.collect()).await;
    for (reading, queue) in readings.into_iter().zip(queues) {
        if let Some((overflowed, messages)) = queue {
            reading.queued = reading.queued.max(messages);
            reading.counters.dropped += overflowed;
            reading.is_partial = false;
        }
    }
}

/// The dropped and the queued messages of these clients, for as many as fit into one query.
pub(crate) async fn read(shared: &Shared, ids: Vec<String>) -> Vec<Option<(u64, u64)>> {
    if ids.is_empty() {
        return Vec::new();
    }
    let query = &StoredQueues(fitting(ids.into_iter().take(StoredQueues::CLIENTS_MAX)).0);
    let answers = queries::ask_all_within(shared, query, REPLICAS_WAIT)
        .await
        .given;
    let of_replicas = |at: usize| answers.iter().filter_map(|(_, all)| *all.get(at)?).max();
    (0..query.0.len()).map(of_replicas).collect()
}

/// Asks a node what its replicas know about the queues of these clients.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredQueues(Vec<String>);

impl StoredQueues {
    const CLIENTS_MAX: usize = 1_000;
}

impl Query for StoredQueues {
    const NAME: &'static str = "stored_queues";
    /// For each client: the messages that its full queue has dropped, and those in it.
    type Answer = Vec<Option<(u64, u64)>>;

    async fn answer(self, context: Context) -> Self::Answer {
        let read = move || {
            let cluster = context.shared.cluster();
            let queues = self.0.iter().take(Self::CLIENTS_MAX).map(|id| {
                cluster
                    .queues()
                    .read_stored(id, |one| Some((one.overflowed(), one.queue()?.messages)))?
            });
            queues.collect()
        };
        erased::spawn_blocking(read).await.unwrap_or_default()
    }
}
