//! Decides how many bytes of a control stream may be on their way, so that a heartbeat behind them waits only a short time.
//!
//! The peer confirms bytes when they arrive, before it handles them. So a slow disk does not count as a slow link.
//!
//! 1. The window grows with its use, until a confirmation takes [`SLOW_FROM`] longer than those of small frames. Distance and
//!    other traffic delay both alike, so they do not limit it.
//! 2. The link then counts as *slow*. The window keeps the delay [`QUEUE_MAX`] above the shortest round trip so far. Streams that
//!    share a link see the same queue, so together they add no more.
//! 3. That ends after [`SLOW_FOR`] without a longer delay, or when even the smallest window does not shorten the delay.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The shortest election timeout.
const SLOW_FROM: Duration = Duration::from_millis(300);
const SLOW_FOR: Duration = Duration::from_secs(60);
const QUEUE_MAX: Duration = Duration::from_millis(100);
/// How long all confirmations may be late with the smallest window.
const LATE_MAX: Duration = Duration::from_millis(500);
/// A small frame that takes longer has probably waited for the peer's next frame.
const USUAL_MAX: Duration = Duration::from_millis(600);
/// The first window, about that of TCP.
pub const BYTES_FIRST: u64 = 16 << 10;
/// Four streams with this window queue 65 ms at 1 Mbit/s.
const BYTES_MIN: u64 = 2 << 10;
/// So many bytes are measured in any window, because the link may have become slower.
const ASK_BYTES_MAX: u64 = 128 << 10;

/// A frame that asked for a confirmation.
#[derive(Debug)]
struct Ask {
    sent: u64,
    at: Instant,
    /// The bytes on their way at that moment, with this frame, but at most the window.
    used: u64,
}

/// The sender's side of one direction. All counts are bytes of envelopes since the stream began.
#[derive(Debug)]
pub struct Window {
    size: u64,
    sent: u64,
    confirmed: u64,
    asks: VecDeque<Ask>,
    /// One unconfirmed frame that left while few bytes were on their way: its end, and its time.
    timed: Option<(u64, Instant)>,
    /// The round trip of the last such frame, or a shorter one since.
    usual: Duration,
    shortest: Duration,
    slow: Option<Slow>,
}

