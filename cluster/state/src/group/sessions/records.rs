//! Converts sessions to and from snapshot records.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_chunks::ChunkId;
use flotte_proto::copy_record::Stage as WireStage;
use flotte_proto::{
    ChunkRecord, CopiesRecord, CopyRecord, CountsRecord, QueueRecord, SessionRecord, StoredMessage,
    group_record,
};
use foldhash::fast::RandomState;

use super::counts::{Counts, Sums};
use super::filters::Subscriber;
use super::queue::{Chunk, LiveBytes, Packed, Queue, QueueEntry, Stage};
use super::replays::Replays;
use super::subscriptions::{Entry, Subscriptions, parse};
use super::{PayloadDir, PayloadFiles, Session, SessionNo, Sessions, Slots, Stored};
use crate::assemblies::{PART_BYTES, cut};
use crate::cow_deque::CowDeque;
use crate::digest::Digest;
use crate::group::records::whole;

/// Maximum number of copies per record.
const COPIES: usize = 1_000;

/// A point-in-time copy of a session or of a shared subscription's queue. It shares the messages with the original.
pub(in crate::group) struct FrozenSession {
    head: group_record::Record,
    queue: Queue,
}

/// Takes the next record of a snapshot.
type Put<'a> = &'a mut dyn FnMut(group_record::Record) -> io::Result<()>;

/// The progress of writing a snapshot.
#[derive(Default)]
pub(in crate::group) struct Written {
    /// The number of the last message that was written.
    last: u64,
    /// The numbers of the messages that other queues may hold too, by memory address.
    numbers: HashMap<usize, u64, RandomState>,
    /// Receives the payloads that are moved out of nearly empty files.
    files: PayloadFiles,
}

impl Written {
    pub fn new(payloads: Option<PayloadDir>) -> Self {
        Self {
            files: payloads.map(PayloadFiles::new).unwrap_or_default(),
            ..Self::default()
        }
    }

    fn write_run(&mut self, run: &CowDeque<QueueEntry>, put: Put<'_>) -> io::Result<()> {
        let mut copies = Vec::new();
        for copy in run.iter() {
            let message = copy.message.as_ref();
            let number = message.map_or(Ok(0), |message| self.number_of(message, put))?;
            copies.push(copy_record(copy, number));
            if copies.len() == COPIES {
                let copies = std::mem::take(&mut copies);
                put(group_record::Record::Copies(CopiesRecord { copies }))?;
            }
        }
        if !copies.is_empty() {
            put(group_record::Record::Copies(CopiesRecord { copies }))?;
        }
        Ok(())
    }

    /// Returns the number of a message in the snapshot. Writes the message if it is not there yet.
    fn number_of(&mut self, message: &Arc<Stored>, put: Put<'_>) -> io::Result<u64> {
        let number = self.last + 1;
        if message.is_shared() {
            let known = self.numbers.entry(Arc::as_ptr(message) as usize);
            let known = *known.or_insert(number);
            if known != number {
                return Ok(known);
            }
        }
        self.last = number;
        let mut publication = message.publication()?;
        message.leave_sparse_file(&publication.payload, &mut self.files);
        let apart = take_large(&mut publication.payload);
        put(group_record::Record::Message(StoredMessage {
            number,
            message: Some(publication),
            expires_at_ms: message.expires_at_ms(),
            since_ms: message.since_ms(),
            is_broadcast: message.is_broadcast(),
            payload_bytes: apart.len() as u64,
        }))?;
        cut(apart).try_for_each(|part| put(group_record::Record::PayloadPart(part)))?;
        Ok(number)
    }
}

/// The progress of reading a snapshot.
#[derive(Debug, Default)]
pub(in crate::group) struct Reading {
    messages: HashMap<u64, Arc<Stored>, RandomState>,
    packs: BTreeMap<ChunkId, LiveBytes>,
    /// The queue whose copies come next.
    queue: Option<ReadQueue>,
}

#[derive(Debug)]
enum ReadQueue {
    Session(SessionNo),
    Share(Arc<str>),
    UnsentJobs,
}

impl Reading {
    /// The copies that follow are the jobs that go back.
    pub fn begin_unsent_jobs(&mut self) {
        self.queue = Some(ReadQueue::UnsentJobs);
    }
}

impl FrozenSession {
    /// Passes the session's records to `put`, with the messages that no earlier session has written. A long queue does not fit
    /// into memory, so they go one by one. Fails on a disk error.
    pub fn write(&self, written: &mut Written, put: Put<'_>) -> io::Result<()> {
        put(self.head.clone())?;
        for parked in self.queue.parked() {
            put(group_record::Record::Chunk(parked.record()))?;
        }
        written.write_run(self.queue.copies(), put)?;
        for segment in self.queue.segments() {
            put(group_record::Record::Chunk(segment.record()))?;
            written.write_run(&segment.run, put)?;
        }
        Ok(())
    }

    pub fn chunks(&self) -> impl Iterator<Item = ChunkId> {
        self.queue.chunks().map(|chunk| chunk.file.id())
    }

