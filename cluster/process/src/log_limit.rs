//! Limits repeated log lines: each cause is logged at once, then at most once a minute, with the number of times it happened.
//! Pure: `now` is an argument, and writing the line is up to the caller.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Minimum time between two lines with the same cause.
pub const LOG_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of tracked causes. This also limits the lines logged per [`LOG_EVERY`].
pub const CAUSES_MAX: usize = 256;

/// Tracks recent log lines by cause. Two lines have the same cause if they mean the same to the reader. A cause is usually an
/// enum, possibly with the name of a node, a client or a group.
///
/// ```
/// # use std::time::Instant;
/// # use flotte_cluster_process::log_limit::LogLimit;
/// # let mut limit = LogLimit::default();
/// if let Some(times) = limit.handle("disk full", Instant::now()) {
///     tracing::warn!(times, "the disk is full");
/// }
/// ```
#[derive(Debug, Clone)]
pub struct LogLimit<C> {
    causes: BTreeMap<C, Logged>,
}

#[derive(Debug, Clone, Copy)]
struct Logged {
    at: Instant,
    /// Occurrences since the last line.
    since: u64,
}

impl Logged {
    fn is_over(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.at) >= LOG_EVERY
    }
}

impl<C> Default for LogLimit<C> {
    fn default() -> Self {
        Self {
            causes: BTreeMap::new(),
        }
    }
}

impl<C: Ord + Clone> LogLimit<C> {
    /// Records an occurrence. If a line is due, returns the number of occurrences since the last line, including this one.
    pub fn handle(&mut self, cause: C, now: Instant) -> Option<u64> {
        if let Some(logged) = self.causes.get_mut(&cause) {
            logged.since += 1;
            if !logged.is_over(now) {
                return None;
            }
            let times = logged.since;
            *logged = Logged { at: now, since: 0 };
            return Some(times);
        }
        if self.causes.len() >= CAUSES_MAX {
            self.causes.retain(|_, logged| !logged.is_over(now));
        }
        if self.causes.len() >= CAUSES_MAX {
            return None;
        }
        self.causes.insert(cause, Logged { at: now, since: 0 });
        Some(1)
    }

    /// Returns the next cause that has unlogged occurrences and is due for a line, with their number. Call it periodically, so
    /// the last occurrences are logged too.
    pub fn poll(&mut self, now: Instant) -> Option<(C, u64)> {
        self.causes
            .retain(|_, logged| logged.since > 0 || !logged.is_over(now));
        let mut causes = self.causes.iter_mut();
        let (cause, logged) = causes.find(|(_, logged)| logged.is_over(now))?;
        let times = logged.since;
        *logged = Logged { at: now, since: 0 };
        Some((cause.clone(), times))
    }

    /// Forgets a resolved cause, so its next occurrence is logged immediately.
    pub fn forget(&mut self, cause: &C) {
        self.causes.remove(cause);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_logged_at_once_and_then_once_a_minute_with_its_count() {
        let begin = Instant::now();
        let mut limit = LogLimit::default();
        let mut lines = Vec::new();
        // 50 times a second, for two minutes and a half.
        for n in 0..7_500 {
            let after = Duration::from_millis(20 * n);
            lines.extend(limit.handle("kept", begin + after));
        }
        assert_eq!(lines, [1, 3_000, 3_000]);
    }

    #[test]
    fn causes_do_not_hide_each_other() {
        let now = Instant::now();
        let mut limit = LogLimit::default();
        assert_eq!(limit.handle(("refused", 1), now), Some(1));
        assert_eq!(limit.handle(("refused", 2), now), Some(1));
        assert_eq!(limit.handle(("refused", 1), now), None);
    }

    #[test]
    fn polling_reports_the_last_repeats() {
        let now = Instant::now();
        let mut limit = LogLimit::default();
        for cause in ["once", "again", "again", "again"] {
            limit.handle(cause, now);
        }
        assert_eq!(limit.poll(now), None);
        assert_eq!(limit.poll(now + LOG_EVERY), Some(("again", 2)));
        assert_eq!(limit.poll(now + LOG_EVERY), None);
        assert_eq!(limit.handle("again", now + LOG_EVERY), None);
    }

    #[test]
    fn a_cleared_cause_is_logged_at_once_when_it_recurs() {
        let now = Instant::now();
        let mut limit = LogLimit::default();
        assert_eq!(limit.handle("lost", now), Some(1));
        limit.forget(&"lost");
        assert_eq!(limit.handle("lost", now), Some(1));
    }

    #[test]
    fn lines_are_bounded_by_the_limit_on_causes() {
        let now = Instant::now();
        let mut limit = LogLimit::default();
        let lines = (0..10 * CAUSES_MAX).filter_map(|client| limit.handle(client, now));
        assert_eq!(lines.count(), CAUSES_MAX);
        assert_eq!(limit.handle(usize::MAX, now + LOG_EVERY), Some(1));
    }
}
