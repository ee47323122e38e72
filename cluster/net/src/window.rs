//! Decides how many bytes of a control stream may be on their way, so that a heartbeat behind them waits only a short time.
//!
//! The window follows the measured speed of the link. The peer confirms bytes when they arrive, before it handles them. So a
//! slow disk does not count as a slow link.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// How long the bytes of a full window may take. A ReadIndex round waits 600 ms for its answers.
const DELAY_MAX: Duration = Duration::from_millis(400);
/// The first and smallest window. It takes [`DELAY_MAX`] at 650 kbit/s.
pub const BYTES_MIN: u64 = 32 << 10;

/// A frame that asked for a confirmation.
#[derive(Debug)]
struct Ask {
    sent: u64,
    /// The bytes on their way at that moment, with this frame.
    unconfirmed: u64,
    at: Instant,
}

/// The sender's side of one direction. All counts are bytes of envelopes since the stream began.
#[derive(Debug)]
pub struct Window {
    size: u64,
    sent: u64,
    confirmed: u64,
    asks: VecDeque<Ask>,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: BYTES_MIN,
            sent: 0,
            confirmed: 0,
            asks: VecDeque::new(),
        }
    }
}

impl Window {
    pub fn size(&self) -> u64 {
        self.size
    }

    pub fn sent(&self) -> u64 {
        self.sent
    }

    pub fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Tells whether the next frame asks for a confirmation. While the window is half empty, other frames bring them soon enough.
    pub fn should_ask(&self) -> bool {
        let is_new = |last: &Ask| self.sent - last.sent >= self.size / 4;
        self.sent - self.confirmed >= self.size / 2 && self.asks.back().is_none_or(is_new)
    }

    /// Counts a frame, and tells whether it asks for a confirmation.
    pub fn handle_frame(&mut self, bytes: u64, now: impl FnOnce() -> Instant) -> bool {
        self.sent += bytes;
        let asks = self.should_ask();
        if asks {
            self.asks.push_back(Ask {
                sent: self.sent,
                unconfirmed: self.sent - self.confirmed,
                at: now(),
            });
        }
        asks
    }

    /// The peer has received this many bytes.
    pub fn handle_confirmed(&mut self, received: u64, now: impl FnOnce() -> Instant) {
        self.confirmed = received.clamp(self.confirmed, self.sent);
        let answered = self.asks.partition_point(|ask| ask.sent <= self.confirmed);
        let Some(ask) = self.asks.drain(..answered).next_back() else {
            return;
        };
        // The window at most doubles, because a traffic shaper lets a short burst pass at full speed.
        let took = (now() - ask.at).max(DELAY_MAX / 2);
        let fits = (ask.unconfirmed as f64 * DELAY_MAX.div_duration_f64(took)) as u64;
        let least = if took > DELAY_MAX {
            BYTES_MIN
        } else {
            self.size
        };
        self.size = fits.max(least);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A sender that always has data, on a link with one queue.
    struct Link {
        window: Window,
        now: Instant,
        /// When the queue is empty.
        free: Instant,
        confirmations: VecDeque<(Instant, u64)>,
    }

    impl Link {
        fn new() -> Self {
            let now = Instant::now();
            Self {
                window: Window::default(),
                now,
                free: now,
                confirmations: VecDeque::new(),
            }
        }

        /// Runs for 10 s. Returns the used part of the rate, and the longest time in the queue.
        fn run(&mut self, bytes_per_s: f64, round_trip: Duration) -> (f64, Duration) {
            let (before, mut longest) = (self.window.confirmed, Duration::ZERO);
            for _ in 0..10_000 {
                self.now += MS;
                let Self { window, now, .. } = self;
                while let Some((_, sent)) = self.confirmations.pop_front_if(|(at, _)| at <= now) {
                    window.handle_confirmed(sent, || *now);
                }
                let room = (window.confirmed + window.size).saturating_sub(window.sent);
                let bytes = if room >= window.size / 4 { room } else { 0 };
                self.free =
                    self.free.max(*now) + Duration::from_secs_f64(bytes as f64 / bytes_per_s);
                longest = longest.max(self.free - *now);
                if window.handle_frame(bytes, || *now) {
                    self.confirmations
                        .push_back((self.free + round_trip, window.sent));
                }
            }
            let used = (self.window.confirmed - before) as f64 / 10.0 / bytes_per_s;
            (used, longest)
        }
    }

    #[test]
    fn a_link_of_any_speed_is_used_and_its_queue_stays_short() {
        for bytes_per_s in [1e5, 2.5e5, 1e6, 1e7, 1e9] {
            for round_trip in [MS, 30 * MS, 100 * MS] {
                let mut link = Link::new();
                let (_, first) = link.run(bytes_per_s, round_trip);
                let (used, later) = link.run(bytes_per_s, round_trip);
                let case = format!("{bytes_per_s} {round_trip:?}: {used} {first:?} {later:?}");
                assert!(used > 0.7, "{case}");
                assert!(first.max(later) < DELAY_MAX + 20 * MS, "{case}");
            }
        }
    }

    #[test]
    fn the_window_follows_a_link_that_changes_its_speed() {
        let mut link = Link::new();
        link.run(2e6, MS);
        link.run(2e5, MS);
        assert!(link.run(2e5, MS).1 < DELAY_MAX + 20 * MS);
        assert!(link.run(2e7, MS).0 > 0.7);
    }

    #[test]
    fn small_frames_neither_ask_nor_widen_the_window() {
        let mut window = Window::default();
        for _ in 0..10_000 {
            assert!(!window.handle_frame(1_000, Instant::now));
            window.handle_confirmed(window.sent, Instant::now);
        }
        assert_eq!(window.size, BYTES_MIN);
    }

    #[test]
    fn a_confirmation_of_more_than_was_sent_counts_as_all() {
        let mut window = Window::default();
        window.handle_frame(100, Instant::now);
        window.handle_confirmed(u64::MAX, Instant::now);
        window.handle_confirmed(0, Instant::now);
        assert_eq!(window.confirmed, 100);
    }
}