    /// Adds the session to a digest as one item. Payloads may be in files, so only their sizes count.
    pub fn add_to(mut self, digest: &mut Digest, part: &'static str) {
        use group_record::Record as R;
        match &mut self.head {
            R::Session(head) => (head.overflowed, head.denied, head.expires_from_ms) = (0, 0, 0),
            R::Queue(head) => (head.overflowed, head.denied, head.expires_from_ms) = (0, 0, 0),
            _ => {}
        }
        let mut hash = digest.chain(0, &whole(self.head));
        for parked in self.queue.parked() {
            let record = ChunkRecord {
                id: Bytes::new(),
                ..parked.record()
            };
            hash = digest.chain(hash, &record);
        }
        for segment in self.queue.segments() {
            hash = digest.chain(hash, &segment.chunk.summary);
        }
        for copy in self.queue.resident() {
            let mut payload_bytes = 0;
            if let Some(message) = &copy.message {
                let (head, bytes) = message.backup_head();
                (hash, payload_bytes) = (digest.chain(hash, &head), bytes as u64);
            }
            hash = digest.chain(hash, &copy_record(copy, payload_bytes));
        }
        digest.add_hash(part, hash);
    }

    /// Collects what `write` passes on.
    #[cfg(test)]
    pub fn records(&self, written: &mut Written) -> io::Result<Vec<group_record::Record>> {
        let mut records = Vec::new();
        self.write(written, &mut |record| {
            records.push(record);
            Ok(())
        })?;
        Ok(records)
    }
}

fn copy_record(copy: &QueueEntry, message: u64) -> CopyRecord {
    CopyRecord {
        message,
        qos: u32::from(copy.qos),
        retain: copy.retain,
        subscription_ids: copy.ids().to_vec(),
        stage: match copy.stage {
            Stage::Waiting => WireStage::Waiting,
            Stage::Received => WireStage::Received,
            Stage::Done => WireStage::Done,
        }
        .into(),
        assigned: copy.is_assigned,
        source: copy.source().cloned(),
    }
}

/// Takes a large payload out of its record, to be written after it in parts. Returns empty bytes for a small payload.
pub(in crate::group) fn take_large(payload: &mut Bytes) -> Bytes {
    match payload.len() > PART_BYTES {
        true => std::mem::take(payload),
        false => Bytes::new(),
    }
}

impl Slots {
    pub(in crate::group) fn chunk_ids(&self) -> impl Iterator<Item = ChunkId> {
        let segments = self
            .busy()
            .flat_map(|(_, session)| session.queue.segments());
        segments.map(|segment| segment.chunk.file.id())
    }

    /// Takes a session out of a point-in-time copy.
    pub(in crate::group) fn take_frozen(&mut self, number: SessionNo) -> Option<FrozenSession> {
        let session = self.take(number.0)?;
        let queue = &session.queue;
        let head = group_record::Record::Session(SessionRecord {
            client: Bytes::copy_from_slice(&session.client),
            subscriptions: session.subscriptions(),
            limits: Some(session.limits),
            first: queue.first(),
            sent_end: queue.sent_end(),
            offered_end: queue.offered_end,
            expires_from_ms: queue.expires_from_ms(),
            overflowed: queue.overflowed(),
            denied: queue.denied,
            behind_kept: queue.behind_kept,
            begun: session.begun.iter().map(|id| u32::from(*id)).collect(),
            since: session.since,
            refusals: session.refusals.clone(),
        });
        let queue =
            Arc::try_unwrap(session).map_or_else(|held| held.queue.clone(), |own| own.queue);
        Some(FrozenSession { head, queue })
    }
}

impl Sessions {
    /// Returns a point-in-time copy of all sessions, which shares them with the state.
    pub(in crate::group) fn freeze(&self) -> Slots {
        self.all.clone()
    }

    /// Returns point-in-time copies of the queues of shared subscriptions, and of the jobs that go back to such queues.
    pub(in crate::group) fn freeze_shares(&self) -> impl Iterator<Item = FrozenSession> {
        let shares = self.shares.frozen();
        let shares = shares.map(|(record, queue)| FrozenSession {
            head: group_record::Record::Queue(record),
            queue,
        });
        shares.chain(self.has_jobs_going_back().then(|| FrozenSession {
            head: group_record::Record::UnsentJobs(true),
            queue: self.unsent_jobs.clone(),
        }))
    }

    /// Restores a shared subscription. The copies that follow belong to its queue.
    pub(in crate::group) fn restore_share(
        &mut self,
        record: QueueRecord,
        read: &mut Reading,
    ) -> Result<(), String> {
        read.queue = Some(ReadQueue::Share(self.shares.restore(record)?));
        Ok(())
    }

    /// Returns `None` if the group has never accepted a copy.
    pub(in crate::group) fn counts_record(&self) -> Option<CountsRecord> {
        (self.counts.accepted > 0).then(|| self.counts.record())
    }

    pub(in crate::group) fn restore_counts(&mut self, record: &CountsRecord) {
        self.counts = Counts::restore(record);
    }

