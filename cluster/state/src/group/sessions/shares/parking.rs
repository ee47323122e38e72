//! Moves messages into chunks while they wait for particular members, and back. So a member that is away, hangs or is slow fills the disk
//! and not the memory, and the others go on. See `batches` for the content of a chunk, and `passing` for its readers.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_chunks::ChunkFile;
use flotte_proto::chunk_refuser::Extent;
use flotte_proto::{ChunkCopy, Fate, Overflow, QueueLimits, SpillRule};

use super::affinity::PASSES_MAX;
use super::member::Member;
use super::share::{Share, ShareContext};
use super::stalls::{hangs, is_full};
use super::{Apply, Shares};
use crate::group::sessions::Counts;
use crate::group::sessions::queue::{Chunk, Size};

/// A search takes linear time, so it waits until this part of the waiting messages is new.
const NEW_PART: u64 = 3;
/// The chunks of an owner are at most this many times smaller than others.
const SHRINKING_MAX: u32 = 8;
/// They shrink so that about this many messages stay in memory at most. A step may visit them all.
const OWNED_MAX: u32 = 32_768;
/// In a short memory, a new chunk has up to this part of the parked messages.
const GROWTH_PART: u32 = 4;

/// A number is the place of a parked chunk.
#[derive(Debug, Clone)]
pub(in crate::group::sessions) enum ParkingStep {
    /// Looks for messages to park.
    Search,
    Unpark(usize, Arc<Chunk>),
    /// All messages of this chunk have expired.
    Expire(usize),
}

impl Shares {
    pub(in crate::group::sessions) fn parking_step(
        &self,
        text: &str,
        now_ms: u64,
    ) -> Option<ParkingStep> {
        self.all.get(text)?.parking_step(self.spill_rule, now_ms)
    }

    /// `content` is that of the chunk to unpark. `create` makes a file. Fails on a disk error.
    pub(in crate::group::sessions) fn run_parking(
        &mut self,
        text: &str,
        step: &ParkingStep,
        content: Vec<ChunkCopy>,
        apply: &mut Apply<'_>,
        create: impl FnMut(Bytes) -> ChunkFile,
    ) -> io::Result<()> {
        let rule = self.spill_rule;
        let result = self.change(text, apply, |share, context| {
            match *step {
                ParkingStep::Search => share.park(rule, context.counts, create)?,
                ParkingStep::Unpark(place, _) => share.unpark(place, content, context),
                ParkingStep::Expire(place) => {
                    share.drop_parked(place, Some(Fate::Expired), context.counts)
                }
            }
            Ok(())
        });
        result.unwrap_or(Ok(()))
    }
}

impl Share {
    pub(super) fn has_parked(&self) -> bool {
        self.queue.parked_size().copies > 0
    }

    pub(super) fn parking_step(&self, rule: SpillRule, now_ms: u64) -> Option<ParkingStep> {
        if self.is_search_due(rule) {
            return Some(ParkingStep::Search);
        }
        self.has_parked().then_some(())?;
        let place = self.wanted_chunk(rule, now_ms).or_else(|| {
            self.queue
                .parked_due(now_ms)
                .filter(|_| rule.chunk_copies > 0)
        })?;
        let chunk = &self.queue.parked()[place].chunk;
        Some(if chunk.expired_ms() <= now_ms {
            ParkingStep::Expire(place)
        } else {
            ParkingStep::Unpark(place, Arc::clone(chunk))
        })
    }

    pub(super) fn is_search_due(&self, rule: SpillRule) -> bool {
        let waiting = self.returned.waiting().len() as u64;
        let is_long = self.queue.is_paged()
            || waiting >= rule.begin_copies.into()
            || waiting_max(rule).is_some();
        let may_fill_chunk = || {
            (1..=waiting.min(self.new_waiting))
                .contains(&self.parking_rule(rule).chunk_copies.into())
        };
        is_long && self.new_waiting > waiting / NEW_PART && may_fill_chunk()
            || self.waits_for_parking()
    }

    /// Tells whether messages come faster than they are parked. Later ones then stay unsent, and can spill.
    pub(super) fn waits_for_parking(&self) -> bool {
        self.has_parked() && self.new_waiting >= PASSES_MAX as u64
    }

    /// Each busy owner has up to two chunks in memory: one to read, and one to fill. Together, they take half of what the rule allows.
    fn parking_rule(&self, mut rule: SpillRule) -> SpillRule {
        if let Some(least) = waiting_max(rule) {
            // The chunks grow with the backlog, so that a long one needs few files.
            let copies = (self.queue.parked_size().copies as u32 / GROWTH_PART).max(least);
            rule.chunk_copies = copies.min(rule.chunk_copies.div_ceil(SHRINKING_MAX));
        } else if self.has_affinity() {
            let busy = self.members.iter().filter(|one| is_full(one)).count() as u32;
            let copies =
                (rule.passed_max / self.lanes().max(1)).min(2 * OWNED_MAX) / (4 * busy.max(1));
            rule.chunk_copies =
                copies.clamp(rule.chunk_copies.div_ceil(SHRINKING_MAX), rule.chunk_copies);
        }
        rule
    }

