//! Adapts the window of a client that sets no Receive Maximum to its speed. Many clients handle one packet after the other. Their
//! PINGRESP waits behind all messages in flight, so those must take only a part of the keep alive.
//!
//! The window begins small, and is then as large as the number of acknowledgements in a quarter of the keep alive. It doubles for a
//! client that acknowledges nothing, because that client may wait for a whole batch.

use crate::session::Output;

/// The smallest window has this many messages for each second of the keep alive, and at least `FLOOR_MIN`.
const FLOOR_PER_S: u32 = 5;
const FLOOR_MIN: u16 = 20;
/// Before the first acknowledgement, the window doubles at this interval.
const FIRST_WAIT_MS: u64 = 300;

/// The window of a client that has filled the smallest one. Pure: `now_ms` is an argument.
#[derive(Debug)]
pub(super) struct Pacing {
    floor: u16,
    window: u16,
    period_ms: u64,
    /// The end of the present period, and the acknowledgements in it.
    due_ms: u64,
    acks: u16,
    has_acknowledged: bool,
}

/// The smallest window of a client with this keep alive.
pub(super) fn floor(keep_alive_s: u32) -> u16 {
    let floor = u16::try_from(keep_alive_s * FLOOR_PER_S);
    floor.unwrap_or(u16::MAX).max(FLOOR_MIN)
}

impl Pacing {
    pub(super) fn new(keep_alive_s: u32, now_ms: u64) -> Self {
        Self {
            floor: floor(keep_alive_s),
            window: floor(keep_alive_s),
            period_ms: u64::from(keep_alive_s) * 1_000 / 4,
            due_ms: now_ms + FIRST_WAIT_MS,
            acks: 0,
            has_acknowledged: false,
        }
    }

    /// Counts an acknowledgement. Returns the window.
    pub fn handle_ack(&mut self, now_ms: u64) -> u16 {
        if !std::mem::replace(&mut self.has_acknowledged, true) {
            self.due_ms = now_ms + self.period_ms;
        }
        self.acks = self.acks.saturating_add(1);
        self.window = self.window.max(self.acks);
        self.window
    }

    /// Ends a period. Returns the window, or `None` if the client needs no more than the smallest one.
    fn end_period(&mut self, in_flight: usize, now_ms: u64) -> Option<u16> {
        self.window = match std::mem::take(&mut self.acks) {
            acks if acks <= self.floor && in_flight < self.floor.into() => return None,
            0 if in_flight >= self.window.into() => self.window.saturating_mul(2),
            0 => self.window,
            acks => acks.max(self.floor),
        };
        let wait_ms = match self.has_acknowledged {
            true => self.period_ms,
            false => FIRST_WAIT_MS,
        };
        self.due_ms = now_ms + wait_ms;
        Some(self.window)
    }

    pub(super) fn due_ms(&self) -> u64 {
        self.due_ms
    }

    /// Ends the period that is due at this time of the worker's clock, and sets the window. Returns whether the client still needs
    /// more than the smallest one.
    pub(super) fn adapt(&mut self, output: &mut Output, worker_ms: u64) -> bool {
        let Some(window) = self.end_period(output.counts().1, worker_ms) else {
            output.begin_pace(self.floor);
            return false;
        };
        if !output.set_pace(window) && !self.has_acknowledged {
            // The whole window is open. The first acknowledgement begins the next period.
            self.due_ms = u64::MAX;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_follows_the_acknowledgements_of_a_period() {
        let mut pacing = Pacing::new(8, 0);
        let windows: Vec<u16> = (0..500).map(|_| pacing.handle_ack(1)).collect();
        assert_eq!((windows[0], windows[499], pacing.due_ms), (40, 500, 2_001));
        assert_eq!(pacing.end_period(0, 2_001), Some(500));
        for (acks, in_flight, window) in [(90, 500, Some(90)), (3, 90, Some(40)), (3, 39, None)] {
            for _ in 0..acks {
                pacing.handle_ack(1);
            }
            assert_eq!(pacing.end_period(in_flight, 1), window);
        }
    }

    #[test]
    fn the_window_of_a_silent_client_doubles() {
        let mut pacing = Pacing::new(60, 0);
        assert_eq!(pacing.end_period(300, 300), Some(600));
        assert_eq!(pacing.due_ms, 600);
        assert_eq!(pacing.end_period(400, 600), Some(600), "it is not full");
    }
}
