//! How many jobs a connection holds at most, if its client would accept more. Most clients accept 65,535, and then work on one at a
//! time. So a connection gets one window for each subscription, with all lanes as one. A fast one gets half of that, and what it does
//! in 0.25 s. So the limit rises as soon as the first window is used.

use super::LaneTerms;

const PERIOD_MS: u64 = 500;

#[derive(Debug, Default)]
pub(super) struct JobLimit {
    /// The sum of the windows of the subscriptions, and the same with all lanes of those below QoS 2.
    floor: usize,
    ceiling: usize,
    /// The client may wait for a larger batch before it acknowledges.
    is_lifted: bool,
    /// The number of the period of the last take, and the takes in it and in the period before it.
    period: u64,
    takes: usize,
    takes_before: usize,
}

impl JobLimit {
    pub fn set_lanes(&mut self, lanes: impl Iterator<Item = LaneTerms> + Clone) {
        let window = |terms: LaneTerms| terms.window as usize;
        self.floor = lanes
            .clone()
            .filter(|terms| terms.is_home)
            .map(window)
            .sum();
        self.ceiling = lanes
            .filter(|terms| terms.is_home || !terms.is_exact)
            .map(window)
            .sum();
    }

    pub fn at(&self, now_ms: u64) -> usize {
        let takes = match (now_ms / PERIOD_MS).saturating_sub(self.period) {
            _ if self.is_lifted => return self.ceiling,
            0 => self.takes.max(self.takes_before),
            1 => self.takes,
            _ => 0,
        };
        self.floor + takes.saturating_sub(self.floor) / 2
    }

    pub fn handle_take(&mut self, now_ms: u64) {
        let period = now_ms / PERIOD_MS;
        if period > self.period {
            self.takes_before = if period == self.period + 1 {
                self.takes
            } else {
                0
            };
            (self.period, self.takes) = (period, 0);
        }
        self.takes += 1;
    }

    /// The connection holds these jobs, and has taken nothing for long.
    pub fn handle_silence(&mut self, jobs: usize) {
        self.is_lifted |= jobs >= self.floor && self.ceiling > self.floor;
    }
}
