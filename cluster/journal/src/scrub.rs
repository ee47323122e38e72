//! Checks the segments of an open journal, as the next start would. A damaged segment is not mended. The writer leaves it, the
//! groups purge its entries, and then it is dropped like any old segment.

use std::io::{self, BufReader, Read};
use std::sync::atomic::Ordering;

use flotte_cluster_process::scrub::{READ_BYTES, is_transient, paced};

use super::disk::{Disk, DiskFile};
use super::format::{self, RECORD_HEADER, SEGMENT_HEADER, SegmentHeader};
use super::queue::Shared;
use super::recover::damaged;
use super::spare::segment_name;
use super::{GroupId, Journal, JournalError};

impl Journal {
    /// Reads all segments at a limited rate, and returns their bytes. An error names new damage. Blocks.
    pub fn scrub(&self) -> Result<u64, JournalError> {
        scrub(&*self.inner.disk, &self.inner.shared)
    }

    /// Returns the groups that must purge before the damaged segments can go, each with the last index to purge. Call it again until
    /// it returns `None`: then no damage is left.
    pub fn poll_repair(&self) -> Option<Vec<(GroupId, u64)>> {
        let shared = &self.inner.shared;
        let damaged = shared.unrepaired()?;
        // An empty append gives the writer a turn.
        self.append(GroupId::META, Vec::new(), Box::new(|_| ()));
        // On a full disk, the writer may have to stay. To purge the active segment would then never end.
        let purges = shared.lookup(|index, all| {
            let active = all.keys().next_back().copied().unwrap_or(0);
            index.pinning(active.min(damaged + 1))
        });
        Some(purges.unwrap_or_default())
    }
}

impl Shared {
    /// The newest damaged segment, until its file is gone.
    pub(super) fn unrepaired(&self) -> Option<u64> {
        let damaged = self.damaged.load(Ordering::Relaxed);
        (damaged > self.files.discarded.load(Ordering::Acquire)).then_some(damaged)
    }
}

/// Begins with the newest segment, because a repair also drops all older ones.
pub(super) fn scrub(disk: &dyn Disk, shared: &Shared) -> Result<u64, JournalError> {
    let ends = shared.lookup(|_, all| {
        Vec::from_iter(
            all.values()
                .map(|one| (one.number, one.end.load(Ordering::Acquire))),
        )
    });
    // A dead journal reports its error elsewhere.
    let mut ends = ends.unwrap_or_default();
    // A start also reads the header of the spare segment.
    let spare = ends
        .last()
        .map(|(active, _)| (active + 1, SEGMENT_HEADER as u64));
    ends.extend(spare.filter(|(number, _)| *number <= shared.files.made.load(Ordering::Acquire)));
    ends.retain(|(number, _)| *number > shared.damaged.load(Ordering::Relaxed));
    for &(number, end) in ends.iter().rev() {
        let error = match first_damage(disk, number, end) {
            Ok(None) => continue,
            Ok(Some(offset)) => damaged(number, offset, "checksum mismatch"),
            Err(error) if is_transient(&error) => continue,
            Err(error) => JournalError::Read {
                segment: number,
                cause: error.to_string(),
            },
        };
        // The file of a segment that was dropped meanwhile is gone, or has another use.
        if shared.oldest_segment() <= Some(number) {
            shared.damaged.fetch_max(number, Ordering::Relaxed);
            return Err(error);
        }
    }
    Ok(ends.iter().map(|(_, end)| end).sum())
}

/// Returns the offset of the first damage before `end`. It opens the file again, because that may have been replaced or deleted.
fn first_damage(disk: &dyn Disk, number: u64, end: u64) -> io::Result<Option<u64>> {
    let file = disk.open(&segment_name(number))?;
    file.bypass_cache(end);
    let mut reader = BufReader::with_capacity(
        READ_BYTES,
        PacedReader {
            file: &*file,
            at: 0,
        }
        .take(end),
    );
    let mut bytes = vec![0; SEGMENT_HEADER];
    reader.read_exact(&mut bytes)?;
    let seed = match SegmentHeader::decode(&bytes) {
        Ok(header) if header.segment == number => header.seed(),
        _ => return Ok(Some(0)),
    };
    let (mut offset, mut expected) = (SEGMENT_HEADER as u64, None);
    while offset < end {
        reader.read_exact(&mut bytes[..RECORD_HEADER])?;
        let header = format::decode_header(&bytes, seed);
        let Some(header) = header.filter(|header| offset + header.size() as u64 <= end) else {
            return Ok(Some(offset));
        };
        bytes.resize(header.size(), 0);
        reader.read_exact(&mut bytes[RECORD_HEADER..])?;
        if header.data(&bytes).is_none() || expected.is_some_and(|next| next != header.sequence) {
            return Ok(Some(offset));
        }
        expected = Some(header.sequence + 1);
        offset += header.size() as u64;
    }
    Ok(None)
}

struct PacedReader<'a> {
    file: &'a dyn DiskFile,
    at: u64,
}

impl Read for PacedReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        paced(buffer.len(), || self.file.read_exact_at(buffer, self.at))?;
        self.at += buffer.len() as u64;
        Ok(buffer.len())
    }
}
