//! *Leftovers* are the retained messages of the meta group that fit a declared pattern. They never change. One is valid until the
//! group of its owner has taken it. This file also tells what the meta group knew about such a topic before its move.

use bytes::Bytes;
use flotte_mqtt::topic::TopicName;
use flotte_proto::retain_reply::Result as Outcome;
use flotte_proto::{Retain, RetainedMessage};

use crate::fences::{Arrival, FENCED_MS};
use crate::meta::{MetaState, MixedTopics, Retained, WillAttempt, parse_topic};

impl MetaState {
    /// The leftover of a device topic, with the number of its move.
    pub fn leftover(&self, topic: &str) -> Option<(&Retained, u64)> {
        let (pattern, number) = self.devices.moving()?;
        pattern.owner_of(topic)?;
        let topic = TopicName::try_from(topic).ok()?;
        Some((self.retained.tree().get(&topic)?, number))
    }

    /// The version and the outcome of a message for a device topic, if a fence or a key from before a move decides them. The
    /// session groups know neither. A replica that has the pattern has all of them, so no command must ask.
    pub fn outcome_before_move(&self, retain: &Retain, now_ms: u64) -> Option<(u64, Outcome)> {
        let (last, message) = (self.devices.last_move.as_ref()?, retain.message.as_ref()?);
        let (client, topic) = (&message.publisher, &message.topic);
        let is_late = |origin| {
            self.fences
                .would_refuse(&Arrival::to_store(message, origin), now_ms)
        };
        if now_ms < last.began_ms + FENCED_MS && retain.origin.is_some_and(is_late) {
            return Some((self.index, Outcome::Overtaken));
        }
        let key = retain.outbox_key?;
        let index = self.outbox_keys.index_of(&key).unwrap_or(self.index);
        let will = WillAttempt::of(Some(key), message, self.level);
        if let Some(outcome) = will.and_then(|will| will.recall(&self.outbox_keys)) {
            return Some((index, outcome));
        }
        self.outbox_keys.contains(&key).then_some(())?;
        let is_mixed = self.was_ordered(&parse_topic(topic.clone()).ok()?, client);
        Some((index, MixedTopics::outcome(Outcome::Stored, is_mixed)))
    }

    /// Tells whether what its client did before a move makes a message for a device topic ordered.
    pub fn was_mixed_before_move(&self, message: &RetainedMessage) -> bool {
        self.devices.last_move.is_some() && self.mixed_topics.is_recorded_as_mixed(message)
    }

    pub(super) fn drop_leftovers(&mut self, topics: &[Bytes]) {
        for topic in topics.iter().flat_map(|topic| parse_topic(topic.clone())) {
            if self.devices.declared.owner_of(topic.as_str()).is_some() {
                self.retained.remove(&topic);
            }
        }
        if let Some(last) = &mut self.devices.last_move {
            last.changed_index = self.index;
        }
    }
}
