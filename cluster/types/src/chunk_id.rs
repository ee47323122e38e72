//! The name of a chunk: an immutable file that belongs to a replicated state.

use std::fmt;

use bytes::{Buf, BufMut, Bytes};

use crate::id::GroupId;

/// All replicas give a chunk the same id. Its text is the name of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChunkId {
    pub group: GroupId,
    /// The log entry that made the chunk, and the chunk's number among those of that entry.
    pub index: u64,
    pub position: u32,
    /// The size and the hash of the file.
    pub bytes: u32,
    pub hash: u64,
}

impl ChunkId {
    const ENCODED_BYTES: usize = 28;

    /// The space that the file takes in a usual file system.
    pub fn disk_bytes(self) -> u64 {
        u64::from(self.bytes).next_multiple_of(4 << 10)
    }

    pub fn encode(ids: &[Self]) -> Bytes {
        let mut out = Vec::with_capacity(ids.len() * Self::ENCODED_BYTES);
        for id in ids {
            out.put_u32_le(id.group.0);
            out.put_u64_le(id.index);
            out.put_u32_le(id.position);
            out.put_u32_le(id.bytes);
            out.put_u64_le(id.hash);
        }
        out.into()
    }

    pub fn decode(encoded: &[u8]) -> impl Iterator<Item = Self> {
        encoded
            .chunks_exact(Self::ENCODED_BYTES)
            .map(|mut one| Self {
                group: GroupId(one.get_u32_le()),
                index: one.get_u64_le(),
                position: one.get_u32_le(),
                bytes: one.get_u32_le(),
                hash: one.get_u64_le(),
            })
    }

    /// Reads the name of a file.
    pub fn parse(name: &str) -> Option<Self> {
        let mut parts = name.strip_suffix(".chunk")?.splitn(5, '-');
        Some(Self {
            group: GroupId(parts.next()?.parse().ok()?),
            index: parts.next()?.parse().ok()?,
            position: parts.next()?.parse().ok()?,
            bytes: parts.next()?.parse().ok()?,
            hash: u64::from_str_radix(parts.next()?, 16).ok()?,
        })
    }
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}-{}-{}-{}-{:016x}.chunk",
            self.group.0, self.index, self.position, self.bytes, self.hash
        )
    }
}
