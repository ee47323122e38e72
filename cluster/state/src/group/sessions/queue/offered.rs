//! Copies that may have been sent, and that an eviction has taken out of the head. They are *fixed*: they keep their sequence
//! numbers, so nothing drops them, and they do not expire. When the client's node reports the outcome of such a copy, the same
//! entry loads it back.

use std::ops::Range;

use flotte_proto::{Fate, QueueLimits};

use super::Queue;
use crate::group::sessions::Counts;

/// A place in a run. Positions compare in the order of the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub run: usize,
    pub place: usize,
}

impl Position {
    /// How many copies of `run` lie before this position. `run` must be the position's own run or a later one.
    pub fn skipped_in(self, run: usize) -> usize {
        if run == self.run { self.place } else { 0 }
    }
}

impl Queue {
    /// One past the last copy that is known to be fixed. The window of a connected client may protect further ones in the head.
    pub fn fixed_end(&self) -> u64 {
        self.sent_end.max(self.offered_end)
    }

    /// Records how far the present connection may have sent. Call it before copies leave the head of a connected client.
    pub fn note_offered(&mut self, limits: &QueueLimits) {
        self.offered_end = self.offered_end.max(self.sendable_end(limits));
    }

    /// Records that the last copy from a backup may have been sent, like all before it.
    pub fn note_last_sent(&mut self) {
        if self.sent_end + 1 == self.end() {
            self.sent_end += 1;
        }
        self.note_sent(self.end());
    }

    /// The position of the first copy in memory that may be dropped. It is neither before `protected_end`, nor before a chunk
    /// with fixed copies.
    pub(super) fn first_free(&self, protected_end: u64) -> Position {
        let (mut run, mut start) = (0, self.first);
        while let Some(segment) = self.segment(run) {
            let chunk_start = start + self.run(run).len() as u64;
            if chunk_start >= self.fixed_end() {
                break;
            }
            (run, start) = (run + 1, chunk_start + segment.chunk.summary.copies);
        }
        let before = protected_end.saturating_sub(start);
        Position {
            run,
            place: before.min(self.run(run).len() as u64) as usize,
        }
    }

    /// Saves the outcome for those of these copies that are fixed and lie behind the head. It is recorded once the paging round
    /// has loaded them.
    pub(super) fn settle_after_load(&mut self, sequences: Range<u64>, fate: Fate) {
        let late = sequences.start.max(self.head_end())..sequences.end.min(self.fixed_end());
        if let Some(cold) = self.cold.as_mut().filter(|_| !late.is_empty()) {
            // Mark the copies as sent, so that no later command of this entry can drop or renumber them.
            self.sent_end = self.sent_end.max(late.end);
            cold.outcomes.push((late, fate));
        }
    }

    /// Makes the paging round extend the head to this sequence number. Returns an estimate of the memory that this takes.
    pub fn want(&mut self, end: u64) -> u64 {
        if let Some(cold) = &mut self.cold {
            cold.wanted_end = end;
        }
        self.awaited() * (self.bytes / u64::from(self.undone.max(1)))
    }

    /// The number of copies that the round must load, because outcomes or a connection wait for them.
    pub fn awaited(&self) -> u64 {
        self.cold.as_ref().map_or(0, |cold| {
            let ends = cold.outcomes.iter().map(|(sequences, _)| sequences.end);
            ends.fold(cold.wanted_end, u64::max)
                .saturating_sub(self.head_end())
        })
    }

    /// Runs a load, and then records the outcomes that have waited for it.
    pub(super) fn settling(
        &mut self,
        counts: &mut Counts,
        load: impl FnOnce(&mut Self, &mut Counts),
    ) {
        let outcomes = self.cold.as_mut().map(|cold| &mut cold.outcomes);
        let outcomes = outcomes.map(std::mem::take).unwrap_or_default();
        load(self, counts);
        for (Range { start, end }, fate) in outcomes {
            self.settle(start, (end - start) as u32, fate, counts);
        }
    }
}
