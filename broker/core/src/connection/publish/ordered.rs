//! The topics on which the publishes of a connection are [ordered](flotte_mqtt::session::Message::is_ordered): that of its will, and
//! those on which it retains at a changing QoS. A topic stays ordered, also for the later connections of the client, so that its
//! messages never take two ways (P9).

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use flotte_cluster::handle::{summary_contains, topic_hash};
use flotte_cluster::wire::{OutboxMessage, TopicSummary};
use flotte_mqtt::QoS;
use flotte_mqtt::topic::TopicName;

use super::wait_queue::Waiting;
use crate::connection::Connection;
use crate::state::Shared;

/// Beyond this many topics, all publishes of a connection are ordered.
const TOPICS_MAX: usize = 65_536;

/// The first ordered topic: its [`topic_hash`], and two flags. The lowest is always set.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::connection) struct FirstTopic(NonZeroU32);

/// The other ordered topics.
#[derive(Default)]
pub(in crate::connection) struct OrderedTopics {
    hashes: BTreeSet<u32>,
    older: Option<TopicSummary>,
}

impl OrderedTopics {
    fn contains(&self, topic: &TopicName, hash: u32) -> bool {
        let topic = topic.as_str().as_bytes();
        self.hashes.len() >= TOPICS_MAX
            || self.hashes.contains(&hash)
            || self
                .older
                .as_ref()
                .is_some_and(|all| summary_contains(all, topic))
    }
}

impl FirstTopic {
    /// The cluster knows that the topic is ordered. That of a will is reported only with its first QoS 0 message.
    const REPORTED: u32 = 2;

    pub(in crate::connection) fn of_will(
        shared: &Shared,
        will: Option<&OutboxMessage>,
    ) -> Option<Self> {
        let will = will.filter(|will| crate::outbox::is_ordered(shared, will.qos))?;
        Some(Self(NonZeroU32::MIN | topic_hash(&will.topic)))
    }

    fn reported(hash: u32) -> Self {
        Self(NonZeroU32::MIN | Self::REPORTED | hash)
    }

    fn hash(self) -> u32 {
        self.0.get() & !(1 | Self::REPORTED)
    }
}

impl Connection {
    /// Returns whether a new publish is ordered.
    #[inline]
    pub(super) fn order(&mut self, topic: &TopicName, qos: QoS) -> bool {
        let Some(first) = self.ordered_topic else {
            return false;
        };
        let hash = topic_hash(topic.as_str().as_bytes());
        if hash != first.hash() {
            let others = self
                .rare
                .as_ref()
                .and_then(|rare| rare.ordered_topics.as_deref());
            return others.is_some_and(|all| all.contains(topic, hash));
        }
        if qos == QoS::AtMostOnce && first != FirstTopic::reported(hash) {
            let (cluster, client) = (self.worker.shared.cluster(), self.session.client.as_bytes());
            drop(cluster.order_topic(topic, client, self.epoch));
            self.add_ordered_topic(hash);
        }
        true
    }

    /// Orders the topic of the next publish to be routed.
    #[cold]
    pub(super) fn begin_order(&mut self, first: Waiting) {
        self.add_ordered_topic(topic_hash(first.message.topic.as_str().as_bytes()));
        let router = &self.worker.shared.router;
        let flush = (self.session.received() > 1).then(|| router.flush_links(&first.message));
        self.waiting.begin_order(first, flush.flatten());
    }

    /// Takes the ordered topics of the client's earlier connections.
    pub(in crate::connection) fn inherit_order(
        &mut self,
        latest: &[u32],
        older: Option<TopicSummary>,
    ) {
        latest.iter().for_each(|hash| self.add_ordered_topic(*hash));
        if older.is_some() {
            // `order` looks at the others only if there is a first topic.
            self.ordered_topic.get_or_insert(FirstTopic::reported(0));
            let rare = self.rare.get_or_insert_default();
            rare.ordered_topics.get_or_insert_default().older = older;
        }
    }

    /// Adds a topic that the cluster knows as ordered.
    fn add_ordered_topic(&mut self, hash: u32) {
        if self.ordered_topic.is_none_or(|first| first.hash() == hash) {
            self.ordered_topic = Some(FirstTopic::reported(hash));
        } else {
            let rare = self.rare.get_or_insert_default();
            rare.ordered_topics
                .get_or_insert_default()
                .hashes
                .insert(hash);
        }
    }
}
