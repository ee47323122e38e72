//! Finds the messages for parked chunks. The member that a message waits for is its *owner*. Each owner gets its own chunks,
//! unless rights give one slot several owners.
//!
//! A chunk stands in the queue at the place of its last message. With `WaitByTopic`, its earlier messages thus fall behind those
//! of other slots, but never behind one of their own slot. With the other strategies, all messages count as one slot. Within a
//! slot, a message may pass another only if they differ in owner, readers and topic.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use flotte_proto::chunk_refuser::Extent;
use flotte_proto::{ShareStrategy, SpillRule};

use super::share::Share;
use super::slots::{SLOTS, Slots, slot_of, topic_hash};
use crate::group::sessions::queue::{Demand, Parking, QueueEntry, Readers, Size, fits_chunk};

/// A search ends when it has found this many messages, or KiB.
const FOUND_MAX: u64 = 6_144;

/// The place of a member.
type Owner = Option<usize>;

#[derive(Debug, Default)]
struct Batch {
    owners: BTreeSet<Owner>,
    /// The rights that exclude each message, and the hashes of the topics. Empty if the share knows no rights.
    excluding: BTreeSet<Vec<u64>>,
    topics: BTreeSet<u32>,
    sequences: Vec<u64>,
    size: Size,
    slots: Slots,
}

/// One walk through the head of a queue.
struct Search<'a> {
    share: &'a Share,
    rule: SpillRule,
    /// The messages that members have left open. They are not parked, because a returning member gets them again under their
    /// packet ids.
    left_open: BTreeSet<&'a u64>,
    batches: BTreeMap<Owner, Batch>,
    /// The batches that have ended, and are worth a chunk.
    found: Vec<Batch>,
    found_size: Size,
    /// For each slot, the key of its latest batch. Only that batch can hold the slot.
    holders: Vec<Owner>,
    /// For each slot that was seen, the owner of the messages that all members may read.
    owners: Vec<Option<Owner>>,
    /// For each member, the earlier messages that it may take.
    ahead: Vec<Size>,
}

/// Finds the waiting messages that no member will take soon, in batches for one chunk each. Also returns whether the search was
/// complete.
pub(super) fn find_batches(share: &Share, rule: SpillRule) -> (Vec<Parking>, bool) {
    let Some(first) = share
        .returned
        .waiting()
        .first()
        .filter(|_| rule.chunk_copies > 0)
    else {
        return (Vec::new(), true);
    };
    let mut search = Search {
        share,
        rule,
        left_open: share
            .members
            .iter()
            .flat_map(|one| one.left_open.values())
            .collect(),
        batches: BTreeMap::new(),
        found: Vec::new(),
        found_size: Size::default(),
        holders: vec![None; SLOTS as usize],
        owners: vec![None; SLOTS as usize],
        ahead: vec![Size::default(); share.members.len()],
    };
    search.run(*first);
    let found = search.found.iter().map(|batch| search.describe(batch));
    (
        found.collect(),
        !search.found_size.reaches(Size::limit(FOUND_MAX)),
    )
}

