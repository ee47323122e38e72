//! The part of a long queue that lies behind its *head*. Only copies in the head are ever sent.
//!
//! ```text
//!   run 0 (head) | chunk 0 | run 1 | chunk 1 | run 2 | ... | last chunk | last run (tail)
//! ```
//! A *run* is a list of copies in memory. Most runs between chunks are empty: they hold what is not worth a chunk.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use flotte_cluster_chunks::ChunkId;
use flotte_proto::{ChunkCopy, ChunkRecord, Fate};

use super::broadcasts::BroadcastChunks;
use super::offered::Position;
use super::parked::{ParkedChunk, Readers};
use super::{Chunk, Queue, QueueEntry, Size, bytes_of};
use crate::cow_deque::CowDeque;
use crate::group::sessions::Stored;
use crate::group::sessions::counts::Counts;

#[derive(Debug, Clone, Default)]
pub(super) struct Cold {
    /// Never empty between two changes of the queue.
    pub segments: VecDeque<Segment>,
    pub in_chunks: Size,
    pub broadcasts: BroadcastChunks,
    pub in_runs: Size,
    /// The part of `in_runs` that payload files cannot take.
    pub resident_bytes: u64,
    /// The part of `in_chunks` that may have expired. It counts against no limit of the queue, so that it pushes out no valid
    /// message.
    pub uncounted: Size,
    /// No segment is due before this state time. It only saves a search, so it may differ between replicas.
    pub due_from_ms: u64,
    /// The size to which "drop-old" shrinks the queue at the end of the current entry.
    pub limit: Option<Size>,
    /// The outcomes that the current entry has reported for copies behind the head. They are recorded once those copies are
    /// loaded.
    pub outcomes: Vec<(Range<u64>, Fate)>,
    /// The current entry extends the head to this sequence number, whatever the memory is.
    pub wanted_end: u64,
}

/// A chunk and the run behind it.
#[derive(Debug, Clone)]
pub(in crate::group::sessions) struct Segment {
    pub chunk: Arc<Chunk>,
    pub run: CowDeque<QueueEntry>,
    /// The number of bands whose first copy had expired at the last scan.
    pub(super) begun_bands: usize,
    /// See [`Chunk::due_ms`].
    pub(super) due_ms: u64,
}

impl Segment {
    pub fn new(chunk: Arc<Chunk>) -> Self {
        Self {
            due_ms: chunk.due_ms(),
            chunk,
            run: CowDeque::default(),
            begun_bands: 0,
        }
    }

    pub fn record(&self) -> ChunkRecord {
        ChunkRecord {
            id: ChunkId::encode(&[self.chunk.file.id()]),
            summary: Some(self.chunk.summary.clone()),
            begun_bands: self.begun_bands as u32,
            place: self.chunk.packed.as_ref().map(|one| one.place),
            ..ChunkRecord::default()
        }
    }

    pub(super) fn uncounted(&self) -> Size {
        self.chunk.bands_size(self.begun_bands)
    }
}

impl Queue {
    pub fn has_chunks(&self) -> bool {
        self.cold.is_some()
    }

    /// Like [`Queue::has_chunks`], but parked chunks count too.
    pub fn is_paged(&self) -> bool {
        self.has_chunks() || self.parked.is_some()
    }

    /// Tells whether an eviction has made this chunk. Such a chunk is loaded into the head only for a reader.
    pub fn is_packed(&self, number: usize) -> bool {
        self.segment(number)
            .is_some_and(|one| one.chunk.packed.is_some())
    }

    pub fn segments(&self) -> impl DoubleEndedIterator<Item = &Segment> {
        self.cold.iter().flat_map(|cold| &cold.segments)
    }

    /// All chunks, also the parked ones.
    pub fn chunks(&self) -> impl Iterator<Item = &Arc<Chunk>> {
        self.parked()
            .iter()
            .map(|one| &one.chunk)
            .chain(self.segments().map(|one| &one.chunk))
    }

    /// Appends a chunk from a snapshot.
    pub fn restore_chunk(&mut self, chunk: Chunk, record: &ChunkRecord, counts: &mut Counts) {
        if record.mark == 0 {
            return self.insert_chunk(
                self.tail_number(),
                chunk,
                record.begun_bands as usize,
                counts,
            );
        }
        let parked = ParkedChunk {
            chunk: Arc::new(chunk),
            mark: record.mark,
            readers: Arc::new(Readers::of(record)),
        };
        self.insert_parked(self.parked().len(), parked, counts);
    }

    /// The last copy, unless it is in a chunk.
    pub fn last(&self) -> Option<&QueueEntry> {
        self.run(self.tail_number()).back()
    }

