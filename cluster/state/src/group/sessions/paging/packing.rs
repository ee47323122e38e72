//! The end of a round: it keeps a group within its memory, and its packs dense. A *pack* is one file with chunks of many queues.
//!
//! 1. If a third of all packs is gone, the rest of the sparsest ones comes back into memory. That frees their files.
//! 2. Above the size in the rule, the queues with the most unsent copies in memory are *evicted* into new packs.
//!
//! It decides by sizes that are the same at all replicas, so all make the same packs.
//!
//! No leader orders evictions yet (`BacklogConfig::evicts`). Two bounds are missing: what returning readers load can exceed the memory,
//! and a lost pack changes the sizes at one replica only.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io;
use std::sync::Arc;

use flotte_cluster_base::task::step_over;
use flotte_proto::{ChunkCopy, ChunkPlace, ChunkSummary, PackRule};
use twox_hash::XxHash3_64;

use super::QueueName;
use super::round::{Io, Round};
use crate::group::sessions::queue::{Chunk, Demand, LiveBytes, Packed, Queue, Size, Stretch};
use crate::group::sessions::{Sessions, Updates};

/// An eviction frees this part of the allowed size beyond the excess, and at most [`AHEAD_BYTES_MAX`]. So its packs are large.
const AHEAD_PART: u64 = 8;
const AHEAD_BYTES_MAX: u64 = 8 << 20;
/// The most that one round writes, and that it reads from sparse packs. Both count in full packs.
const WRITTEN_MAX: u64 = 32;
const UNPACKED_MAX: u64 = 2;

#[derive(Debug, Default)]
pub(super) struct Packing {
    stage: Stage,
    /// The chunks that come back into memory, the next one last.
    wanted: Vec<(QueueName, Arc<Chunk>)>,
    /// The queue whose small chunks are wanted. It is evicted next.
    joining: Option<QueueName>,
    /// What is left to encode of the current queue, the next one last.
    planned: Vec<(QueueName, Stretch)>,
    pack: OpenPack,
    written_bytes: u64,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Begun,
    Compacted,
    /// The queues by their evictable bytes. Names order equal ones.
    Evicting(BinaryHeap<(u64, Reverse<QueueName>)>),
    Ended,
}

/// Encoded stretches. They stay in their queues until the pack has its name, which holds its hash.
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

    pub(super) fn has_room_to_load(&self) -> bool {
        let packs = self.paging.rule.packs;
        packs.is_none_or(|packs| self.resident_bytes() < packs.loading_bytes)
    }

    /// Tells whether packs waste disk space, and the memory has room to mend that.
    pub(super) fn has_sparse_packs(&self) -> bool {
        let sum = self.counts.stored.chunks;
        sum.pack_bytes * 2 > sum.packed_bytes * 3 + 2 * self.full_pack_bytes()
            && self.paging.rule.packs.is_some()
            && self.has_room_to_load()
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
            if let Some((_, chunk)) = packing.wanted.last() {
                match round.content.take() {
                    None => round.io = Some(Io::Read(Arc::clone(chunk), None)),
                    Some(copies) => self.unpack_wanted(copies, round, updates),
                }
            } else if packing.pack.bytes >= self.full_pack_bytes() {
                self.seal(round, updates);
            } else if let Some((name, stretch)) = packing.planned.pop() {
                if let Some((queue, _)) = self.queue_of(&name, round.now_ms) {
                    let (data, summary) = queue.encode(&stretch)?;
                    // A buffer that grows would leave blocks of many sizes in the allocator.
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
                let sized = self.queues(now_ms).filter_map(|(name, queue, demand)| {
                    let bytes = queue.evictable_bytes(demand, rule);
                    (bytes > 0).then_some((bytes, Reverse(name)))
                });
                packing.stage = Stage::Evicting(step_over(count, || sized.collect()));
            }
            Stage::Compacted | Stage::Ended => return false,
            Stage::Evicting(queues) => {
                let left = self
                    .resident_bytes()
                    .saturating_sub(packing.pack.freed_bytes);
                let aim =
                    packs.resident_bytes - (packs.resident_bytes / AHEAD_PART).min(AHEAD_BYTES_MAX);
                let goes_on =
                    left > aim && packing.written_bytes < WRITTEN_MAX * self.full_pack_bytes();
                let joined = packing.joining.take();
                let may_join = joined.is_none();
                let Some(name) = joined.or_else(|| Some(goes_on.then(|| queues.pop())??.1.0))
                else {
                    self.paging.pinned_bytes = if goes_on { left } else { 0 };
                    packing.stage = Stage::Ended;
                    return false;
                };
                if let Some((queue, demand)) = self.queue_of(&name, now_ms) {
                    let small = if may_join {
                        queue.to_join(rule, packs)
                    } else {
                        Vec::new()
                    };
                    if small.is_empty() {
                        let stretches = queue.stretches(demand, rule, packs).into_iter();
                        packing
                            .planned
                            .extend(stretches.map(|one| (name.clone(), one)));
                    } else {
                        packing
                            .wanted
                            .extend(small.into_iter().map(|chunk| (name.clone(), chunk)));
                        packing.joining = Some(name);
                    }
                }
            }
        }
        true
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
        // Slots differ between replicas. The sort is stable, so the chunks of a queue keep their order.
        found.sort_by(|(one, _), (other, _)| one.cmp(other));
        found
    }

    fn unpack_wanted(&mut self, copies: Vec<ChunkCopy>, round: &mut Round, updates: &mut Updates) {
        let Some((name, chunk)) = round.packing.wanted.pop() else {
            return;
        };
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

impl OpenPack {
    fn add(&mut self, name: QueueName, stretch: Stretch, summary: ChunkSummary, data: &[u8]) {
        let place = ChunkPlace {
            offset: self.data.len() as u32,
            bytes: data.len() as u32,
            hash: XxHash3_64::oneshot(data),
            pack_bytes: 0,
        };
        self.data.extend_from_slice(data);
        self.bytes += summary.bytes;
        self.freed_bytes += stretch.freed_bytes;
        self.chunks.push((name, stretch, summary, place));
    }
}
