//! The totals over the chunks of some queues.

use crate::group::sessions::queue::Chunk;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChunkSum {
    /// The queues that have chunks.
    pub queues: u64,
    pub copies: u64,
    pub file_bytes: u64,
    /// The memory of the summaries.
    pub memory_bytes: u64,
    /// The part of the loaded copies that does not count against the disk limit. Otherwise a returning reader would cause a cut.
    pub exempt_bytes: u64,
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
        }
    }

    pub(in crate::group::sessions) fn add(&mut self, chunk: &Chunk) {
        *self = self.zip(Self::of(chunk), u64::saturating_add);
    }

    pub(in crate::group::sessions) fn subtract(&mut self, chunk: &Chunk) {
        *self = self.zip(Self::of(chunk), u64::saturating_sub);
    }

    fn of(chunk: &Chunk) -> Self {
        Self {
            queues: 0,
            copies: chunk.summary.copies,
            file_bytes: chunk.file.id().disk_bytes(),
            memory_bytes: chunk.memory_bytes(),
            exempt_bytes: 0,
        }
    }
}