#[derive(Debug)]
struct Slow {
    last_late: Instant,
    /// Since when confirmations are late even with the smallest window.
    late_since: Option<Instant>,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            size: BYTES_FIRST,
            sent: 0,
            confirmed: 0,
            asks: VecDeque::new(),
            timed: None,
            usual: Duration::MAX,
            shortest: Duration::MAX,
            slow: None,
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
        let bytes = ASK_BYTES_MAX.min(self.size / 2);
        let is_new = |last: &Ask| self.sent - last.sent >= bytes / 2;
        self.sent - self.confirmed >= bytes && self.asks.back().is_none_or(is_new)
    }

    /// Counts a frame, and tells whether it asks for a confirmation.
    pub fn handle_frame(&mut self, bytes: u64, now: Instant) -> bool {
        self.sent += bytes;
        if bytes > 0 && self.sent - self.confirmed < BYTES_FIRST / 2 {
            self.timed.get_or_insert((self.sent, now));
        }
        let asks = self.should_ask();
        if asks {
            self.asks.push_back(Ask {
                sent: self.sent,
                at: now,
                used: self.size.min(self.sent - self.confirmed),
            });
        }
        asks
    }

    /// Counts a frame that nobody will confirm.
    pub fn skip_frame(&mut self, bytes: u64) {
        self.sent += bytes;
        self.confirmed = self.sent;
    }

    /// The peer has received this many bytes.
    pub fn handle_confirmed(&mut self, received: u64, now: Instant) {
        let confirmed = received.clamp(self.confirmed, self.sent);
        self.confirmed = confirmed;
        if let Some((_, at)) = self.timed.take_if(|(sent, _)| *sent <= confirmed) {
            self.usual = USUAL_MAX.min(now - at);
            self.shortest = self.shortest.min(now - at);
        }
        let answered = self.asks.partition_point(|ask| ask.sent <= confirmed);
        let last = self.asks.drain(..answered).next_back();
        if let Some(ask) = last {
            self.resize(&ask, now);
        }
    }

    fn resize(&mut self, ask: &Ask, now: Instant) {
        let took = now - ask.at;
        self.shortest = self.shortest.min(took);
        self.usual = self.usual.clamp(self.shortest, took);
        let (added, queued) = (took - self.usual, took - self.shortest);
        let is_late = queued > QUEUE_MAX;
        let is_late_at_smallest = is_late && ask.used <= BYTES_MIN;
        if let Some(slow) = &mut self.slow {
            if is_late {
                slow.last_late = now;
            }
            slow.late_since = is_late_at_smallest.then(|| slow.late_since.unwrap_or(now));
            if slow.late_since.is_some_and(|at| at + LATE_MAX <= ask.at) {
                // The route has changed, or other traffic fills the link.
                (self.slow, self.shortest) = (None, self.usual);
            }
        }
        self.slow.take_if(|slow| now - slow.last_late >= SLOW_FOR);
        if added > SLOW_FROM {
            self.slow.get_or_insert(Slow {
                last_late: now,
                late_since: None,
            });
        }
        // It grows in steps, because a traffic shaper lets a short burst pass at full speed.
        let (factor, least) = match self.slow {
            None if added < QUEUE_MAX / 10 && self.size >= BYTES_FIRST => (4.0, self.size),
            None => (2.0, self.size),
            Some(_) if queued < QUEUE_MAX / 2 => (2.0, self.size),
            Some(_) => (
                (self.shortest + QUEUE_MAX).div_duration_f64(took),
                if is_late { BYTES_MIN } else { self.size },
            ),
        };
        self.size = least.max((ask.used as f64 * factor) as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Senders that always have data, on a link with one queue.
    struct Link {
        /// Each window with its confirmations on their way.
        senders: Vec<(Window, VecDeque<(Instant, u64)>)>,
        now: Instant,
        /// When the queue is empty.
        free: Instant,
    }

    impl Link {
        fn new(senders: usize, round_trip: Duration) -> Self {
            let now = Instant::now();
            let mut link = Self {
                senders: (0..senders).map(|_| Default::default()).collect(),
                now,
                free: now,
            };
            link.idle(round_trip);
            link
        }

        /// Each sender has one heartbeat confirmed.
        fn idle(&mut self, round_trip: Duration) {
            for (window, _) in &mut self.senders {
                window.handle_frame(50, self.now);
                window.handle_confirmed(window.sent, self.now + round_trip);
            }
            self.now += round_trip;
        }

        /// Returns the used part of the rate, and the longest time in the queue.
        fn run(&mut self, seconds: u32, bytes_per_s: f64, round_trip: Duration) -> (f64, Duration) {
            let (mut carried, mut longest) = (0, Duration::ZERO);
            for _ in 0..1_000 * seconds {
                self.now += MS;
                let now = self.now;
                for (window, coming) in &mut self.senders {
                    while let Some((_, sent)) = coming.pop_front_if(|(at, _)| *at <= now) {
                        window.handle_confirmed(sent, now);
                    }
                    let room = (window.confirmed + window.size).saturating_sub(window.sent);
                    let piece = window.size / 4;
                    let bytes = if room >= piece { piece } else { 0 };
                    let takes = Duration::from_secs_f64(bytes as f64 / bytes_per_s);
                    self.free = self.free.max(now) + takes;
                    (carried, longest) = (carried + bytes, longest.max(self.free - now));
                    if window.handle_frame(bytes, now) {
                        coming.push_back((self.free + round_trip, window.sent));
                    }
                }
            }
            (carried as f64 / f64::from(seconds) / bytes_per_s, longest)
        }
    }

    #[test]
    fn a_link_of_any_speed_and_length_is_used_and_its_queue_stays_short() {
        for senders in [1, 2, 4] {
            for bytes_per_s in [1.25e5, 2.5e5, 1e6, 1e7] {
                for round_trip in [1, 30, 100, 450].map(|ms| ms * MS) {
                    let mut link = Link::new(senders, round_trip);
                    let (_, first) = link.run(15, bytes_per_s, round_trip);
                    let (used, later) = link.run(150, bytes_per_s, round_trip);
                    let case = format!(
                        "{senders} {bytes_per_s} {round_trip:?}: {used} {first:?} {later:?}"
                    );
                    assert!(first < 4 * SLOW_FROM + round_trip, "{case}");
                    // A window that doubles once too often queues for whole round trips.
                    assert!(used > 0.6 && later < 2 * (QUEUE_MAX + round_trip), "{case}");
                }
            }
        }
    }

    #[test]
    fn a_longer_route_does_not_hold_the_window_back() {
        for round_trip in [50, 99, 150, 299, 420, 550].map(|ms| ms * MS) {
            let (mut idle, mut busy) = (Link::new(1, MS), Link::new(1, MS));
            idle.idle(round_trip);
            idle.run(2, 1e8, round_trip);
            busy.run(20, 1e8, round_trip);
            let sizes = [idle, busy].map(|link| link.senders[0].0.size);
            assert!(
                sizes.iter().all(|size| *size >= 512 << 10),
                "{round_trip:?}: {sizes:?}"
            );
        }
    }

    #[test]
    fn the_window_follows_a_link_that_changes_its_speed() {
        let mut link = Link::new(2, MS);
        for bytes_per_s in [2e6, 2.5e5, 2e7] {
            link.run(10, bytes_per_s, MS);
            let (used, queued) = link.run(5, bytes_per_s, MS);
            assert!(
                used > 0.9 && queued < 2 * QUEUE_MAX,
                "{bytes_per_s}: {used} {queued:?}"
            );
        }
    }

    #[test]
    fn small_frames_neither_ask_nor_widen_the_window() {
        let (mut window, now) = (Window::default(), Instant::now());
        for _ in 0..10_000 {
            assert!(!window.handle_frame(1_000, now));
            window.handle_confirmed(window.sent, now);
        }
        assert_eq!(window.size, BYTES_FIRST);
    }

    #[test]
    fn a_confirmation_of_more_than_was_sent_counts_as_all() {
        let (mut window, now) = (Window::default(), Instant::now());
        window.handle_frame(100, now);
        window.handle_confirmed(u64::MAX, now);
        window.handle_confirmed(0, now);
        assert_eq!(window.confirmed, 100);
    }
}
