//! Takes its place from a member that holds up a shared subscription. That happens only while messages wait and another member is
//! idle: after ten seconds without progress, or at once if the queue is half full and the idle member may take its messages. The member
//! keeps the messages that it has.

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::ShareStrategy;

use super::member::Member;
use super::share::{Share, ShareContext};

/// How long a member may make no progress.
pub(super) const STALL_MS: u64 = 10_000;

impl Share {
    /// Runs before a round of assignments. A stalled member gets its topics back when half of its window is free, or
    /// when it has capacity and all others hang.
    pub fn review_members(&mut self, context: &ShareContext<'_>) {
        if self.strategy == ShareStrategy::WaitSticky
            && let Some(at) = self.stalled(context.now_ms, false)
        {
            self.move_to_end(at);
        }
        if !self.members.iter().any(|one| one.is_stalled) {
            return;
        }
        let mut others = self
            .members
            .iter()
            .filter(|one| one.node.is_some() && !one.is_stalled);
        let do_others_hang = others.all(|one| hangs(one, context.now_ms));
        let mut has_changed = false;
        for member in self.members.iter_mut().filter(|one| one.is_stalled) {
            let has_recovered = 2 * member.load() <= member.terms.window.into();
            if member.has_capacity() && (has_recovered || do_others_hang) {
                (member.is_stalled, has_changed) = (false, true);
            }
        }
        if has_changed {
            self.handle_members_changed();
        }
    }

    /// Runs after a round of assignments. Returns whether a member has lost its place, so that another round is due.
    pub fn pass_over_stalled(&mut self, context: &ShareContext<'_>) -> bool {
        if context.level < FeatureLevel::FLOWING_QUEUES
            || !(self.has_affinity() || self.queue.has_chunks())
        {
            return false;
        }
        for member in &mut self.members {
            if !is_full(member) {
                member.full_since_ms = 0;
            } else if member.full_since_ms == 0 {
                member.full_since_ms = context.now_ms;
            }
        }
        let limits = self.limits_within(context.ceiling, 0);
        let Some(at) = self.stalled(context.now_ms, self.queue.is_half_full(&limits)) else {
            return false;
        };
        if self.strategy == ShareStrategy::WaitSticky {
            self.move_to_end(at);
        } else {
            self.members[at].is_stalled = true;
            self.handle_members_changed();
        }
        true
    }

    /// The place of a member that has held up the others for too long.
    pub fn stalled(&self, now_ms: u64, is_urgent: bool) -> Option<usize> {
        let is_held_up =
            self.has_affinity() && self.has_waiting() && self.members.iter().any(is_idle);
        is_held_up.then_some(())?;
        let replaceable = (is_urgent && !self.rights.is_empty()).then(|| self.replaceable());
        // A member that waits for stray moves must get those messages before later ones go elsewhere.
        let is_pressed = |at: usize| {
            is_urgent
                && self.members[at].stray_moves.is_empty()
                && replaceable.is_none_or(|all| all.contains(&Some(at)))
        };
        let mut end = self.members.len();
        if self.strategy == ShareStrategy::WaitSticky && self.rights.is_empty() {
            let at = self.members.iter().position(|one| one.node.is_some())?;
            let is_due = is_pressed(at) || now_ms >= self.assigned_ms + STALL_MS;
            return (is_due && is_full(&self.members[at])).then_some(at);
        } else if self.strategy == ShareStrategy::WaitSticky {
            // Each member may be the first reader of some messages. It holds up those behind it.
            end = self.members.iter().rposition(is_idle)?;
        }
        (0..end).find(|at| {
            let one = &self.members[*at];
            (is_pressed(*at) || hangs(one, now_ms)) && is_full(one) && !one.is_stalled
        })
    }

    /// The members of the newest waiting message and of the next unsent one, each if an idle member may read that message. A search of
    /// all messages would be too slow, and these two change as the queue grows.
    fn replaceable(&self) -> [Option<usize>; 2] {
        let unsent = Some(self.queue.sent_end()).filter(|next| *next < self.queue.head_end());
        [self.returned.waiting().last().copied(), unsent].map(|sequence| {
            let sequence = sequence?;
            let excluding = self.excluding(sequence);
            let may_read = |one: &Member| {
                excluding.binary_search(&one.terms.rights).is_err()
                    && !self.returned.is_refused_by(sequence, &one.client)
            };
            self.members
                .iter()
                .any(|one| is_idle(one) && may_read(one))
                .then_some(())?;
            self.member_among(sequence, excluding)
        })
    }
}

fn is_idle(member: &Member) -> bool {
    member.has_capacity() && !member.is_stalled
}

pub(super) fn hangs(member: &Member, now_ms: u64) -> bool {
    member.full_since_ms != 0 && now_ms >= member.full_since_ms + STALL_MS
}

pub(super) fn is_full(member: &Member) -> bool {
    member.node.is_some() && !member.is_shut && !member.has_capacity()
}
