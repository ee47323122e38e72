//! The topics on which the clients of a group publish ordered QoS 0. Such a message can wait in a queue for longer than its
//! connection lasts. The next connection must take the same way, or it would overtake the message (P9).

use flotte_cluster_base::level::FeatureLevel;
use flotte_proto::{OrderTopic, OrderTopicReply};
use twox_hash::XxHash3_64;

use super::clients::Client;
use super::state::GroupState;
use crate::fences::FENCED_MS;
use crate::recent_hashes::RecentHashes;

/// A client's record holds this many topics, whatever other clients do.
const PER_CLIENT_MAX: usize = 32;
/// Further topics, and those of clients without a record, share this many entries. The oldest is forgotten first.
const ENTRIES_MAX: usize = 16_384;

/// Half the time that a CONNECT waits for the previous connection.
const HANDOVER_MS: u64 = 250;

/// Each entry has the hash of a client in its upper half, and that of a topic in its lower half.
#[derive(Debug, Default)]
pub struct OrderedTopics(pub(super) RecentHashes<ENTRIES_MAX>);

impl OrderedTopics {
    pub fn contains(&self, client: &[u8], topic: u32) -> bool {
        self.0.contains(entry(client, topic))
    }

    pub fn extend(&mut self, client: &[u8], topics: &[u32]) {
        for topic in topics {
            self.0.insert(entry(client, *topic));
        }
    }

    fn take(&mut self, client: &[u8]) -> Vec<u32> {
        let entries = self
            .0
            .remove_range(entry(client, 0)..=entry(client, u32::MAX));
        entries.into_iter().map(|entry| entry as u32).collect()
    }

    /// Adds topics to a client's record, and takes the oldest if they do not fit.
    fn add_to_record(&mut self, id: &[u8], client: &mut Client, topics: &[u32]) {
        let mut all = client.ordered_topics.to_vec();
        all.retain(|topic| !topics.contains(topic));
        all.extend(topics);
        let (oldest, latest) = all.split_at(all.len().saturating_sub(PER_CLIENT_MAX));
        self.extend(id, oldest);
        client.ordered_topics = latest.into();
    }
}

impl GroupState {
    pub(super) fn order_topic(&mut self, order: &OrderTopic) -> OrderTopicReply {
        self.add_ordered_topic(&order.client, order.topic);
        let client = self.clients.get(&order.client);
        let newer = client.filter(|client| client.epoch > order.epoch);
        OrderTopicReply {
            newer_at: newer.map_or(0, |client| client.opened_by.0),
        }
    }

    pub(super) fn add_ordered_topic(&mut self, id: &[u8], topic: u32) {
        let Some(mut client) = self.clients.remove(id) else {
            return self.ordered_topics.extend(id, &[topic]);
        };
        self.ordered_topics.add_to_record(id, &mut client, &[topic]);
        self.clients.insert(id, client);
    }

    /// Gives the topics of a client to its new record, and returns them all.
    pub(super) fn inherit_ordered_topics(&mut self, id: &[u8], new: &mut Client) -> Vec<u32> {
        let mut topics = self.ordered_topics.take(id);
        if let Some(old) = self.clients.get(id) {
            topics.extend(&old.ordered_topics);
            let will = self.ordered_will_topic(old);
            let is_new = will.is_some_and(|will| !topics.contains(&will));
            topics.extend(will.filter(|_| is_new && will != self.ordered_will_topic(new)));
        }
        self.ordered_topics.add_to_record(id, new, &topics);
        topics
    }

    /// Tells whether a connection has just ended with publishes in flight. The next one then waits for the node of that connection.
    pub(super) fn hands_over(&self, client: &Client) -> bool {
        self.sessions.level >= FeatureLevel::ORDERED_MESSAGES
            && self.time_ms + FENCED_MS < client.unsettled_until_ms + HANDOVER_MS
    }

    /// No message waits for the `OrderTopic` of a will's topic. So an Open can overtake that command, or it can die with its node.
    pub(super) fn keep_will_topic_ordered(&mut self, id: &[u8], client: &mut Client) {
        let topic = self.ordered_will_topic(client);
        self.ordered_topics
            .add_to_record(id, client, topic.as_slice());
    }

    fn ordered_will_topic(&self, client: &Client) -> Option<u32> {
        let will = client.will.as_ref().filter(|will| will.qos > 0)?;
        (self.sessions.level >= FeatureLevel::ORDERED_MESSAGES).then(|| topic_hash(&will.topic))
    }
}

/// The same on all machines. Its two lowest bits are 0. Another topic with the same hash only takes the slower way.
pub fn topic_hash(topic: &[u8]) -> u32 {
    (XxHash3_64::oneshot(topic) as u32) << 2
}

fn entry(client: &[u8], topic: u32) -> u64 {
    XxHash3_64::oneshot(client) << 32 | u64::from(topic)
}
