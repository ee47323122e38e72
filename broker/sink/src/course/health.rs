//! What the lanes of a sink on one node know about their target.

use std::time::{Duration, Instant};

/// A flake or a dead letter says nothing about the target after this time.
const REMEMBERED: Duration = Duration::from_secs(60);
/// A target that has taken a batch within this time is alive.
const ALIVE_WITHIN: Duration = Duration::from_secs(5);

/// When a batch that the target has taken was sent and answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Success {
    pub began: Instant,
    pub ended: Instant,
}

/// A *flake* is a batch that has failed, and was then taken as it was. So its content was not the cause.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The latest new batch, if the target has taken it.
    pub(super) success: Option<Success>,
    /// When it has last taken any batch.
    taken_at: Option<Instant>,
    /// The new batches that have failed since then.
    failing: u32,
    /// When a lane has last had a second flake. The first one may be the end of an outage.
    pub(super) flaked_at: Option<Instant>,
    /// The same for a flake that the target had refused for its content.
    pub(super) misjudged_at: Option<Instant>,
    /// When an unexplained failure has last made a dead letter.
    pub(super) buried_at: Option<Instant>,
}

impl Health {
    /// A flake is no success.
    pub(super) fn handle_taken(&mut self, success: Option<Success>, now: Instant) {
        (self.success, self.taken_at, self.failing) = (success, Some(now), 0);
    }

    pub(super) fn handle_failed(&mut self) {
        (self.success, self.failing) = (None, self.failing.saturating_add(1));
    }

    pub(super) fn failing(&self) -> u32 {
        self.failing
    }

    pub(super) fn is_alive(&self, now: Instant) -> bool {
        self.taken_at.is_some_and(|at| now < at + ALIVE_WITHIN)
    }
}

pub(super) fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now < at + REMEMBERED)
}
