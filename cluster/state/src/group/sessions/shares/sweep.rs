//! What the leader's sweep does for shared subscriptions: the work that time alone makes due.

use bytes::Bytes;
use flotte_proto::{Fate, SpillRule};

use super::share::Share;
use super::{Apply, Shares};
use crate::group::sessions::queue::Room;

impl Shares {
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

impl Share {
    /// The oldest message that waits for particular members, if it has expired. Feature level 10 brings the rule.
    fn first_expired(&self, rule: SpillRule, now_ms: u64) -> Option<u64> {
        let sequence = self.first_held(rule).filter(|_| rule.passed_max > 0)?;
        self.message(sequence)?
            .is_expired(now_ms)
            .then_some(sequence)
    }
}
