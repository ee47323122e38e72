//! Serves clients that acknowledge nothing until they have more messages than their part of the memory holds.
//!
//! The connection of such a client asks for more messages. Each entry *lends* memory to a few of these queues: their heads
//! double, and that entry does not evict them. A connection that reads its head too late asks again.

use std::collections::BTreeSet;

use flotte_proto::PackRule;

use crate::group::sessions::{SessionNo, Sessions};

/// A loan brings at least this many copies.
const COPIES_MIN: u64 = 16;

/// The loans of the current entry.
#[derive(Debug, Default)]
pub(super) struct Loans {
    pub slots: BTreeSet<u32>,
    pub bytes: u64,
}

impl Sessions {
    /// Tells whether the copies from `from` on are within the window, but not in the head.
    pub fn waits_for_load(&self, number: SessionNo, from: u64) -> bool {
        self.get(number).is_some_and(|session| {
            let queue = &session.queue;
            (queue.head_end()..queue.end().min(queue.window_end(&session.limits)))
                .contains(&from.max(queue.first()))
        })
    }

    /// Lets the round load the copies from `from` on, unless the entry has lent enough.
    pub(in crate::group) fn lend_to(&mut self, number: SessionNo, from: u64) {
        let has_more = |packs: PackRule| self.paging.loans.bytes <= packs.readers_bytes;
        if self.paging.rule.packs.is_some_and(has_more)
            && self.waits_for_load(number, from)
            && let Some(session) = self.all.get_mut(number.0)
        {
            let queue = &mut session.queue;
            let from = from.max(queue.first());
            let end = from + (from - queue.first()).max(COPIES_MIN);
            self.paging.loans.bytes += queue.want(end.min(queue.window_end(&session.limits)));
            self.paging.loans.slots.insert(number.0);
            self.paging.note(number.0, session);
        }
    }
}
