//! Scales the windows for messages to the time that a commit needs. Across zones and on network disks, more must be in flight
//! for the same rate. A larger window that only lengthens the queues shrinks again. Pure.

use std::time::Duration;

const FACTOR_MAX: usize = 4;
/// The factor changes by one step after this many commits.
const ROUND: u32 = 32;
/// A slower idle commit does not justify longer queues.
const BASE_MAX: Duration = Duration::from_millis(10);

/// What else was in flight when a batch was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Load {
    /// No messages, and the batch is small.
    Idle,
    Some,
    /// A window is nearly used up.
    Full,
}

#[derive(Debug, Default)]
pub struct Scale {
    steps: usize,
    /// The time of the fastest commits. Only idle ones raise it, so queues cannot.
    base: Option<Duration>,
    /// The commits of the current round, and their total time.
    commits: u32,
    total: Duration,
    was_full: bool,
}

impl Scale {
    /// From 1 to 4.
    pub fn factor(&self) -> usize {
        self.steps + 1
    }

    pub fn handle_commit(&mut self, took: Duration, load: Load) {
        let base = self.base.unwrap_or(took);
        let rise = if load == Load::Idle {
            base / 64
        } else {
            Duration::ZERO
        };
        let base = *self.base.insert(took.min(base + rise).min(BASE_MAX));
        (self.commits, self.total) = (self.commits + 1, self.total + took);
        self.was_full |= load == Load::Full;
        if self.commits < ROUND {
            return;
        }
        // Even without a queue, a commit takes twice the base if its leader is remote and it waits for a running sync.
        let mean = self.total / ROUND;
        if !self.was_full || mean > 4 * base {
            self.steps = self.steps.saturating_sub(1);
        } else if mean < 3 * base && self.factor() < FACTOR_MAX {
            self.steps += 1;
        }
        (self.commits, self.total, self.was_full) = (0, Duration::ZERO, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Saturates a path that needs `window_ms` to carry the smallest window.
    fn saturated(idle_ms: u64, window_ms: u64) -> Scale {
        let mut scale = Scale::default();
        scale.handle_commit(Duration::from_millis(idle_ms), Load::Idle);
        for _ in 0..10_000 {
            let took_ms = (2 * idle_ms).max(window_ms * scale.factor() as u64);
            scale.handle_commit(Duration::from_millis(took_ms), Load::Full);
        }
        scale
    }

    #[test]
    fn the_windows_grow_only_while_that_builds_no_queue() {
        let factors = [(6, 2), (6, 10), (1, 10), (6, 42), (50, 2)]
            .map(|(idle_ms, window_ms)| saturated(idle_ms, window_ms).factor());
        assert_eq!(factors, [4, 2, 1, 1, 1]);
    }

    #[test]
    fn unused_or_slow_windows_shrink_again() {
        for (took_ms, load) in [(6, Load::Some), (30, Load::Full)] {
            let mut scale = saturated(6, 2);
            (0..4 * ROUND).for_each(|_| scale.handle_commit(Duration::from_millis(took_ms), load));
            assert_eq!(scale.factor(), 1);
        }
    }

    #[test]
    fn idle_commits_reveal_that_the_nodes_have_moved_apart() {
        let mut scale = saturated(1, 10);
        (0..200).for_each(|_| scale.handle_commit(Duration::from_millis(6), Load::Idle));
        (0..200).for_each(|_| scale.handle_commit(Duration::from_millis(12), Load::Full));
        assert_eq!(scale.factor(), FACTOR_MAX);
    }
}
