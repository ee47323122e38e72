//! Which copies of one queue go into a pack when the memory is short. Any copy may go, also a sent one.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flotte_proto::{ChunkSummary, PackRule, SpillRule};

use super::broadcasts::has_become_broadcast;
use super::chunk::PACKED_MEMORY_BYTES;
use super::paging::Cost;
use super::{Chunk, Demand, Queue, Size, bytes_of, fits_chunk};
use crate::group::sessions::{BacklogSum, Counts};

/// A cut drops a packed chunk whole. So such a chunk holds at most the copies of its queue divided by this number, or
/// [`COPIES_MIN`] if that is more.
const QUEUE_PART: u64 = 3;
const COPIES_MIN: u64 = 64;
/// A chunk counts as small below half of that size, if it is also below a full chunk divided by this number. The bound is low
/// because each join writes the small chunks again.
const SMALL_PART: u64 = 8;
/// The most chunks that one join reads.
const JOINED_MAX: usize = 16;

/// Places in one run of a queue, which become one chunk.
#[derive(Debug, Clone)]
pub struct Stretch {
    run: usize,
    places: Range<usize>,
    /// The memory that evicting these copies frees.
    pub freed_bytes: u64,
    /// The chunk would count more against the disk limit than its copies do now.
    pub is_broadcast: bool,
}

impl Queue {
    /// Estimates the memory that an eviction of this queue would free, and the memory that it would leave.
    pub fn evictable_bytes(
        &self,
        demand: Demand,
        rule: SpillRule,
        reader_bytes: u64,
    ) -> (u64, u64) {
        let staying = self.staying(demand, rule, reader_bytes) as u64;
        let Size { copies, bytes } = self.resident_size();
        let copy_bytes = bytes / copies.max(1) + BacklogSum::COPY_MEMORY_BYTES;
        ((copies - staying) * copy_bytes, staying * copy_bytes)
    }

    /// The number of places in memory, and their bytes that cannot go into payload files.
    pub fn resident_size(&self) -> Size {
        let behind = self.cold.as_ref().map_or(0, |cold| cold.in_runs.copies);
        Size {
            copies: self.copies.len() as u64 + behind,
            bytes: self.resident_bytes,
        }
    }

    /// The stretches that an eviction would turn into chunks, from the front of the queue to the back. Replace the last one
    /// first, so that the places of the others stay valid.
    pub fn stretches(
        &self,
        demand: Demand,
        rule: SpillRule,
        packs: PackRule,
        reader_bytes: u64,
    ) -> Vec<Stretch> {
        let limit = self.packed_limit(rule);
        // A QoS 2 job that may have been sent stays in the head, where it waits until its connections report how far they got.
        let protected = self.copies.iter().take(self.place_of(demand.protected_end));
        let jobs = (1..)
            .zip(protected)
            .filter(|(_, copy)| copy.source().is_some());
        let jobs_end = jobs.last().map_or(0, |(end, _)| end);
        let staying = self.staying(demand, rule, reader_bytes).max(jobs_end);
        let free = self.first_free(demand.protected_end);
        let spare_percent = if demand.drops_old {
            packs.spare_percent
        } else {
            packs.free_percent
        };
        let mut found = Vec::new();
        for run in 0..=self.tail_number() {
            let (copies, mut start) = (self.run(run), if run == 0 { staying } else { 0 });
            while start < copies.len() {
                let (mut size, mut cost) = (Size::default(), Cost::default());
                // A stretch ends where the sent copies end. A chunk with sent copies is never dropped, so it must not hold unsent
                // ones.
                let count = match free.skipped_in(run).saturating_sub(start) {
                    0 => usize::MAX,
                    count => count,
                };
                let next = copies.iter_from(start).take(count);
                for copy in next.take_while(|copy| fits_chunk(copy)) {
                    copy.message.iter().for_each(|message| cost.add(message));
                    size = size + Size::one(bytes_of(copy));
                    if size.reaches(limit) {
                        break;
                    }
                }
                let places = start..start + size.copies as usize;
                start = places.end.max(start + 1);
                if is_worth_evicting(cost, spare_percent) {
                    let freed_bytes = cost.in_memory;
                    found.push(Stretch {
                        run,
                        places,
                        freed_bytes,
                        is_broadcast: !cost.is_free(),
                    });
                }
            }
        }
        found
    }

    /// The size of the largest chunk that an eviction makes.
    fn packed_limit(&self, rule: SpillRule) -> Size {
        let full = Size::limit(rule.chunk_copies.into());
        Size {
            copies: (u64::from(self.undone) / QUEUE_PART)
                .max(COPIES_MIN)
                .min(full.copies),
            ..full
        }
    }

    /// The number of copies that an eviction leaves in the head. A reader keeps one chunk more than it needs, if its part of the
    /// memory allows that. Otherwise its next acknowledgement would load those copies again.
    fn staying(&self, demand: Demand, rule: SpillRule, reader_bytes: u64) -> usize {
        let pinned = self.place_of(demand.protected_end) * usize::from(demand.pins_protected);
        if !demand.has_reader {
            return pinned;
        }
        let needed = self
            .needed(demand)
            .map(|end| end + rule.chunk_copies as usize);
        let ends = [needed, self.part_end(demand, reader_bytes)].into_iter();
        ends.flatten()
            .fold(self.copies.len(), usize::min)
            .max(pinned)
    }

    /// Fails if a payload cannot be read from its file.
    pub fn encode(
        &self,
        stretch: &Stretch,
        rule: SpillRule,
        now_ms: u64,
    ) -> io::Result<(Bytes, ChunkSummary)> {
        let copies = self.run(stretch.run).iter_from(stretch.places.start);
        let copies = copies.take(stretch.places.len());
        Chunk::encode(copies, std::iter::empty(), |message| {
            has_become_broadcast(message, rule, now_ms)
        })
    }

    /// Replaces a stretch by the chunk that was encoded from it.
    pub fn evict(&mut self, stretch: &Stretch, chunk: Chunk, counts: &mut Counts) {
        if stretch.run == self.tail_number() {
            self.behind_kept = 0;
        }
        self.replace_by_chunk(stretch.run, stretch.places.start, chunk, counts);
    }

    /// The small chunks at the end, if there are so many that they are worth joining.
    pub fn to_join(&self, rule: SpillRule, packs: PackRule) -> Vec<Arc<Chunk>> {
        if packs.join_from == 0 {
            return Vec::new();
        }
        let mut small = Size::limit(u64::from(rule.chunk_copies).div_ceil(SMALL_PART));
        small.copies = small.copies.min(self.packed_limit(rule).copies / 2);
        let chunks = self.segments().rev().map(|segment| &segment.chunk);
        let chunks = chunks.take_while(|chunk| !chunk.size().reaches(small));
        let found = Vec::from_iter(chunks.take(JOINED_MAX).cloned());
        if found.len() < packs.join_from as usize {
            Vec::new()
        } else {
            found
        }
    }

    pub fn number_of(&self, chunk: &Arc<Chunk>) -> Option<usize> {
        self.segments()
            .position(|one| Arc::ptr_eq(&one.chunk, chunk))
    }
}

/// Copies are worth evicting if the summary of their chunk takes at most half of the memory that they free. For broadcasts, the
/// disk must also have room.
fn is_worth_evicting(cost: Cost, spare_percent: u32) -> bool {
    let spare_bytes = cost.in_memory.saturating_mul(spare_percent.into()) / 100;
    cost.in_memory >= 2 * PACKED_MEMORY_BYTES as u64
        && (cost.is_free() || BacklogSum::counted(cost.in_chunk) <= spare_bytes)
}
