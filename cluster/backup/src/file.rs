//! The framing of a backup file. The decoder takes bytes in pieces of any size, and holds one record at most.
//!
//! ```text
//! file  = "flotte backup\n" | format version u32 | frame ...
//! frame = length u32 | BackupRecord | CRC-32 of the file up to here, without the earlier checksums, u32
//! ```
//! Numbers are little-endian. Each checksum covers all earlier frames, so a frame cannot be missing or out of order.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use crc32fast::Hasher;
use flotte_proto::BackupRecord;
use flotte_proto::backup_record::Record;
use prost::Message;

use super::check;

/// This format version adds bans, roles, users and sinks, which an older reader must not ignore.
const FORMAT: u32 = 2;
/// This one adds rules for client ids, and previous hashes. An older node would lock their clients out. The number is their feature level.
const FORMAT_OF_LEVEL_11: u32 = 11;
const MAGIC: &[u8] = b"flotte backup\n";
/// Records are far smaller. A record of this size still fits into a log entry.
const RECORD_BYTES_MAX: usize = 4 << 20;

/// Why a file is not a complete backup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// The file has no bytes.
    #[error("the file is empty: use a file that `flotte ctl backup` wrote")]
    Empty,
    /// The file does not begin as a backup does.
    #[error(
        "the file is not a Flotte backup: use a file that `flotte ctl backup` wrote. Unpack it if it is compressed, \
         and do not pass it through a terminal (`kubectl exec -t`)"
    )]
    Foreign,
    /// A newer version wrote the file.
    #[error(
        "the backup has format version {0}, and this version reads 1, {FORMAT} and {FORMAT_OF_LEVEL_11}: use a newer version of Flotte"
    )]
    Newer(u32),
    /// The end marker is missing.
    #[error("the backup is truncated after {0} bytes: copy it again, or use another backup")]
    Truncated(u64),
    /// A checksum or a record is wrong.
    #[error("the backup is damaged near byte {at}: {why}. Copy it again, or use another backup")]
    Damaged {
        /// The offset of the frame.
        at: u64,
        /// What is wrong.
        why: String,
    },
    /// The node wrote why it gave up.
    #[error("the node could not finish the backup: {0}")]
    Failed(String),
}

/// Frames the records of one file.
#[derive(Debug)]
pub struct Encoder {
    sum: Hasher,
    out: BytesMut,
}

impl Encoder {
    /// Begins a file that will hold this many bans, roles, users and sinks. Without any, it has format version 1, which all releases read.
    pub fn new(newer_records: usize) -> Self {
        Self::of_format(if newer_records == 0 { 1 } else { FORMAT })
    }

    /// Begins a file in which a user or role has a rule for client ids, or a previous hash.
    pub fn of_level_11() -> Self {
        Self::of_format(FORMAT_OF_LEVEL_11)
    }

    fn of_format(format: u32) -> Self {
        let (mut sum, mut out) = (Hasher::new(), BytesMut::from(MAGIC));
        out.put_u32_le(format);
        sum.update(&out);
        Self { sum, out }
    }

    /// Appends an encoded record.
    pub fn push(&mut self, record: &[u8]) {
        let start = self.out.len();
        self.out.put_u32_le(record.len() as u32);
        self.out.put_slice(record);
        self.sum.update(&self.out[start..]);
        self.out.put_u32_le(self.sum.clone().finalize());
    }

    /// Takes the bytes that were appended since the last call.
    pub fn take(&mut self) -> Bytes {
        self.out.split().freeze()
    }
}

/// Reads the records of one file. Call `push`, then `poll` until it returns `None`, and `finish` at the end of the file.
#[derive(Debug, Default)]
pub struct Decoder {
    input: BytesMut,
    /// The offset of `input` in the file.
    at: u64,
    sum: Hasher,
    next: Next,
    /// The format version of the file, once it is read.
    pub(crate) format: u32,
}

/// What may come next.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Next {
    #[default]
    Magic,
    Head,
    /// Roles and users, or any record.
    Users,
    Record,
    /// Parts with this many bytes.
    Parts(u64),
    Nothing,
}

