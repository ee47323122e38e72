//! Chunks inside the head of a shared queue. They hold messages that some members have refused, and that the others cannot take now.
//!
//! A *parked* copy has no sequence number. The *mark* of its chunk keeps the order: the chunk stands behind the copies with a lower
//! number, and before all others. A mark is never less than the number of copies up to it, so the numbers suffice when a chunk returns.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_chunks::ChunkFile;
use flotte_proto::{ChunkCopy, ChunkRecord, Fate};

use super::chunk::entry_of;
use super::{Chunk, Queue, Segment, Size};
use crate::group::sessions::PayloadFiles;
use crate::group::sessions::counts::Counts;

type Client = Arc<[u8]>;

#[derive(Debug, Clone, Default)]
pub(super) struct Parked {
    /// In the order of the queue. Never empty.
    chunks: VecDeque<ParkedChunk>,
    size: Size,
    /// How many chunks each member has refused, from the first one on.
    refused: BTreeMap<Client, usize>,
    /// How many chunks are due at each state time: see [`Chunk::due_ms`].
    due: BTreeMap<u64, usize>,
}

#[derive(Debug, Clone)]
pub struct ParkedChunk {
    pub chunk: Arc<Chunk>,
    pub mark: u64,
    /// The members that have refused all its messages, sorted.
    pub refusers: Arc<[Client]>,
}

impl ParkedChunk {
    pub fn record(&self) -> ChunkRecord {
        ChunkRecord {
            mark: self.mark,
            refusers: self
                .refusers
                .iter()
                .map(|client| Bytes::copy_from_slice(client))
                .collect(),
            ..Segment::new(Arc::clone(&self.chunk)).record()
        }
    }

    pub fn is_refused_by(&self, client: &Client) -> bool {
        self.refusers.binary_search(client).is_ok()
    }
}

impl Queue {
    pub fn parked(&self) -> &VecDeque<ParkedChunk> {
        static NONE: VecDeque<ParkedChunk> = VecDeque::new();
        self.parked.as_ref().map_or(&NONE, |parked| &parked.chunks)
    }

    #[inline]
    pub fn parked_size(&self) -> Size {
        self.parked
            .as_ref()
            .map_or(Size::default(), |parked| parked.size)
    }

    /// The place of the first parked chunk that a member has not refused.
    #[inline]
    pub fn parked_for(&self, client: &[u8]) -> Option<usize> {
        let parked = self.parked.as_ref()?;
        Some(parked.refused.get(client).copied().unwrap_or(0))
            .filter(|place| *place < parked.chunks.len())
    }

    /// From this sequence number on, a member would pass parked messages that it may take.
    #[inline]
    pub fn end_for(&self, client: &[u8]) -> u64 {
        self.parked_for(client)
            .map_or(u64::MAX, |place| self.parked()[place].mark)
    }

    /// The place of a parked chunk with many expired messages.
    pub fn parked_due(&self, now_ms: u64) -> Option<usize> {
        let parked = self.parked.as_ref()?;
        parked.due.range(..=now_ms).next()?;
        parked
            .chunks
            .iter()
            .position(|one| one.chunk.due_ms() <= now_ms)
    }

    /// The number of parked chunks before this copy.
    pub fn parked_before(&self, sequence: u64) -> usize {
        self.parked().partition_point(|one| one.mark <= sequence)
    }

    /// Moves copies into a chunk. No other copy and no mark may lie between them. Fails if a payload cannot be read from its file.
    pub fn park(
        &mut self,
        sequences: &[u64],
        refusers: Vec<Client>,
        counts: &mut Counts,
        create: impl FnOnce(Bytes) -> ChunkFile,
    ) -> io::Result<()> {
        let Some(last) = sequences.last() else {
            return Ok(());
        };
        let (data, summary) =
            Chunk::encode(sequences.iter().filter_map(|sequence| self.copy(*sequence)))?;
        for sequence in sequences {
            // This fate counts nothing.
            self.settle(*sequence, 1, Fate::Refused, counts);
        }
        let chunk = ParkedChunk {
            chunk: Arc::new(Chunk {
                file: create(data),
                summary,
            }),
            mark: last + 1,
            refusers: refusers.into(),
        };
        self.insert_parked(self.parked_before(*last), chunk, counts);
        Ok(())
    }

