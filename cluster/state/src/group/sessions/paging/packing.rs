//! The end of a round: it keeps a group within its memory, and its packs dense. A *pack* is one file with chunks of many queues.
//!
//! 1. If a third of the space in all packs is dead, the remaining chunks of the sparsest packs come back into memory. That frees
//!    their files.
//! 2. Above the size in the rule, the queues with the most copies in memory are *evicted* into new packs.
//! 3. Broadcasts take more space on the disk. They are evicted only if the group is then still above a second size.
//!
//! Packing decides by sizes that are the same at all replicas, so all replicas make the same packs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::sync::Arc;

use flotte_cluster_process::task::step_over;
use flotte_proto::{ChunkCopy, ChunkPlace, ChunkSummary, PackRule};
use twox_hash::XxHash3_64;

use super::QueueName;
use super::round::{Io, Round};
use crate::group::sessions::queue::{Chunk, Demand, LiveBytes, Packed, Queue, Room, Size, Stretch};
use crate::group::sessions::{Sessions, Updates};

/// An eviction frees more than the excess, so that its packs are large. The extra is the allowed size divided by this number, and
/// at most [`AHEAD_BYTES_MAX`].
const AHEAD_PART: u64 = 8;
const AHEAD_BYTES_MAX: u64 = 8 << 20;
/// The same divisor for an eviction of broadcasts.
const BROADCASTS_AHEAD_PART: u64 = 16;
/// A queue with a reader counts as this many times smaller, because it will need its copies soon.
const READER_WEIGHT: u64 = 4;
/// The most that one round writes, and the most that it reads from sparse packs. The unit of both is the size of a full pack.
const WRITTEN_MAX: u64 = 32;
const UNPACKED_MAX: u64 = 2;

#[derive(Debug, Default)]
pub(super) struct Packing {
    stage: Stage,
    /// The chunks that come back into memory, the next one last.
    wanted: Vec<(QueueName, Arc<Chunk>)>,
    /// The first read has already announced the other `wanted` chunks to the disk.
    is_reading: bool,
    /// The queue whose small chunks are being read for a join. It is evicted next.
    joining: Option<QueueName>,
    /// What is left to encode of the current queue, the next one last.
    planned: Vec<(QueueName, Stretch)>,
    pack: OpenPack,
    written_bytes: u64,
    /// The memory that one reader may keep, and the memory that all readers together keep within their parts.
    reader_bytes: u64,
    read_bytes: u64,
    /// The queues whose broadcasts were left in memory. They are evicted only after all other queues.
    deferred: Largest,
    takes_broadcasts: bool,
}

/// Queues by the bytes that their eviction frees. Names order equal ones.
type Largest = BinaryHeap<(u64, Reverse<QueueName>)>;

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Begun,
    Compacted,
    Evicting(Largest),
    Ended,
}

/// The pack that is being filled. Its stretches stay in their queues until it is complete, because its name holds its hash.
#[derive(Debug, Default)]
struct OpenPack {
    data: Vec<u8>,
    chunks: Vec<(QueueName, Stretch, ChunkSummary, ChunkPlace)>,
    /// See [`ChunkPlace::pack_bytes`].
    bytes: u64,
    freed_bytes: u64,
}

impl Sessions {
    pub(super) fn needs_packing(&self) -> bool {
        let is_over = |packs: PackRule| self.resident_bytes() > packs.resident_bytes;
        self.paging.rule.packs.is_some_and(is_over) || self.has_sparse_packs()
    }

    /// How much the queues may load now. Loads stop below the size that an eviction leaves, so that they cause no further
    /// eviction. `reader_bytes` caches the part of one reader for the next calls.
    pub(in crate::group::sessions) fn room(&self, reader_bytes: &mut Option<u64>) -> Room {
        let Some(packs) = self.paging.rule.packs else {
            return Room::ANY;
        };
        let end = packs.resident_bytes - 2 * ahead_bytes(packs);
        let free_bytes = end.saturating_sub(self.resident_bytes());
        let reader_bytes = if free_bytes > packs.readers_bytes {
            0
        } else {
            *reader_bytes.get_or_insert_with(|| self.reader_bytes(packs))
        };
        Room {
            free_bytes,
            reader_bytes,
        }
    }

