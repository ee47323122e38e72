//! A message queued in the sessions of a group. All sessions and senders share one allocation.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU8, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::{Bytes, BytesMut};
use flotte_mqtt::packet::PublishParts;
use flotte_mqtt::property::{Context, Properties};
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ByteStr, ClientId, QoS, Version, codec};
use flotte_proto::{BackupMessage, Publication, QueuedOrigin};
use parking_lot::Mutex;
use prost::Message as _;

use super::flags::Flags;
use super::payload_files::{Counted, FiledPayload, PAYLOAD_BYTES_MIN, PayloadFiles};
use super::{BacklogSum, ChunkSum};
use crate::assemblies::PART_BYTES;

/// Approximate overhead of a copy: its queue slot and its share of the message's fixed fields.
const COPY_BYTES: usize = 128;
/// The memory of a message beyond its data: this type, and the headers and rounding of its allocations.
const MEMORY_BYTES: usize = 176;
/// The size of a message in a snapshot beyond its data.
const RECORD_BYTES: u64 = 32;
/// Several queues have held the message.
const SHARED: u8 = 1;
/// The message comes from a chunk, so only one queue holds it.
const LOADED: u8 = 2;
/// Several queues with a backlog have got the message at once. This mark never changes.
const BROADCAST: u8 = 4;
/// No valid message has these properties.
const LOST: &[u8] = &[0xFF];

/// An application message as a group stores it. Its content never changes.
#[derive(Debug)]
pub struct Stored {
    /// Topic, properties, notes and payload, concatenated. They are copied, because a slice would keep the whole log
    /// entry in memory.
    data: Bytes,
    /// A payload that is not in `data`.
    apart: Option<Box<Apart>>,
    size: Counted,
    topic_bytes: u32,
    properties_bytes: u32,
    /// The notes are the trace context and the origin, and most messages have neither. No limit counts these bytes, because replicas
    /// of older versions lack them.
    notes_bytes: u8,
    flags: Flags,
    /// How many queues hold the message. The count of the `Arc` cannot tell that, because snapshots and senders may keep the
    /// message alive for longer.
    holders: AtomicU32,
    /// [`SHARED`] or [`LOADED`], and [`BROADCAST`].
    mark: AtomicU8,
    /// The expiry in state time, or 0 for never.
    expires_at_ms: u64,
    retain_index: u64,
    /// The state time at which the message arrived.
    since_ms: u64,
    /// The decoded message, built when a session first sends it. Holds `None` if decoding failed.
    message: OnceLock<Option<Arc<Message>>>,
}

/// A payload that is stored separately from its topic.
#[derive(Debug)]
enum Apart {
    /// A payload in the buffer where its parts were assembled, or in one that it shares with equal payloads.
    Held(Bytes),
    /// A payload of a long queue, in a file. The weak pointer caches the decoded message while it is being sent.
    Filed(Mutex<FiledPayload>, Mutex<Weak<Message>>),
}

/// The space that queued messages take. Each counts once, however many queues hold it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoredBytes {
    /// The memory that the messages take. It depends on which payloads are in files, so it may differ between replicas. `apply`
    /// therefore decides nothing by it.
    pub memory: u64,
    /// The memory if all payloads were in files.
    pub least_memory: u64,
    /// See [`Stored::resident_bytes`].
    pub resident: u64,
    pub disk: u64,
    /// The sums of the chunks. The other fields leave the chunks out.
    pub chunks: ChunkSum,
}

impl StoredBytes {
    /// Notes that one more queue holds a message.
    pub(super) fn hold(&mut self, message: &Stored) {
        if message.holders.fetch_add(1, Ordering::Relaxed) > 0 {
            return message.set_mark(SHARED);
        }
        self.add(message);
    }

    pub(super) fn add(&mut self, message: &Stored) {
        self.memory += message.memory_bytes();
        self.least_memory += message.least_memory_bytes();
        self.resident += message.resident_bytes();
        self.disk += message.disk_bytes();
        self.chunks.exempt_bytes += message.exempt_bytes();
    }

