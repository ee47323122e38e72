//! Remembers how many bad messages have followed each other in a lane.
//!
//! A gateway with some bad sensors sends such a run again and again. If the lane searched each as slowly as the first, it would fall
//! behind for ever.

use std::time::Instant;

use super::health::is_recent;

#[derive(Debug, Default)]
pub(super) struct BadRuns {
    /// The dead letters since the target has last taken a batch.
    current: u32,
    /// The longest recent run, and when the last one of at least half that length has ended.
    longest: u32,
    ended_at: Option<Instant>,
}

impl BadRuns {
    pub fn handle_buried(&mut self) {
        self.current = self.current.saturating_add(1);
    }

    pub fn handle_taken(&mut self, now: Instant) {
        let (length, longest) = (std::mem::take(&mut self.current), self.longest_at(now));
        if length > 0 && length >= longest / 2 {
            (self.longest, self.ended_at) = (longest.max(length), Some(now));
        }
    }

    /// How many bad messages may follow one that has first failed at this time.
    pub fn followers(&self, at: Instant) -> u32 {
        self.longest_at(at).max(self.current).saturating_sub(1)
    }

    fn longest_at(&self, at: Instant) -> u32 {
        self.longest * u32::from(is_recent(self.ended_at, at))
    }
}