    /// The resident bytes above which a round evicts before it serves its next queue. That is needed because loads for reported
    /// outcomes ignore the memory limit.
    pub(super) fn interruption_bytes(&self) -> u64 {
        self.paging.rule.packs.map_or(u64::MAX, |packs| {
            (packs.resident_bytes.max(self.resident_bytes())).saturating_add(ahead_bytes(packs))
        })
    }

    fn reader_bytes(&self, packs: PackRule) -> u64 {
        packs.readers_bytes / (self.sums.readers + self.shares.readers()).max(1)
    }

    /// Tells whether packs waste so much disk space that they should be compacted, and the memory has room for that.
    pub(super) fn has_sparse_packs(&self) -> bool {
        let sum = self.counts.stored.chunks;
        sum.pack_bytes * 2 > sum.packed_bytes * 3 + 2 * self.full_pack_bytes()
            && (self.paging.rule.packs)
                .is_some_and(|packs| self.resident_bytes() <= packs.resident_bytes)
    }

    /// Takes steps until the packing ends, or the round has IO to run. Fails on a disk error.
    pub(super) fn advance_packing(
        &mut self,
        round: &mut Round,
        updates: &mut Updates,
    ) -> io::Result<()> {
        let Some(packs) = round.rule.packs else {
            return Ok(());
        };
        while round.io.is_none() {
            let packing = &mut round.packing;
            if let Some(((_, chunk), later)) = packing.wanted.split_last() {
                match round.content.take() {
                    None => {
                        let is_first = !std::mem::replace(&mut packing.is_reading, true);
                        let later = later.iter().rev().take_while(|_| is_first);
                        let later = Vec::from_iter(later.map(|(_, chunk)| Arc::clone(chunk)));
                        round.io = Some(Io::Read(Arc::clone(chunk), later));
                    }
                    Some(copies) => self.unpack_wanted(copies, round, updates),
                }
            } else if packing.pack.bytes >= self.full_pack_bytes() {
                self.seal(round, updates);
            } else if let Some((name, stretch)) = packing.planned.pop() {
                if let Some((queue, _)) = self.queue_of(&name, round.now_ms) {
                    let (data, summary) = queue.encode(&stretch, round.rule, round.now_ms)?;
                    // Reserve the full size at once. A buffer that grows would leave blocks of many sizes in the allocator.
                    if packing.pack.data.is_empty() {
                        packing.pack.data.reserve(self.full_pack_bytes() as usize);
                    }
                    packing.pack.add(name, stretch, summary, &data);
                }
            } else if !self.plan(packing, packs, round.now_ms) {
                if packing.pack.chunks.is_empty() {
                    break;
                }
                self.seal(round, updates);
            }
        }
        Ok(())
    }

