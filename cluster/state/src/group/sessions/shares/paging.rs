//! Lets the paging of long queues reach shared subscriptions.
//!
//! Loading pauses while too many messages wait in memory for particular members. That happens only if they cannot be parked: see
//! `parking`. A message is *stranded* if only offline or hung members may read it. Those pause nothing.

use std::sync::Arc;

use flotte_proto::{Overflow, SpillRule};

use super::share::Share;
use super::stalls::hangs;
use super::{Apply, Shares};
use crate::group::sessions::paging::AHEAD_BYTES_MAX;
use crate::group::sessions::queue::{Demand, Queue, Room};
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

    /// Like `Sums::readers`. Takes time in proportion to all shares.
    pub(in crate::group::sessions) fn readers(&self) -> u64 {
        let all = self.all.values();
        all.filter(|one| one.queue.needs_part() && one.is_read())
            .count() as u64
    }

    /// Each queue with its name, and with what its members need.
    pub(in crate::group::sessions) fn demands(
        &self,
        now_ms: u64,
    ) -> impl Iterator<Item = (&Arc<str>, &Queue, Demand)> {
        let all = self.all.values();
        all.map(move |share| {
            (
                &share.text,
                &share.queue,
                share.demand(self.spill_rule, now_ms),
            )
        })
    }

    pub(in crate::group::sessions) fn demand_of(
        &self,
        text: &str,
        now_ms: u64,
    ) -> Option<(&Queue, Demand)> {
        let share = self.all.get(text)?;
        Some((&share.queue, share.demand(self.spill_rule, now_ms)))
    }
}

impl Share {
    /// Adds the share to `noted` if its queue is long.
    pub fn note(&self, rule: SpillRule, noted: &mut Vec<Arc<str>>) {
        if (self.queue.is_long(rule) || self.has_parked() || self.is_search_due(rule))
            && noted.last() != Some(&self.text)
        {
            noted.push(Arc::clone(&self.text));
        }
    }

    /// Tells whether a round would change the queue.
    pub fn needs_round(&self, rule: SpillRule, room: Room, now_ms: u64) -> bool {
        let demand = || self.queue.within(self.demand(rule, now_ms), room);
        self.queue.has_step(demand, rule, now_ms) || self.parking_step(rule, now_ms).is_some()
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
            pins_protected: true,
            has_reader: self.is_read(),
            may_load: self.may_load(rule, now_ms),
            may_expire: true,
            drops_old: self.limits.overflow() == Overflow::DropOld,
        }
    }

    pub fn may_load(&self, rule: SpillRule, now_ms: u64) -> bool {
        let mut waiting = self.returned.waiting().len();
        // Without new chunks, they need free memory or a cut.
        if rule.chunk_copies > 0 || rule.head_kib > 0 || self.limits.overflow() == Overflow::DropOld
        {
            waiting -= self.stranded(now_ms);
        }
        let waiting_max = (rule.passed_max / self.lanes().max(1)) as usize;
        !self.is_read() || waiting <= waiting_max && !self.holds_its_part(rule, now_ms)
    }

    /// Tells whether the memory is too short for more messages that wait for busy members. No eviction can take those.
    pub fn holds_its_part(&self, rule: SpillRule, now_ms: u64) -> bool {
        let max = rule.packs.map_or(0, |packs| packs.waiting_max as usize);
        max > 0 && self.returned.waiting().len() >= max + self.stranded(now_ms)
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
        // Nobody is asked about the messages that only a hung member may read, so refusals do not show them.
        let mut hung = self
            .members
            .iter()
            .filter(|one| !self.rights.is_empty() && hangs(one, now_ms));
        if hung.any(|one| {
            !working
                .clone()
                .any(|other| self.rights.covers(other.terms.rights, one.terms.rights))
        }) {
            return waiting;
        }
        let refused = working.map(|one| self.returned.refusal_count(&one.client));
        refused.min().unwrap_or(0).min(waiting)
    }
}
