//! Opens the journal: replays all segments in order, cuts off a torn tail, and finds the position for the writer. Corruption
//! causes an error that names the location; a record is never skipped. Writing always continues in a new segment, so data that a
//! crash left at the end of an old segment is never mistaken for new records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::bounds::Bounds;
use super::disk::{Disk, DiskFile};
use super::format::{
    self, BadHeader, Kind, RECORD_HEADER, RecordHeader, SEGMENT_HEADER, SegmentHeader, VERSION,
};
use super::index::{Index, Place};
use super::lookup::OnDisk;
use super::position::{HardState, Position};
use super::queue::{Segment, Shared};
use super::spare::{FRESH, RECYCLED, SegmentAllocator, Spares, segment_name, segment_number};
use super::writer::Writer;
use super::{GroupId, JournalConfig, JournalError, LogPosition};

/// An open journal whose writer is not running yet.
pub(super) struct Opened {
    pub(super) shared: Arc<Shared>,
    pub(super) writer: Writer,
}

/// A segment as found on the disk.
struct Found {
    number: u64,
    header: SegmentHeader,
    file: Arc<dyn DiskFile>,
    len: u64,
    /// Where its records end, once it is replayed.
    end: u64,
    /// Sequence of its Start record; None when it holds nothing, or its first record is bad.
    start: Option<u64>,
}

/// The state built by replaying the records in order.
struct Replay {
    index: Index,
    hard_state: BTreeMap<GroupId, HardState>,
    /// Sequence of the record that comes next.
    expected: u64,
    /// All records up to this sequence were durable once.
    floor: u64,
}

/// Files beside the segments.
struct Leftovers {
    /// There is a file to recycle.
    recycled: bool,
    bounds: Bounds,
}

pub(super) fn open(disk: Arc<dyn Disk>, config: JournalConfig) -> Result<Opened, JournalError> {
    let tidied = tidy(&*disk, config.segment_bytes);
    let Leftovers {
        recycled,
        mut bounds,
    } = tidied.map_err(|error| JournalError::open("tidy", &error))?;
    let mut found = find(&*disk)?;
    let blanks = split_blanks(&mut found)?;
    let first = found.first().map_or(1, |segment| segment.number);
    if let Some(needed) = bounds.first_segment().filter(|needed| *needed < first) {
        return Err(damaged(needed, 0, "the segment is missing"));
    }
    let mut replay = Replay {
        index: Index::new(config.cache_bytes),
        hard_state: BTreeMap::new(),
        expected: found.first().and_then(|segment| segment.start).unwrap_or(1),
        floor: bounds.floor().max(config.synced_min),
    };
    for next in 1..found.len() {
        found[next - 1].end = replay.sealed(&found[next - 1], found[next].start.unwrap_or(0))?;
    }
    let (end, mut torn) = match found.last() {
        Some(last) => replay.last(last)?,
        None => (0, 0),
    };
    for blank in &blanks {
        torn += replay.blank(blank)?;
    }
    replay.check()?;
    if let Some(last) = found.last_mut() {
        last.cut(end)
            .map_err(|error| JournalError::open("truncate the tail", &error))?;
    }
    if torn > 0 {
        tracing::warn!(
            bytes = torn,
            "truncated the journal's torn tail (an incomplete write)"
        );
    }
    bounds
        .raise(&*disk, replay.expected - 1, first)
        .map_err(|error| JournalError::open("raise the floor", &error))?;
    let mut allocator = SegmentAllocator::new(disk, &config, recycled, bounds);
    for blank in blanks.into_iter().rev() {
        allocator.discard(Arc::new(blank.into_segment()));
    }
    let active = Arc::new(allocator.make_first(found.last().map_or(1, |last| last.number + 1))?);
    let mut segments: BTreeMap<_, _> = found
        .into_iter()
        .map(|segment| (segment.number, Arc::new(segment.into_segment())))
        .collect();
    segments.insert(active.number, Arc::clone(&active));
    let files = Arc::clone(&allocator.files);
    let shared = Arc::new(Shared::new(replay.index, segments, files, config));
    shared.counters.torn_bytes.store(torn, Ordering::Relaxed);
    shared
        .counters
        .synced
        .store(replay.expected - 1, Ordering::Release);
    let position = Position {
        active,
        sequence: replay.expected,
        hard_state: replay.hard_state,
    };
    let writer = Writer::new(Arc::clone(&shared), Spares::new(allocator), position);
    Ok(Opened { shared, writer })
}

