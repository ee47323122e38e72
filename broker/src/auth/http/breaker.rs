//! The circuit breaker. After some failures in a row no request is sent for a pause, so clients get their answer at once and the
//! service can recover. Then one request for each pause tests it. Pure: `now` is an argument.

use std::time::{Duration, Instant};

#[derive(Debug)]
pub(super) struct Breaker {
    failures_max: u32,
    pause: Duration,
    failures: u32,
    /// Set while the breaker is open.
    next_try: Option<Instant>,
}

impl Breaker {
    pub fn new(failures_max: u32, pause: Duration) -> Self {
        Breaker {
            failures_max,
            pause,
            failures: 0,
            next_try: None,
        }
    }

    /// Whether a request may be sent now. A test request need not report back: its client may leave.
    pub fn admit(&mut self, now: Instant) -> bool {
        match &mut self.next_try {
            Some(next) if now < *next => return false,
            Some(next) => *next = now + self.pause,
            None => {}
        }
        true
    }

    pub fn handle_failure(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        if self.failures >= self.failures_max {
            self.next_try = Some(now + self.pause);
        }
    }

    pub fn handle_answer(&mut self) {
        (self.failures, self.next_try) = (0, None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_in_a_row_open_it_and_one_request_for_each_pause_tests_the_service() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut breaker = Breaker::new(2, Duration::from_secs(5));
        breaker.handle_failure(at(0));
        breaker.handle_answer();
        breaker.handle_failure(at(0));
        assert!(breaker.admit(at(0)));
        breaker.handle_failure(at(1));
        let admitted = [5, 6, 6, 10, 11].map(|s| breaker.admit(at(s)));
        assert_eq!(admitted, [false, true, false, false, true]);
        breaker.handle_answer();
        assert!(breaker.admit(at(11)) && breaker.admit(at(11)));
    }
}