    /// Notes that a queue no longer holds a message.
    pub(super) fn release(&mut self, message: &Stored) {
        if message.holders.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.memory = self.memory.saturating_sub(message.memory_bytes());
            self.least_memory = self
                .least_memory
                .saturating_sub(message.least_memory_bytes());
            self.resident = self.resident.saturating_sub(message.resident_bytes());
            self.disk = self.disk.saturating_sub(message.disk_bytes());
            self.chunks.exempt_bytes = self
                .chunks
                .exempt_bytes
                .saturating_sub(message.exempt_bytes());
        }
    }
}

impl Stored {
    /// Stores a proposed message at state time `now_ms`.
    pub fn new(publication: &Publication, now_ms: u64) -> Self {
        Self::with_files(publication, now_ms, &mut PayloadFiles::default())
    }

    /// Like `new`, but the payload stays in its buffer.
    pub fn sharing(mut publication: Publication, now_ms: u64) -> Self {
        let size = PayloadFiles::default().count(Self::bytes_of(&publication));
        let payload = std::mem::take(&mut publication.payload);
        Self {
            apart: Some(Box::new(Apart::Held(payload))),
            size,
            ..Self::new(&publication, now_ms)
        }
    }

    /// Like `new`, but the payload may go into one of `files`.
    pub(super) fn with_files(
        publication: &Publication,
        now_ms: u64,
        files: &mut PayloadFiles,
    ) -> Self {
        let expires_at_ms = publication
            .expiry_ms
            .map(|left| now_ms.saturating_add(left));
        Self::expiring(publication, expires_at_ms.unwrap_or(0), now_ms, files)
    }

    /// Like `with_files`, but takes the expiry (0 for never) and the arrival, both in state time.
    pub(super) fn expiring(
        publication: &Publication,
        expires_at_ms: u64,
        since_ms: u64,
        files: &mut PayloadFiles,
    ) -> Self {
        let Publication {
            topic,
            properties,
            payload,
            ..
        } = publication;
        let apart = match files.put(payload) {
            Some(filed) => Some(Apart::Filed(Mutex::new(filed), Mutex::default())),
            None => (payload.len() > PART_BYTES).then(|| Apart::Held(payload.clone())),
        };
        let apart = apart.map(Box::new);
        let inside = if apart.is_some() { &[] } else { &payload[..] };
        let notes = notes_of(publication);
        let parts = [&topic[..], &properties[..], &notes[..], inside];
        let mut data = BytesMut::with_capacity(parts.iter().map(|part| part.len()).sum());
        parts.iter().for_each(|part| data.extend_from_slice(part));
        Self {
            data: data.freeze(),
            apart,
            size: files.count(Self::bytes_of(publication)),
            topic_bytes: topic.len() as u32,
            properties_bytes: properties.len() as u32,
            notes_bytes: notes.len() as u8,
            flags: Flags::of(publication),
            holders: AtomicU32::new(0),
            mark: AtomicU8::new(0),
            expires_at_ms,
            retain_index: publication.retain_index,
            since_ms,
            message: OnceLock::new(),
        }
    }

    /// Returns the message for a snapshot or another node, without the expiry. Fails on a disk error.
    pub fn publication(&self) -> io::Result<Publication> {
        self.publication_part(0..self.payload_bytes())
    }

    /// Like `publication`, with the lifetime that is left at state time `now_ms`.
    pub(super) fn publication_at(&self, now_ms: u64) -> io::Result<Publication> {
        let left_ms = self.expires_at_ms.saturating_sub(now_ms).max(1);
        Ok(Publication {
            expiry_ms: (self.expires_at_ms != 0).then_some(left_ms),
            ..self.publication()?
        })
    }

    pub fn payload_bytes(&self) -> usize {
        self.held_bytes() as usize - COPY_BYTES - self.notes_at()
    }