/// Removes unfinished temporary files, and looks for the recyclable file and the bounds.
fn tidy(disk: &dyn Disk, segment_bytes: u64) -> std::io::Result<Leftovers> {
    let mut leftovers = Leftovers {
        recycled: false,
        bounds: Bounds::default(),
    };
    for name in disk.list()? {
        if name == RECYCLED && disk.open(RECYCLED)?.len()? == segment_bytes {
            leftovers.recycled = true;
        } else if name == FRESH || name == RECYCLED {
            disk.remove(&name)?;
        } else {
            leftovers.bounds.handle_name(&name);
        }
    }
    disk.sync_dir()?;
    Ok(leftovers)
}

/// All segments in order, with their headers and Start records.
fn find(disk: &dyn Disk) -> Result<Vec<Found>, JournalError> {
    let names = disk
        .list()
        .map_err(|error| JournalError::open("list", &error))?;
    let mut numbers: Vec<u64> = names
        .iter()
        .filter_map(|name| segment_number(name))
        .collect();
    numbers.sort_unstable();
    if let Some(pair) = numbers.windows(2).find(|pair| pair[1] != pair[0] + 1) {
        return Err(damaged(pair[0] + 1, 0, "the segment is missing"));
    }
    numbers
        .into_iter()
        .map(|number| find_one(disk, number))
        .collect()
}

fn find_one(disk: &dyn Disk, number: u64) -> Result<Found, JournalError> {
    let failed = |error| JournalError::open(&segment_name(number), &error);
    let file = disk.open(&segment_name(number)).map_err(failed)?;
    let len = file.len().map_err(failed)?;
    let mut head = vec![0; (SEGMENT_HEADER + RECORD_HEADER).min(len as usize)];
    file.read_exact_at(&mut head, 0).map_err(failed)?;
    let header = SegmentHeader::decode(&head).map_err(|bad| match bad {
        BadHeader::Unreadable => damaged(number, 0, "invalid segment header"),
        BadHeader::Version(found) => JournalError::Version {
            segment: number,
            found,
            known: VERSION,
        },
    })?;
    if header.segment != number {
        return Err(damaged(number, 0, "wrong segment number in header"));
    }
    let first = format::decode_header(&head[SEGMENT_HEADER..], header.seed());
    Ok(Found {
        number,
        header,
        file,
        len,
        end: SEGMENT_HEADER as u64,
        start: first
            .filter(|first| first.kind == Kind::Start)
            .map(|first| first.sequence),
    })
}

/// Splits off the unused segments at the end, and checks that all other segments have a Start record.
fn split_blanks(found: &mut Vec<Found>) -> Result<Vec<Found>, JournalError> {
    let used = found
        .iter()
        .rposition(|segment| segment.start.is_some())
        .map_or(0, |at| at + 1);
    let blanks = found.split_off(used);
    let first = blanks.first().map(|segment| segment.number);
    let bad = found
        .iter()
        .find(|segment| segment.start.is_none())
        .map(|segment| segment.number);
    // Older segments are dropped only after a later segment has its Start record.
    let lost = first.filter(|number| found.is_empty() && *number != 1);
    match bad.or(lost) {
        Some(number) => Err(damaged(
            number,
            SEGMENT_HEADER as u64,
            "the segment's first record is invalid",
        )),
        None => Ok(blanks),
    }
}

