//! What a replay needs for device topics, whose retained messages are in the session groups.

use std::time::Duration;

use flotte_cluster::handle::{Refused, RetainedBounds};
use futures::future::join_all;
use tokio::time::timeout;

use super::Router;
use super::durable_replay::until;
use super::replay::Replay;

/// A SUBACK waits this long for the indexes of the session groups. After that only the replay waits.
const BOUNDS_WITHIN: Duration = Duration::from_secs(1);

impl Router {
    /// Sets where the replays of a SUBSCRIBE end: later messages arrive live. Call it between the barrier and the SUBACK.
    /// `subscribed` is the index at which a durable session has stored the filters.
    pub async fn bound_replays(
        &self,
        replays: &mut [Replay],
        subscribed: u64,
    ) -> Result<(), Refused> {
        let cluster = self.cluster();
        let upto = match replays.iter().all(Replay::is_own) {
            // The meta group has no message for an own filter.
            true => u64::MAX,
            false => cluster.read_index().await?,
        };
        for replay in replays.iter_mut() {
            replay.upto = upto;
            replay.bounds = match replay.session.stored().filter(|_| replay.is_own()) {
                Some(stored) => RetainedBounds::of_group(stored.session().group(), subscribed),
                None => cluster.retained().bounds(&replay.filter),
            };
        }
        if replays.iter().all(|replay| replay.bounds.is_known()) {
            return Ok(());
        }
        let fixed = replays
            .iter_mut()
            .map(|one| cluster.retained().fix_bounds(&mut one.bounds));
        let _ = timeout(BOUNDS_WITHIN, join_all(fixed)).await;
        for replay in replays {
            // A later bound covers messages from after the SUBACK, which the replay must not replace.
            replay.is_renewal |= !replay.bounds.is_known();
        }
        Ok(())
    }

    /// Waits for the bounds that are still unknown. Returns `false` if the replay is cancelled.
    pub(super) async fn wait_for_bounds(&self, replay: &mut Replay) -> bool {
        if replay.bounds.is_known() {
            return true;
        }
        let mut bounds = replay.bounds.clone();
        let fixed = replay
            .unless_cancelled(self.cluster().retained().fix_bounds(&mut bounds))
            .await;
        replay.bounds = bounds;
        fixed.is_some()
    }

    /// Waits until the session's queue has the live copies of all messages within the replay's bounds. Once is enough.
    pub(super) async fn wait_for_device_copies(&self, replay: &mut Replay) -> Result<(), Refused> {
        if !replay.has_live_copies {
            self.cluster().retained().routed_now().await?;
            if let Some(stored) = replay.session.stored() {
                stored.catch_up_now().await?;
            }
            replay.has_live_copies = true;
        }
        Ok(())
    }
}

impl Replay {
    fn is_own(&self) -> bool {
        self.session.owns(self.filter.as_str())
    }

    /// Runs a read that waits while a session group is silent. Returns `None` if the replay is cancelled first.
    pub(super) async fn unless_cancelled<T>(&self, read: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            read = read => Some(read),
            _ = until(self, |_| false) => None,
        }
    }
}