    /// All copies in memory.
    pub fn resident(&self) -> impl Iterator<Item = &QueueEntry> {
        self.copies
            .iter()
            .chain(self.segments().flat_map(|segment| segment.run.iter()))
    }

    /// Tells whether a copy at or after `from` may be a retained message of `topic` that arrived live. Copies that the client has
    /// received count as possible matches, because their topic is no longer known. So does a chunk with any retained message.
    pub fn may_update(&self, topic: &[u8], from: u64) -> bool {
        let updates =
            |message: &Arc<Stored>| message.retain_index() != 0 && message.topic() == topic;
        let in_run = |run: &CowDeque<QueueEntry>, first: u64| {
            let mut copies =
                run.iter_from(usize::try_from(from.saturating_sub(first)).unwrap_or(usize::MAX));
            copies.any(|copy| copy.message.as_ref().is_none_or(updates))
        };
        let mut end = self.end();
        for Segment { chunk, run, .. } in self.segments().rev() {
            if end <= from {
                return false;
            }
            end -= run.len() as u64;
            if in_run(run, end) || from < end && chunk.summary.has_retained {
                return true;
            }
            end -= chunk.summary.copies;
        }
        from < self.first || in_run(&self.copies, self.first)
    }

    pub(super) fn cold_size(&self) -> Size {
        self.cold
            .as_ref()
            .map_or(Size::default(), |cold| cold.in_chunks + cold.in_runs)
    }

    pub(super) fn segment(&self, number: usize) -> Option<&Segment> {
        self.cold.as_ref()?.segments.get(number)
    }

    pub(super) fn tail_number(&self) -> usize {
        self.cold.as_ref().map_or(0, |cold| cold.segments.len())
    }

    pub(super) fn run(&self, number: usize) -> &CowDeque<QueueEntry> {
        number
            .checked_sub(1)
            .and_then(|before| self.segment(before))
            .map_or(&self.copies, |segment| &segment.run)
    }

    pub(super) fn run_mut(&mut self, number: usize) -> &mut CowDeque<QueueEntry> {
        match &mut self.cold {
            Some(cold) if number > 0 => &mut cold.segments[number - 1].run,
            _ => &mut self.copies,
        }
    }

    /// Puts a copy at the end of a run. The sums of the whole queue must include it already.
    pub(super) fn place(&mut self, number: usize, copy: QueueEntry) {
        if let Some(cold) = self.cold.as_mut().filter(|_| number > 0) {
            cold.in_runs = cold.in_runs + Size::one(bytes_of(&copy));
            cold.resident_bytes += resident_bytes_of(&copy);
        }
        self.run_mut(number).push_back(copy);
    }

    /// Notes that a copy has left a run. The sums of the whole queue still include it.
    pub(super) fn displace(&mut self, number: usize, copy: &QueueEntry) {
        if let Some(cold) = self.cold.as_mut().filter(|_| number > 0) {
            cold.in_runs = cold.in_runs - Size::one(bytes_of(copy));
            cold.resident_bytes -= resident_bytes_of(copy);
        }
    }

    /// Replaces the copies of a run from the place `from` on by their chunk. The rest of the run follows the chunk.
    pub(super) fn replace_by_chunk(
        &mut self,
        number: usize,
        from: usize,
        mut chunk: Chunk,
        counts: &mut Counts,
    ) {
        let (run, place) = (number, from);
        if (Position { run, place }) < self.first_free(self.fixed_end()) {
            chunk.summary.bands = Vec::new();
        }
        let mut rest = self.run_mut(number).split(from);
        self.run_mut(number).shrink(0, 0);
        for copy in rest.drain(0..chunk.summary.copies as usize) {
            self.displace(number, &copy);
            self.forget(&copy, counts);
        }
        rest.shrink(0, 0);
        self.insert_chunk(number, chunk, 0, counts);
        if let Some(cold) = self
            .cold
            .as_mut()
            .filter(|_| number == 0 && !rest.is_empty())
        {
            // Compute the sums from the head, which is short. Adding up the rest could take millions of steps.
            cold.in_runs.copies += rest.len() as u64;
            cold.in_runs.bytes =
                self.bytes - cold.in_chunks.bytes - self.copies.iter().map(bytes_of).sum::<u64>();
            cold.resident_bytes =
                self.resident_bytes - self.copies.iter().map(resident_bytes_of).sum::<u64>();
        }
        *self.run_mut(number + 1) = rest;
    }

