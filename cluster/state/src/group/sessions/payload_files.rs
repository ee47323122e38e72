//! Stores the payloads of long queues in files instead of memory. The files are unlinked, so a file disappears with its last
//! payload or with the process. The log and snapshots provide durability. A snapshot moves payloads out of nearly empty files.
//!
//! A payload is stored in blocks, and a checksum follows each. So a part can be checked alone, and the checksums take no memory.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_process::dirs;
use flotte_cluster_process::fatal::{FatalError, FatalSignal};
use tracing::warn;

/// A file takes half of what the queues hold when it is made, within these bounds. Smaller files free disk space sooner; larger
/// files need fewer descriptors.
const FILE_BYTES_MIN: u64 = 8 << 20;
const FILE_BYTES_MAX: u64 = 64 << 20;
/// A smaller payload stays in memory, because a reference into a file would take as much memory.
pub(super) const PAYLOAD_BYTES_MIN: usize = 128;
/// The payload bytes in one block.
const BLOCK_BYTES: usize = 64 << 10;
const CRC_BYTES: usize = 4;
/// After a write error, new payloads stay in memory for this long.
const AGAIN: Duration = Duration::from_secs(10);

/// The directory for payload files, and the memory limit above which they are used.
#[derive(Debug, Clone)]
pub struct PayloadDir {
    dir: PathBuf,
    /// Payloads stay in memory while the queues hold fewer bytes than this.
    memory_bytes: u64,
    /// Raised if a payload cannot be read back.
    fatal: FatalSignal,
    /// The size of the open files.
    file_bytes: Arc<AtomicU64>,
}

impl PayloadDir {
    /// Creates or empties the directory. A killed process may have left a file there.
    pub fn open(dir: PathBuf, memory_bytes: u64, fatal: FatalSignal) -> io::Result<Self> {
        match fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => dirs::create(&dir)?,
        }
        Ok(Self {
            dir,
            memory_bytes,
            fatal,
            file_bytes: Arc::default(),
        })
    }

    /// Returns the settings for one of `groups` groups, with an equal share of the memory limit.
    pub fn of_one(&self, groups: usize) -> Self {
        Self {
            memory_bytes: self.memory_bytes / groups.max(1) as u64,
            file_bytes: Arc::default(),
            ..self.clone()
        }
    }

    /// The disk space that the files take.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes.load(Ordering::Relaxed)
    }

    fn make_file(&self) -> io::Result<File> {
        let path = self.dir.join(format!("{:016x}", rand::random::<u64>()));
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true).mode(0o600);
        let file = options.open(&path)?;
        fs::remove_file(&path)?;
        Ok(file)
    }
}

#[derive(Debug, Default)]
pub struct PayloadFiles {
    /// `None` if all payloads stay in memory.
    dir: Option<PayloadDir>,
    /// The file being written, and its end offset.
    current: Option<(Arc<PayloadFile>, u64)>,
    failed_at: Option<Instant>,
    /// Bytes of all messages in memory or in files, also of those that only a snapshot or a sender still holds. Each counts once.
    held: Tally,
    /// The lanes of the queue that is being filled. Together they keep as much in memory as one queue in one group.
    pub(super) lanes: u32,
}

/// Bytes that are in use.
#[derive(Debug, Default)]
struct Tally(Arc<AtomicU64>);

/// Bytes that count in a [`Tally`] until this is dropped.
#[derive(Debug)]
pub(super) struct Counted(Arc<AtomicU64>, u64);

impl Tally {
    fn count(&self, bytes: u64) -> Counted {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Counted(Arc::clone(&self.0), bytes)
    }

    fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Counted {
    pub fn bytes(&self) -> u64 {
        self.1
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

#[derive(Debug)]
struct PayloadFile {
    file: File,
    /// A part of each checksum, so that a block from another file fails the check.
    salt: u32,
    /// The size at which the next file begins.
    full_bytes: u64,
    used: Tally,
    /// The size of this file, and that of all files of its group.
    bytes: (AtomicU64, Arc<AtomicU64>),
    fatal: FatalSignal,
}

impl PayloadFile {
    /// The checksum of a block. It also covers the offset, so a block in the wrong place fails the check.
    fn checksum(&self, at: u64, data: &[u8]) -> [u8; CRC_BYTES] {
        let mut crc = crc32fast::Hasher::new_with_initial(self.salt ^ at as u32);
        crc.update(data);
        crc.finalize().to_le_bytes()
    }

    fn count_written(&self, bytes: u64) {
        self.bytes.0.fetch_add(bytes, Ordering::Relaxed);
        self.bytes.1.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for PayloadFile {
    fn drop(&mut self) {
        self.bytes
            .1
            .fetch_sub(*self.bytes.0.get_mut(), Ordering::Relaxed);
    }
}

/// A payload in a file. It keeps the file open.
#[derive(Debug)]
pub(super) struct FiledPayload {
    file: Arc<PayloadFile>,
    at: u64,
    size: Counted,
}

impl PayloadFiles {
    /// Starts without files. They are created on demand.
    pub fn new(dir: PayloadDir) -> Self {
        Self {
            dir: Some(dir),
            ..Self::default()
        }
    }

    /// Counts the bytes of a message until the returned guard is dropped.
    pub(super) fn count(&self, bytes: u64) -> Counted {
        self.held.count(bytes)
    }

    /// Writes a payload to a file if the memory limit is reached. Returns `None` if the payload stays in memory.
    pub(super) fn put(&mut self, payload: &[u8]) -> Option<FiledPayload> {
        if self.held.bytes() < self.dir.as_ref()?.memory_bytes / u64::from(self.lanes.max(1)) {
            self.current.take_if(|(file, _)| file.used.bytes() == 0);
            return None;
        }
        self.write(payload)
    }

    /// Like `put`, but also writes below the memory limit.
    pub(super) fn write(&mut self, payload: &[u8]) -> Option<FiledPayload> {
        let dir = self.dir.as_ref()?;
        let is_pause = self.failed_at.is_some_and(|at| at.elapsed() < AGAIN);
        if payload.len() < PAYLOAD_BYTES_MIN || is_pause {
            return None;
        }
        let full_bytes = (self.held.bytes() / 2).clamp(FILE_BYTES_MIN, FILE_BYTES_MAX);
        match Self::append(dir, &mut self.current, full_bytes, payload) {
            Ok(filed) => Some(filed),
            Err(error) => {
                warn!(dir = %dir.dir.display(), %error, "cannot write queued messages to a file, so they stay in memory");
                self.failed_at = Some(Instant::now());
                self.current = None;
                None
            }
        }
    }

    fn append(
        dir: &PayloadDir,
        current: &mut Option<(Arc<PayloadFile>, u64)>,
        full_bytes: u64,
        payload: &[u8],
    ) -> io::Result<FiledPayload> {
        let bytes = payload.len() as u64;
        let (file, end) = match current.take().filter(|(file, end)| *end < file.full_bytes) {
            Some(current) => current,
            None => {
                let (file, fatal) = (dir.make_file()?, dir.fatal.clone());
                // XFS allocates far ahead of a write that extends a file, and keeps that space while the file is open.
                file.set_len(full_bytes)?;
                (
                    Arc::new(PayloadFile {
                        file,
                        salt: rand::random(),
                        full_bytes,
                        used: Tally::default(),
                        bytes: (AtomicU64::new(0), Arc::clone(&dir.file_bytes)),
                        fatal,
                    }),
                    0,
                )
            }
        };
        let mut at = end;
        let next_end = end + bytes + (payload.len().div_ceil(BLOCK_BYTES) * CRC_BYTES) as u64;
        if next_end > file.full_bytes {
            file.file.set_len(next_end)?;
        }
        for data in payload.chunks(BLOCK_BYTES) {
            let block = [data, &file.checksum(at, data)].concat();
            file.file.write_all_at(&block, at)?;
            at += block.len() as u64;
        }
        file.count_written(at - end);
        *current = Some((Arc::clone(&file), at));
        Ok(FiledPayload {
            size: file.used.count(bytes),
            file,
            at: end,
        })
    }
}

impl FiledPayload {
    pub fn len(&self) -> usize {
        self.size.bytes() as usize
    }

    /// Tells whether the file's remaining payloads take less than a quarter of the size of a full file.
    pub fn is_in_sparse_file(&self) -> bool {
        self.file.used.bytes() < self.file.full_bytes / 4
    }

    /// Reads the payload. A disk error or damage is fatal and stops the node.
    pub fn read(&self) -> io::Result<Bytes> {
        self.read_part(0..self.len())
    }

    /// Like `read`, for a range within the payload.
    pub fn read_part(&self, range: Range<usize>) -> io::Result<Bytes> {
        let blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let data = self.read_blocks(blocks).inspect_err(|error| {
            let what = format!("cannot read a queued message from its file: {error}");
            self.file.fatal.raise(match error.kind() {
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                    FatalError::Rebuildable(format!(
                        "{what}. Check the disk. The next start makes the file again"
                    ))
                }
                _ => FatalError::Disk(what),
            });
        })?;
        let start = range.start % BLOCK_BYTES;
        Ok(data.slice(start..start + range.len()))
    }

    fn read_blocks(&self, blocks: Range<usize>) -> io::Result<Bytes> {
        let bytes = self.len().min(blocks.end * BLOCK_BYTES) - blocks.start * BLOCK_BYTES;
        let mut buffer = vec![0; bytes + CRC_BYTES];
        for (number, start) in blocks.zip((0..bytes).step_by(BLOCK_BYTES)) {
            let at = self.at + (number * (BLOCK_BYTES + CRC_BYTES)) as u64;
            // The next block overwrites this checksum.
            let block = &mut buffer[start..bytes.min(start + BLOCK_BYTES) + CRC_BYTES];
            self.file.file.read_exact_at(block, at)?;
            let (data, crc) = block.split_at(block.len() - CRC_BYTES);
            if crc != self.file.checksum(at, data) {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "checksum mismatch",
                ));
            }
        }
        buffer.truncate(bytes);
        Ok(buffer.into())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn files(memory_bytes: u64) -> (tempfile::TempDir, PayloadFiles) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("payloads");
        fs::create_dir(&path).unwrap();
        fs::write(path.join("left"), "x").unwrap();
        let payloads = PayloadDir::open(path, memory_bytes, FatalSignal::new()).unwrap();
        (dir, PayloadFiles::new(payloads))
    }

    #[test]
    fn payloads_round_trip_through_unlinked_files() {
        let (dir, mut files) = files(0);
        let filed: Vec<FiledPayload> = (0..3u8)
            .map(|fill| files.put(&[fill; 1_000]).unwrap())
            .collect();
        for (fill, one) in (0u8..).zip(&filed) {
            assert_eq!(*one.read().unwrap(), [fill; 1_000]);
        }
        let names = fs::read_dir(dir.path().join("payloads")).unwrap();
        assert_eq!(names.count(), 0);
    }

    #[test]
    fn small_payloads_and_those_of_short_queues_stay_in_memory() {
        let (_dir, mut files) = files(10);
        assert!(files.put(&[1; 1_000]).is_none());
        let _held = files.count(10);
        assert!(files.put(&[1; 1_000]).is_some());
        assert!(files.put(&[1; 100]).is_none());
    }

    #[test]
    fn without_a_directory_payloads_stay_in_memory() {
        let (dir, mut files) = files(0);
        fs::remove_dir_all(dir.path()).unwrap();
        assert!(files.put(&[1; 1_000]).is_none());
        assert!(files.failed_at.is_some());
    }

    #[test]
    fn an_unreadable_payload_stops_the_node() {
        let (_dir, mut files) = files(0);
        let filed = files.put(&[1; 1_000]).unwrap();
        filed.file.file.set_len(10).unwrap();
        assert!(filed.read().is_err());
        assert!(filed.file.fatal.reason().is_some());
    }

    #[test]
    fn any_part_of_a_payload_can_be_read() {
        let (_dir, mut files) = files(0);
        for bytes in [2 * BLOCK_BYTES, 2 * BLOCK_BYTES + 3] {
            let payload: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8).collect();
            let filed = files.put(&payload).unwrap();
            let edges = [0, 1, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, bytes];
            for (at, start) in edges.into_iter().enumerate() {
                for end in &edges[at..] {
                    assert_eq!(filed.read_part(start..*end).unwrap(), payload[start..*end]);
                }
            }
        }
    }

    #[test]
    fn a_flipped_bit_fails_the_reads_of_its_block_and_asks_for_a_restart() {
        let (_dir, mut files) = files(0);
        let filed = files.put(&vec![1; 2 * BLOCK_BYTES]).unwrap();
        (filed.file.file)
            .write_all_at(&[3], BLOCK_BYTES as u64 + 100)
            .unwrap();
        assert!(filed.read_part(0..BLOCK_BYTES).is_ok());
        assert!(filed.read_part(BLOCK_BYTES..BLOCK_BYTES + 1).is_err() && filed.read().is_err());
        assert!(matches!(
            filed.file.fatal.reason(),
            Some(FatalError::Rebuildable(_))
        ));
    }
}