    /// Finds the next work. Returns `false` if there is none.
    fn plan(&mut self, packing: &mut Packing, packs: PackRule, now_ms: u64) -> bool {
        let (rule, count) = (self.paging.rule, self.queue_count());
        match &mut packing.stage {
            Stage::Begun => {
                if self.has_sparse_packs() {
                    packing.wanted = step_over(count, || self.of_sparse_packs(now_ms));
                }
                packing.stage = Stage::Compacted;
            }
            Stage::Compacted if self.resident_bytes() > packs.resident_bytes => {
                packing.reader_bytes = self.reader_bytes(packs);
                packing.read_bytes = self.paging.loans.bytes;
                let (reader_bytes, read_bytes) = (packing.reader_bytes, &mut packing.read_bytes);
                let sized = self.queues(now_ms).filter_map(|(name, queue, demand)| {
                    let (mut bytes, left) = queue.evictable_bytes(demand, rule, reader_bytes);
                    if demand.has_reader {
                        *read_bytes += left.min(reader_bytes);
                        bytes = bytes.div_ceil(READER_WEIGHT);
                    }
                    (bytes > 0).then_some((bytes, Reverse(name)))
                });
                packing.stage = Stage::Evicting(step_over(count, || sized.collect()));
            }
            Stage::Compacted | Stage::Ended => return false,
            Stage::Evicting(queues) => {
                let left = self
                    .resident_bytes()
                    .saturating_sub(packing.pack.freed_bytes);
                let unread = left.saturating_sub(packing.read_bytes);
                let is_over = if packing.takes_broadcasts {
                    unread > packs.broadcast_bytes - packs.broadcast_bytes / BROADCASTS_AHEAD_PART
                } else {
                    left > packs.resident_bytes - ahead_bytes(packs)
                };
                let may_write = packing.written_bytes < WRITTEN_MAX * self.full_pack_bytes();
                if let Some(name) = packing.joining.take() {
                    self.plan_stretches(name, packing, packs, now_ms);
                } else if let Some((_, Reverse(name))) =
                    (is_over && may_write).then(|| queues.pop()).flatten()
                {
                    self.plan_queue(name, packing, packs, now_ms);
                } else if is_over && unread > packs.broadcast_bytes && !packing.deferred.is_empty()
                {
                    (*queues, packing.takes_broadcasts) =
                        (std::mem::take(&mut packing.deferred), true);
                    // The open pack is sealed first, because that changes the places in its queues.
                    return packing.pack.chunks.is_empty();
                } else {
                    let deferred = queues
                        .iter()
                        .chain(&packing.deferred)
                        .map(|(bytes, _)| bytes)
                        .sum();
                    let has_seen_all = may_write && (is_over || packing.takes_broadcasts);
                    let left = (unread.saturating_sub(deferred), deferred);
                    (self.paging.pinned_bytes, self.paging.deferred_bytes) =
                        if has_seen_all { left } else { (0, 0) };
                    packing.stage = Stage::Ended;
                    return false;
                }
            }
        }
        true
    }

    /// Joins the small chunks of a queue, if that is due. Its eviction follows.
    fn plan_queue(&self, name: QueueName, packing: &mut Packing, packs: PackRule, now_ms: u64) {
        if matches!(name, QueueName::Session(_, slot) if self.paging.loans.slots.contains(&slot)) {
            return;
        }
        let queue = self.queue_of(&name, now_ms);
        let small = queue.map_or(Vec::new(), |(queue, _)| {
            queue.to_join(self.paging.rule, packs)
        });
        if small.is_empty() {
            return self.plan_stretches(name, packing, packs, now_ms);
        }
        packing
            .wanted
            .extend(small.into_iter().map(|chunk| (name.clone(), chunk)));
        packing.joining = Some(name);
    }

    fn plan_stretches(
        &self,
        name: QueueName,
        packing: &mut Packing,
        mut packs: PackRule,
        now_ms: u64,
    ) {
        if self.counts.stored.chunks.pack_bytes >= packs.packs_max_bytes {
            (packs.spare_percent, packs.free_percent) = (0, 0);
        }
        let Some((queue, demand)) = self.queue_of(&name, now_ms) else {
            return;
        };
        let mut deferred_bytes = 0;
        for stretch in queue.stretches(demand, self.paging.rule, packs, packing.reader_bytes) {
            if stretch.is_broadcast && !packing.takes_broadcasts {
                deferred_bytes += stretch.freed_bytes;
            } else {
                packing.planned.push((name.clone(), stretch));
            }
        }
        packing
            .deferred
            .extend((deferred_bytes > 0).then_some((deferred_bytes, Reverse(name))));
    }

