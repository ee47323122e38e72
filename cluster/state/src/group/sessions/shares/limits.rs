//! Applies the rules, the cuts and the leader's sweep of a group to the queues of its shared subscriptions.

use bytes::Bytes;
use flotte_proto::{Fate, Measure, Overflow};

use super::{Apply, Shares};
use crate::group::sessions::Counts;
use crate::group::sessions::ceiling::{Candidate, Cut};
use crate::group::sessions::queue::Room;
use crate::group::{QueueOwner, QueueRules};

impl Shares {
    /// Gives each queue the limits of its rule.
    pub(in crate::group) fn apply_rules(&mut self, rules: &QueueRules) {
        for share in self.all.values_mut() {
            share.limits = rules.limit(QueueOwner::of_share(&share.text), share.limits);
        }
    }

    /// Each queue with its name.
    pub(in crate::group::sessions) fn candidates(
        &self,
    ) -> impl Iterator<Item = (&str, Candidate<'_>)> {
        self.all.values().map(|share| {
            let has_waiting = share.queue.sent_end() < share.queue.end()
                || share.first_held(self.spill_rule).is_some()
                || share.has_parked();
            let candidate = Candidate {
                name: share.text.as_bytes(),
                lane_of: (share.lane.count() > 1).then_some(share.text.as_bytes()),
                queue: &share.queue,
                is_shared: true,
                is_evictable: share.is_evictable(self.spill_rule),
                yields: has_waiting && share.limits.overflow() == Overflow::DropOld,
                is_connected: share.is_read(),
            };
            (&*share.text, candidate)
        })
    }

    /// Like `Queue::trim`. Messages that wait for a particular member are the oldest, so they go first.
    pub(in crate::group::sessions) fn trim(
        &mut self,
        text: &str,
        cut: &mut Cut,
        counts: &mut Counts,
    ) {
        let Some(share) = self.all.get_mut(text) else {
            return;
        };
        if self.spill_rule.passed_max > 0 {
            share
                .queue
                .drop_expired(cut.now_ms, share.queue.sent_end(), counts);
        }
        let spares_head = share.queue.is_paged() && cut.measure == Measure::Resident;
        while !spares_head || share.queue.head_excess() > 0 {
            if cut.measure == Measure::Whole
                && let Some(oldest) = share.oldest_parked()
                && cut.takes_one(&share.queue)
            {
                cut.copies_left = cut.copies_left.saturating_sub(oldest.copies as usize);
                share.drop_parked(0, None, counts);
            } else if let Some(sequence) = share.first_held(self.spill_rule)
                && cut.takes_one(&share.queue)
            {
                share.drop_waiting(sequence, counts);
            } else {
                break;
            }
        }
        share.queue.trim(cut, share.queue.sent_end(), counts);
        share.close_gaps(&mut self.moves);
        share.note(self.spill_rule, &mut self.noted);
    }

    pub(in crate::group::sessions) fn with_expired(
        &self,
        room: Room,
        now_ms: u64,
    ) -> impl Iterator<Item = Bytes> {
        let all = self.all.values();
        all.filter(move |share| {
            share.queue.may_hold_expired(now_ms)
                || share.is_due(self.spill_rule, now_ms)
                || share.first_expired(self.spill_rule, now_ms).is_some()
                || share.needs_round(self.spill_rule, room, now_ms)
        })
        .map(|share| Bytes::copy_from_slice(share.text.as_bytes()))
    }

    /// Removes expired messages that no member has, and makes the assignments that are due.
    pub fn drop_expired(&mut self, text: &[u8], apply: &mut Apply<'_>) {
        let text = std::str::from_utf8(text).unwrap_or_default();
        let rule = self.spill_rule;
        self.change(text, apply, |share, context| {
            share
                .queue
                .drop_expired(context.now_ms, share.queue.sent_end(), context.counts);
            while let Some(sequence) = share.first_expired(rule, context.now_ms) {
                share.done(sequence, Fate::Expired, context.counts);
            }
        });
    }
}