    /// Splits the first chunk: its last `copies` become a second chunk. Load the earlier copies next, because until then the last
    /// ones count twice.
    pub(super) fn keep_rest_of_first(&mut self, copies: &[ChunkCopy], counts: &mut Counts) {
        let Some(first) = self.segment(0) else { return };
        let rest = first.chunk.rest(copies);
        let begun = first.chunk.summary.bands[..first.begun_bands].last();
        let (bands, begun_ms) = (&rest.summary.bands, begun.map_or(0, |band| band.last_ms));
        let begun_bands = bands.partition_point(|band| band.first_ms <= begun_ms);
        self.note_expiry(bands.get(begun_bands).map_or(0, |band| band.first_ms));
        let run = std::mem::take(self.run_mut(1));
        self.insert_chunk(1, rest, begun_bands, counts);
        *self.run_mut(2) = run;
    }

    fn insert_chunk(
        &mut self,
        number: usize,
        chunk: Chunk,
        begun_bands: usize,
        counts: &mut Counts,
    ) {
        counts.stored.chunks.hold(&chunk);
        counts.stored.chunks.queues += u64::from(self.cold.is_none());
        self.undone += chunk.summary.copies as u32;
        self.bytes += chunk.summary.bytes;
        let segment = Segment {
            begun_bands,
            ..Segment::new(Arc::new(chunk))
        };
        let cold = self.cold.get_or_insert_default();
        cold.in_chunks = cold.in_chunks + segment.chunk.size();
        cold.broadcasts.add(&segment.chunk);
        cold.uncounted = cold.uncounted + segment.uncounted();
        cold.due_from_ms = cold.due_from_ms.min(segment.due_ms);
        cold.segments.insert(number, segment);
    }

    /// Removes a chunk, and joins the runs on its sides. Returns the number of its copies.
    pub(super) fn remove_chunk(&mut self, number: usize, counts: &mut Counts) -> u64 {
        let cold = self.cold.as_mut().expect("the queue has that chunk");
        let mut segment = cold
            .segments
            .remove(number)
            .expect("the queue has that chunk");
        let size = segment.chunk.size();
        (cold.in_chunks, cold.uncounted) =
            (cold.in_chunks - size, cold.uncounted - segment.uncounted());
        (self.undone, self.bytes) = (self.undone - size.copies as u32, self.bytes - size.bytes);
        cold.broadcasts.subtract(&segment.chunk);
        counts.stored.chunks.release(&segment.chunk);
        if cold.segments.is_empty() {
            self.cold = None;
            counts.stored.chunks.queues -= 1;
        }
        while let Some(copy) = segment.run.pop_front() {
            self.displace(number + 1, &copy);
            self.place(number, copy);
        }
        size.copies
    }

    /// All unsettled copies, also those in chunks. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn all_copies(&self) -> Vec<super::QueuedCopy> {
        let mut whole = Self {
            cold: None,
            ..self.clone()
        };
        for Segment { chunk, run, .. } in self.segments() {
            let copies = chunk
                .read()
                .expect("the chunk is whole")
                .chain(run.iter().cloned());
            copies.for_each(|copy| whole.copies.push_back(copy));
        }
        let limits = flotte_proto::QueueLimits {
            window: u32::MAX,
            ..Default::default()
        };
        whole.page(0, &limits, super::PageSize::new(usize::MAX, u64::MAX))
    }

    /// Panics unless the sums are right. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_cold(&self) {
        let Some(cold) = &self.cold else { return };
        let sum = |size: fn(&Segment) -> Size| {
            self.segments()
                .fold(Size::default(), |sum, one| sum + size(one))
        };
        assert_eq!(cold.in_chunks, sum(|one| one.chunk.size()));
        let mut broadcasts = BroadcastChunks::default();
        self.segments().for_each(|one| broadcasts.add(&one.chunk));
        assert_eq!(cold.broadcasts, broadcasts);
        assert_eq!(cold.uncounted, sum(Segment::uncounted));
        assert_eq!(
            cold.in_runs,
            sum(|one| Size {
                copies: one.run.len() as u64,
                bytes: one.run.iter().map(bytes_of).sum()
            })
        );
        assert_eq!(
            cold.resident_bytes,
            self.resident()
                .skip(self.copies.len())
                .map(resident_bytes_of)
                .sum::<u64>()
        );
        assert!(!cold.segments.is_empty() && cold.limit.is_none() && cold.outcomes.is_empty());
        let mut fixed = self.segments().take(self.first_free(0).run);
        assert!(fixed.all(|one| one.chunk.summary.bands.is_empty()));
        assert!(self.segments().all(|one| one.due_ms >= cold.due_from_ms));
    }
}

fn resident_bytes_of(copy: &QueueEntry) -> u64 {
    copy.message
        .as_ref()
        .map_or(0, |message| message.resident_bytes())
}
