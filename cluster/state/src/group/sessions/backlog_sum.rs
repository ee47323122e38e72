//! The memory and the disk space that queues take.

use std::iter::Sum;

use super::ChunkSum;

/// What the queues of some groups hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BacklogSum {
    /// The number of copies in memory. Copies in chunks do not count.
    pub copies: u64,
    pub memory_bytes: u64,
    /// The memory if all payloads were in files.
    pub least_memory_bytes: u64,
    /// An estimate of the memory without the summaries of chunks. It is the same at all replicas, so evictions are decided by it.
    pub resident_bytes: u64,
    /// The part of `resident_bytes` that cannot go to the disk, as far as the last eviction has found.
    pub pinned_bytes: u64,
    /// The part of `resident_bytes` in broadcasts that the last eviction has left in memory until the shortage gets worse.
    pub deferred_bytes: u64,
    /// The size of the queues in a snapshot, plus the part of the chunks that counts against the disk limit.
    pub disk_bytes: u64,
    pub chunks: ChunkSum,
    /// A running total of the traffic. Each new copy adds the amount by which it would raise `disk_bytes` in a long queue. An
    /// installed snapshot resets it.
    pub inflow_bytes: u64,
    /// A backup is being restored.
    pub is_restoring: bool,
}

impl BacklogSum {
    /// The memory of a copy: its slot, and its share of the free slots of a queue.
    pub const COPY_MEMORY_BYTES: u64 = 48;
    /// The size of a copy in a snapshot.
    pub const COPY_DISK_BYTES: u64 = 8;

    /// How much chunks of this size count against the disk limit. They count half: they are not copied into each snapshot, so
    /// they need less spare space.
    pub fn counted(chunk_bytes: u64) -> u64 {
        chunk_bytes / 2
    }

    /// The size in a snapshot. A summary takes less there than in memory.
    pub fn snapshot_bytes(self) -> u64 {
        (self.disk_bytes + self.chunks.exempt_bytes)
            .saturating_sub(Self::counted(self.chunks.file_bytes))
            + self.chunks.memory_bytes / 5
    }

    /// This sum as it would be if everything evictable were on the disk. Only the memory that remains is a reason to drop or
    /// refuse messages.
    pub fn evicted(self) -> Self {
        let evictable = self.resident_bytes.saturating_sub(self.pinned_bytes) as f64;
        let of_copies = self.memory_bytes.saturating_sub(self.chunks.memory_bytes) as f64;
        let freed = of_copies * evictable / self.resident_bytes.max(1) as f64;
        Self {
            memory_bytes: self.memory_bytes.saturating_sub(freed as u64),
            resident_bytes: self.pinned_bytes,
            ..self
        }
    }

    /// How much larger this is than `before`.
    pub fn beyond(self, before: Self) -> Self {
        Self {
            copies: self.copies.saturating_sub(before.copies),
            memory_bytes: self.memory_bytes.saturating_sub(before.memory_bytes),
            least_memory_bytes: self
                .least_memory_bytes
                .saturating_sub(before.least_memory_bytes),
            resident_bytes: self.resident_bytes.saturating_sub(before.resident_bytes),
            pinned_bytes: self.pinned_bytes.saturating_sub(before.pinned_bytes),
            disk_bytes: self.disk_bytes.saturating_sub(before.disk_bytes),
            chunks: self.chunks.zip(before.chunks, u64::saturating_sub),
            inflow_bytes: self.inflow_bytes.saturating_sub(before.inflow_bytes),
            ..self
        }
    }
}

impl Sum for BacklogSum {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            copies: sum.copies + one.copies,
            memory_bytes: sum.memory_bytes + one.memory_bytes,
            least_memory_bytes: sum.least_memory_bytes + one.least_memory_bytes,
            resident_bytes: sum.resident_bytes + one.resident_bytes,
            pinned_bytes: sum.pinned_bytes + one.pinned_bytes,
            deferred_bytes: sum.deferred_bytes + one.deferred_bytes,
            disk_bytes: sum.disk_bytes + one.disk_bytes,
            chunks: sum.chunks.zip(one.chunks, u64::saturating_add),
            inflow_bytes: sum.inflow_bytes + one.inflow_bytes,
            is_restoring: sum.is_restoring || one.is_restoring,
        })
    }
}
