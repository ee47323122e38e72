//! How many messages the next batch of a lane has.

use std::time::Duration;

/// A size that the target cannot take is tried again after this many full batches.
const HELD_BATCHES: u32 = 32;

#[derive(Debug)]
pub(super) struct Pace {
    size: usize,
    /// What the target seems to take at once and in time.
    ceiling: usize,
    size_max: usize,
    timeout: Duration,
    /// The ceiling stays for this many more full batches.
    held: u32,
    /// The size of the last batch that was split, and how many of its messages are left.
    split: usize,
    suspects: usize,
}

impl Pace {
    pub fn new(size_max: usize, timeout: Duration) -> Self {
        Self {
            size: size_max,
            ceiling: size_max,
            size_max,
            timeout,
            held: 0,
            split: 0,
            suspects: 0,
        }
    }

    pub fn size(&self) -> usize {
        self.size
    }

    /// Tells whether the next messages are the rest of a batch that has failed.
    pub fn is_searching(&self) -> bool {
        self.suspects > 0
    }

    pub fn handle_taken(&mut self, count: usize, took: Duration) {
        if self.is_searching() {
            self.suspects = self.suspects.saturating_sub(count);
            if self.is_searching() {
                self.size = self.suspects.div_ceil(2);
                return;
            }
            // All parts have passed, so the size was the cause.
            (self.ceiling, self.held) = (self.split.div_ceil(2), HELD_BATCHES);
        } else if count >= self.ceiling {
            self.raise_ceiling(took);
        }
        self.size = self.ceiling.min(self.size * 4);
    }

    /// A larger batch must still be in time, because the target may handle a late one twice.
    fn raise_ceiling(&mut self, took: Duration) {
        if self.held > 0 {
            self.held -= 1;
        } else if took < self.timeout / 3 {
            self.ceiling *= 2;
        } else if took < self.timeout * 3 / 4 {
            self.ceiling += self.ceiling.div_ceil(8);
        }
        self.ceiling = self.ceiling.min(self.size_max);
    }

    /// Searches a batch that has failed, half by half.
    pub fn split(&mut self, count: usize) {
        (self.split, self.suspects, self.size) = (count, count, count.div_ceil(2));
    }

    pub fn handle_timeout(&mut self, count: usize) {
        (self.ceiling, self.size, self.suspects) = (count.div_ceil(2), count.div_ceil(2), 0);
    }

    /// The search has found its message. The next one may be as bad.
    pub fn handle_buried(&mut self) {
        (self.size, self.suspects) = (1, 0);
    }

    /// Neither content nor size has caused the last failures.
    pub fn handle_flake(&mut self) {
        if std::mem::take(&mut self.held) > 0 {
            self.ceiling = self.size_max;
        }
        (self.size, self.suspects) = (self.ceiling, 0);
    }
}
