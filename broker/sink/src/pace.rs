//! How large the next batch of a lane is, and how long the lane waits after a failure. Pure.

use std::time::Duration;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// From this failure in a row on, batches shrink. A target may time out or hang up only because a batch is too large.
const SHRINK_FROM: u32 = 3;

#[derive(Debug)]
pub(crate) struct Pace {
    size: usize,
    size_max: usize,
    /// One of this many next messages is likely to be refused.
    suspects: usize,
    failures: u32,
}

impl Pace {
    pub fn new(size_max: usize) -> Self {
        Self {
            size: size_max,
            size_max,
            suspects: 0,
            failures: 0,
        }
    }

    /// The most messages in the next batch.
    pub fn size(&self) -> usize {
        self.size
    }

    pub fn handle_delivered(&mut self, count: usize) {
        (self.suspects, self.failures) = (self.suspects.saturating_sub(count), 0);
        self.size = if self.suspects > 0 {
            self.suspects.div_ceil(2)
        } else {
            self.size_max.min(self.size * 4)
        };
    }

    /// The target has refused a batch for its content. A single message becomes a dead letter.
    pub fn handle_refused(&mut self, count: usize) {
        (self.size, self.suspects) = (count.div_ceil(2), if count > 1 { count } else { 0 });
        self.failures = 0;
    }

    /// Returns the pause before the next attempt.
    pub fn handle_failed(&mut self, count: usize) -> Duration {
        let pause = PAUSE_MAX.min(PAUSE_MIN * (1 << self.failures.min(10)));
        self.failures = self.failures.saturating_add(1);
        if self.failures >= SHRINK_FROM && count > 0 {
            self.size = count.div_ceil(2);
        }
        pause
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Returns the dead letters of 500 messages, and the number of requests.
    fn run(refuses: impl Fn(Range<usize>) -> bool) -> (Vec<usize>, usize) {
        let (mut pace, mut next, mut dead, mut requests) = (Pace::new(500), 0, Vec::new(), 0);
        while next < 500 {
            let count = pace.size().min(500 - next);
            requests += 1;
            if refuses(next..next + count) {
                pace.handle_refused(count);
                dead.extend((count == 1).then_some(next));
                next += usize::from(count == 1);
            } else {
                pace.handle_delivered(count);
                next += count;
            }
        }
        (dead, requests)
    }

    #[test]
    fn a_bad_message_is_found_in_few_requests() {
        for bad in 0..500 {
            let (dead, requests) = run(|batch| batch.contains(&bad));
            assert!(dead == [bad] && requests <= 17, "{dead:?} after {requests}");
        }
        assert_eq!(run(|_| true), (Vec::from_iter(0..500), 509));
        assert_eq!(run(|batch| batch.len() > 40).0, [0; 0]);
    }

    #[test]
    fn pauses_grow_and_batches_shrink_until_a_success() {
        let mut pace = Pace::new(8);
        let steps = [(); 8].map(|()| (pace.handle_failed(pace.size()).as_millis(), pace.size()));
        assert_eq!(
            steps,
            [
                (100, 8),
                (200, 8),
                (400, 4),
                (800, 2),
                (1_600, 1),
                (3_200, 1),
                (5_000, 1),
                (5_000, 1)
            ]
        );
        pace.handle_delivered(1);
        assert_eq!((pace.handle_failed(4), pace.size()), (PAUSE_MIN, 4));
    }
}
