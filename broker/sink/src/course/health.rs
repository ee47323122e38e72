//! What the lanes of a sink on one node know about their target.

use std::ops::Range;
use std::time::{Duration, Instant};

/// A flake or a dead letter says nothing about the target after this time.
const REMEMBERED: Duration = Duration::from_secs(60);
/// A target that has taken a batch within this time is alive.
const ALIVE_WITHIN: Duration = Duration::from_secs(5);
/// The same for a flaky one. Other nodes may get most of the requests that it allows.
const FLAKY_ALIVE_WITHIN: Duration = Duration::from_secs(30);

/// When a batch that the target has taken was sent and answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Success {
    pub began: Instant,
    pub ended: Instant,
    /// The time of its newest message.
    pub newest_ms: u64,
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
    /// When there was last a flake that the end of an outage does not explain.
    pub(super) flaked_at: Option<Instant>,
    /// The longest time that a flake has waited, and when that is forgotten.
    longest_flake: Option<(Duration, Instant)>,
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

    pub(super) fn handle_flake(&mut self, waited: Duration, now: Instant) {
        self.handle_taken(None, now);
        let known = self.longest_flake.filter(|(_, until)| now < *until);
        self.longest_flake = known.max(Some((waited, now + REMEMBERED + waited * 10)));
    }

    /// How long a good batch may fail, if the target was flaky at that time. Only successes make that be forgotten.
    pub(super) fn longest_flake(&self, at: Instant) -> Option<Duration> {
        let is_flaky = is_recent(self.flaked_at, at.min(self.taken_at?));
        let longest = self.longest_flake.filter(|_| is_flaky);
        longest.map(|(waited, _)| waited)
    }

    pub(super) fn has_taken(&self, time: Range<Instant>) -> bool {
        self.taken_at.is_some_and(|at| time.contains(&at))
    }

    pub(crate) fn failing(&self) -> u32 {
        self.failing
    }

    pub(super) fn is_alive(&self, now: Instant) -> bool {
        let within = if is_recent(self.flaked_at, now) {
            FLAKY_ALIVE_WITHIN
        } else {
            ALIVE_WITHIN
        };
        self.taken_at.is_some_and(|at| now < at + within)
    }
}

pub(super) fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now < at + REMEMBERED)
}
