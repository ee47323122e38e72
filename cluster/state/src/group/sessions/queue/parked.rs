//! Chunks inside the head of a shared queue. They hold messages that wait for particular members, which cannot take them now.
//!
//! A *parked* copy has no sequence number. Instead, its chunk has a *mark*, which gives its position: the chunk stands behind the
//! copies whose number is lower than the mark, and before all others. A mark is never less than the number of copies before it,
//! parked ones included. So enough sequence numbers are free when a chunk returns to the head.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_chunks::ChunkFile;
use flotte_proto::chunk_refuser::Extent;
use flotte_proto::{ChunkCopy, ChunkRecord, ChunkRefuser, Fate};

use super::chunk::entry_of;
use super::{Chunk, Queue, Segment, Size};
use crate::group::sessions::counts::Counts;
use crate::group::sessions::{PayloadFiles, Stored};

type Client = Arc<[u8]>;

#[derive(Debug, Clone, Default)]
pub(super) struct Parked {
    /// In the order of the queue. Never empty.
    chunks: VecDeque<ParkedChunk>,
    size: Size,
    /// How many chunks are due at each state time: see [`Chunk::due_ms`].
    due: BTreeMap<u64, usize>,
}

#[derive(Debug, Clone)]
pub struct ParkedChunk {
    pub chunk: Arc<Chunk>,
    pub mark: u64,
    pub readers: Arc<Readers>,
}

/// Who may get the messages of a parked chunk. [`ChunkRecord`] describes the fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Readers {
    /// The members that have refused messages of the chunk. The chunk's file names them by their index in this list.
    pub refusers: Vec<(Client, Extent)>,
    pub owners: Vec<Client>,
    pub lineups: Vec<u64>,
    pub admitting: Vec<u64>,
    pub excluding: Vec<u64>,
}

/// The content of a new [`ParkedChunk`].
#[derive(Debug)]
pub struct Parking {
    /// The sequence of each copy, and the places of its refusers. Never empty.
    pub copies: Vec<(u64, Vec<u32>)>,
    pub readers: Readers,
    pub slots: Vec<u64>,
}

impl Readers {
    pub(super) fn of(record: &ChunkRecord) -> Self {
        Self {
            refusers: record
                .refusers
                .iter()
                .map(|one| (one.client[..].into(), one.extent()))
                .collect(),
            owners: record.owners.iter().map(|one| one[..].into()).collect(),
            lineups: record.lineups.clone(),
            admitting: record.admitting.clone(),
            excluding: record.excluding.clone(),
        }
    }
}

impl ParkedChunk {
    pub fn record(&self) -> ChunkRecord {
        ChunkRecord {
            mark: self.mark,
            refusers: self
                .readers
                .refusers
                .iter()
                .map(|(client, extent)| ChunkRefuser {
                    client: Bytes::copy_from_slice(client),
                    extent: (*extent).into(),
                })
                .collect(),
            owners: self
                .readers
                .owners
                .iter()
                .map(|one| Bytes::copy_from_slice(one))
                .collect(),
            lineups: self.readers.lineups.clone(),
            admitting: self.readers.admitting.clone(),
            excluding: self.readers.excluding.clone(),
            ..Segment::new(Arc::clone(&self.chunk)).record()
        }
    }

    pub fn refused_by(&self, client: &[u8]) -> Extent {
        let found = self
            .readers
            .refusers
            .iter()
            .find(|(one, _)| **one == *client);
        found.map_or(Extent::None, |(_, extent)| *extent)
    }

    /// The members whose refusal of this copy still counts.
    pub fn refusers_of(&self, copy: &ChunkCopy) -> Vec<Client> {
        let listed = copy
            .refusers
            .iter()
            .filter_map(|place| self.readers.refusers.get(*place as usize));
        listed
            .filter(|(_, extent)| *extent != Extent::None)
            .map(|(client, _)| Arc::clone(client))
            .collect()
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

    /// The mark of the parked chunk at this place. `u64::MAX`, which lies behind all copies, if there is no such chunk.
    #[inline]
    pub fn mark(&self, place: usize) -> u64 {
        self.parked().get(place).map_or(u64::MAX, |one| one.mark)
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

    /// Moves copies into a chunk that stands where the last one was. Returns its place. Fails if a payload cannot be read from its file.
    pub fn park(
        &mut self,
        parking: Parking,
        counts: &mut Counts,
        create: impl FnOnce(Bytes) -> ChunkFile,
    ) -> io::Result<usize> {
        let (sequences, refusers): (Vec<u64>, Vec<Vec<u32>>) = parking.copies.into_iter().unzip();
        let last = *sequences.last().expect("a chunk has a copy");
        let (data, mut summary) = Chunk::encode(
            sequences.iter().filter_map(|sequence| self.copy(*sequence)),
            refusers.into_iter(),
            Stored::is_broadcast,
        )?;
        summary.slots = parking.slots;
        for sequence in sequences {
            // `Fate::Refused` removes the copy without counting it as delivered or dropped.
            self.settle(sequence, 1, Fate::Refused, counts);
        }
        let chunk = ParkedChunk {
            chunk: Arc::new(Chunk {
                file: create(data),
                summary,
                packed: None,
            }),
            mark: last + 1,
            readers: Arc::new(parking.readers),
        };
        let place = self.parked_before(last);
        self.insert_parked(place, chunk, counts);
        Ok(place)
    }

    pub(super) fn insert_parked(&mut self, place: usize, one: ParkedChunk, counts: &mut Counts) {
        let parked = self.parked.get_or_insert_default();
        counts.stored.chunks.hold(&one.chunk);
        parked.size = parked.size + one.chunk.size();
        *parked.due.entry(one.chunk.due_ms()).or_default() += 1;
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
                Some(fate) => self.count_fate(fate, counts),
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
        counts.stored.chunks.release(&chunk);
        parked.size = parked.size - chunk.size();
        if let Some(count @ 2..) = parked.due.remove(&chunk.due_ms()) {
            parked.due.insert(chunk.due_ms(), count - 1);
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
        for one in self.parked_mut() {
            if let Some(place) = one
                .readers
                .refusers
                .iter()
                .position(|(one, _)| **one == *client)
            {
                let readers = Arc::make_mut(&mut one.readers);
                (readers.refusers[place].1, readers.lineups) = (Extent::None, Vec::new());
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
    }
}
