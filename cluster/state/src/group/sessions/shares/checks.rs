//! Keeps the order of a slot whose messages some members may not read.
//!
//! The node of such a member *checks* each message as soon as it is assigned, and reports how far it has come. An unchecked message may
//! come back, so no later one may pass it. All messages of a slot try the members in the same order, so only two cases need care:
//!
//! - The members have changed, and the slot has a new member. That one is *held* until the check is reported.
//! - A member gives back a message that it may read. Others may have refused later ones without seeing it. So it is *pinned*: it stays
//!   in memory, goes before those later ones, and holds their members while it is unchecked.
//!
//! A member that holds others for too long is *fenced*: it leaves as if its node had died. The node then closes the connection.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::affinity::slot_of;
use super::member::Member;
use super::share::{SentEnd, Share, ShareContext};

/// A node that reaches the lane checks its messages, or gives them back, within 5 s.
const HOLD_MS: u64 = 7_500;

impl Share {
    /// Decides which members are held.
    pub fn review_checks(&mut self, context: &mut ShareContext<'_>) {
        if !std::mem::take(&mut self.awaits_checks) {
            return;
        }
        let has_affinity = self.has_affinity();
        for member in &mut self.members {
            member.is_held = false;
            if !has_affinity {
                member.checked_end = member.end();
            }
        }
        for at in 0..self.members.len() {
            let since_ms = match std::mem::take(&mut self.members[at].holds_since_ms) {
                0 => context.now_ms,
                since_ms => since_ms,
            };
            for sequence in Vec::from_iter(self.members[at].unchecked()) {
                self.hold_for(at, sequence, since_ms);
            }
        }
        if let Some(at) = self.overdue(context.now_ms) {
            let node = self.members[at].node;
            self.leave(at, SentEnd::Unknown, context);
            self.members[at].fenced_at = node;
            context
                .updates
                .push(Arc::clone(&self.members[at].watcher_key));
            self.review_checks(context);
        }
    }

    /// Call it after a message of this size was assigned to this member.
    pub fn handle_assigned(&mut self, at: usize, sequence: u64, bytes: u64, now_ms: u64) {
        if self.members[at].terms.must_check(bytes)
            && self.has_affinity()
            && self.queue.is_pinned(sequence)
        {
            self.hold_for(at, sequence, now_ms);
        }
    }

    /// Holds those who could pass an unchecked message of this member.
    fn hold_for(&mut self, at: usize, sequence: u64, since_ms: u64) {
        let mut others = Vec::from_iter(self.member_of(sequence));
        if self.queue.is_pinned(sequence) {
            self.awaits_checks = true;
            others.extend(self.members_of_slot(sequence));
        }
        for other in others.into_iter().filter(|other| *other != at) {
            (self.members[other].is_held, self.awaits_checks) = (true, true);
            if self.members[at].holds_since_ms == 0 {
                self.members[at].holds_since_ms = since_ms;
            }
        }
    }

    /// The place of a member that must be fenced.
    pub fn overdue(&self, now_ms: u64) -> Option<usize> {
        self.members
            .iter()
            .position(|one| one.holds_since_ms != 0 && now_ms >= one.holds_since_ms + HOLD_MS)
    }

    /// Lets a message wait again that a member had under this number, and has not refused.
    pub fn take_back(&mut self, at: usize, number: u64, sequence: u64) {
        let (member, bytes) = (&self.members[at], self.queue.bytes_of(sequence));
        let may_be_passed = !member.terms.must_check(bytes)
            || number < member.checked_end.max(member.old_rights_end);
        if may_be_passed
            && self.has_affinity()
            && self.members.iter().any(|one| one.terms.must_check(bytes))
        {
            self.queue.pin(sequence);
        }
        self.returned.insert(sequence);
    }

    /// A pinned message that this member must get before the waiting message `sequence`.
    pub fn pinned_before(&self, at: usize, sequence: u64) -> Option<u64> {
        let first = self
            .returned
            .first_of_slot(sequence, &self.members[at].client)?;
        self.queue.is_pinned(first).then_some(first)
    }

    /// Gives a returning member the messages that it left open, if they still wait, and would pass no unchecked one.
    pub fn resume(&mut self, at: usize) {
        let mut firsts: BTreeMap<u32, u64> = BTreeMap::new();
        for sequence in self.members.iter().flat_map(Member::unchecked) {
            let first = firsts
                .entry(slot_of(&self.queue, sequence))
                .or_insert(sequence);
            *first = sequence.min(*first);
        }
        self.members[at].resume(|sequence| {
            let first = firsts.get(&slot_of(&self.queue, sequence));
            let waits =
                first.is_none_or(|first| sequence < *first) && self.returned.remove(sequence);
            waits.then(|| self.queue.bytes_of(sequence))
        });
    }
}