impl Found {
    fn read(&self) -> Result<Vec<u8>, JournalError> {
        let mut bytes = vec![0; self.len as usize];
        let read = self.file.read_exact_at(&mut bytes, 0);
        read.map_err(|error| JournalError::open(&segment_name(self.number), &error))?;
        Ok(bytes)
    }

    /// Truncates the segment at `end` and syncs it, because the replayed data may exist only in the page cache.
    fn cut(&mut self, end: u64) -> std::io::Result<()> {
        self.file.set_len(end)?;
        self.file.sync_data()?;
        (self.len, self.end) = (end, end);
        Ok(())
    }

    fn into_segment(self) -> Segment {
        Segment {
            number: self.number,
            seed: self.header.seed(),
            len: self.len,
            end: self.end.into(),
            is_suspect: false.into(),
            file: self.file,
        }
    }

    /// Builds the error for the record expected at `offset`, with group and index if the header is readable.
    fn corrupt(&self, bytes: &[u8], offset: usize, reason: &'static str) -> JournalError {
        let header = format::decode_header(bytes.get(offset..).unwrap_or(&[]), self.header.seed());
        JournalError::Corrupt {
            segment: self.number,
            offset: offset as u64,
            group: header.map(|header| header.group),
            index: header
                .filter(|header| header.kind == Kind::Entry)
                .map(|header| header.index),
            reason,
        }
    }
}

impl Replay {
    /// Replays a segment other than the last. It must hold all records before `next`, the first sequence of the next segment.
    /// Returns the end offset.
    fn sealed(&mut self, segment: &Found, next: u64) -> Result<u64, JournalError> {
        let bytes = segment.read()?;
        let end = self.records(segment, &bytes, next)?;
        if self.expected != next {
            return Err(segment.corrupt(&bytes, end, "invalid record"));
        }
        Ok(end as u64)
    }

    /// Replays the last segment with records, up to a torn tail or unwritten space. Returns the end offset and the torn bytes.
    fn last(&mut self, segment: &Found) -> Result<(u64, u64), JournalError> {
        let bytes = segment.read()?;
        let end = self.records(segment, &bytes, u64::MAX)?;
        if self.expected <= self.floor || self.outlived(&bytes, end, segment.header.seed()) {
            return Err(segment.corrupt(
                &bytes,
                end,
                "invalid record in data that was already synced",
            ));
        }
        Ok((end as u64, torn_bytes(&bytes, end, &segment.header)))
    }

    /// Checks that a segment without a Start record never held durable records. Returns the number of torn bytes.
    fn blank(&self, segment: &Found) -> Result<u64, JournalError> {
        let bytes = segment.read()?;
        if self.outlived(&bytes, SEGMENT_HEADER, segment.header.seed()) {
            return Err(segment.corrupt(
                &bytes,
                SEGMENT_HEADER,
                "invalid record in data that was already synced",
            ));
        }
        Ok(torn_bytes(&bytes, SEGMENT_HEADER, &segment.header))
    }

    /// Tells whether a record at or after offset `from` proves that the expected record was durable.
    fn outlived(&self, bytes: &[u8], from: usize, seed: u32) -> bool {
        records_after(bytes, from, seed).any(|(_, header)| header.synced >= self.expected)
    }

    /// Replays a segment up to the sequence `until` or the first invalid record. Returns the offset where the replay stopped.
    fn records(
        &mut self,
        segment: &Found,
        bytes: &[u8],
        until: u64,
    ) -> Result<usize, JournalError> {
        let mut offset = SEGMENT_HEADER;
        while self.expected < until {
            let rest = &bytes[offset..];
            let header = format::decode_header(rest, segment.header.seed());
            let good = header
                .filter(|header| header.sequence == self.expected && header.kind != Kind::Seal);
            let Some((header, data)) = good.and_then(|header| Some((header, header.data(rest)?)))
            else {
                break;
            };
            if rest.len() < header.size() {
                break;
            }
            if !self.record(&header, data, segment.number, offset) {
                return Err(segment.corrupt(
                    bytes,
                    offset,
                    "the entry does not follow the one before it",
                ));
            }
            self.expected += 1;
            offset += header.size();
        }
        Ok(offset)
    }

