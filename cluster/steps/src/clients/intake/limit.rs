//! How many jobs a connection holds at most, if its client would accept more. Most clients accept 65,535, and then work on one at a
//! time. So the limit is one window for each subscription, however many lanes it has. A fast connection may hold half of that,
//! plus the jobs that it takes in 0.25 s. So the limit begins to rise once the connection takes more than one window in 0.5 s.
//!
//! A client may wait for a batch that is larger than the limit. It then falls silent, until a timer makes it acknowledge all its
//! jobs at once. From then on, its limit is one window for each lane. A slow client is silent too, but it completes its jobs one
//! by one, so its limit stays.

use super::LaneTerms;

const PERIOD_MS: u64 = 500;
/// The shortest pause that counts as waiting for a batch. With shorter pauses, a client completes so many windows in a period
/// that its limit rises anyway.
const PAUSE_MS_MIN: u64 = 200;

#[derive(Debug, Default)]
pub(super) struct JobLimit {
    /// `floor` is the sum of one window for each subscription. `ceiling` has one window for each lane instead, except at QoS 2.
    floor: usize,
    ceiling: usize,
    /// The client seems to wait for a larger batch before it acknowledges, so its limit is `ceiling`.
    is_lifted: bool,
    /// The number of the period of the last take, and the takes in it and in the period before it.
    period: u64,
    takes: usize,
    takes_before: usize,
    /// The jobs of the client, and when their number last changed.
    jobs: usize,
    changed_ms: u64,
    batch: Batch,
}

/// What a client must complete after a pause, to show that it has waited for a batch.
#[derive(Debug, Default)]
struct Batch {
    jobs_left: usize,
    until_ms: u64,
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
        (self.jobs, self.changed_ms) = (self.jobs + 1, now_ms);
    }

    /// The connection holds this many jobs now.
    pub fn handle_jobs(&mut self, jobs: usize, now_ms: u64) {
        let before = std::mem::replace(&mut self.jobs, jobs);
        if jobs >= before {
            return;
        }
        let pause_ms = now_ms.saturating_sub(std::mem::replace(&mut self.changed_ms, now_ms));
        if before >= self.floor && pause_ms >= PAUSE_MS_MIN {
            self.batch = Batch {
                jobs_left: before - before / 8,
                until_ms: now_ms + pause_ms,
            };
        }
        if now_ms < self.batch.until_ms {
            self.batch.jobs_left = self.batch.jobs_left.saturating_sub(before - jobs);
            self.is_lifted |= self.batch.jobs_left == 0 && self.ceiling > self.floor;
        }
    }

    /// Call it when the connection has taken no job for a long time. Its client may be waiting for a larger batch, and have no
    /// timer that ends the wait.
    pub fn handle_silence(&mut self) {
        self.is_lifted |= self.jobs >= self.floor && self.ceiling > self.floor;
    }
}