    /// The size of its PUBLISH in MQTT 5.0, or `None` if it cannot be decoded. It reads no file.
    pub(super) fn packet_bytes(
        &self,
        topic: &str,
        qos: QoS,
        subscription_id: u32,
    ) -> Option<usize> {
        let mut properties = self.data.slice(self.topic_bytes as usize..self.notes_at());
        let id = (subscription_id != 0).then_some(subscription_id);
        let parts = PublishParts {
            dup: false,
            qos,
            retain: false,
            topic,
            packet_id: None,
            properties: &Properties::decode(&mut properties, Context::Publish).ok()?,
            subscription_ids: id.as_slice(),
            topic_alias: None,
            message_expiry_s: (self.expires_at_ms != 0).then_some(1),
            payload: &[],
        };
        Some(codec::publish_len_with(
            &parts,
            self.payload_bytes(),
            Version::V5,
        ))
    }

    /// Like `publication`, with only a range within the payload.
    pub fn publication_part(&self, range: Range<usize>) -> io::Result<Publication> {
        let topic_end = self.topic_bytes as usize;
        let (trace, origin) = self
            .notes()
            .map(|all| (all.trace, all.origin))
            .unwrap_or_default();
        Ok(Publication {
            topic: self.data.slice(..topic_end),
            qos: self.flags.qos().into(),
            retain: self.flags.retain(),
            properties: self.data.slice(topic_end..self.notes_at()),
            payload: self.payload_part(range)?,
            expiry_ms: None,
            retain_index: self.retain_index,
            slot: self.slot(),
            ordered: self.is_ordered(),
            trace,
            origin,
        })
    }

    /// Returns the message for a backup without its payload, and the size of the payload.
    pub(super) fn backup_head(&self) -> (BackupMessage, usize) {
        let (topic_end, notes_at) = (self.topic_bytes as usize, self.notes_at());
        let head = BackupMessage {
            topic: self.data.slice(..topic_end),
            qos: self.flags.qos().into(),
            retain: self.flags.retain(),
            properties: self.data.slice(topic_end..notes_at),
            expires_at_ms: self.expires_at_ms,
            since_ms: self.since_ms,
            was_retained: self.retain_index != 0,
            slot: self.slot(),
            ordered: self.is_ordered(),
            is_broadcast: self.is_broadcast(),
            ..BackupMessage::default()
        };
        (head, self.payload_bytes())
    }

    /// Returns a range within the payload. Fails on a disk error.
    pub(super) fn payload_part(&self, range: Range<usize>) -> io::Result<Bytes> {
        match self.apart.as_deref() {
            Some(Apart::Held(payload)) => Ok(payload.slice(range)),
            Some(Apart::Filed(payload, _)) => payload.lock().read_part(range),
            None => Ok(self.data.slice(self.payload_at()..).slice(range)),
        }
    }

    fn notes_at(&self) -> usize {
        self.topic_bytes as usize + self.properties_bytes as usize
    }

    fn payload_at(&self) -> usize {
        self.notes_at() + usize::from(self.notes_bytes)
    }

    fn notes(&self) -> Option<Publication> {
        if self.notes_bytes == 0 {
            return None;
        }
        Publication::decode(&self.data[self.notes_at()..self.payload_at()]).ok()
    }

    /// The origin of an ordered message that raises a fence at its subscriber's node.
    pub fn origin(&self) -> Option<QueuedOrigin> {
        self.is_ordered().then_some(())?;
        self.notes()?.origin.map(|origin| *origin)
    }

    /// Moves the payload out of a nearly empty file; the caller has already read it. Otherwise a few messages for an offline
    /// client would pin the disk space of all messages delivered to other clients in the meantime.
    pub(super) fn leave_sparse_file(&self, payload: &[u8], files: &mut PayloadFiles) {
        if let Some(Apart::Filed(place, _)) = self.apart.as_deref()
            && place.lock().is_in_sparse_file()
            && let Some(moved) = files.write(payload)
        {
            *place.lock() = moved;
        }
    }

