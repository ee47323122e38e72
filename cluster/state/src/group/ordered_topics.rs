//! The topics on which the clients of a group publish ordered QoS 0. Such a message can wait in a queue for longer than its
//! connection lasts. The next connection must take the same way, or it would overtake the message (P9).

use flotte_cluster_base::id::NodeId;
use flotte_cluster_base::level::FeatureLevel;
use flotte_proto::{OrderTopic, OrderTopicReply};
use twox_hash::XxHash3_64;

use super::clients::Client;
use super::state::GroupState;
use crate::fences::FENCED_MS;
use crate::recent_hashes::RecentHashes;

/// The oldest entry is forgotten first. The next connection that needs it brings it back.
const ENTRIES_MAX: usize = 16_384;

/// Half the time that a CONNECT waits for the previous connection.
const HANDOVER_MS: u64 = 250;

/// Each entry has the hash of a client in its upper half, and that of a topic in its lower half.
#[derive(Debug, Default)]
pub(super) struct OrderedTopics(pub RecentHashes<ENTRIES_MAX>);

impl OrderedTopics {
    pub fn insert(&mut self, client: &[u8], topic: u32) {
        self.0.insert(entry(client, topic));
    }

    pub fn of(&self, client: &[u8]) -> Vec<u32> {
        let first = entry(client, 0);
        let entries = self.0.range(first..=first | u64::from(u32::MAX));
        entries.map(|entry| entry as u32).collect()
    }
}

impl GroupState {
    /// Records an ordered topic, unless a newer connection at another node already publishes without it.
    pub(super) fn order_topic(&mut self, from: NodeId, order: &OrderTopic) -> OrderTopicReply {
        let will_hear = |one: &Client| {
            one.awaited_epoch == order.epoch && one.is_connected() && self.hands_over(one)
        };
        let misses =
            |one: &Client| one.epoch > order.epoch && one.opened_by != from && !will_hear(one);
        let key = entry(&order.client, order.topic);
        let elsewhere = self.clients.get(&order.client).is_some_and(misses)
            && !self.ordered_topics.0.contains(key);
        if !elsewhere {
            self.ordered_topics.insert(&order.client, order.topic);
        }
        OrderTopicReply { elsewhere }
    }

    /// Tells whether a connection has just ended with publishes in flight. The next one then waits for the node of that connection.
    pub(super) fn hands_over(&self, client: &Client) -> bool {
        self.sessions.level >= FeatureLevel::ORDERED_MESSAGES
            && self.time_ms + FENCED_MS < client.unsettled_until_ms + HANDOVER_MS
    }

    /// No message waits for the `OrderTopic` of a will's topic. So an Open can overtake that command, or it can die with its node.
    pub(super) fn keep_will_topic_ordered(&mut self, client: &[u8], topic: Option<u32>) {
        if let Some(topic) = topic
            && self.sessions.level >= FeatureLevel::ORDERED_MESSAGES
        {
            self.ordered_topics.insert(client, topic);
        }
    }
}

pub(super) fn ordered_will_topic(client: &Client) -> Option<u32> {
    let will = client.will.as_ref().filter(|will| will.qos > 0)?;
    Some(topic_hash(&will.topic))
}

/// The same on all machines. Its two lowest bits are 0. Another topic with the same hash only takes the slower way.
pub fn topic_hash(topic: &[u8]) -> u32 {
    (XxHash3_64::oneshot(topic) as u32) << 2
}

fn entry(client: &[u8], topic: u32) -> u64 {
    XxHash3_64::oneshot(client) << 32 | u64::from(topic)
}