    pub(super) fn insert_parked(&mut self, place: usize, one: ParkedChunk, counts: &mut Counts) {
        let parked = self.parked.get_or_insert_default();
        counts.stored.chunks.add(&one.chunk);
        parked.size = parked.size + one.chunk.size();
        *parked.due.entry(one.chunk.due_ms()).or_default() += 1;
        for client in &*one.refusers {
            parked.refused.entry(Arc::clone(client)).or_default();
        }
        for (client, count) in parked
            .refused
            .iter_mut()
            .filter(|(_, count)| **count >= place)
        {
            *count = if one.is_refused_by(client) {
                *count + 1
            } else {
                place
            };
        }
        parked.chunks.insert(place, one);
    }

    /// Replaces a parked chunk by its `copies`, which end at `end`. Call [`Queue::close_gaps`] up to `end` first. The numbers of the
    /// earlier copies fall by the number of the new ones.
    pub fn unpark(
        &mut self,
        place: usize,
        end: u64,
        copies: Vec<ChunkCopy>,
        files: &mut PayloadFiles,
        counts: &mut Counts,
    ) {
        let added = copies.len() as u64;
        self.remove_parked(place, counts);
        for (at, one) in self.parked_mut().enumerate() {
            one.mark = if at < place {
                one.mark - added
            } else {
                one.mark.max(end)
            };
        }
        let earlier = self.place_of(end);
        let mut front = Vec::from_iter(self.copies.drain(0..earlier));
        for copy in copies {
            let copy = entry_of(copy, files);
            self.count(&copy, counts);
            front.push(copy);
        }
        front
            .into_iter()
            .rev()
            .for_each(|copy| self.copies.push_front(copy));
        self.first -= added;
        self.pop_settled();
    }

    /// Drops a parked chunk unread. Without a fate, its messages count as an overflow.
    pub fn drop_parked(&mut self, place: usize, fate: Option<Fate>, counts: &mut Counts) {
        for _ in 0..self.remove_parked(place, counts) {
            match fate {
                Some(fate) => counts.settle(fate),
                None => self.count_overflow(counts),
            }
        }
    }

    /// Returns the number of the chunk's copies.
    fn remove_parked(&mut self, place: usize, counts: &mut Counts) -> u64 {
        let parked = self.parked.as_mut().expect("the queue has that chunk");
        let chunk = parked
            .chunks
            .remove(place)
            .expect("the queue has that chunk")
            .chunk;
        counts.stored.chunks.subtract(&chunk);
        parked.size = parked.size - chunk.size();
        if let Some(count @ 2..) = parked.due.remove(&chunk.due_ms()) {
            parked.due.insert(chunk.due_ms(), count - 1);
        }
        for (client, count) in &mut parked.refused {
            *count -= usize::from(*count > place);
            *count += parked
                .chunks
                .range(*count..)
                .take_while(|one| one.is_refused_by(client))
                .count();
        }
        self.parked.take_if(|parked| parked.chunks.is_empty());
        chunk.summary.copies
    }

    /// Keeps a copy out of all chunks.
    pub fn pin(&mut self, sequence: u64) {
        if self.copy(sequence).is_some() {
            let place = self.place_of(sequence);
            self.copies[place].is_assigned = true;
        }
    }

    /// Forgets that a member has refused parked messages.
    pub fn forget_refuser(&mut self, client: &[u8]) {
        if let Some((client, _)) = self
            .parked
            .as_mut()
            .and_then(|parked| parked.refused.remove_entry(client))
        {
            for one in self.parked_mut().filter(|one| one.is_refused_by(&client)) {
                one.refusers = one
                    .refusers
                    .iter()
                    .filter(|other| **other != client)
                    .cloned()
                    .collect();
            }
        }
    }

    pub(super) fn parked_mut(&mut self) -> impl Iterator<Item = &mut ParkedChunk> {
        self.parked.iter_mut().flat_map(|parked| &mut parked.chunks)
    }

    /// Panics unless the sums and the marks are right. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_parked(&self) {
        let Some(parked) = &self.parked else { return };
        assert_eq!(
            parked.size,
            parked
                .chunks
                .iter()
                .fold(Size::default(), |sum, one| sum + one.chunk.size())
        );
        assert!(
            parked
                .chunks
                .iter()
                .map(|one| one.mark)
                .chain([self.sent_end])
                .is_sorted()
        );
        assert_eq!(parked.due.values().sum::<usize>(), parked.chunks.len());
        for (client, count) in &parked.refused {
            assert_eq!(
                *count,
                parked
                    .chunks
                    .iter()
                    .take_while(|one| one.is_refused_by(client))
                    .count()
            );
        }
    }
}
