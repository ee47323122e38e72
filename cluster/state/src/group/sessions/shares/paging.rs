//! Lets the paging of long queues reach shared subscriptions.
//!
//! Loading pauses while many messages wait for particular members. Otherwise the fast members would pull all messages of a slow one
//! into memory. A message is *stranded* if only offline or hung members may read it. Those pause the loading only for a while.

use std::sync::Arc;

use flotte_proto::{Overflow, SpillRule};

use super::share::Share;
use super::stalls::hangs;
use super::{Apply, Shares};
use crate::group::sessions::paging::AHEAD_BYTES_MAX;
use crate::group::sessions::queue::{Demand, Queue};
use crate::group::sessions::{Counts, PayloadFiles};

/// After this time, stranded messages may fill the memory. Then a cut drops the oldest, if the queue's policy allows that.
const STRANDED_MS: u64 = 60_000;

impl Shares {
    /// Runs one step on a queue, and assigns what that has loaded. Returns `None` if the share does not exist.
    pub(in crate::group::sessions) fn page_queue<R>(
        &mut self,
        text: &str,
        apply: &mut Apply<'_>,
        step: impl FnOnce(&mut Queue, Demand, &mut PayloadFiles, &mut Counts) -> R,
    ) -> Option<R> {
        let share = self.all.get_mut(text)?;
        share.stranded_since_ms = share.stranded_since(self.spill_rule, apply.now_ms);
        let (demand, head_end) = (
            share.demand(self.spill_rule, apply.now_ms),
            share.queue.head_end(),
        );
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
        if (self.queue.is_long(rule) || self.stranded_since_ms != 0)
            && noted.last() != Some(&self.text)
        {
            noted.push(Arc::clone(&self.text));
        }
    }

    /// Tells whether a round would change the queue.
    pub fn needs_round(&self, rule: SpillRule, now_ms: u64) -> bool {
        self.queue
            .has_step(|| self.demand(rule, now_ms), rule, now_ms)
            || self.stranded_since(rule, now_ms) != self.stranded_since_ms
    }

    fn demand(&self, rule: SpillRule, now_ms: u64) -> Demand {
        let (from, mut size) = (self.queue.sent_end(), Demand::reserve(rule));
        if self.is_read() {
            size.bytes = AHEAD_BYTES_MAX;
        }
        Demand {
            from,
            size,
            protected_end: from,
            may_load: self.may_load(rule, now_ms),
            may_expire: true,
        }
    }

    fn may_load(&self, rule: SpillRule, now_ms: u64) -> bool {
        let mut waiting = self.returned.waiting().len();
        let has_room = self.limits.overflow() == Overflow::DropOld || rule.head_kib > 0;
        if has_room && self.stranded_since_ms != 0 && now_ms >= self.stranded_since_ms + STRANDED_MS
        {
            waiting -= self.stranded(now_ms);
        }
        !self.is_read() || waiting <= self.waiting_max(rule)
    }

    fn stranded_since(&self, rule: SpillRule, now_ms: u64) -> u64 {
        match self.stranded_since_ms {
            _ if self.stranded(now_ms) <= self.waiting_max(rule) / 2 => 0,
            0 if self.queue.has_chunks() => now_ms,
            since_ms => since_ms,
        }
    }

    /// An upper bound for the number of stranded messages.
    fn stranded(&self, now_ms: u64) -> usize {
        let waiting = self.returned.waiting().len();
        if waiting == 0 {
            return 0;
        }
        let working = self
            .members
            .iter()
            .filter(|one| one.node.is_some() && !hangs(one, now_ms));
        let refused = working.map(|one| self.returned.refusal_count(&one.client));
        refused.min().unwrap_or(0).min(waiting)
    }

    fn waiting_max(&self, rule: SpillRule) -> usize {
        (rule.passed_max / self.lanes().max(1)) as usize
    }
}
