//! When the operations of a load are due. It reads no clock.

use std::time::Duration;

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Pace {
    /// Open loop: this many operations a second, whatever the broker does.
    Rate(f64),
    /// Closed loop: this many operations under way.
    Window(u32),
}

impl Pace {
    /// Whether one more operation may start while `under_way` have not ended.
    pub fn allows(self, under_way: u64) -> bool {
        match self {
            Self::Rate(_) => true,
            Self::Window(window) => under_way < u64::from(window),
        }
    }
}

/// Numbers the operations of a load. Its time runs only during turns, so a load keeps its rate however short they are.
pub struct Schedule {
    pub pace: Pace,
    pub next: u64,
    burst: u64,
    /// The length of all earlier turns.
    elapsed: Duration,
}

impl Schedule {
    pub fn new(pace: Pace) -> Self {
        Self {
            pace,
            next: 0,
            burst: 1,
            elapsed: Duration::ZERO,
        }
    }

    /// At a rate, this many operations are due together.
    pub fn in_bursts(mut self, count: u32) -> Self {
        self.burst = count.into();
        self
    }

    /// How long after the start of this turn the next operation is due. `None` in a closed loop.
    pub fn due(&self) -> Option<Duration> {
        let Pace::Rate(rate) = self.pace else {
            return None;
        };
        let first = self.next - self.next % self.burst;
        let offset = Duration::from_nanos((first as f64 * 1e9 / rate) as u64);
        Some(offset.saturating_sub(self.elapsed))
    }

    /// Ends a turn. Skips the operations that were due in it but did not start, and returns their number.
    pub fn end_turn(&mut self, length: Duration) -> u64 {
        let is_behind = self.due().is_some_and(|due| due < length);
        self.elapsed += length;
        let Pace::Rate(rate) = self.pace else {
            return 0;
        };
        let due = (self.elapsed.as_secs_f64() * rate).ceil() as u64;
        let due = due.next_multiple_of(self.burst);
        let skipped = u64::from(is_behind) * due.saturating_sub(self.next);
        self.next += skipped;
        skipped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_does_not_drift() {
        let mut schedule = Schedule::new(Pace::Rate(30_000.0));
        schedule.next = 54_000_000;
        assert_eq!(schedule.due(), Some(Duration::from_secs(1_800)));
    }

    #[test]
    fn bursts_keep_the_rate() {
        let mut schedule = Schedule::new(Pace::Rate(3_000.0)).in_bursts(3);
        let due = [0, 2, 3, 5, 6].map(|next| {
            schedule.next = next;
            schedule.due().map(|due| due.as_micros())
        });
        assert_eq!(due, [0, 0, 1_000, 1_000, 2_000].map(Some));
        assert_eq!(schedule.end_turn(Duration::from_micros(2_500)), 3);
        assert_eq!(schedule.due(), Some(Duration::from_micros(500)));
    }

    #[test]
    fn short_turns_keep_a_slow_rate() {
        let mut schedule = Schedule::new(Pace::Rate(1.0));
        schedule.next = 1;
        assert_eq!(schedule.end_turn(Duration::from_millis(250)), 0);
        assert_eq!(schedule.due(), Some(Duration::from_millis(750)));
    }

    #[test]
    fn operations_that_missed_their_turn_are_skipped() {
        let mut schedule = Schedule::new(Pace::Rate(100.0));
        schedule.next = 60;
        assert_eq!(schedule.end_turn(Duration::from_secs(1)), 40);
        assert_eq!(schedule.due(), Some(Duration::ZERO));
    }
}
