//! Frees the slots of settled messages. The queue keeps them while an earlier message is unsettled, and that can last for ever:
//! a member may never acknowledge it, or its only reader may be offline.

use std::collections::BTreeSet;

use super::moves::Moves;
use super::share::Share;

/// The queue keeps this many slots of settled messages, or as many as it has assigned and passed messages.
pub(super) const GAPS_MAX: u64 = 4_096;

impl Share {
    /// Gives the assigned and passed messages new sequences without gaps, in the same order. It takes time linear in their
    /// number, and runs so rarely that the time for each settled message is constant.
    pub fn close_gaps(&mut self, moves: &mut Moves) {
        let gaps = self.queue.gaps();
        let messages = self
            .queue
            .sent_end()
            .saturating_sub(self.queue.first() + gaps);
        // Such a member proves feature level 8.
        let is_known = || self.members.iter().any(|one| one.terms.counts_open);
        if gaps <= GAPS_MAX.max(messages) || !is_known() {
            return;
        }
        let end = self.queue.sent_end();
        let old = self.queue.close_gaps(end);
        self.renumber(&old, end, moves);
    }

    /// Tells all holders that the messages below `end`, with the sequences `old`, are now numbered from the front of the queue.
    pub fn renumber(&mut self, old: &[u64], end: u64, moves: &mut Moves) {
        let first = self.queue.first();
        let new = |sequence: u64| {
            if sequence >= end {
                Some(sequence)
            } else {
                Some(first + old.binary_search(&sequence).ok()? as u64)
            }
        };
        self.returned.renumber(end, new);
        moves.renumber(&self.text, new);
        for member in &mut self.members {
            member.renumber(new);
        }
        for former in self.former.values_mut() {
            for sequence in former.open.values_mut() {
                *sequence = new(*sequence).unwrap_or(*sequence);
            }
        }
    }
}

/// Replaces the sequences below `end`, in a time that grows only with their number.
pub(super) fn renumber_set(all: &mut BTreeSet<u64>, end: u64, new: impl Fn(u64) -> Option<u64>) {
    if all.first().is_none_or(|first| *first >= end) {
        return;
    }
    let later = all.split_off(&end);
    let earlier = std::mem::replace(all, later);
    if earlier.len() >= all.len() {
        *all = earlier
            .into_iter()
            .filter_map(new)
            .chain(std::mem::take(all))
            .collect();
    } else {
        all.extend(earlier.into_iter().filter_map(new));
    }
}