    /// A chunk that a member with capacity has reached. While loading pauses, it must hold nothing for a slower member.
    fn wanted_chunk(&self, rule: SpillRule, now_ms: u64) -> Option<usize> {
        let is_paused = self.has_affinity() && !self.may_load(rule, now_ms);
        let is_slow = |one: &Member| is_full(one) && !one.is_stalled && !hangs(one, now_ms);
        let is_held = |place: usize| {
            let passes = self.passes(&self.queue.parked()[place]);
            (0..self.members.len()).any(|at| is_slow(&self.members[at]) && !passes(&at))
        };
        let open = self.members.iter().filter(|one| one.has_capacity());
        let reached = open.filter_map(|one| {
            let owners = &self.queue.parked().get(one.passed_chunks)?.readers.owners;
            Some((!owners.contains(&one.client), one.passed_chunks))
        });
        // Owners come first, because another member may search many chunks for its few messages.
        let (_, place) = reached
            .filter(|(_, place)| !(is_paused && is_held(*place)))
            .min()?;
        Some(place)
    }

    fn park(
        &mut self,
        rule: SpillRule,
        counts: &mut Counts,
        mut create: impl FnMut(Bytes) -> ChunkFile,
    ) -> io::Result<()> {
        let (found, is_all) = self.find_batches(self.parking_rule(rule));
        for parking in found {
            for (sequence, _) in &parking.copies {
                self.returned.forget_message(*sequence);
            }
            let place = self.queue.park(parking, counts, &mut create)?;
            self.handle_chunk_parked(place);
        }
        self.new_waiting = if is_all {
            0
        } else {
            self.new_waiting.min(self.returned.waiting().len() as u64)
        };
        Ok(())
    }

    /// Lets the messages of a chunk wait in memory again. Only the earlier messages get new sequences.
    fn unpark(&mut self, place: usize, mut copies: Vec<ChunkCopy>, context: &mut ShareContext<'_>) {
        let parked = self.queue.parked()[place].clone();
        copies.retain(|copy| !(1..=context.now_ms).contains(&copy.expires_at_ms));
        let (added, end) = (copies.len() as u64, parked.mark.max(self.queue.first()));
        context.counts.expired += parked.chunk.summary.copies - added;
        let refusers = Vec::from_iter(copies.iter().map(|copy| parked.refusers_of(copy)));
        let old = self.queue.close_gaps(end);
        self.queue
            .unpark(place, end, copies, context.files, context.counts);
        self.renumber(&old, end, context.moves);
        self.handle_chunk_removed(place);
        for (sequence, refusers) in (end - added..).zip(refusers) {
            refusers
                .iter()
                .for_each(|client| self.returned.refuse(sequence, client));
            self.give_back(sequence, Fate::Denied, context.counts);
        }
        self.new_waiting += added;
    }

    /// Drops a chunk unread. Without a fate, its messages count as an overflow.
    pub(super) fn drop_parked(&mut self, place: usize, fate: Option<Fate>, counts: &mut Counts) {
        self.queue.drop_parked(place, fate, counts);
        self.handle_chunk_removed(place);
    }

    /// The size of the first parked chunk, unless an older message waits.
    pub(super) fn oldest_parked(&self) -> Option<Size> {
        let first = self.queue.parked().front()?;
        self.returned
            .waiting()
            .first()
            .is_none_or(|sequence| first.mark <= *sequence)
            .then(|| first.chunk.size())
    }

    /// Applies "drop-old" before a message of this size is added, and returns the limits for it. No command reads a chunk, so the
    /// oldest one stays until the queue is full without it.
    pub(super) fn make_space_among_parked(
        &mut self,
        bytes: u64,
        limits: QueueLimits,
        counts: &mut Counts,
    ) -> QueueLimits {
        while self.has_parked() && limits.overflow() == Overflow::DropOld && bytes <= limits.bytes {
            let oldest = self.oldest_parked();
            // A shortage has narrowed other limits to what the queue holds, and it must not grow.
            let spare = oldest
                .filter(|_| limits == self.own_limits())
                .unwrap_or_default();
            let wider = QueueLimits {
                messages: limits.messages.saturating_add(spare.copies as u32),
                bytes: limits.bytes.saturating_add(spare.bytes),
                ..limits
            };
            if !self.queue.is_full_for(bytes, &wider) {
                return wider;
            }
            match self.returned.waiting().first() {
                Some(&sequence) if oldest.is_none() => self.drop_waiting(sequence, counts),
                _ => self.drop_parked(0, None, counts),
            }
        }
        limits
    }

    /// Forgets what a member has refused, because it has other rights or was removed.
    pub(super) fn forget_refusals(&mut self, client: &[u8]) {
        self.returned.forget_member(client);
        self.queue.forget_refuser(client);
        self.forget_unused_rights();
    }

    /// Call it after a member has joined or was removed. Drops what all members have refused.
    pub(super) fn drop_refused_by_all(&mut self, counts: &mut Counts) {
        if self.may_drop_refused() {
            for sequence in self.returned.refused_by_all(self.members.len()) {
                self.done(sequence, Fate::Denied, counts);
            }
            for place in (0..self.queue.parked().len()).rev() {
                let has_refused = |one: &Member| {
                    self.queue.parked()[place].refused_by(&one.client) == Extent::All
                };
                if self.members.iter().all(has_refused) {
                    self.queue.drop_parked(place, Some(Fate::Denied), counts);
                }
            }
        }
        self.handle_members_changed();
    }
}

/// Set while evictions cannot keep the group within its memory. They take no waiting job, so those are parked from this number on.
fn waiting_max(rule: SpillRule) -> Option<u32> {
    Some(rule.packs?.waiting_max).filter(|max| *max > 0)
}
