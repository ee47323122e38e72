//! Shares a limit on requests among the lanes of all nodes.
//!
//! If all lanes tried all the time, chance would let one of them lose for a minute. So a lane rests after it has won a request, and
//! fills its next batch meanwhile. Its rest grows until it gets a request quickly.

use std::time::{Duration, Instant};

/// Each batch shortens the rest by this much, and half of its wait lengthens it.
const STEP: Duration = Duration::from_millis(100);
const REST_MAX: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct Rest {
    length: Duration,
    pub until: Option<Instant>,
}

impl Rest {
    /// The target has taken a batch after this wait.
    pub fn handle_wait(&mut self, waited: Duration, now: Instant) {
        self.begin(self.length + waited / 2, now);
    }

    pub fn handle_no_wait(&mut self, now: Instant) {
        self.begin(self.length / 2, now);
    }

    fn begin(&mut self, length: Duration, now: Instant) {
        self.length = length.saturating_sub(STEP).min(REST_MAX);
        self.until = (!self.length.is_zero()).then(|| now + self.length);
    }
}
