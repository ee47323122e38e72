//! The topics on which the clients of a group publish ordered QoS 0. Such a message can wait in a queue for longer than its
//! connection lasts. The next connection must take the same way, or it would overtake the message (P9).

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{OrderTopic, OrderTopicReply};

use super::clients::Client;
use super::state::GroupState;
use crate::client_topics::ClientTopics;
use crate::fences::FENCED_MS;

/// A CONNECT that overtakes waits for the handover if it comes within this time after a Close.
pub const HANDOVER_MS: u64 = 250;

/// A topic that it reports by mistake only takes the slower way.
pub type OrderedTopics = ClientTopics<16_384>;

impl GroupState {
    pub(super) fn order_topic(&mut self, order: &OrderTopic) -> OrderTopicReply {
        self.ordered_topics
            .insert_hashed(&order.client, order.topic, order.shape);
        let client = self.clients.get(&order.client);
        let newer = client.filter(|client| client.epoch > order.epoch);
        OrderTopicReply {
            newer_at: newer.map_or(0, |client| client.opened_by.0),
        }
    }

    /// Returns the latest topics of a client that connects with a `new` record.
    pub(super) fn inherit_ordered_topics(&mut self, id: &[u8], new: &Client) -> Vec<u32> {
        let former = self
            .clients
            .get(id)
            .and_then(|old| self.ordered_will_topic(old));
        if let Some(topic) = former.filter(|old| Some(*old) != self.ordered_will_topic(new)) {
            self.ordered_topics.insert(id, topic);
        }
        self.ordered_topics.latest(id)
    }

    /// Tells whether a connection has just ended, and the next one overtakes. That one then waits for the node of the previous one.
    pub(super) fn hands_over(&self, client: &Client) -> bool {
        let is_recent = |since_ms| self.time_ms < since_ms + HANDOVER_MS;
        let has_left_publishes = self.time_ms + FENCED_MS < client.unsettled_until_ms + HANDOVER_MS;
        // The fence may be meant for an earlier connection. It would still drop what this one has on the links.
        let is_unsettled = self.time_ms < client.unsettled_until_ms;
        let has_just_ended = client.offline_since_ms.is_some_and(is_recent);
        let level = self.sessions.level;
        level >= FeatureLevel::ORDERED_MESSAGES && has_left_publishes
            || level >= FeatureLevel::FULL_FENCES && is_unsettled && has_just_ended
    }

    /// No message waits for the `OrderTopic` of a will's topic. So an Open can overtake that command, or it can die with its node.
    pub(super) fn keep_will_topic_ordered(&mut self, id: &[u8], client: &Client) {
        if let Some(topic) = self.ordered_will_topic(client) {
            self.ordered_topics.insert(id, topic);
        }
    }

    fn ordered_will_topic<'a>(&self, client: &'a Client) -> Option<&'a [u8]> {
        let will = client.will.as_ref().filter(|will| will.qos > 0)?;
        (self.sessions.level >= FeatureLevel::ORDERED_MESSAGES).then_some(&will.topic)
    }
}
