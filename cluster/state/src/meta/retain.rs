//! The commands that retain messages.

use bytes::Bytes;
use flotte_cluster_types::id::NodeRef;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::TopicName;
use flotte_proto::{Retain, RetainBegin, RetainPart, RetainReply, RetainedMessage, retain_reply};
use prost::Message;

use super::commands::parse_topic;
use super::mixed_topics::MixedTopics;
use super::retained::{Retained, RetainedLimits};
use super::retained_budget::retained_memory;
use super::state::MetaState;
use super::will_attempt::WillAttempt;
use crate::fences::Arrival;

impl MetaState {
    /// Appends a part of a large payload. If there is no capacity for the message, its first part is rejected.
    pub(super) fn retain_part(
        &mut self,
        from: NodeRef,
        mut part: RetainPart,
    ) -> Result<Bytes, String> {
        let begun = match part.begin.take() {
            Some(begin) => {
                let (node, number) = (from.node, part.number);
                self.has_capacity_for(&begin)?
                    && self
                        .assemblies
                        .begin(node, number, begin.payload_bytes, begin.bytes)
            }
            None => true,
        };
        let assemblies = &mut self.assemblies;
        let taken = begun && assemblies.append(from.node, part.number, part.offset, &part.data);
        Ok(reply(match taken {
            true => retain_reply::Result::Stored,
            false => retain_reply::Result::Quota,
        }))
    }

    /// Tells whether the last retained message of a client on a topic was ordered.
    pub fn was_ordered(&self, topic: &TopicName, client: &[u8]) -> bool {
        self.mixed_topics.was_ordered(
            topic.as_str().as_bytes(),
            client,
            self.retained.tree().get(topic),
        )
    }

    /// The number of partial retained messages, and the bytes that they will count against the limits.
    pub fn assembling(&self) -> (usize, u64) {
        (self.assemblies.len(), self.assemblies.bytes())
    }

    /// Tells whether there is capacity to start a multi-part message.
    pub fn has_capacity_for(&self, begin: &RetainBegin) -> Result<bool, String> {
        let topic = parse_topic(begin.topic.clone())?;
        let limits = RetainedLimits {
            messages_max: begin.messages_max,
            bytes_max: begin.bytes_max,
        };
        let limits = limits.besides(self.assemblies.bytes());
        // A restore compares the whole backup with the budget, and an operator may overrule that.
        let memory = retained_memory(begin.bytes, 0);
        let has_space = self.is_restoring() || self.lacking_budget(&topic, memory).is_none();
        let is_within = self.only_replaces(&topic, begin.bytes)
            || self.retained.has_capacity(&topic, begin.bytes, limits);
        Ok(has_space && is_within || self.is_update(&topic, begin.bytes, limits))
    }

    pub(super) fn retain(&mut self, from: NodeRef, mut retain: Retain) -> Result<Bytes, String> {
        let mut message = retain.message.take().ok_or("Retain without message")?;
        let topic = parse_topic(message.topic.clone())?;
        let assembled = match retain.assembly {
            0 => true,
            number => {
                let payload = self.assemblies.take(from.node, number);
                payload.map(|payload| message.payload = payload).is_some()
            }
        };
        if !self.devices.admit(topic.as_str()) {
            return Ok(reply(retain_reply::Result::Moved));
        }
        let key = retain.outbox_key;
        let first_index = key.and_then(|key| self.outbox_keys.index_of(&key));
        let will = WillAttempt::of(key, &message, self.level);
        let result = will
            .and_then(|will| will.recall(&self.outbox_keys))
            .unwrap_or_else(|| {
                let (outcome, is_mixed) = self.try_retain(&topic, message, &retain, assembled);
                let outcome = MixedTopics::outcome(outcome, is_mixed);
                will.map_or(outcome, |will| {
                    will.remember(&mut self.outbox_keys, outcome, is_mixed)
                })
            });
        let reply = RetainReply {
            result: result.into(),
            first_index: first_index.filter(|_| result != retain_reply::Result::Overtaken),
            ..RetainReply::default()
        };
        Ok(reply.encode_to_vec().into())
    }

    /// Returns the outcome, and whether the message is ordered.
    fn try_retain(
        &mut self,
        topic: &TopicName,
        mut message: RetainedMessage,
        retain: &Retain,
        is_assembled: bool,
    ) -> (retain_reply::Result, bool) {
        let now = self.time_ms;
        let is_late =
            |origin| !(self.fences).admit_message(&Arrival::to_store(&message, origin), now);
        // The key stays unused. Otherwise a repeat could count as stored.
        if retain.origin.is_some_and(is_late)
            || self.will_yields(topic, &message.publisher, retain.ended_index)
        {
            return (retain_reply::Result::Overtaken, false);
        }
        message.held_will = retain.ended_index > 0;
        message.ordered &= self.level >= FeatureLevel::STEADY_ORDER;
        message.ordered = self.level >= FeatureLevel::ORDERED_MESSAGES
            && self
                .mixed_topics
                .handle_retain(&message, self.retained.tree().get(topic));
        let is_mixed = message.ordered;
        let index = self.index * u64::from(self.level >= FeatureLevel::STABLE_VERSIONS);
        let is_repeat = |key| !self.outbox_keys.insert_at(&key, index);
        let outcome = if retain.outbox_key.is_some_and(is_repeat) {
            retain_reply::Result::Stored
        } else if is_assembled {
            self.store_retained(topic, message, retain)
        } else {
            self.refuse_retained(topic, retain)
        };
        (outcome, is_mixed)
    }

    fn store_retained(
        &mut self,
        topic: &TopicName,
        mut message: RetainedMessage,
        retain: &Retain,
    ) -> retain_reply::Result {
        if message.payload.is_empty() {
            // [MQTT-3.3.1-6], [MQTT-3.3.1-10] of 3.1.1: an empty payload removes and is never stored.
            self.retained.remove(topic);
            return retain_reply::Result::Deleted;
        }
        // Use at least 1, because 0 means "never expires".
        let end = |left_ms| self.time_ms.saturating_add(left_ms).max(1);
        message.expires_at_ms = retain.expiry_ms.map_or(0, end);
        let limits = RetainedLimits {
            messages_max: retain.messages_max,
            bytes_max: retain.bytes_max,
        };
        let limits = limits.besides(self.assemblies.bytes());
        let retained = Retained::new(&message, self.index, self.time_ms);
        let is_update = retained
            .as_ref()
            .is_some_and(|one| self.is_update(topic, one.bytes(), limits));
        let has_space = |retained: &Retained| {
            is_update || self.lacking_budget(topic, retained.memory()).is_none()
        };
        let Some(retained) = retained.filter(has_space) else {
            return self.refuse_retained(topic, retain);
        };
        if is_update || self.only_replaces(topic, retained.bytes()) {
            self.retained.insert(retained);
        } else if !self.retained.store(retained, limits) {
            return self.refuse_retained(topic, retain);
        }
        retain_reply::Result::Stored
    }

    fn refuse_retained(&mut self, topic: &TopicName, retain: &Retain) -> retain_reply::Result {
        if retain.evict {
            // [MQTT-3.3.1-7] of 3.1.1
            self.retained.remove(topic);
        }
        retain_reply::Result::Quota
    }
}

fn reply(result: retain_reply::Result) -> Bytes {
    let reply = RetainReply {
        result: result.into(),
        ..RetainReply::default()
    };
    reply.encode_to_vec().into()
}
