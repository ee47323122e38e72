//! Verifies and reads one snapshot file. The format is
//! ```text
//! "FLOTSNP1" | length of meta, u32 | meta (raft.proto, SnapshotMeta) | state ... | crc32 of all before, u32
//! ```
//! (numbers little-endian).

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use flotte_cluster_chunks::{ChunkFile, ChunkId};
use flotte_cluster_types::id::GroupId;
use flotte_proto as proto;
use prost::Message;

use super::SnapshotError;
use crate::codec;
use crate::history::History;
use crate::types::SnapshotMeta;

pub(super) const MAGIC: &[u8; 8] = b"FLOTSNP1";
/// Magic and length of meta.
pub(super) const HEAD_LEN: u64 = 12;
const CRC_LEN: u64 = 4;
/// The metadata lists the members and the chunks. This limit allows millions of chunks.
pub(super) const META_LEN_MAX: u32 = 1 << 30;
pub(super) const COPY_BYTES: usize = 256 << 10;

/// A temporary file.
#[derive(Debug)]
pub struct Staged {
    pub file: File,
    pub(super) path: PathBuf,
}

impl Staged {
    /// Makes the written file durable. XFS allocates far ahead of appends, and frees that space when the length is set.
    pub(super) fn finish(&self) -> io::Result<()> {
        self.file.set_len(self.file.metadata()?.len())?;
        self.file.sync_all()
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // This fails if the file was renamed. After any other failure, the next start removes the file.
        let _ = fs::remove_file(&self.path);
    }
}

/// A file that its readers share.
#[derive(Debug)]
pub(super) struct SharedFile {
    pub file: File,
    pub is_damaged: AtomicBool,
    /// Must come after `file`, so that it is dropped later. Closing a removed file frees its space, which takes a while.
    open: Arc<()>,
}

impl SharedFile {
    pub fn new(file: File) -> Arc<Self> {
        let open = Arc::default();
        Arc::new(Self {
            file,
            is_damaged: false.into(),
            open,
        })
    }

    /// Returns a pointer that stays alive until the file is fully closed.
    pub fn watch(&self) -> Weak<()> {
        Arc::downgrade(&self.open)
    }
}

/// An open snapshot file. It can be read even after a newer one has replaced it.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    pub(super) shared: Arc<SharedFile>,
    /// Length of the whole file.
    pub size: u64,
    /// Where the state begins.
    pub(super) state_at: u64,
    /// The temporary file of a received snapshot, until it is adopted.
    pub(super) staged: Option<Arc<Staged>>,
    /// From the header. Empty for a file that this process has written.
    pub history: History,
    pub chunks: Listed,
}

/// The chunks that a snapshot lists.
#[derive(Clone, Debug, Default)]
pub struct Listed {
    pub ids: Arc<[ChunkId]>,
    /// Keeps them on disk while the snapshot is sent or installed. Empty before that.
    pub files: Arc<[ChunkFile]>,
}

impl Listed {
    pub fn bytes(&self) -> u64 {
        self.ids.iter().map(|id| u64::from(id.bytes)).sum()
    }
}

impl SnapshotFile {
    /// Reads the whole file and verifies its checksum, format and group.
    pub(super) fn check(
        file: File,
        path: &Path,
        group: GroupId,
    ) -> Result<(SnapshotMeta, Self), SnapshotError> {
        let corrupt = |reason| SnapshotError::Corrupt {
            path: path.to_owned(),
            reason,
        };
        let failed = |source| SnapshotError::Io {
            path: path.to_owned(),
            source,
        };
        let size = file.metadata().map_err(failed)?.len();
        if size < HEAD_LEN + CRC_LEN {
            return Err(corrupt("too short"));
        }
        if !is_whole(size, |buffer, at| file.read_exact_at(buffer, at)).map_err(failed)? {
            return Err(corrupt("checksum mismatch"));
        }
        let mut head = [0; HEAD_LEN as usize];
        file.read_exact_at(&mut head, 0).map_err(failed)?;
        let (magic, length) = head.split_at(MAGIC.len());
        if magic != MAGIC {
            return Err(failed(io::Error::other("not a snapshot of this version")));
        }
        let length = length
            .try_into()
            .map(u32::from_le_bytes)
            .map_err(|_| corrupt("too short"))?;
        let state_at = HEAD_LEN + u64::from(length);
        if length > META_LEN_MAX || state_at + CRC_LEN > size {
            return Err(corrupt("its header is too long"));
        }
        let mut encoded = vec![0; length as usize];
        file.read_exact_at(&mut encoded, HEAD_LEN).map_err(failed)?;
        let meta = proto::SnapshotMeta::decode(Bytes::from(encoded))
            .map_err(|_| corrupt("its header cannot be decoded"))?;
        if meta.group != group.0 {
            return Err(corrupt("it belongs to another group"));
        }
        let starts = meta.term_starts.iter().copied().map(codec::log_id_in);
        let history = History::of_snapshot(starts, meta.last.map(codec::log_id_in));
        let chunks = Listed {
            ids: ChunkId::decode(&meta.chunks).collect(),
            ..Listed::default()
        };
        let meta = codec::meta_in(meta).map_err(|_| corrupt("its header is invalid"))?;
        let file = Self {
            shared: SharedFile::new(file),
            size,
            state_at,
            staged: None,
            history,
            chunks,
        };
        Ok((meta, file))
    }

    /// Up to `max` bytes of the file from an offset. Blocks.
    pub fn piece(&self, offset: u64, max: usize) -> io::Result<Bytes> {
        let left = self.size.saturating_sub(offset);
        let length = usize::try_from(left).unwrap_or(usize::MAX).min(max);
        let mut piece = vec![0; length];
        self.shared.file.read_exact_at(&mut piece, offset)?;
        Ok(piece.into())
    }

    /// A blocking reader for the state.
    pub fn state(&self) -> impl Read + use<> {
        let state = State {
            shared: Arc::clone(&self.shared),
            at: self.state_at,
            end: self.size - CRC_LEN,
        };
        io::BufReader::with_capacity(COPY_BYTES, state)
    }
}

/// Uses positional reads, so that several readers can share one file.
struct State {
    shared: Arc<SharedFile>,
    at: u64,
    end: u64,
}

impl Read for State {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let left = usize::try_from(self.end - self.at).unwrap_or(usize::MAX);
        let length = buffer.len().min(left);
        let read = self.shared.file.read_at(&mut buffer[..length], self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

/// Tells whether a file of this size ends with its checksum. `read` fills a buffer from an offset.
pub(super) fn is_whole(
    size: u64,
    read: impl Fn(&mut [u8], u64) -> io::Result<()>,
) -> io::Result<bool> {
    let length = size.saturating_sub(CRC_LEN);
    let mut crc = crc32fast::Hasher::new();
    let mut buffer = vec![0; COPY_BYTES];
    let mut offset = 0;
    while offset < length {
        let left = usize::try_from(length - offset).unwrap_or(usize::MAX);
        let piece = &mut buffer[..left.min(COPY_BYTES)];
        read(piece, offset)?;
        crc.update(piece);
        offset += piece.len() as u64;
    }
    let mut stored = [0; CRC_LEN as usize];
    read(&mut stored, length)?;
    Ok(stored == crc.finalize().to_le_bytes())
}
