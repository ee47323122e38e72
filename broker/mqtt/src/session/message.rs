//! An application message, and one copy of it on its way to one session. Messages are shared by all
//! queues and never change.

use std::any::Any;
use std::fmt::Debug;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use smallvec::SmallVec;

use crate::packet::{PacketId, QoS};
use crate::property::Properties;
use crate::text::ClientId;
use crate::topic::{SubscriptionFilter, TopicName};

/// Approximate overhead of a held copy: its queue slot and its share of the message's own fields.
const COPY_BYTES: usize = 128;

/// One application message on its way to subscribers.
#[derive(Debug, Clone)]
pub struct Message {
    pub topic: TopicName,
    pub payload: Bytes,
    /// The properties forwarded to subscribers, without the expiry.
    pub properties: Properties,
    /// The publisher's QoS. Each delivery has its own QoS.
    pub qos: QoS,
    pub retain: bool,
    /// It keeps its place in line, whatever its QoS is. That holds for a will of QoS 1 or 2, for a publish on the topic of such a will,
    /// and for one on a topic on which its client retains at a changing QoS.
    pub is_ordered: bool,
    pub publisher: ClientId,
    /// The expiry time, on the clock of `now_ms`.
    pub expires_at_ms: Option<u64>,
}

impl Message {
    /// Whether it may set the state of its topic, so that its place among messages of another QoS matters.
    pub(super) fn is_state(&self) -> bool {
        self.is_ordered || self.retain
    }

    /// The QoS that selects the way through the cluster. An ordered message of QoS 0 takes the way of QoS 1.
    #[inline]
    pub fn route_qos(&self) -> QoS {
        match self.qos {
            QoS::AtMostOnce if self.is_ordered => QoS::AtLeastOnce,
            qos => qos,
        }
    }

    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at| at <= now_ms)
    }

    /// The remaining lifetime in seconds, rounded up: the received value minus the whole seconds spent waiting. [MQTT-3.3.2-6]
    pub fn expiry_left_s(&self, now_ms: u64) -> Option<u32> {
        let left_ms = self.expires_at_ms?.saturating_sub(now_ms);
        Some(u32::try_from(left_ms.div_ceil(1_000)).unwrap_or(u32::MAX))
    }

    /// The size that counts against a queue's byte limit. A message shared by many queues counts in each.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        COPY_BYTES + self.topic.as_str().len() + self.payload.len() + self.properties.held_bytes()
    }
}

/// One copy: a message and its delivery options for one session.
#[derive(Debug, Clone)]
pub struct Delivery {
    pub message: Arc<Message>,
    /// The lower of the publisher's QoS and the subscription's QoS.
    pub qos: QoS,
    /// The RETAIN flag to send.
    pub retain: bool,
    /// The identifiers of the matching subscriptions, if they have any. [MQTT-3.3.4-3]
    pub subscription_ids: SmallVec<[u32; 1]>,
    /// Set for a copy from a shared subscription. Such a copy may go to another member instead.
    pub share: Option<Arc<dyn SharedCopy>>,
}

/// A copy whose message belongs to the caller. The fields are those of [`Delivery`].
#[derive(Debug, Clone, Copy)]
pub struct Borrowed<'a> {
    pub message: &'a Message,
    pub qos: QoS,
    pub retain: bool,
    pub subscription_ids: &'a [u32],
}

impl Delivery {
    /// See [`SharedCopy::is_stored`].
    pub(super) fn is_from_share_queue(&self) -> bool {
        self.share.as_ref().is_some_and(|copy| copy.is_stored())
    }

    pub fn borrowed(&self) -> Borrowed<'_> {
        Borrowed {
            message: &self.message,
            qos: self.qos,
            retain: self.retain,
            subscription_ids: &self.subscription_ids,
        }
    }

    /// A placeholder copy with an empty message, for cases where the message is not needed.
    pub fn of_nothing() -> Self {
        let nothing = || Message {
            topic: TopicName::try_from("-").expect("valid topic"),
            payload: Bytes::new(),
            properties: Properties::new(),
            qos: QoS::AtMostOnce,
            retain: false,
            is_ordered: false,
            publisher: ClientId::default(),
            expires_at_ms: None,
        };
        static NOTHING: OnceLock<Arc<Message>> = OnceLock::new();
        Self {
            message: Arc::clone(NOTHING.get_or_init(|| Arc::new(nothing()))),
            qos: QoS::ExactlyOnce,
            retain: false,
            subscription_ids: SmallVec::new(),
            share: None,
        }
    }
}

/// Router state attached to a copy from a shared subscription. It is always dropped with the copy, so the router knows which
/// copies a member has not finished.
pub trait SharedCopy: Debug + Send + Sync {
    /// The share name and filter.
    fn filter(&self) -> &SubscriptionFilter;

    /// The guard that keeps the message available for redelivery if this member leaves. The guard moves with the message and is
    /// dropped when delivery is finished.
    fn guard(&self) -> Option<InflightGuard>;

    /// The packet id that the copy has on every connection of a durable session, from an [`IdBlock`](super::IdBlock).
    fn packet_id(&self) -> Option<PacketId> {
        None
    }

    /// Whether the copy comes from the durable queue of its subscription. That queue bounds such copies, so the limits of the
    /// member's session never drop one.
    fn is_stored(&self) -> bool {
        false
    }

    /// Gives the message back to its source, which picks another member. Returns `false` if the caller must pick the member.
    fn goes_back(&self) -> bool {
        false
    }
}

/// A guard that is dropped when a message no longer needs to be kept.
pub type InflightGuard = Arc<dyn Any + Send + Sync>;

/// How ready a client is for one more copy, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Readiness {
    /// The copy is sent at once.
    Ready,
    /// The window is full: the copy waits for an acknowledgement.
    Waiting,
    /// The socket is full.
    Blocked,
    /// The queue is full: the overflow policy applies.
    Full,
    /// The client is not connected.
    Away,
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(super) mod testing {
    use super::*;

    /// A `SharedCopy` with a filter and no guard.
    #[derive(Debug)]
    pub(in crate::session) struct Tag(SubscriptionFilter);

    impl Tag {
        pub(in crate::session) fn of(filter: &str) -> Arc<dyn SharedCopy> {
            Arc::new(Tag(SubscriptionFilter::try_from(filter).unwrap()))
        }
    }

    impl SharedCopy for Tag {
        fn filter(&self) -> &SubscriptionFilter {
            &self.0
        }

        fn guard(&self) -> Option<InflightGuard> {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::property::Property;
    use crate::text::ByteStr;

    #[test]
    fn tiny_properties_count_with_their_size_in_memory() {
        const COUNT: usize = 1_000;
        let tiny = Property::user(ByteStr::new(), ByteStr::new());
        let message = Message {
            topic: "t".try_into().unwrap(),
            payload: Bytes::new(),
            properties: Properties::from(vec![tiny; COUNT]),
            qos: QoS::AtMostOnce,
            retain: false,
            publisher: "p".try_into().unwrap(),
            expires_at_ms: None,
            is_ordered: false,
        };
        assert!(message.held_bytes() >= COUNT * size_of::<Property>());
    }
}
