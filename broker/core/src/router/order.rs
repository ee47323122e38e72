//! Keeps the messages of a client in order across its connections (P9).

use std::sync::atomic::Ordering;

use flotte_cluster::handle::topic_hash;
use flotte_cluster::wire::{OrderTopic, Origin};
use flotte_mqtt::QoS;
use metrics::counter;

use super::{Matched, Outgoing, Router};
use crate::session::now_ms;

/// Beyond this many fences, a client gets one for [`ALL_TOPICS`].
const FENCES_MAX: usize = 65_536;
/// No topic has this hash.
const ALL_TOPICS: u32 = 1;

impl Router {
    /// Tells whether this node has seen a message from a newer connection of the same publisher, or the will that replaces this one.
    /// Ask it before each delivery: such a message is dropped, and must not be acknowledged.
    pub fn is_overtaken(&self, message: &Outgoing) -> bool {
        let Some(origin) = message.origin else {
            return false;
        };
        let publisher = message.publisher.as_bytes();
        let follows_will = || {
            let topic = message.topic.as_str().as_bytes();
            !(self.will_fences.lock()).admit_retained(publisher, origin, topic, now_ms())
        };
        // Nearly always, no publisher is fenced.
        let is_fenced = origin.overtakes || self.has_fences.load(Ordering::Relaxed);
        let is_overtaken = is_fenced && !self.pass_fence(publisher, origin)
            || (message.retain || origin.will) && follows_will();
        if is_overtaken {
            count_abandoned(1);
        }
        is_overtaken
    }

    /// Tells whether a plain QoS 0 message must be ordered, because it could pass one from an earlier connection of its client.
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
        let origin = Origin {
            epoch: order.epoch,
            ..Origin::default()
        };
        let passes = |topic| self.pass_fence(&topic_fence(&order.client, topic), origin);
        passes(order.topic) && passes(ALL_TOPICS)
    }

    fn is_topic_ordered(&self, message: &Outgoing, matched: &Matched) -> bool {
        let client = message.publisher.as_bytes();
        let topic = message.topic.as_str().as_bytes();
        // The fence comes first, and `order_topic` reads it last. So one of the two calls sees the other.
        if let Some(origin) = message.origin
            && origin.overtakes
            && matched.is_stored(QoS::AtLeastOnce)
        {
            let is_full = self.fences.lock().len() >= FENCES_MAX;
            let fenced = if is_full {
                ALL_TOPICS
            } else {
                topic_hash(topic)
            };
            self.pass_fence(&topic_fence(client, fenced), origin);
        }
        let announced = self.announced_topics.get();
        if announced.is_some_and(|all| all.read().contains(client, topic)) {
            // This may be a false match, which other nodes do not share.
            let epoch = message.origin.map_or(u64::MAX, |origin| origin.epoch);
            tokio::spawn(
                self.cluster
                    .order()
                    .order_topic(&message.topic, client, epoch),
            );
            return true;
        }
        self.cluster.order().was_ordered(&message.topic, client)
    }

    fn pass_fence(&self, key: &[u8], origin: Origin) -> bool {
        let mut fences = self.fences.lock();
        let is_admitted = fences.admit_origin(key, origin, now_ms());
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