impl Search<'_> {
    fn run(&mut self, first: u64) {
        let queue = &self.share.queue;
        let mut place = 0;
        for sequence in first..queue.sent_end() {
            if self.found_size.reaches(Size::limit(FOUND_MAX)) {
                return;
            }
            if sequence >= queue.mark(place) {
                let before = std::mem::replace(&mut place, queue.parked_before(sequence));
                self.visit_chunks(before..place);
            }
            if let Some(copy) = queue.copy(sequence).filter(|copy| copy.message.is_some()) {
                self.visit(sequence, copy);
            }
        }
    }

    fn visit_chunks(&mut self, places: Range<usize>) {
        let is_by_slot = self.share.strategy == ShareStrategy::WaitByTopic;
        for owner in Vec::from_iter(self.batches.keys().copied()) {
            let mut chunks = self.share.queue.parked().range(places.clone());
            if !is_by_slot || chunks.any(|one| Slots::of(one).overlaps(&self.batches[&owner].slots))
            {
                self.end(owner);
            }
        }
    }

    fn visit(&mut self, sequence: u64, copy: &QueueEntry) {
        let share = self.share;
        let slot = match share.strategy {
            ShareStrategy::WaitByTopic => slot_of(&share.queue, sequence) % SLOTS,
            _ => 0,
        };
        let is_refused = !share.returned.refusers(sequence).is_empty();
        let excluding = share.excluding(sequence);
        let owner = if !share.has_affinity() {
            None
        } else if is_refused || !excluding.is_empty() {
            share.member_among(sequence, excluding.clone())
        } else {
            *self.owners[slot as usize].get_or_insert_with(|| share.member_of(sequence))
        };
        let fits = share.returned.waiting().contains(&sequence)
            && !self.is_wanted_soon(sequence, owner)
            && (is_refused || owner.is_some())
            && fits_chunk(copy)
            && !self.left_open.contains(&sequence);
        let topic = (!share.rights.is_empty()).then(|| topic_hash(&share.queue, sequence));
        let holder = self.holders[slot as usize];
        let open = self
            .batches
            .get(&holder)
            .filter(|one| one.slots.contains(slot));
        if !fits {
            let is_apart = |one: &Batch| {
                topic.is_some_and(|topic| !one.topics.contains(&topic))
                    && !one.owners.contains(&owner)
                    && !one.excluding.contains(&excluding)
            };
            if !open.is_none_or(is_apart) {
                self.end(holder);
            }
            return;
        }
        let key = open.map_or(owner, |_| holder);
        self.holders[slot as usize] = key;
        let batch = self.batches.entry(key).or_default();
        batch.sequences.push(sequence);
        batch.slots.insert(slot);
        batch.owners.insert(owner);
        if let Some(topic) = topic {
            batch.topics.insert(topic);
            batch.excluding.insert(excluding);
        }
        batch.size = batch.size + Size::one(share.queue.bytes_of(sequence));
        if batch
            .size
            .reaches(Size::limit(self.rule.chunk_copies.into()))
        {
            self.end(key);
        }
    }

    /// Tells whether a member may take this message soon: it has capacity, or less than a chunk of earlier messages to work on.
    fn is_wanted_soon(&mut self, sequence: u64, owner: Owner) -> bool {
        let mut is_wanted = false;
        for at in owner.map_or(0..self.ahead.len(), |at| at..at + 1) {
            let (member, ahead) = (&self.share.members[at], &mut self.ahead[at]);
            if member.node.is_some() && self.share.may_take(member, sequence) {
                is_wanted |= member.has_capacity()
                    || !ahead.reaches(Size::limit(self.rule.chunk_copies.into()));
                *ahead = *ahead + Size::one(self.share.queue.bytes_of(sequence));
            }
        }
        is_wanted
    }

    /// Ends the batch of this owner. A batch that is too small for a chunk stays in memory.
    fn end(&mut self, owner: Owner) {
        let batch = self
            .batches
            .remove(&owner)
            .filter(|one| one.size.reaches(Demand::reserve(self.rule)));
        if let Some(batch) = batch {
            self.found_size = self.found_size + batch.size;
            self.found.push(batch);
        }
    }

    fn describe(&self, batch: &Batch) -> Parking {
        let is_by_slot = self.share.strategy == ShareStrategy::WaitByTopic;
        let rights_with = |count: usize| {
            let excluded = |hash: &u64| {
                batch
                    .excluding
                    .iter()
                    .filter(|all| all.binary_search(hash).is_ok())
                    .count()
            };
            self.share
                .rights
                .hashes()
                .filter(|hash| excluded(hash) == count)
                .collect()
        };
        let mut parking = Parking {
            copies: batch
                .sequences
                .iter()
                .map(|sequence| (*sequence, Vec::new()))
                .collect(),
            readers: Readers {
                refusers: Vec::new(),
                owners: batch
                    .owners
                    .iter()
                    .flatten()
                    .map(|at| Arc::clone(&self.share.members[*at].client))
                    .collect(),
                lineups: Vec::new(),
                admitting: rights_with(0),
                excluding: rights_with(batch.excluding.len()),
            },
            slots: if is_by_slot {
                batch.slots.words().to_vec()
            } else {
                Vec::new()
            },
        };
        self.add_refusers(&mut parking);
        let readers = &mut parking.readers;
        readers.owners.sort_unstable();
        if self.share.has_affinity()
            && (!readers.refusers.is_empty() || batch.excluding.iter().any(|all| !all.is_empty()))
        {
            let others = (0..self.share.members.len()).filter(|at| {
                self.share.members[*at].node.is_some() && !batch.owners.contains(&Some(*at))
            });
            readers.lineups = others
                .map(|at| self.share.lineup(at, &readers.owners))
                .collect();
            readers.lineups.sort_unstable();
        }
        parking
    }

    /// Adds the members that have refused a copy of the batch.
    fn add_refusers(&self, parking: &mut Parking) {
        for member in self
            .share
            .members
            .iter()
            .filter(|one| self.share.returned.refusal_count(&one.client) > 0)
        {
            let mut count = 0;
            for (_, refusers) in parking.copies.iter_mut().filter(|(sequence, _)| {
                self.share.returned.is_refused_by(*sequence, &member.client)
            }) {
                refusers.push(parking.readers.refusers.len() as u32);
                count += 1;
            }
            let extent = match count {
                0 => continue,
                _ if count == parking.copies.len() => Extent::All,
                _ => Extent::Some,
            };
            parking
                .readers
                .refusers
                .push((Arc::clone(&member.client), extent));
        }
    }
}
