//! Keeps the messages of a client in order across its connections (P9).

use std::sync::atomic::Ordering;

use flotte_cluster::fences::{Arrival, FENCED_MS, Fences, publisher_hash};
use flotte_cluster::handle::{QueuedCopy, topic_hash};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::{OrderTopic, Origin, QueuedOrigin};
use flotte_mqtt::QoS;
use metrics::counter;

use super::{Matched, Outgoing, Router};
use crate::session::now_ms;

/// Beyond this many fences, a client gets one for all its topics.
const FENCES_MAX: usize = 65_536;
/// No topic has this hash.
const ALL_TOPICS: u32 = 1;

impl Router {
    /// Tells whether this node has seen a message from a newer connection of the same publisher, or one from the outbox that replaces this
    /// one. Ask it before each delivery: such a message is dropped, and must not be acknowledged.
    pub fn is_overtaken(&self, message: &Outgoing) -> bool {
        let Some(origin) = message.origin else {
            return false;
        };
        // Nearly always, no publisher is fenced.
        let is_fenced = origin.overtakes || self.has_fences.load(Ordering::Relaxed);
        if !(is_fenced || origin.will || message.retain) {
            return false;
        }
        // The outbox repeats a message with a key. To refuse its first attempt would only let the next key pass it.
        let is_first_attempt = message.dedup_key.is_some() && !origin.repeat;
        let is_overtaken = !self.pass_fences(&Arrival {
            publisher: &publisher_hash(message.publisher.as_bytes()).to_be_bytes(),
            origin,
            topic: message.topic.as_str().as_bytes(),
            retain: message.retain && !is_first_attempt,
            version: message.retain_index,
        });
        if is_overtaken {
            count_abandoned(1);
        }
        is_overtaken
    }

    /// The origin that an ordered message takes through the queues, if it raises a fence. An older message of its publisher may be on
    /// a link, and only the subscriber's node sees both ways.
    #[inline]
    pub(super) fn queued_origin(&self, message: &Outgoing) -> Option<Box<QueuedOrigin>> {
        let raises = |origin: &Origin| message.is_ordered && (origin.overtakes || origin.will);
        let origin = message.origin.filter(raises)?;
        (self.cluster.feature_level() >= FeatureLevel::FULL_FENCES).then(|| {
            Box::new(QueuedOrigin {
                publisher: publisher_hash(message.publisher.as_bytes()),
                origin: Some(Origin {
                    by_topic: true,
                    ..origin
                }),
                routed_ms: self.cluster.order().now_ms(),
            })
        })
    }

    /// Raises the fence of a message from a queue. Call it before the delivery. The message itself is never refused (P1).
    #[inline]
    pub(super) fn raise_fence(&self, copy: &QueuedCopy) {
        if let Some(stored) = &copy.message
            && let Some(queued) = stored.origin()
            && let Some(origin) = queued.origin
            // A long backlog must not fill the memory with fences that nothing needs.
            && self.cluster.order().now_ms() < queued.routed_ms + FENCED_MS
        {
            self.pass_fences(&Arrival {
                publisher: &queued.publisher.to_be_bytes(),
                origin,
                topic: stored.topic(),
                retain: stored.retain_index() != 0,
                version: stored.retain_index(),
            });
        }
    }

    /// Tells whether a plain QoS 0 message must be ordered, because it could pass one from an earlier connection of its client. Only
    /// the store decides that for a retained one, so that a will takes the same way.
    #[inline]
    pub fn follows_ordered(&self, message: &Outgoing, matched: &Matched) -> bool {
        message.route_qos() == QoS::AtMostOnce
            && !message.retain
            && *matched
                .follows_ordered
                .get_or_init(|| self.is_topic_ordered(message, matched))
    }

    /// Orders a topic for connections that have opened before their group knew of it. Returns `false` if one has already taken the
    /// direct way.
    pub fn order_topic(&self, order: &OrderTopic) -> bool {
        let announced = self.announced_topics.get_or_init(Default::default);
        announced
            .write()
            .insert_hashed(&order.client, order.topic, order.shape);
        let passes = |topic| {
            let key = topic_fence(&order.client, topic);
            self.with_fences(|fences| fences.admit(&key, order.epoch, false, now_ms()))
        };
        passes(order.topic) && passes(ALL_TOPICS)
    }

    fn is_topic_ordered(&self, message: &Outgoing, matched: &Matched) -> bool {
        let client = message.publisher.as_bytes();
        let topic = message.topic.as_str().as_bytes();
        // The fence comes first, and `order_topic` reads it last. So one of the two calls sees the other.
        if matched.is_stored(QoS::AtLeastOnce) {
            self.fence_topic(message);
        }
        let announced = self.announced_topics.get();
        announced.is_some_and(|all| all.read().contains(client, topic))
            || self.cluster.order().was_ordered(&message.topic, client)
    }

    /// Notes that a QoS 0 message may take the direct way. No earlier connection of its client can order the topic from now on.
    pub fn fence_topic(&self, message: &Outgoing) {
        let Some(origin) = message.origin.filter(|origin| origin.overtakes) else {
            return;
        };
        self.with_fences(|fences| {
            let topic = match fences.len() < FENCES_MAX {
                true => topic_hash(message.topic.as_str().as_bytes()),
                false => ALL_TOPICS,
            };
            let key = topic_fence(message.publisher.as_bytes(), topic);
            fences.admit(&key, origin.epoch, true, now_ms())
        });
    }

    fn pass_fences(&self, message: &Arrival<'_>) -> bool {
        let is_fenced = message.origin.overtakes || self.has_fences.load(Ordering::Relaxed);
        let is_retained = message.retain || message.origin.will;
        let admit = |fences: &mut Fences| {
            let mut message = *message;
            message.origin.by_topic &= fences.len() < FENCES_MAX;
            fences.admit_origin(&message, now_ms())
        };
        (!is_fenced || self.with_fences(admit))
            && (!is_retained
                || self
                    .retained_fences
                    .lock()
                    .admit_retained(message, now_ms()))
    }

    fn with_fences(&self, admit: impl FnOnce(&mut Fences) -> bool) -> bool {
        let mut fences = self.fences.lock();
        let is_admitted = admit(&mut fences);
        self.has_fences.store(!fences.is_empty(), Ordering::Relaxed);
        is_admitted
    }
}

/// Counts unacknowledged publishes that are dropped because their connection is over.
#[cold]
pub fn count_abandoned(publishes: usize) {
    counter!("flotte_publishes_abandoned_total").increment(publishes as u64);
}

/// No client id contains a 0.
fn topic_fence(client: &[u8], topic_hash: u32) -> Vec<u8> {
    [client, &[0], &topic_hash.to_be_bytes()].concat()
}
