//! The topics on which the publishes of a connection are [ordered](flotte_mqtt::session::Message::is_ordered): that of its will, and
//! those on which it retains at a changing QoS. A topic stays ordered, so that its messages never take two ways (P9).

use std::collections::BTreeSet;
use std::hash::BuildHasher as _;
use std::num::NonZeroU32;

use flotte_cluster::wire::OutboxMessage;
use flotte_mqtt::topic::TopicName;
use foldhash::quality::FixedState;

use super::wait_queue::Waiting;
use crate::connection::Connection;
use crate::state::Shared;

/// Beyond this many topics, all publishes of a connection are ordered.
const TOPICS_MAX: usize = 65_536;

/// Another topic with the same hash only takes the slower way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::connection) struct TopicHash(NonZeroU32);

/// The ordered topics after the first.
#[derive(Default)]
pub(in crate::connection) struct OrderedTopics(BTreeSet<TopicHash>);

impl TopicHash {
    pub(in crate::connection) fn of_will(
        shared: &Shared,
        will: Option<&OutboxMessage>,
    ) -> Option<Self> {
        let will = will.filter(|will| crate::outbox::is_ordered(shared, will.qos))?;
        Some(Self::of(&will.topic))
    }

    fn of(topic: &[u8]) -> Self {
        Self(NonZeroU32::MIN | FixedState::default().hash_one(topic) as u32)
    }
}

impl Connection {
    #[inline]
    pub(super) fn is_ordered(&self, topic: &TopicName) -> bool {
        self.ordered_topic.is_some_and(|first| {
            let hash = TopicHash::of(topic.as_str().as_bytes());
            let others = self
                .rare
                .as_ref()
                .and_then(|rare| rare.ordered_topics.as_deref());
            hash == first
                || others.is_some_and(|all| all.0.len() >= TOPICS_MAX || all.0.contains(&hash))
        })
    }

    /// Orders the topic of the next publish to be routed.
    #[cold]
    pub(super) fn begin_order(&mut self, first: Waiting) {
        let hash = TopicHash::of(first.message.topic.as_str().as_bytes());
        if *self.ordered_topic.get_or_insert(hash) != hash {
            let rare = self.rare.get_or_insert_default();
            rare.ordered_topics.get_or_insert_default().0.insert(hash);
        }
        let router = &self.worker.shared.router;
        let flush = (self.session.received() > 1).then(|| router.flush_links(&first.message));
        self.waiting.begin_order(first, flush.flatten());
    }
}
