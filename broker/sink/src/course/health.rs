//! What the lanes of a sink on one node know about their target.

use std::time::{Duration, Instant};

/// A flake or a dead letter says nothing about the target after this time.
const REMEMBERED: Duration = Duration::from_secs(60);
/// Nor does a flake after this many batches that were taken at once.
const STEADY_BATCHES: u32 = 8;

/// A *flake* is a batch that has failed, and was then taken as it was. So its content was not the cause.
#[derive(Debug, Default)]
pub(crate) struct Health {
    /// When the latest new batch was sent and answered, if the target has taken it.
    taken: Option<(Instant, Instant)>,
    flaked_at: Option<Instant>,
    /// The same for a flake that the target had refused for its content.
    misjudged_at: Option<Instant>,
    steady_batches: u32,
    /// When an unexplained failure has last made a dead letter.
    buried_at: Option<Instant>,
}

impl Health {
    pub(super) fn handle_taken(&mut self, began: Instant, ended: Instant) {
        self.taken = Some((began, ended));
        self.steady_batches = self.steady_batches.saturating_add(1);
    }

    pub(super) fn handle_failed(&mut self) {
        self.taken = None;
    }

    pub(super) fn handle_flake(&mut self, now: Instant) {
        (self.taken, self.flaked_at, self.steady_batches) = (None, Some(now), 0);
    }

    pub(super) fn handle_misjudged(&mut self, now: Instant) {
        self.misjudged_at = Some(now);
    }

    pub(super) fn handle_buried(&mut self, now: Instant) {
        self.buried_at = Some(now);
    }

    /// When the target has taken a batch that was sent after `since`. An earlier one may have passed just before an outage.
    pub(super) fn taken_after(&self, since: Instant) -> Option<Instant> {
        let taken = self.taken.filter(|(began, _)| *began >= since);
        taken.map(|(_, ended)| ended)
    }

    pub(super) fn is_flaky(&self, now: Instant) -> bool {
        self.steady_batches < STEADY_BATCHES && self.has_flaked(now)
    }

    pub(super) fn has_flaked(&self, now: Instant) -> bool {
        is_recent(self.flaked_at, now)
    }

    /// Tells whether the refusals of the target have just been wrong.
    pub(super) fn misjudges(&self, now: Instant) -> bool {
        self.is_flaky(now) && is_recent(self.misjudged_at, now)
    }

    /// Tells whether the target has just failed for a bad message without saying so.
    pub(super) fn hides_refusals(&self, now: Instant) -> bool {
        is_recent(self.buried_at, now)
    }
}

fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now < at + REMEMBERED)
}
