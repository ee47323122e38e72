//! The totals over the chunks of some queues.

use std::sync::atomic::Ordering::Relaxed;

use crate::group::sessions::queue::{Chunk, Packed};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChunkSum {
    /// The queues that have chunks.
    pub queues: u64,
    pub copies: u64,
    pub file_bytes: u64,
    /// The memory of the summaries.
    pub memory_bytes: u64,
    /// The part of the loaded copies that does not count against the disk limit. A copy counts half in a chunk, so without this
    /// exemption the loads of a returning reader would cause a cut.
    pub exempt_bytes: u64,
    /// `packed_bytes` is the size of the chunks in packs, as a queue's limit counts it. `pack_bytes` is the size of all that was
    /// written into those packs. The difference is dead space.
    pub packed_bytes: u64,
    pub pack_bytes: u64,
}

impl ChunkSum {
    /// Combines each field with that of `other`.
    pub fn zip(self, other: Self, with: fn(u64, u64) -> u64) -> Self {
        Self {
            queues: with(self.queues, other.queues),
            copies: with(self.copies, other.copies),
            file_bytes: with(self.file_bytes, other.file_bytes),
            memory_bytes: with(self.memory_bytes, other.memory_bytes),
            exempt_bytes: with(self.exempt_bytes, other.exempt_bytes),
            packed_bytes: with(self.packed_bytes, other.packed_bytes),
            pack_bytes: with(self.pack_bytes, other.pack_bytes),
        }
    }

    /// Notes that a queue holds a chunk.
    pub(in crate::group::sessions) fn hold(&mut self, chunk: &Chunk) {
        let is_first = |one: &Packed| one.live.fetch_add(chunk.summary.bytes, Relaxed) == 0;
        let with_pack = chunk.packed.as_ref().is_some_and(is_first);
        *self = self.zip(Self::of(chunk, with_pack), u64::saturating_add);
    }

    pub(in crate::group::sessions) fn release(&mut self, chunk: &Chunk) {
        let bytes = chunk.summary.bytes;
        let is_last = |one: &Packed| one.live.fetch_sub(bytes, Relaxed) == bytes;
        let with_pack = chunk.packed.as_ref().is_some_and(is_last);
        *self = self.zip(Self::of(chunk, with_pack), u64::saturating_sub);
    }

    /// The sums for one chunk. Set `with_pack` for exactly one chunk of each pack, so that the pack counts once.
    pub(in crate::group::sessions) fn of(chunk: &Chunk, with_pack: bool) -> Self {
        let packed = chunk.packed.as_ref();
        Self {
            copies: chunk.summary.copies,
            file_bytes: chunk.disk_bytes(),
            memory_bytes: chunk.memory_bytes(),
            packed_bytes: packed.map_or(0, |_| chunk.summary.bytes),
            pack_bytes: packed
                .filter(|_| with_pack)
                .map_or(0, |one| one.place.pack_bytes),
            ..Self::default()
        }
    }
}
