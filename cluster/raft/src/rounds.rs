//! Remembers the last round between a leader and its followers. A leader counts its read-index rounds, because they also serve as
//! heartbeats. A follower counts the requests that it accepts.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The start time of the last round.
#[derive(Clone, Default)]
pub struct Rounds(Arc<Mutex<Option<Instant>>>);

impl Rounds {
    /// Records that a round started at `began`.
    pub fn note(&self, began: Instant) {
        *self.0.lock() = Some(began);
    }

    pub fn forget(&self) {
        *self.0.lock() = None;
    }

    /// Tells whether a round started at most `time` ago.
    pub fn began_within(&self, time: Duration) -> bool {
        self.0.lock().is_some_and(|began| began.elapsed() <= time)
    }
}