    fn record(&mut self, header: &RecordHeader, data: &[u8], segment: u64, offset: usize) -> bool {
        let group = header.group;
        match header.kind {
            Kind::Start => return offset == SEGMENT_HEADER,
            Kind::Entry => {
                let entry = OnDisk {
                    index: header.index,
                    term: header.term,
                    len: header.len,
                    segment,
                    offset: offset as u32,
                };
                return self.index.replay_entry(group, entry);
            }
            Kind::Vote => {
                let vote = bytes::Bytes::copy_from_slice(data);
                self.index.save_vote(group, vote.clone());
                self.hard_state.entry(group).or_default().vote = Some((vote, segment));
            }
            Kind::Truncate if header.term == format::RESET => {
                self.index.replay_reset(group);
                self.hard_state.entry(group).or_default().purged = None;
            }
            Kind::Truncate => self.index.replay_truncate(group, header.index),
            Kind::Purge => {
                let boundary = LogPosition {
                    index: header.index,
                    term: header.term,
                };
                self.index.replay_purge(group, boundary);
                let hard_state = self.hard_state.entry(group).or_default();
                if hard_state
                    .purged
                    .is_none_or(|(known, _)| known.index <= boundary.index)
                {
                    hard_state.purged = Some((boundary, segment));
                }
            }
            Kind::Seal => return false,
        }
        true
    }

    /// Checks that all records up to the floor, and all entries after a purge boundary, were found.
    fn check(&self) -> Result<(), JournalError> {
        if self.expected <= self.floor {
            return Err(damaged(1, 0, "all segments are missing"));
        }
        let Some((group, index, Place::Written { segment, offset })) = self.index.hole() else {
            return Ok(());
        };
        Err(JournalError::Corrupt {
            segment,
            offset: u64::from(offset),
            group: Some(group),
            index: Some(index),
            reason: "entries before this one are missing",
        })
    }
}

/// Scans every aligned offset from `from` on for record headers written in the current use of the file.
fn records_after(
    bytes: &[u8],
    from: usize,
    seed: u32,
) -> impl Iterator<Item = (usize, RecordHeader)> {
    // No header consists of zeroes only.
    let offsets = (from..without_zeroes(bytes).len()).step_by(8);
    offsets.filter_map(move |at| Some((at, format::decode_header(&bytes[at..], seed)?)))
}

/// Cuts off the zeroes at the end. They are most of a young segment, so whole blocks are compared first.
fn without_zeroes(mut bytes: &[u8]) -> &[u8] {
    while let Some(rest) = bytes.strip_suffix(&[0; 4096]) {
        bytes = rest;
    }
    let last = bytes.iter().rposition(|byte| *byte != 0);
    &bytes[..last.map_or(0, |last| last + 1)]
}

/// Returns how many bytes torn records extend past the last valid record. In a recycled file, only their headers can be
/// distinguished from old data.
fn torn_bytes(bytes: &[u8], end: usize, header: &SegmentHeader) -> u64 {
    let mut from = end;
    let mut torn = end;
    for (at, record) in records_after(bytes, end, header.seed()) {
        if record.kind == Kind::Seal && at == end {
            from = end + record.size();
            torn = from;
        } else {
            torn = torn.max((at + record.size()).min(bytes.len()));
        }
    }
    if header.zeroed {
        torn = torn.max(without_zeroes(bytes).len());
    }
    (torn - from) as u64
}

pub(super) fn damaged(segment: u64, offset: u64, reason: &'static str) -> JournalError {
    JournalError::Corrupt {
        segment,
        offset,
        group: None,
        index: None,
        reason,
    }
}
