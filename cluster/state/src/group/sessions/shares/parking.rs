//! Moves messages into chunks while they wait for particular members, and back. So a member that is away, hangs or is slow fills the disk
//! and not the memory, and the others go on. See `batches` for the content of a chunk.
//!
//! A member *passes* the parked chunks that hold no message for it. That is decided without reading the chunk's file. After the
//! members have changed, a member may therefore stop at a chunk needlessly. It then loads the chunk, and may pass the new chunks
//! that are made of it.
//!
//! Loading pauses while too many messages wait in memory for particular members. That happens only if they cannot be parked. A
//! message is *stranded* if only offline or hung members may read it. Stranded messages do not count towards that pause.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_chunks::ChunkFile;
use flotte_proto::chunk_refuser::Extent;
use flotte_proto::{ChunkCopy, Fate, Overflow, ShareStrategy, SpillRule};
use twox_hash::XxHash3_64;

use super::assigning::PASSES_MAX;
use super::batches::find_batches;
use super::member::Member;
use super::share::{Share, ShareContext};
use super::slots::Slots;
use crate::group::sessions::Counts;
use crate::group::sessions::paging::AHEAD_BYTES_MAX;
use crate::group::sessions::queue::{Chunk, Demand, ParkedChunk, Room, Size};

/// A search for messages to park takes linear time. So it runs only when the new waiting messages are more than all waiting ones
/// divided by this number.
const NEW_PART: u64 = 3;
/// A parked chunk shrinks at most to an ordinary chunk divided by this number, unless the group is above its size in memory.
const SHRINKING_MAX: u32 = 8;
/// Parked chunks shrink so that at most about this many messages stay in memory for their owners, because one step may visit all
/// of them.
const OWNED_MAX: u32 = 32_768;
/// While memory is short, a new chunk holds up to the number of parked messages divided by this number.
const GROWTH_PART: u32 = 4;

/// One action of parking. `Unpark` and `Expire` take the place of a parked chunk.
#[derive(Debug, Clone)]
pub(in crate::group::sessions) enum ParkingStep {
    /// Looks for messages to park.
    Search,
    Unpark(usize, Arc<Chunk>),
    /// All messages of this chunk have expired.
    Expire(usize),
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

    pub fn demand(&self, rule: SpillRule, now_ms: u64) -> Demand {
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
        // Stranded messages are left out only if there is a way to hold or drop them: new chunks, free memory, or a cut.
        if rule.chunk_copies > 0 || rule.head_kib > 0 || self.limits.overflow() == Overflow::DropOld
        {
            waiting -= self.stranded(now_ms);
        }
        let waiting_max = (rule.passed_max / self.lane.count().max(1)) as usize;
        !self.is_read() || waiting <= waiting_max && !self.holds_its_part(rule, now_ms)
    }

    /// Tells whether the memory is too short for more messages that wait for busy members. No eviction can take such messages.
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
            .filter(|one| one.node.is_some() && !one.hangs(now_ms));
        // Nobody is asked about the messages that only a hung member may read, so refusals do not show them.
        let mut hung = self
            .members
            .iter()
            .filter(|one| !self.rights.is_empty() && one.hangs(now_ms));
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

    pub fn has_parked(&self) -> bool {
        self.queue.parked_size().copies > 0
    }