impl Decoder {
    pub fn push(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Returns the next valid record, or `None` if more input is needed. After an error the decoder must not be used.
    pub fn poll(&mut self) -> Result<Option<Record>, FileError> {
        if self.next == Next::Magic && !self.read_magic()? {
            return Ok(None);
        }
        let at = self.at;
        let damaged = |why: String| FileError::Damaged { at, why };
        let Some(frame) = self.read_frame().map_err(|why| damaged(why.into()))? else {
            return Ok(None);
        };
        let record = BackupRecord::decode(frame).map_err(|error| damaged(error.to_string()))?;
        match record.record {
            None => Err(damaged("a record is of an unknown kind".into())),
            Some(Record::Failed(why)) => Err(FileError::Failed(why)),
            Some(record) => {
                check::record(&record).map_err(damaged)?;
                let next = self.next.after(&record);
                self.next = next.ok_or_else(|| damaged("a record is out of place".into()))?;
                Ok(Some(record))
            }
        }
    }

    /// Checks that the file is complete, and returns its size.
    pub fn finish(&self) -> Result<u64, FileError> {
        match (self.next, self.at + self.input.len() as u64) {
            (Next::Nothing, bytes) => Ok(bytes),
            (_, 0) => Err(FileError::Empty),
            (_, bytes) => Err(FileError::Truncated(bytes)),
        }
    }

    fn read_magic(&mut self) -> Result<bool, FileError> {
        if !MAGIC.starts_with(&self.input[..self.input.len().min(MAGIC.len())]) {
            return Err(FileError::Foreign);
        }
        let end = MAGIC.len() + 4;
        match self.input.get(MAGIC.len()..end).map(|mut n| n.get_u32_le()) {
            None => Ok(false),
            Some(0) => Err(FileError::Foreign),
            Some(format @ (..=FORMAT | FORMAT_OF_LEVEL_11)) => {
                self.format = format;
                self.consume(end);
                self.next = Next::Head;
                Ok(true)
            }
            Some(newer) => Err(FileError::Newer(newer)),
        }
    }

    fn read_frame(&mut self) -> Result<Option<Bytes>, &'static str> {
        if self.next == Next::Nothing && !self.input.is_empty() {
            return Err("more data follows its end");
        }
        let Some(length) = self.input.get(..4).map(|mut n| n.get_u32_le() as usize) else {
            return Ok(None);
        };
        if length > RECORD_BYTES_MAX {
            return Err("a record is too long");
        }
        if self.input.len() < length + 8 {
            return Ok(None);
        }
        let record = self.consume(4 + length).slice(4..);
        self.at += 4;
        match self.input.get_u32_le() == self.sum.clone().finalize() {
            true => Ok(Some(record)),
            false => Err("a checksum is wrong"),
        }
    }

    fn consume(&mut self, count: usize) -> Bytes {
        let bytes = self.input.split_to(count).freeze();
        self.sum.update(&bytes);
        self.at += count as u64;
        bytes
    }
}

impl Next {
    /// Returns `None` if the record may not come now.
    fn after(self, record: &Record) -> Option<Next> {
        let parts_bytes = match (self, record) {
            (Next::Record, Record::End(_)) => return Some(Next::Nothing),
            (Next::Head, Record::Head(_))
            | (Next::Users, Record::Role(_) | Record::User(_) | Record::Sink(_)) => {
                return Some(Next::Users);
            }
            (Next::Users, _) => return Next::Record.after(record),
            (Next::Record, Record::Session(_) | Record::Share(_) | Record::Ban(_)) => 0,
            (Next::Record, Record::Retained(message)) => message.parts_bytes,
            (Next::Record, Record::Queued(queued)) => {
                let message = queued.message.as_ref();
                message.map_or(0, |message| message.parts_bytes)
            }
            (Next::Parts(left), Record::Part(part)) => left.checked_sub(part.len() as u64)?,
            _ => return None,
        };
        Some(match parts_bytes {
            0 => Next::Record,
            left => Next::Parts(left),
        })
    }
}
