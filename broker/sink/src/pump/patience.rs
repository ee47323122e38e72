//! Decides how long a lane with a backlog waits for connected subscribers. Pure.
//!
//! At full speed, a backlog that was safe in the lane would overflow their queues. But one slow subscriber must not hold the others back
//! for ever. So a lane may wait for a few seconds, and beyond that for half the time in which its messages have arrived.

use std::time::Duration;

const DEBT_MAX: Duration = Duration::from_secs(5);
/// The lane asks the nodes when it has published this [`weight`] of a backlog.
const UNASKED_MAX: usize = 256;

/// A queue has limits for messages and for bytes, so an output counts once for each 4 KiB.
pub(super) fn weight(bytes: usize) -> usize {
    1 + bytes / 4_096
}

#[derive(Debug, Default)]
pub(super) struct Patience {
    /// The waits so far, less what later messages have earned.
    debt: Duration,
    newest_ms: Option<u64>,
    unasked: usize,
}

impl Patience {
    /// Takes the time of the newest message that is published. Returns whether to ask if the subscribers keep up.
    pub fn handle_batch(&mut self, weight: usize, newest_ms: u64, has_backlog: bool) -> bool {
        let before_ms = self.newest_ms.unwrap_or(newest_ms);
        self.newest_ms = Some(newest_ms.max(before_ms));
        let earned = Duration::from_millis(newest_ms.saturating_sub(before_ms)) / 2;
        self.debt = self.debt.saturating_sub(earned);
        self.unasked = if has_backlog {
            self.unasked + weight
        } else {
            0
        };
        let is_due = self.unasked >= UNASKED_MAX;
        if is_due {
            self.unasked = 0;
        }
        is_due
    }

    pub fn handle_wait(&mut self, time: Duration) {
        self.debt += time;
    }

    pub fn may_wait(&self) -> bool {
        self.debt < DEBT_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_goes_out_twice_as_fast_as_it_came_whatever_subscribers_do() {
        let (mut patience, mut waited_s) = (Patience::default(), 0);
        for second in 0..=100 {
            assert!(patience.handle_batch(500, 1_000 * second, true));
            while patience.may_wait() {
                patience.handle_wait(Duration::from_secs(1));
                waited_s += 1;
            }
        }
        assert_eq!(waited_s, 55);
        assert!(!patience.handle_batch(500, 0, false));
    }

    #[test]
    fn few_large_outputs_are_a_reason_to_ask() {
        assert!(!Patience::default().handle_batch(16 * weight(100), 0, true));
        assert!(Patience::default().handle_batch(16 * weight(100_000), 0, true));
    }
}
