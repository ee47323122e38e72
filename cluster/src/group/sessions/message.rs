//! A message that sessions of a group hold: one allocation, shared by all of them and by whoever sends it.

use std::io;
use std::sync::{Arc, OnceLock, Weak};

use bytes::{Bytes, BytesMut};
use flotte_mqtt::property::{Context, Properties};
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ByteStr, ClientId, QoS};
use flotte_proto::Publication;
use parking_lot::Mutex;

use super::payload_files::{Counted, FiledPayload, PayloadFiles};
use crate::assemblies::PART_BYTES;

/// What a copy costs beside the message, about: its place in a queue and its share of the message's own fields.
const COPY_BYTES: usize = 128;

/// An application message as a group stores it. It never changes.
#[derive(Debug)]
pub struct Stored {
    /// Topic, properties and payload, one behind the other. A buffer of its own: a slice would hold the whole log entry.
    data: Bytes,
    /// A payload that is not in `data`.
    apart: Option<Box<Apart>>,
    size: Counted,
    topic_bytes: u32,
    properties_bytes: u32,
    qos: u8,
    retain: bool,
    /// State time; 0 = never.
    expires_at_ms: u64,
    retain_index: u64,
    /// State time at which it came.
    since_ms: u64,
    /// As sessions send it; made when the first of them does. None = it cannot be read.
    message: OnceLock<Option<Arc<Message>>>,
}

/// Where a payload is that is not with its topic.
#[derive(Debug)]
enum Apart {
    /// A large one, as it was put together.
    Held(Bytes),
    /// One of a long queue; and the message with it, as long as somebody sends that.
    Filed(Mutex<FiledPayload>, Mutex<Weak<Message>>),
}

impl Stored {
    /// A message that was proposed, at this state time.
    pub fn new(publication: &Publication, now_ms: u64) -> Self {
        Self::kept(publication, now_ms, &mut PayloadFiles::default())
    }

    /// The same in a group with these files.
    pub(super) fn kept(publication: &Publication, now_ms: u64, files: &mut PayloadFiles) -> Self {
        let expires_at_ms = publication
            .expiry_ms
            .map(|left| now_ms.saturating_add(left));
        Self::expiring(publication, (expires_at_ms.unwrap_or(0), now_ms), files)
    }

    /// The same with its end in state time, 0 = it stays, and when it came.
    pub(super) fn expiring(
        publication: &Publication,
        (expires_at_ms, since_ms): (u64, u64),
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
        let mut data = BytesMut::with_capacity(topic.len() + properties.len() + inside.len());
        data.extend_from_slice(topic);
        data.extend_from_slice(properties);
        data.extend_from_slice(inside);
        Self {
            data: data.freeze(),
            apart,
            size: files.count(Self::bytes_of(publication)),
            topic_bytes: topic.len() as u32,
            properties_bytes: properties.len() as u32,
            qos: publication.qos.min(2) as u8,
            retain: publication.retain,
            expires_at_ms,
            retain_index: publication.retain_index,
            since_ms,
            message: OnceLock::new(),
        }
    }

    /// As a snapshot or another node gets it; without the expiry. Fails where the disk does.
    pub fn publication(&self) -> io::Result<Publication> {
        let (topic, properties, payload) = self.parts()?;
        Ok(Publication {
            topic,
            qos: u32::from(self.qos),
            retain: self.retain,
            properties,
            payload,
            expiry_ms: None,
            retain_index: self.retain_index,
        })
    }

    /// Moves the payload, which the caller has read, out of a file that is nearly empty. Else a few messages for a client that is away
    /// would keep the room of all that were delivered to others meanwhile.
    pub(super) fn leave_sparse_file(&self, payload: &[u8], files: &mut PayloadFiles) {
        if let Some(Apart::Filed(place, _)) = self.apart.as_deref()
            && place.lock().is_in_sparse_file()
            && let Some(moved) = files.write(payload)
        {
            *place.lock() = moved;
        }
    }

    fn parts(&self) -> io::Result<(Bytes, Bytes, Bytes)> {
        let topic_end = self.topic_bytes as usize;
        let payload_at = topic_end + self.properties_bytes as usize;
        let payload = match self.apart.as_deref() {
            Some(Apart::Held(payload)) => payload.clone(),
            Some(Apart::Filed(payload, _)) => payload.lock().read()?,
            None => self.data.slice(payload_at..),
        };
        Ok((
            self.data.slice(..topic_end),
            self.data.slice(topic_end..payload_at),
            payload,
        ))
    }

    /// State time at which it is not worth delivering any more; 0 = never.
    pub fn expires_at_ms(&self) -> u64 {
        self.expires_at_ms
    }

    /// Meta index of its Retain; 0 = it is not retained.
    pub fn retain_index(&self) -> u64 {
        self.retain_index
    }

    pub(super) fn topic(&self) -> &[u8] {
        &self.data[..self.topic_bytes as usize]
    }

    pub(super) fn since_ms(&self) -> u64 {
        self.since_ms
    }

    pub(super) fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms != 0 && self.expires_at_ms <= now_ms
    }

    /// Whether its payload is in a file.
    #[cfg(test)]
    pub(super) fn is_filed(&self) -> bool {
        matches!(self.apart.as_deref(), Some(Apart::Filed(..)))
    }

    /// What a message that is proposed will count.
    pub(super) fn bytes_of(publication: &Publication) -> u64 {
        let Publication {
            topic,
            properties,
            payload,
            ..
        } = publication;
        (COPY_BYTES + topic.len() + properties.len() + payload.len()) as u64
    }

    /// What each queue that holds it counts.
    pub(super) fn held_bytes(&self) -> u64 {
        self.size.bytes()
    }

    /// As it is sent, with the same end of its life on the clock of the node that asks first. None = it cannot be understood. Fails where
    /// the disk does.
    pub fn message(
        &self,
        expires_at_ms: impl FnOnce(u64) -> u64,
    ) -> io::Result<Option<Arc<Message>>> {
        if let Some(Apart::Filed(_, sent)) = self.apart.as_deref() {
            let mut sent = sent.lock();
            if let Some(message) = sent.upgrade() {
                return Ok(Some(message));
            }
            let message = self.make(self.parts()?, expires_at_ms);
            *sent = message.as_ref().map_or_else(Weak::new, Arc::downgrade);
            return Ok(message);
        }
        if let Some(made) = self.message.get() {
            return Ok(made.clone());
        }
        let parts = self.parts()?;
        let made = || self.make(parts, expires_at_ms);
        Ok(self.message.get_or_init(made).clone())
    }

    fn make(
        &self,
        (topic, mut properties, payload): (Bytes, Bytes, Bytes),
        expires_at_ms: impl FnOnce(u64) -> u64,
    ) -> Option<Arc<Message>> {
        Some(Arc::new(Message {
            topic: TopicName::parse(ByteStr::try_from(topic).ok()?).ok()?,
            payload,
            properties: Properties::decode(&mut properties, Context::Publish).ok()?,
            qos: QoS::try_from(self.qos).ok()?,
            retain: self.retain,
            // Whoever sends it knows no publisher: No Local was applied.
            publisher: ClientId::default(),
            expires_at_ms: (self.expires_at_ms != 0).then(|| expires_at_ms(self.expires_at_ms)),
        }))
    }
}
