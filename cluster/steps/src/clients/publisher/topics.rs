//! The topics on which the publishes of a connection are [ordered](flotte_mqtt::session::Message::is_ordered): that of its will, and
//! those on which its client retains at a changing QoS.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use flotte_cluster_state::client_topics::{summary_contains, topic_hash};
use flotte_mqtt::QoS;
use flotte_mqtt::topic::TopicName;
use flotte_proto::TopicSummary;

/// Beyond this many topics, all publishes of a connection are ordered.
pub(super) const TOPICS_MAX: usize = 65_536;

/// Whether a new publish is ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopicOrder {
    Plain,
    Ordered,
    /// It is ordered, and the driver must report its topic to the cluster. The publish does not wait for that.
    Unreported,
}

/// The first ordered topic: its [`topic_hash`], and two flags. The lowest is always set.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct FirstTopic(NonZeroU32);

/// The other ordered topics.
#[derive(Default)]
pub(super) struct OtherTopics {
    pub(super) hashes: BTreeSet<u32>,
    pub(super) older: Option<TopicSummary>,
}

impl FirstTopic {
    /// The cluster knows that the topic is ordered. That of a will is reported only with its first QoS 0 message.
    const REPORTED: u32 = 2;

    pub(super) fn of_will(topic: &[u8]) -> Self {
        Self(NonZeroU32::MIN | topic_hash(topic))
    }

    pub(super) fn reported(hash: u32) -> Self {
        Self(NonZeroU32::MIN | Self::REPORTED | hash)
    }

    pub(super) fn hash(self) -> u32 {
        self.0.get() & !(1 | Self::REPORTED)
    }

    pub(super) fn order_of(
        self,
        topic: &TopicName,
        qos: QoS,
        others: Option<&OtherTopics>,
    ) -> TopicOrder {
        let hash = hash_of(topic);
        if hash == self.hash() && qos == QoS::AtMostOnce && self != Self::reported(hash) {
            TopicOrder::Unreported
        } else if hash == self.hash() || others.is_some_and(|all| all.contains(topic, hash)) {
            TopicOrder::Ordered
        } else {
            TopicOrder::Plain
        }
    }
}

impl OtherTopics {
    fn contains(&self, topic: &TopicName, hash: u32) -> bool {
        let is_in = |summary| summary_contains(summary, topic.as_str().as_bytes());
        self.hashes.len() >= TOPICS_MAX
            || self.hashes.contains(&hash)
            || self.older.as_ref().is_some_and(is_in)
    }
}

pub(super) fn hash_of(topic: &TopicName) -> u32 {
    topic_hash(topic.as_str().as_bytes())
}
