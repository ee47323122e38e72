//! Tells steady growth from a burst, and estimates when a value reaches its limit. Pure: `now` is an argument.

use std::time::{Duration, Instant};

/// A value grows once it has had this many new peaks.
const PEAKS_MIN: u32 = 3;
/// The rate is measured over one to two of these spans.
const SPAN: Duration = Duration::from_secs(15);
/// Growth has ended after this long without a new peak. If peaks are rare, it ends after three of their usual gaps.
const QUIET_MIN: Duration = Duration::from_secs(10);
/// After a longer gap, a new peak begins a new measurement.
const GAP_MAX: Duration = Duration::from_secs(600);

/// The recent course of one value.
#[derive(Debug, Clone, Copy)]
pub(super) struct Growth {
    began: Instant,
    /// The rate is measured from here.
    older: Sample,
    /// Replaces `older` after [`SPAN`].
    newer: Sample,
    peak: Sample,
    peaks: u32,
    value: u64,
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Instant,
    value: u64,
}

impl Growth {
    pub(super) fn new(value: u64, now: Instant) -> Self {
        let sample = Sample { at: now, value };
        Self {
            began: now,
            older: sample,
            newer: sample,
            peak: sample,
            peaks: 0,
            value,
        }
    }

    pub(super) fn observe(&mut self, value: u64, now: Instant) {
        self.value = value;
        // A consumer has caught up if it has worked off nearly all of the growth.
        let low = self.older.value + (self.peak.value - self.older.value) / 8;
        let has_caught_up = value < self.peak.value && value <= low;
        if has_caught_up || now - self.peak.at > GAP_MAX {
            *self = Self::new(value, now);
        } else if value > self.peak.value {
            self.peak = Sample { at: now, value };
            self.peaks = self.peaks.saturating_add(1);
            if now - self.newer.at >= SPAN {
                (self.older, self.newer) = (self.newer, self.peak);
            }
        }
    }

    /// The seconds until the value reaches `max`. `None` unless it still grows, and has grown for `patience` at least.
    pub(super) fn left_s(&self, max: u64, patience: Duration, now: Instant) -> Option<u64> {
        let lasted = self.peak.at - self.began;
        if self.peaks < PEAKS_MIN || lasted < patience || max == u64::MAX {
            return None;
        }
        let has_ended = now - self.peak.at > QUIET_MIN.max(3 * lasted / self.peaks);
        if has_ended || self.value <= self.older.value {
            return None;
        }
        let per_s = (self.value - self.older.value) as f64 / (now - self.older.at).as_secs_f64();
        Some((max.saturating_sub(self.value) as f64 / per_s).ceil() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(20);

    /// Observes one value each second. Returns the time left until 100,000 after each.
    fn left(values: impl IntoIterator<Item = u64>, patience: Duration) -> Vec<Option<u64>> {
        let start = Instant::now();
        let mut growth = Growth::new(0, start);
        let all = (1..).zip(values).map(|(second, value)| {
            let now = start + Duration::from_secs(second);
            growth.observe(value, now);
            growth.left_s(100_000, patience, now)
        });
        all.collect()
    }

    #[test]
    fn steady_growth_gives_the_time_left() {
        let left = left((1..=60).map(|second| second * 100), PATIENCE);
        assert_eq!((left[18], left[19], left[59]), (None, Some(980), Some(940)));
    }

    #[test]
    fn bursts_that_are_worked_off_are_no_growth() {
        let burst = (1..=8).chain((0..8).rev()).map(|step| step * 9_000);
        // Each burst is a little higher than the one before.
        let bursts = burst.cycle().zip(0..200).map(|(value, more)| value + more);
        assert_eq!(left(bursts, PATIENCE), [None; 200]);
    }

    #[test]
    fn a_consumer_that_works_off_only_a_part_of_each_batch_falls_behind() {
        let batches = (1..=90).map(|second| second * 100 + second % 2 * 500);
        assert!(left(batches, PATIENCE)[30..].iter().all(Option::is_some));
    }

    #[test]
    fn one_batch_is_no_growth_even_without_patience() {
        assert_eq!(left([50_000; 30], Duration::ZERO), [None; 30]);
    }

    #[test]
    fn a_batch_each_minute_is_growth() {
        let left = left((1..=240).map(|second| second / 60 * 6_000), PATIENCE);
        assert!(left[179..].iter().all(Option::is_some), "{left:?}");
        assert_eq!(left[239], Some(760));
    }

    #[test]
    fn the_estimate_follows_a_new_rate_and_ends_with_the_growth() {
        let slow = 1..=100;
        let fast = (1..=40).map(|second| 100 + second * 1_000);
        let left = left(slow.chain(fast).chain([40_100; 11]), PATIENCE);
        assert_eq!((left[139], left[150]), (Some(60), None));
    }
}
