//! Pauses the heartbeats of a leader that hears no quorum. Otherwise a leader that can send but not receive would block elections
//! forever. The library has such pauses, too, but they also hold back entries and cancel snapshots. A leader often needs just these
//! to regain its quorum.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant as _, RaftMetrics};
use tokio::time::Instant;

use super::apply::Raft;
use super::config::GroupConfig;
use super::types::Types;

/// After the lease, pauses alternate with periods of the same length in which the leader tries again. Cheap to clone.
#[derive(Clone)]
pub struct QuorumLoss {
    metrics: Arc<OnceLock<WatchReceiverOf<Types, RaftMetrics<Types>>>>,
    lease: Duration,
    /// Long enough for an election.
    pause: Duration,
}

impl QuorumLoss {
    pub fn new(config: &GroupConfig) -> Self {
        Self {
            metrics: Arc::default(),
            lease: Duration::from_millis(config.election_max_ms),
            pause: Duration::from_millis(2 * config.election_max_ms + config.heartbeat_ms),
        }
    }

    /// Call this once the library has started.
    pub fn watch(&self, raft: &Raft) {
        self.metrics.get_or_init(|| raft.metrics());
    }

    /// Tells whether the leader must send no heartbeat now. It has sent them `since` this time.
    pub fn is_paused(&self, since: Instant) -> bool {
        let acked = self.metrics.get().and_then(|metrics| {
            Some(
                metrics
                    .borrow_watched()
                    .last_quorum_acked
                    .as_ref()?
                    .elapsed(),
            )
        });
        self.is_paused_after(since.elapsed().min(acked.unwrap_or(Duration::MAX)))
    }

    fn is_paused_after(&self, silence: Duration) -> bool {
        let overdue = silence.checked_sub(self.lease);
        overdue.is_some_and(|time| (time.as_millis() / self.pause.as_millis()).is_multiple_of(2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_begin_with_the_end_of_the_lease_and_alternate() {
        let loss = QuorumLoss::new(&GroupConfig::meta());
        let paused = [599, 600, 1_899, 1_900, 3_200]
            .map(|ms| loss.is_paused_after(Duration::from_millis(ms)));
        assert_eq!(paused, [false, true, true, false, true]);
    }
}