    fn parts(&self) -> io::Result<(Bytes, Bytes, Bytes)> {
        let (topic_end, payload_at) = (self.topic_bytes as usize, self.payload_at());
        let payload = match self.apart.as_deref() {
            Some(Apart::Held(payload)) => payload.clone(),
            Some(Apart::Filed(payload, _)) => payload.lock().read()?,
            None => self.data.slice(payload_at..),
        };
        Ok((
            self.data.slice(..topic_end),
            self.data.slice(topic_end..self.notes_at()),
            payload,
        ))
    }

    /// The state time at which the message expires, or 0 for never.
    pub fn expires_at_ms(&self) -> u64 {
        self.expires_at_ms
    }

    /// The meta log index of the message's Retain command, or 0 if the message is not retained.
    pub fn retain_index(&self) -> u64 {
        self.retain_index
    }

    /// As `ordered` in [`Publication`].
    pub fn is_ordered(&self) -> bool {
        self.flags.is_ordered()
    }

    pub(super) fn slot(&self) -> u32 {
        self.flags.slot()
    }

    pub fn topic(&self) -> &[u8] {
        &self.data[..self.topic_bytes as usize]
    }

    pub(super) fn since_ms(&self) -> u64 {
        self.since_ms
    }

    /// A placeholder for a message whose chunk is lost. It cannot be decoded, so it is never sent.
    pub(super) fn lost() -> Publication {
        Publication {
            topic: "$lost".into(),
            qos: 1,
            properties: LOST.into(),
            slot: 1,
            ..Publication::default()
        }
    }