    pub fn parking_step(&self, rule: SpillRule, now_ms: u64) -> Option<ParkingStep> {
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

    pub fn is_search_due(&self, rule: SpillRule) -> bool {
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
    pub fn waits_for_parking(&self) -> bool {
        self.has_parked() && self.new_waiting >= PASSES_MAX as u64
    }

    /// The rule with the size of parked chunks. Each busy owner has up to two chunks in memory: one to read, and one to fill. The
    /// size is chosen so that all of these take half of the waiting messages that the rule allows.
    fn parking_rule(&self, mut rule: SpillRule) -> SpillRule {
        if let Some(least) = waiting_max(rule) {
            // The chunks grow with the backlog, so that a long one needs few files.
            let copies = (self.queue.parked_size().copies as u32 / GROWTH_PART).max(least);
            rule.chunk_copies = copies.min(rule.chunk_copies.div_ceil(SHRINKING_MAX));
        } else if self.has_affinity() {
            let busy = self.members.iter().filter(|one| one.is_full()).count() as u32;
            let copies =
                (rule.passed_max / self.lane.count().max(1)).min(2 * OWNED_MAX) / (4 * busy.max(1));
            rule.chunk_copies =
                copies.clamp(rule.chunk_copies.div_ceil(SHRINKING_MAX), rule.chunk_copies);
        }
        rule
    }

    /// The place of a parked chunk to load, because a member with capacity has reached it. While loading pauses, the chunk must
    /// hold nothing for a slower member.
    fn wanted_chunk(&self, rule: SpillRule, now_ms: u64) -> Option<usize> {
        let is_paused = self.has_affinity() && !self.may_load(rule, now_ms);
        let is_slow = |one: &Member| one.is_full() && !one.is_stalled && !one.hangs(now_ms);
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

    pub fn park(
        &mut self,
        rule: SpillRule,
        counts: &mut Counts,
        mut create: impl FnMut(Bytes) -> ChunkFile,
    ) -> io::Result<()> {
        let (found, is_all) = find_batches(self, self.parking_rule(rule));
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
    pub fn unpark(
        &mut self,
        place: usize,
        mut copies: Vec<ChunkCopy>,
        context: &mut ShareContext<'_>,
    ) {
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
    pub fn drop_parked(&mut self, place: usize, fate: Option<Fate>, counts: &mut Counts) {
        self.queue.drop_parked(place, fate, counts);
        self.handle_chunk_removed(place);
    }

    /// The size of the first parked chunk, unless an older message waits.
    pub fn oldest_parked(&self) -> Option<Size> {
        let first = self.queue.parked().front()?;
        self.returned
            .waiting()
            .first()
            .is_none_or(|sequence| first.mark <= *sequence)
            .then(|| first.chunk.size())
    }

    /// Call it after members have joined, left, stalled or changed places.
    pub fn handle_members_changed(&mut self) {
        self.returned.handle_members_changed();
        for member in &mut self.members {
            member.passed_chunks = 0;
        }
        self.pass_from(0);
    }

    fn handle_chunk_parked(&mut self, place: usize) {
        let beyond = (0..self.members.len()).filter(|at| self.members[*at].passed_chunks >= place);
        let (passing, stopped): (Vec<usize>, Vec<usize>) =
            beyond.partition(self.passes(&self.queue.parked()[place]));
        for at in passing {
            self.members[at].passed_chunks += 1;
        }
        for at in stopped {
            self.members[at].passed_chunks = place;
        }
    }

    fn handle_chunk_removed(&mut self, place: usize) {
        for member in &mut self.members {
            member.passed_chunks -= usize::from(member.passed_chunks > place);
        }
        self.pass_from(place);
    }

    /// Advances the members that have stopped before the chunk at `from`, past all chunks that they may pass.
    fn pass_from(&mut self, from: usize) {
        let mut moving = Vec::from_iter(
            (0..self.members.len()).filter(|at| self.members[*at].passed_chunks == from),
        );
        // Most chunks repeat the slots of earlier ones, and need no check.
        let mut checked: BTreeMap<_, Slots> = BTreeMap::new();
        for one in self.queue.parked().range(from..) {
            if checked
                .entry(&one.readers)
                .or_default()
                .merge(&Slots::of(one))
            {
                moving.retain(self.passes(one));
            }
            if moving.is_empty() {
                return;
            }
            for at in &moving {
                self.members[*at].passed_chunks += 1;
            }
        }
    }

    /// Returns a test of whether the member at a place may pass this chunk.
    pub fn passes(&self, one: &ParkedChunk) -> impl Fn(&usize) -> bool {
        let readers = &one.readers;
        let has_refused = |member: &Member| one.refused_by(&member.client) == Extent::All;
        let reads_none = move |member: &Member| {
            readers
                .excluding
                .binary_search(&member.terms.rights)
                .is_ok()
                || has_refused(member)
        };
        // If no member may read a chunk, all must be asked, so that it is dropped.
        let has_reader = !self.members.iter().all(reads_none);
        move |&at| {
            let member = &self.members[at];
            if member.node.is_none() || has_refused(member) {
                return member.node.is_some();
            }
            has_reader && reads_none(member)
                || !readers.lineups.is_empty()
                    && readers
                        .lineups
                        .binary_search(&self.lineup(at, &readers.owners))
                        .is_ok()
                || self.prefers_others(at, one)
        }
    }

    /// A hash of everything that decides whether a message goes to this member or to one of the sorted `owners`, except refusals.
    pub fn lineup(&self, at: usize, owners: &[Arc<[u8]>]) -> u64 {
        let client = &self.members[at].client;
        let rivals = self.members.iter().filter(|one| {
            one.node.is_some()
                && (one.client == *client || owners.binary_search(&one.client).is_ok())
        });
        rivals.fold(self.strategy as u64, |hash, one| {
            XxHash3_64::oneshot_with_seed(hash ^ one.terms.rights, &one.client)
                .rotate_left(one.is_stalled.into())
        })
    }

    /// Tells whether the strategy prefers another member for each message of the chunk. That member must have refused none of
    /// them, and must be allowed to read all that this member may.
    fn prefers_others(&self, at: usize, one: &ParkedChunk) -> bool {
        let member = &self.members[at];
        let is_willing = |other: &Member| {
            other.node.is_some()
                && one.refused_by(&other.client) == Extent::None
                && (self.rights.covers(other.terms.rights, member.terms.rights)
                    || one
                        .readers
                        .admitting
                        .binary_search(&other.terms.rights)
                        .is_ok())
        };
        if self.strategy != ShareStrategy::WaitByTopic {
            return self.strategy == ShareStrategy::WaitSticky
                && self.members[..at].iter().any(is_willing);
        }
        let owner = one
            .readers
            .owners
            .first()
            .and_then(|client| self.place_of(client));
        Slots::of(one).iter().all(|slot| {
            // The owner nearly always ends this search.
            let mut others = owner.into_iter().chain(0..self.members.len());
            others.any(|other| {
                (self.members[other].rank(slot), other) > (member.rank(slot), at)
                    && is_willing(&self.members[other])
            })
        })
    }
}

/// The number of waiting jobs from which they are parked early. It is set only while evictions cannot keep the group within its
/// memory, because no eviction takes a waiting job.
fn waiting_max(rule: SpillRule) -> Option<u32> {
    Some(rule.packs?.waiting_max).filter(|max| *max > 0)
}