    pub(in crate::group) fn restore_message(
        &mut self,
        record: &StoredMessage,
        read: &mut Reading,
    ) -> Result<(), String> {
        let message = record.message.as_ref();
        let message = message.ok_or("message record without message")?;
        let stored = Stored::expiring(
            message,
            record.expires_at_ms,
            record.since_ms,
            &mut self.files,
        )
        .broadcast_if(record.is_broadcast);
        read.messages.insert(record.number, Arc::new(stored));
        Ok(())
    }

    pub(in crate::group) fn restore_session(
        &mut self,
        record: SessionRecord,
        is_connected: bool,
        read: &mut Reading,
    ) -> Result<SessionNo, String> {
        let limits = record.limits.unwrap_or_default();
        let begun = record.begun.iter().filter_map(|id| u16::try_from(*id).ok());
        let mut queue = Queue::restored(record.first, record.sent_end, record.expires_from_ms)
            .with_counts(record.overflowed, record.behind_kept);
        (queue.offered_end, queue.denied) = (record.offered_end, record.denied);
        let number = self.insert(Session {
            client: (*record.client).into(),
            since: record.since,
            subscriptions: Subscriptions::default(),
            replays: Replays::default(),
            queue,
            limits,
            is_connected,
            begun: begun.collect(),
            refusals: record.refusals,
        });
        for one in record.subscriptions {
            let filter = parse(one.filter.clone())?;
            let entry = Entry {
                id: one.id,
                options: one.options as u8,
                id_block: one.id_block as u8,
                version: one.version,
            };
            if filter.share.is_none() {
                let subscriber = Subscriber {
                    session: number.0,
                    id: entry.id,
                    options: entry.options,
                    queues_qos0: limits.qos0,
                    version: entry.version,
                };
                self.filters.restore(&filter.filter, subscriber);
            }
            let text = std::str::from_utf8(&one.filter).map_err(|e| e.to_string())?;
            if let Some(session) = self.get_mut(number) {
                session.subscriptions.insert(text, entry);
                if let Some(replay) = &one.replay {
                    session.replays.begin(text, replay.since, &replay.after);
                }
            }
            self.subscriptions += 1;
            self.sums.subscriptions += u64::from(!is_connected);
        }
        read.queue = Some(ReadQueue::Session(number));
        Ok(number)
    }

    pub(in crate::group) fn restore_copies(
        &mut self,
        record: CopiesRecord,
        read: &Reading,
    ) -> Result<(), String> {
        self.extend_queue(read, |queue, counts| {
            for copy in record.copies {
                let message = match copy.message {
                    0 => None,
                    number => Some(
                        read.messages
                            .get(&number)
                            .ok_or("a copy before its message")?,
                    ),
                };
                queue.append(
                    QueueEntry {
                        message: message.cloned(),
                        qos: copy.qos.min(2) as u8,
                        retain: copy.retain,
                        stage: match copy.stage() {
                            WireStage::Waiting => Stage::Waiting,
                            WireStage::Received => Stage::Received,
                            WireStage::Done => Stage::Done,
                        },
                        is_assigned: copy.assigned,
                        ..QueueEntry::with_ids(&copy.subscription_ids)
                            .with_source(copy.source.clone())
                    },
                    counts,
                );
            }
            Ok(())
        })
    }

    pub(in crate::group) fn restore_chunk(
        &mut self,
        mut record: ChunkRecord,
        read: &mut Reading,
    ) -> Result<(), String> {
        let (id, summary) = ChunkId::decode(&record.id)
            .next()
            .zip(record.summary.take())
            .ok_or("an incomplete chunk record")?;
        let packed = record.place.map(|place| Packed {
            place,
            live: Arc::clone(read.packs.entry(id).or_default()),
        });
        if record
            .place
            .is_some_and(|place| place.offset.saturating_add(place.bytes) > id.bytes)
        {
            return Err("a chunk beyond the end of its pack".into());
        }
        let chunk = Chunk {
            file: self.paging.store.file(id),
            summary,
            packed,
        };
        self.extend_queue(read, |queue, counts| {
            queue.restore_chunk(chunk, &record, counts);
            Ok(())
        })
    }

    /// Changes the queue whose records are being read.
    fn extend_queue(
        &mut self,
        read: &Reading,
        extend: impl FnOnce(&mut Queue, &mut Counts) -> Result<(), String>,
    ) -> Result<(), String> {
        let session = match &read.queue {
            Some(ReadQueue::Session(number)) => self.all.get_mut(number.0),
            Some(ReadQueue::Share(share)) => {
                let queue = self.shares.queue_mut(share);
                return extend(queue.ok_or("copies before their queue")?, &mut self.counts);
            }
            Some(ReadQueue::UnsentJobs) => return extend(&mut self.unsent_jobs, &mut self.counts),
            None => None,
        };
        let session = session.ok_or("copies before their session")?;
        self.sums.subtract(Sums::of(session));
        extend(&mut session.queue, &mut self.counts)?;
        self.sums.add(Sums::of(session));
        Ok(())
    }
}
