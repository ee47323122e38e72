//! The figures of a shared subscription, for operators.

use flotte_proto::ShareLane;

/// A shared subscription as operators see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareQueue {
    /// `$share/NAME/FILTER`.
    pub share: String,
    pub connected: usize,
    /// Members that are offline and have a durable session.
    pub away: usize,
    /// Messages that no member has settled yet.
    pub messages: u64,
    /// The part of `messages` that is not assigned to a member.
    pub waiting: u64,
    pub bytes: u64,
    /// Messages that the full queue has dropped.
    pub overflowed: u64,
    /// Messages that no member was allowed to receive.
    pub denied: u64,
    pub is_nearly_full: bool,
    /// The state time at which the oldest message arrived.
    pub oldest_ms: Option<u64>,
    /// Set if these are the figures of one lane.
    pub lane: Option<ShareLane>,
    /// In the home group, the jobs that added lanes wait for.
    pub old_jobs: Option<u64>,
}
