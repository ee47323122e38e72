//! Drops old segments. A segment is never dropped while it holds the only durable copy of live data.
//!
//! Segments are dropped oldest first, so the rest of the journal has no gaps. Entries are never moved. Current votes and purge
//! boundaries are copied to the active segment before their old segment is dropped.

use std::sync::atomic::Ordering;

use super::writer::{Flushed, Region, Writer};
use super::{JournalError, LogPosition, spare};

impl Writer {
    /// Drops all segments before the oldest one that still holds a live entry.
    pub(super) fn reclaim(&mut self) -> Result<(), JournalError> {
        let keep = self
            .shared
            .floor()
            .unwrap_or(u64::MAX)
            .min(self.active.number);
        if self
            .shared
            .oldest_segment()
            .is_none_or(|oldest| oldest >= keep)
        {
            return Ok(());
        }
        let before = self.hard_state.clone();
        self.full = None;
        let is_whole = match self.rehome(keep) {
            Ok(()) => matches!(self.flush()?, Flushed::Whole),
            Err(JournalError::Full { .. }) => {
                self.flush()?;
                false
            }
            Err(error) => return Err(error),
        };
        // The disk was full and the copies were discarded, so only the old segments hold these votes and purge boundaries.
        if self.full.is_some() {
            self.hard_state = before;
            return Ok(());
        }
        if !is_whole {
            // The next purge tries again.
            return Ok(());
        }
        let segments = self.shared.drop_segments(keep);
        let damaged = self.shared.damaged.load(Ordering::Relaxed);
        for segment in &segments {
            (segment.is_suspect).store(segment.number <= damaged, Ordering::Relaxed);
        }
        self.spares.discard(segments, self.synced);
        Ok(())
    }

    /// Goes on in a segment after the damaged ones, and drops those once no log needs them.
    pub(super) fn leave_damage(&mut self) -> Result<(), JournalError> {
        let Some(damaged) = self.shared.unrepaired() else {
            return Ok(());
        };
        while self.active.number <= damaged {
            match self.roll(Region::Control) {
                // The next turn tries again.
                Err(JournalError::Full { .. }) => return Ok(()),
                other => other?,
            }
        }
        self.reclaim()
    }

    /// Updates the number of bytes available for entries. Also requests the spare segment again if it is missing.
    pub(super) fn note_capacity(&mut self) {
        self.spares.prepare(self.active.number + 1);
        if self.end > self.active.len / 2 {
            self.spares.hurry();
        }
        let left = |len: u64, end| len.saturating_sub(spare::reserve(len) + end);
        let next = left(self.spares.prepared(), 0);
        let capacity = left(self.active.len, self.end) + next;
        self.shared
            .counters
            .capacity
            .store(capacity, Ordering::Relaxed);
    }

    fn rehome(&mut self, keep: u64) -> Result<(), JournalError> {
        // The active segment needs its Start record before it becomes the oldest segment.
        self.start();
        let mut votes = Vec::new();
        let mut purges: Vec<(_, LogPosition)> = Vec::new();
        for (group, hard_state) in &self.hard_state {
            if let Some((vote, segment)) = &hard_state.vote
                && *segment < keep
            {
                votes.push((*group, vote.clone()));
            }
            if let Some((boundary, segment)) = hard_state.purged
                && segment < keep
            {
                purges.push((*group, boundary));
            }
        }
        for (group, vote) in votes {
            self.put_vote(group, &vote)?;
        }
        for (group, boundary) in purges {
            self.put_purge(group, boundary)?;
        }
        Ok(())
    }
}