    pub fn is_lost(&self) -> bool {
        self.data[self.topic_bytes as usize..self.notes_at()] == *LOST
    }

    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms != 0 && self.expires_at_ms <= now_ms
    }

    /// Whether its payload is in a file.
    #[cfg(test)]
    pub(super) fn is_filed(&self) -> bool {
        matches!(self.apart.as_deref(), Some(Apart::Filed(..)))
    }

    /// The bytes that a proposed message will count against a queue's limit.
    pub(super) fn bytes_of(publication: &Publication) -> u64 {
        let Publication {
            topic,
            properties,
            payload,
            ..
        } = publication;
        (COPY_BYTES + topic.len() + properties.len() + payload.len()) as u64
    }

    /// The bytes that this message counts in each queue that holds it.
    pub fn held_bytes(&self) -> u64 {
        self.size.bytes()
    }

    /// How many queues hold the message. Between two commands, that number is the same on all replicas.
    pub(super) fn holders(&self) -> u64 {
        self.holders.load(Ordering::Relaxed).into()
    }

    pub(super) fn is_shared(&self) -> bool {
        self.has_mark(SHARED)
    }

    /// Marks a message that comes from a chunk.
    pub(super) fn loaded(self) -> Self {
        self.set_mark(LOADED);
        self
    }

    /// Tells whether the message is marked as a broadcast. Unlike [`Stored::holders`], the mark survives in a chunk, in a
    /// snapshot and in a backup.
    pub(super) fn is_broadcast(&self) -> bool {
        self.has_mark(BROADCAST)
    }

    pub(super) fn broadcast_if(mut self, is_broadcast: bool) -> Self {
        *self.mark.get_mut() |= BROADCAST * u8::from(is_broadcast);
        self
    }

    fn has_mark(&self, mark: u8) -> bool {
        self.mark.load(Ordering::Relaxed) & mark != 0
    }

    fn set_mark(&self, mark: u8) {
        let kept = self.mark.load(Ordering::Relaxed) & BROADCAST;
        self.mark.store(kept | mark, Ordering::Relaxed);
    }

    /// See [`ChunkSum::exempt_bytes`].
    fn exempt_bytes(&self) -> u64 {
        if !self.has_mark(LOADED) {
            return 0;
        }
        self.disk_bytes() + BacklogSum::COPY_DISK_BYTES
            - BacklogSum::counted(self.disk_bytes() - RECORD_BYTES)
    }

    /// Like `held_bytes`, but a payload counts only as far as it cannot go into a file. It is the same on all replicas.
    pub(super) fn resident_bytes(&self) -> u64 {
        let head = (COPY_BYTES + self.notes_at()) as u64;
        self.held_bytes().min(head + PAYLOAD_BYTES_MIN as u64)
    }

    /// The same for a message that is not stored yet.
    pub(super) fn resident_bytes_of(publication: &Publication) -> u64 {
        let in_file = publication.payload.len().saturating_sub(PAYLOAD_BYTES_MIN);
        Self::bytes_of(publication) - in_file as u64
    }

    fn memory_bytes(&self) -> u64 {
        let apart = self.apart.as_deref().map_or(0, |apart| match apart {
            Apart::Held(payload) => size_of::<Apart>() + payload.len(),
            Apart::Filed(..) => size_of::<Apart>(),
        });
        (MEMORY_BYTES + self.data.len() + apart) as u64
    }

    fn least_memory_bytes(&self) -> u64 {
        Self::least_memory_of(self.payload_at(), self.payload_bytes())
    }

    /// The memory of a message whose payload is in a file, if it is large enough for that. `head_bytes` are all its other data.
    pub fn least_memory_of(head_bytes: usize, payload_bytes: usize) -> u64 {
        let payload = if payload_bytes < PAYLOAD_BYTES_MIN {
            payload_bytes
        } else {
            size_of::<Apart>()
        };
        (MEMORY_BYTES + head_bytes + payload) as u64
    }

    pub(super) fn disk_bytes(&self) -> u64 {
        self.held_bytes() - COPY_BYTES as u64 + RECORD_BYTES
    }

    /// Returns the message in the form that is sent, or `None` if it cannot be decoded. Fails on a disk error. The first caller's
    /// `expires_at_ms` converts the expiry from state time to the node's clock.
    pub fn message(
        &self,
        expires_at_ms: impl FnOnce(u64) -> u64,
    ) -> io::Result<Option<Arc<Message>>> {
        if let Some(Apart::Filed(_, sent)) = self.apart.as_deref() {
            let mut sent = sent.lock();
            if let Some(message) = sent.upgrade() {
                return Ok(Some(message));
            }
            let (topic, properties, payload) = self.parts()?;
            let message = self.make(topic, properties, payload, expires_at_ms);
            *sent = message.as_ref().map_or_else(Weak::new, Arc::downgrade);
            return Ok(message);
        }
        if let Some(made) = self.message.get() {
            return Ok(made.clone());
        }
        let (topic, properties, payload) = self.parts()?;
        let made = || self.make(topic, properties, payload, expires_at_ms);
        Ok(self.message.get_or_init(made).clone())
    }

    fn make(
        &self,
        topic: Bytes,
        mut properties: Bytes,
        payload: Bytes,
        expires_at_ms: impl FnOnce(u64) -> u64,
    ) -> Option<Arc<Message>> {
        let mut properties = Properties::decode(&mut properties, Context::Publish).ok()?;
        if let Some(trace) = self.notes().and_then(|notes| notes.trace) {
            properties.attach(Arc::new(*trace));
        }
        Some(Arc::new(Message {
            topic: TopicName::parse(ByteStr::try_from(topic).ok()?).ok()?,
            payload,
            properties,
            qos: QoS::try_from(self.flags.qos()).ok()?,
            retain: self.flags.retain(),
            is_ordered: self.is_ordered(),
            // The sender does not need the publisher, because No Local was already applied.
            publisher: ClientId::default(),
            expires_at_ms: (self.expires_at_ms != 0).then(|| expires_at_ms(self.expires_at_ms)),
        }))
    }
}

/// Encodes the fields that few messages have.
fn notes_of(publication: &Publication) -> Vec<u8> {
    if publication.trace.is_none() && publication.origin.is_none() {
        return Vec::new();
    }
    let notes = Publication {
        trace: publication.trace.clone(),
        origin: publication.origin.clone(),
        ..Publication::default()
    };
    notes.encode_to_vec()
}
