//! Lets the paging of long queues reach shared subscriptions.

use std::sync::Arc;

use flotte_proto::SpillRule;

use super::share::Share;
use super::{Apply, Shares};
use crate::group::sessions::paging::AHEAD_BYTES_MAX;
use crate::group::sessions::queue::{Demand, Queue};
use crate::group::sessions::{Counts, PayloadFiles};

impl Shares {
    /// Runs one step on a queue, and assigns what that has loaded. Returns `None` if the share does not exist.
    pub(in crate::group::sessions) fn page_queue<R>(
        &mut self,
        text: &str,
        apply: &mut Apply<'_>,
        step: impl FnOnce(&mut Queue, Demand, &mut PayloadFiles, &mut Counts) -> R,
    ) -> Option<R> {
        let share = self.all.get_mut(text)?;
        let (demand, head_end) = (share.demand(self.spill_rule), share.queue.head_end());
        self.files.lanes = share.lanes();
        let result = step(&mut share.queue, demand, &mut self.files, apply.counts);
        if share.queue.head_end() > head_end {
            self.change(text, apply, |_, _| ());
        }
        Some(result)
    }
}

impl Share {
    /// Adds the share to `noted` if its queue is long.
    pub fn note(&self, rule: SpillRule, noted: &mut Vec<Arc<str>>) {
        if self.queue.is_long(rule) && noted.last() != Some(&self.text) {
            noted.push(Arc::clone(&self.text));
        }
    }

    /// Tells whether a round would change the queue.
    pub fn needs_round(&self, rule: SpillRule, now_ms: u64) -> bool {
        self.queue.is_long(rule)
            && self
                .queue
                .next_step(self.demand(rule), rule, now_ms)
                .is_some()
    }

    fn demand(&self, rule: SpillRule) -> Demand {
        let (from, mut size) = (self.queue.sent_end(), Demand::reserve(rule));
        if self.is_read() {
            size.bytes = AHEAD_BYTES_MAX;
        }
        // Otherwise the fast members would pull all messages of a slow one into memory.
        let may_load = !self.is_read()
            || self.returned.waiting().len() <= (rule.passed_max / self.lanes().max(1)) as usize;
        Demand {
            from,
            size,
            protected_end: from,
            may_load,
            may_expire: true,
        }
    }
}
