//! Which copies of one queue go into a pack when the memory is short. Any unsent copy may go, also from the head.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use flotte_proto::{ChunkSummary, PackRule, SpillRule};

use super::chunk::PACKED_MEMORY_BYTES;
use super::paging::Cost;
use super::{Chunk, Demand, Queue, QueueEntry, Size, bytes_of, fits_chunk};
use crate::group::sessions::ceiling::Cut;
use crate::group::sessions::{BacklogSum, Counts};

/// A cut drops a packed chunk whole. So one holds at most this part of its queue, or [`COPIES_MIN`].
const QUEUE_PART: u64 = 3;
const COPIES_MIN: u64 = 64;
/// A chunk is small below half of that, and below this part of a full one. Each join writes small chunks again.
const SMALL_PART: u64 = 8;
/// The most chunks that one join reads.
const JOINED_MAX: usize = 16;

/// Places in one run of a queue, which become one chunk.
#[derive(Debug, Clone)]
pub struct Stretch {
    run: usize,
    places: Range<usize>,
    /// The memory that they free.
    pub freed_bytes: u64,
}

/// Tells whether chunks could take more of the disk limit than a message that this many queues share.
pub fn is_broadcast(holders: u64) -> bool {
    holders > 2
}

impl Queue {
    /// About the memory that an eviction would free. It visits no copy.
    pub fn evictable_bytes(&self, demand: Demand, rule: SpillRule) -> u64 {
        let staying = self.staying(
            demand.size.copies as usize + self.place_of(demand.from),
            demand,
            rule,
        );
        let Size { copies, bytes } = self.resident_size();
        (copies - staying as u64) * (bytes / copies.max(1) + BacklogSum::COPY_MEMORY_BYTES)
    }

    /// The places in memory, and their bytes that payload files cannot take.
    pub fn resident_size(&self) -> Size {
        let behind = self.cold.as_ref().map_or(0, |cold| cold.in_runs.copies);
        Size {
            copies: self.copies.len() as u64 + behind,
            bytes: self.resident_bytes,
        }
    }

    /// What an eviction takes, from the front to the back. Replace the last one first: the others then keep their places.
    pub fn stretches(&self, demand: Demand, rule: SpillRule, packs: PackRule) -> Vec<Stretch> {
        let limit = self.packed_limit(rule);
        let staying = self.staying(self.needed(demand).unwrap_or(usize::MAX), demand, rule);
        let mut found = Vec::new();
        for run in 0..=self.tail_number() {
            let (copies, mut start) = (self.run(run), if run == 0 { staying } else { 0 });
            while start < copies.len() {
                let (mut size, mut cost) = (Size::default(), Cost::default());
                for copy in copies.iter_from(start).take_while(|copy| fits_chunk(copy)) {
                    copy.message.iter().for_each(|message| cost.add(message));
                    size = size + Size::one(bytes_of(copy));
                    if size.reaches(limit) {
                        break;
                    }
                }
                let places = start..start + size.copies as usize;
                start = places.end.max(start + 1);
                if is_worth_evicting(cost, packs) {
                    let freed_bytes = cost.in_memory;
                    found.push(Stretch {
                        run,
                        places,
                        freed_bytes,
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

    /// The number of copies that stay in the head, if a reader needs `needed` of them. It keeps a chunk more, or its next
    /// acknowledgement would load them again.
    fn staying(&self, needed: usize, demand: Demand, rule: SpillRule) -> usize {
        let read = if demand.has_reader {
            needed.saturating_add(rule.chunk_copies as usize)
        } else {
            0
        };
        read.max(self.place_of(demand.protected_end))
            .min(self.copies.len())
    }

    /// Fails if a payload cannot be read from its file.
    pub fn encode(&self, stretch: &Stretch) -> io::Result<(Bytes, ChunkSummary)> {
        let copies = self.run(stretch.run).iter_from(stretch.places.start);
        Chunk::encode(copies.take(stretch.places.len()), std::iter::empty())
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

    /// The memory of a queue whose newest copy is a broadcast. Only such copies can be too large for the disk.
    pub fn broadcast_bytes(&self) -> u64 {
        let newest = self.last().or(self.copies.back());
        self.resident_bytes * u64::from(newest.is_some_and(is_of_broadcast))
    }

    /// Drops the oldest unsent broadcasts in memory, as far as `cut` wants. That renumbers the later copies.
    pub fn drop_broadcasts(&mut self, cut: &mut Cut, protected_end: u64, counts: &mut Counts) {
        let first = self.place_of(protected_end);
        for number in 0..=self.tail_number() {
            if self.resident_bytes <= cut.bytes {
                break;
            }
            for copy in self
                .run_mut(number)
                .split_off(if number == 0 { first } else { 0 })
            {
                self.displace(number, &copy);
                let goes = !copy.is_assigned && is_of_broadcast(&copy) && cut.copies_left > 0;
                if goes && self.resident_bytes > cut.bytes {
                    cut.copies_left -= 1;
                    self.forget(&copy, counts);
                    self.count_overflow(counts);
                } else {
                    self.place(number, copy);
                }
            }
        }
        self.shrink();
    }
}

fn is_of_broadcast(copy: &QueueEntry) -> bool {
    copy.message
        .as_ref()
        .is_some_and(|message| is_broadcast(message.holders()))
}

/// The summary of the chunk must take at most half of the memory that it frees, and the disk must have room for a broadcast.
fn is_worth_evicting(cost: Cost, packs: PackRule) -> bool {
    let spare_bytes = cost.in_memory.saturating_mul(packs.spare_percent.into()) / 100;
    cost.in_memory >= 2 * PACKED_MEMORY_BYTES as u64
        && (cost.is_free() || BacklogSum::counted(cost.in_chunk) <= spare_bytes)
}
