//! Moves refused messages into chunks while no other member can take them, and back. So a member that is away, hangs or is slow
//! fills the disk and not the memory, and the members that may not read its messages go on. See `queue::parked` for the order.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_chunks::ChunkFile;
use flotte_proto::{ChunkCopy, Fate, Overflow, QueueLimits, SpillRule};

use super::member::Member;
use super::share::{Share, ShareContext};
use super::stalls::hangs;
use super::{Apply, Shares};
use crate::group::sessions::Counts;
use crate::group::sessions::queue::{Chunk, Demand, Size, fits_chunk};

/// A search takes linear time, so it waits for one new refusal for each this many waiting messages.
const SEARCHED_PER_REFUSAL: u64 = 32;

/// A number is the place of a parked chunk.
#[derive(Debug, Clone)]
pub(in crate::group::sessions) enum ParkingStep {
    /// Looks for messages to park.
    Search,
    Unpark(usize, Arc<Chunk>),
    /// All messages of this chunk have expired.
    Expire(usize),
}

/// Neighbours in the queue that may go into one chunk.
#[derive(Debug, Default)]
struct Stretch {
    sequences: Vec<u64>,
    size: Size,
    /// The members that have refused them all.
    refusers: Vec<Arc<[u8]>>,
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
        create: impl FnOnce(Bytes) -> ChunkFile,
    ) -> io::Result<()> {
        let rule = self.spill_rule;
        let result = self.change(text, apply, |share, context| {
            match *step {
                ParkingStep::Search => share.park(rule, context.counts, create)?,
                ParkingStep::Unpark(place, _) => share.unpark(place, content, context),
                ParkingStep::Expire(place) => {
                    share
                        .queue
                        .drop_parked(place, Some(Fate::Expired), context.counts)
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
        let place = self.wanted_chunk(now_ms).or_else(|| {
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
        let (waiting, chunk) = (
            self.returned.waiting().len() as u64,
            u64::from(rule.chunk_copies),
        );
        let is_long = || self.queue.is_paged() || waiting >= rule.begin_copies.into();
        chunk > 0
            && waiting >= chunk
            && self.new_refusals >= chunk.max(waiting / SEARCHED_PER_REFUSAL)
            && is_long()
    }

    /// The first chunk that a member with capacity has reached. If messages wait for particular members, it also waits for the slower
    /// ones. Otherwise it would pull all their messages into memory.
    fn wanted_chunk(&self, now_ms: u64) -> Option<usize> {
        let is_slow = |one: &&Member| {
            one.node.is_some() && !one.has_capacity() && !one.is_stalled && !hangs(one, now_ms)
        };
        let is_held = |place: usize| {
            self.members
                .iter()
                .filter(is_slow)
                .any(|one| !self.queue.parked()[place].is_refused_by(&one.client))
        };
        let open = self.members.iter().filter(|one| one.has_capacity());
        open.filter_map(|one| self.queue.parked_for(&one.client))
            .filter(|place| !(self.has_affinity() && is_held(*place)))
            .min()
    }

    fn park(
        &mut self,
        rule: SpillRule,
        counts: &mut Counts,
        create: impl FnOnce(Bytes) -> ChunkFile,
    ) -> io::Result<()> {
        let Some(stretch) = self.find_stretch(rule) else {
            self.new_refusals = 0;
            return Ok(());
        };
        for sequence in &stretch.sequences {
            self.returned.forget_message(*sequence);
        }
        self.queue
            .park(&stretch.sequences, stretch.refusers, counts, create)
    }

    /// The oldest refused messages that no member will take soon.
    fn find_stretch(&self, rule: SpillRule) -> Option<Stretch> {
        let (full, least) = (Size::limit(rule.chunk_copies.into()), Demand::reserve(rule));
        // A member that returns gets these again under their packet ids.
        let left_open =
            BTreeSet::from_iter(self.members.iter().flat_map(|one| one.left_open.values()));
        let mut ahead = vec![Size::default(); self.members.len()];
        let (mut stretch, mut place) = (Stretch::default(), 0);
        for sequence in *self.returned.waiting().first()?..self.queue.sent_end() {
            let Some(copy) = self
                .queue
                .copy(sequence)
                .filter(|copy| copy.message.is_some())
            else {
                continue;
            };
            let refusers = self.returned.refusers(sequence);
            let fits = self.returned.waiting().contains(&sequence)
                && !self.is_wanted_soon(sequence, &mut ahead, full)
                && !refusers.is_empty()
                && fits_chunk(copy)
                && !left_open.contains(&sequence);
            let before = std::mem::replace(&mut place, self.queue.parked_before(sequence));
            if !fits || place != before || self.changes_member(&stretch.refusers, &refusers) {
                let ended = std::mem::take(&mut stretch);
                if ended.size.reaches(least) {
                    return Some(ended);
                }
            }
            if fits {
                stretch.push(sequence, self.queue.bytes_of(sequence), refusers);
            }
            if stretch.size.reaches(full) {
                return Some(stretch);
            }
        }
        None
    }

    /// A chunk keeps only the refusals that all its messages have. That must not send one to another member than the rest of its topic.
    fn changes_member(&self, kept: &[Arc<[u8]>], refusers: &[Arc<[u8]>]) -> bool {
        let differs = |one: &Member| {
            one.node.is_some() && kept.contains(&one.client) != refusers.contains(&one.client)
        };
        self.has_affinity() && kept != refusers && self.members.iter().any(differs)
    }

    /// Tells whether a connected member may take this message before it has done `enough` other work. `ahead` sums up that work.
    fn is_wanted_soon(&self, sequence: u64, ahead: &mut [Size], enough: Size) -> bool {
        let mut is_wanted = false;
        for (member, ahead) in self.members.iter().zip(ahead) {
            if member.node.is_some() && self.may_take(member, sequence) {
                is_wanted |= member.has_capacity() || !ahead.reaches(enough);
                *ahead = *ahead + Size::one(self.queue.bytes_of(sequence));
            }
        }
        is_wanted
    }

    /// Lets the messages of a chunk wait in memory again. Only the earlier messages get new sequences, and those are few.
    fn unpark(&mut self, place: usize, mut copies: Vec<ChunkCopy>, context: &mut ShareContext<'_>) {
        let parked = self.queue.parked()[place].clone();
        copies.retain(|copy| !(1..=context.now_ms).contains(&copy.expires_at_ms));
        let (added, end) = (copies.len() as u64, parked.mark.max(self.queue.first()));
        context.counts.expired += parked.chunk.summary.copies - added;
        let old = self.queue.close_gaps(end);
        self.queue
            .unpark(place, end, copies, context.files, context.counts);
        self.renumber(&old, end, context.moves);
        for sequence in end - added..end {
            parked
                .refusers
                .iter()
                .for_each(|client| self.returned.refuse(sequence, client));
            self.returned.insert(sequence);
        }
        self.new_refusals += added;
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
            let spare = oldest.filter(|_| limits == self.limits).unwrap_or_default();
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
                _ => self.queue.drop_parked(0, None, counts),
            }
        }
        limits
    }

    /// Forgets what a member has refused, because it has joined again or was removed. Drops what all members have then refused.
    pub(super) fn forget_refusals(&mut self, client: &[u8], counts: &mut Counts) {
        self.returned.forget_member(client);
        self.queue.forget_refuser(client);
        for sequence in self.returned.refused_by_all(self.members.len()) {
            self.done(sequence, Fate::Denied, counts);
        }
        for place in (0..self.queue.parked().len()).rev() {
            if self.queue.parked()[place].refusers.len() >= self.members.len().max(1) {
                self.queue.drop_parked(place, Some(Fate::Denied), counts);
            }
        }
    }
}

impl Stretch {
    fn push(&mut self, sequence: u64, bytes: u64, refusers: Vec<Arc<[u8]>>) {
        if self.sequences.is_empty() {
            self.refusers = refusers;
        } else {
            self.refusers
                .retain(|client| refusers.binary_search(client).is_ok());
        }
        self.sequences.push(sequence);
        self.size = self.size + Size::one(bytes);
    }
}