    /// The chunks of the sparsest packs.
    fn of_sparse_packs(&self, now_ms: u64) -> Vec<(QueueName, Arc<Chunk>)> {
        let mut packs: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (name, queue, _) in self.queues(now_ms) {
            for chunk in queue.segments().map(|segment| &segment.chunk) {
                if let Some(live_bytes) = chunk.in_sparse_pack() {
                    let id = chunk.file.id();
                    let chunks = packs
                        .entry((live_bytes, id.index, id.position))
                        .or_default();
                    chunks.push((name.clone(), Arc::clone(chunk)));
                }
            }
        }
        let (mut found, mut bytes) = (Vec::new(), 0);
        for ((live_bytes, ..), chunks) in packs {
            if bytes < UNPACKED_MAX * self.full_pack_bytes() {
                bytes += live_bytes;
                found.extend(chunks);
            }
        }
        // Sort by name, because slots differ between replicas. The sort is stable, so the chunks of a queue keep their order.
        found.sort_by(|(one, _), (other, _)| one.cmp(other));
        found
    }

    fn unpack_wanted(&mut self, copies: Vec<ChunkCopy>, round: &mut Round, updates: &mut Updates) {
        let Some((name, chunk)) = round.packing.wanted.pop() else {
            return;
        };
        round.packing.is_reading = !round.packing.wanted.is_empty();
        self.page_queue(
            &name,
            round.now_ms,
            updates,
            |queue, demand, files, counts| {
                if let Some(number) = queue.number_of(&chunk) {
                    queue.load(
                        number,
                        copies,
                        demand.may_expire.then_some(round.now_ms),
                        files,
                        counts,
                    );
                }
            },
        );
    }

    /// Makes the file of the open pack, and puts its chunks into their queues.
    fn seal(&mut self, round: &mut Round, updates: &mut Updates) {
        let OpenPack {
            data,
            chunks,
            bytes,
            ..
        } = std::mem::take(&mut round.packing.pack);
        round.packing.written_bytes += bytes;
        let (file, live) = (round.create(data.into()), LiveBytes::default());
        for (name, stretch, summary, place) in chunks {
            let packed = Some(Packed {
                place: ChunkPlace {
                    pack_bytes: bytes,
                    ..place
                },
                live: Arc::clone(&live),
            });
            let chunk = Chunk {
                file: file.clone(),
                summary,
                packed,
            };
            if let QueueName::Session(_, slot) = name
                && let Some(session) = self.all.get_mut(slot).filter(|one| one.is_connected)
            {
                session.queue.note_offered(&session.limits);
            }
            self.page_queue(&name, round.now_ms, updates, |queue, _, _, counts| {
                queue.evict(&stretch, chunk, counts)
            });
        }
    }

    fn full_pack_bytes(&self) -> u64 {
        Size::limit(self.paging.rule.chunk_copies.into()).bytes
    }

    /// The queues that may hold copies, in an order that differs between replicas.
    fn queues(&self, now_ms: u64) -> impl Iterator<Item = (QueueName, &Queue, Demand)> {
        let sessions = self.all.busy().map(|(slot, session)| {
            let name = QueueName::Session(Arc::clone(&session.client), slot);
            (name, &session.queue, session.demand(self.paging.rule))
        });
        let shares = self.shares.demands(now_ms);
        sessions.chain(
            shares.map(|(text, queue, demand)| (QueueName::Share(Arc::clone(text)), queue, demand)),
        )
    }

    fn queue_of(&self, name: &QueueName, now_ms: u64) -> Option<(&Queue, Demand)> {
        match name {
            QueueName::Session(_, slot) => {
                let session = self.all.get(*slot)?;
                Some((&session.queue, session.demand(self.paging.rule)))
            }
            QueueName::Share(text) => self.shares.demand_of(text, now_ms),
        }
    }
}

fn ahead_bytes(packs: PackRule) -> u64 {
    (packs.resident_bytes / AHEAD_PART).min(AHEAD_BYTES_MAX)
}

impl OpenPack {
    fn add(&mut self, name: QueueName, stretch: Stretch, summary: ChunkSummary, data: &[u8]) {
        let place = ChunkPlace {
            offset: self.data.len() as u32,
            bytes: data.len() as u32,
            hash: XxHash3_64::oneshot(data),
            ..ChunkPlace::default()
        };
        self.data.extend_from_slice(data);
        self.bytes += summary.bytes;
        self.freed_bytes += stretch.freed_bytes;
        self.chunks.push((name, stretch, summary, place));
    }
}
