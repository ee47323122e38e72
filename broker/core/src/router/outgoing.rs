//! A message on its way through the router, and its conversions from and to the forms that nodes exchange.

use std::ops::Deref;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use flotte_cluster::handle::Routing;
use flotte_cluster::wire::{Forward, Origin, OutboxKey, Publication, RetainResult};
use flotte_mqtt::property::{Context, Properties};
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ByteStr, QoS};
use flotte_otlp::context_of;

/// A smaller payload is copied when its message is queued, because a slice would pin the whole read buffer.
const COPY_BYTES_MAX: usize = 16 << 10;

/// A message to publish, from any source.
#[derive(Debug, Clone)]
pub struct Outgoing {
    /// The message as subscribers get it. Its topic includes any mountpoint.
    pub content: Message,
    /// The meta index of its Retain command, or its version in a session group; 0 if the message is not retained.
    pub retain_index: u64,
    /// The group of the topic's owner has reported that it has no subscriber, so the message need not go there.
    pub skips_owner: bool,
    /// Set before a retained message is proposed. Links and groups hold it until they have enqueued the message.
    pub routing: Option<Arc<Routing>>,
    /// The deduplication key of a message that may be published again: a will, or QoS 2 from a durable session.
    pub dedup_key: Option<OutboxKey>,
    /// The publisher's connection, for fencing. A message without an origin is never fenced.
    pub origin: Option<Origin>,
    /// The publisher's user. Only sinks need it, so it may be missing in a cluster without any.
    pub user: Option<Arc<str>>,
}

impl From<Message> for Outgoing {
    fn from(content: Message) -> Outgoing {
        Outgoing {
            content,
            retain_index: 0,
            skips_owner: false,
            routing: None,
            dedup_key: None,
            origin: None,
            user: None,
        }
    }
}

impl Deref for Outgoing {
    type Target = Message;

    fn deref(&self) -> &Message {
        &self.content
    }
}

impl Outgoing {
    /// Takes the outcome of a Retain command that has stored or deleted the message.
    pub fn handle_retained(&mut self, index: u64, result: RetainResult) {
        self.retain_index = index;
        self.skips_owner = matches!(
            result,
            RetainResult::Unmatched | RetainResult::OrderedUnmatched
        );
        self.content.is_ordered |= matches!(
            result,
            RetainResult::Ordered | RetainResult::OrderedUnmatched
        );
    }

    /// A copy that pins no read buffer, and for which no replay waits.
    pub fn compact(&self) -> Outgoing {
        let content = Message {
            topic: self.topic.compact(),
            payload: match self.payload.len() < COPY_BYTES_MAX {
                true => Bytes::copy_from_slice(&self.payload),
                false => self.payload.clone(),
            },
            properties: self.properties.compact(),
            publisher: self.publisher.clone(),
            ..self.content
        };
        Outgoing {
            content,
            routing: None,
            user: self.user.clone(),
            ..*self
        }
    }

    pub(super) fn message(&self) -> Arc<Message> {
        Arc::new(self.compact().content)
    }

    /// Converts the message for another node. The expiry becomes relative to `now_ms`.
    pub(super) fn forward(&self, now_ms: u64) -> Forward {
        let sent = self.publication(now_ms);
        Forward {
            sequence: 0,
            topic: sent.topic,
            qos: sent.qos,
            retain: sent.retain,
            properties: sent.properties,
            payload: sent.payload,
            publisher: self.publisher.as_bytes().clone(),
            shares: Vec::new(),
            all: true,
            outbox_key: self.dedup_key,
            expires_in_ms: sent.expiry_ms.unwrap_or(0),
            retain_index: self.retain_index,
            large: None,
            origin: self.origin,
            trace: sent.trace,
            ordered: sent.ordered,
        }
    }

    /// Converts the message for a session group. The expiry becomes relative to `now_ms`.
    pub(super) fn publication(&self, now_ms: u64) -> Publication {
        Publication {
            topic: self.topic.text().as_bytes().clone(),
            qos: u32::from(self.qos as u8),
            retain: self.retain,
            properties: encode_properties(&self.properties),
            payload: self.payload.clone(),
            expiry_ms: self
                .expires_at_ms
                .map(|at| at.saturating_sub(now_ms).max(1)),
            retain_index: self.retain_index,
            slot: 0,
            ordered: self.is_ordered,
            trace: context_of(self).map(Box::new),
            origin: None,
        }
    }
}

pub fn topic_from(bytes: Bytes) -> Option<TopicName> {
    TopicName::parse(ByteStr::try_from(bytes).ok()?).ok()
}

pub fn qos_from(value: u32) -> Option<QoS> {
    QoS::try_from(u8::try_from(value).ok()?).ok()
}

pub fn properties_from(mut bytes: Bytes) -> Option<Properties> {
    Properties::decode(&mut bytes, Context::Publish).ok()
}

pub(crate) fn encode_properties(properties: &Properties) -> Bytes {
    let mut bytes = BytesMut::new();
    let encoded = properties.encode(&mut bytes);
    debug_assert!(encoded.is_ok(), "decoded properties can be encoded");
    bytes.freeze()
}
