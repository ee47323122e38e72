//! The retained messages of the device topics whose owners belong to this group.

use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::TopicName;
use flotte_proto::retain_reply::Result as Outcome;
use flotte_proto::{
    DeviceRetain, DeviceSubscribe, Replayed, Retain, RetainReply, RetainedMessage, RetainedRecord,
    RetainedUsage, SubscribeReply,
};

use super::{Effects, GroupState};
use crate::fences::Arrival;
use crate::group::sessions::parse;
use crate::meta::{
    MixedTopics, Retained, RetainedSet, WillAttempt, is_ordinary_update, parse_topic,
};

/// One entry removes at most this many expired messages, so that apply stays fast.
pub(super) const EXPIRED_MAX: usize = 4_096;
/// Marks the versions of session groups. No log reaches this index.
const IN_GROUP: u64 = 1 << 62;

/// The version of a message that a session group has retained at `index`. It ranks above all meta indexes, because a queue may
/// still hold a message of the same topic from the time before its pattern.
pub fn device_version(index: u64) -> u64 {
    index | IN_GROUP
}

/// Tells whether a version names an index of a session group. A moved or restored message has a meta index.
pub fn is_device_version(version: u64) -> bool {
    version & IN_GROUP != 0
}

/// The inverse of [`device_version`]. It is 0 for a meta index.
pub fn index_of_version(version: u64) -> u64 {
    if is_device_version(version) {
        version & !IN_GROUP
    } else {
        0
    }
}

/// Tells whether a will of `client` that was held back yields to the message of its device topic. Meta indexes cannot tell: they
/// stand still while only devices publish. So the state time of the meta group decides. A connection that ended before the first
/// pattern has no time, so a moved message is compared by its meta index.
pub fn device_will_yields(
    stored: &Retained,
    client: &[u8],
    ended_index: u64,
    ended_ms: u64,
) -> bool {
    let is_of_another = stored.publisher() != client && !stored.is_held_will();
    is_of_another && stored.time_ms() > ended_ms && (ended_ms > 0 || stored.index() > ended_index)
}

impl GroupState {
    /// The retained messages of device topics.
    pub fn retained(&self) -> &RetainedSet {
        &self.retained
    }

    pub fn retained_usage(&self) -> RetainedUsage {
        self.retained.usage(self.index)
    }

    /// Tells whether a session of this group has an ordinary subscription that matches a topic.
    pub fn has_subscriber(&self, topic: &str) -> bool {
        self.sessions.has_match(topic)
    }

    pub(super) fn retain(&mut self, from: NodeId, command: DeviceRetain) -> RetainReply {
        let key = command.retain.as_ref().and_then(|retain| retain.outbox_key);
        let first_index = key.and_then(|key| self.retained_keys.index_of(&key));
        let outcome = self.try_retain(from, command).unwrap_or(Outcome::Overtaken);
        RetainReply {
            result: outcome.into(),
            first_index,
            usage: Some(self.retained_usage()),
        }
    }

    /// Returns `None` if the parts of the message are gone.
    fn try_retain(&mut self, from: NodeId, mut command: DeviceRetain) -> Option<Outcome> {
        if self.sessions.level >= FeatureLevel::PATTERN_MOVES {
            self.adoption.handle_meta_time(command.time_ms);
        }
        if let Some(adopt) = command.adopt.take() {
            self.adopt(from, adopt);
        }
        let mut retain = command.retain.take()?;
        let mut message = retain.message.take()?;
        (message.properties, message.payload) =
            self.assembled(from, command.assembled, message.properties, message.payload)?;
        let topic = parse_topic(message.topic.clone()).ok()?;
        let will = WillAttempt::of(retain.outbox_key, &message, self.sessions.level);
        if let Some(outcome) = will.and_then(|will| will.recall(&self.retained_keys)) {
            return Some(outcome);
        }
        let (outcome, is_mixed) = self
            .admit_retained(&topic, message, &retain, &command)
            .unwrap_or((Outcome::Overtaken, false));
        let outcome = MixedTopics::outcome(outcome, is_mixed);
        Some(will.map_or(outcome, |will| {
            will.remember(&mut self.retained_keys, outcome, is_mixed)
        }))
    }

    /// Returns the outcome, and whether the message is ordered. Returns `None` if it is late, or yields.
    fn admit_retained(
        &mut self,
        topic: &TopicName,
        mut message: RetainedMessage,
        retain: &Retain,
        command: &DeviceRetain,
    ) -> Option<(Outcome, bool)> {
        if let Some(origin) = retain.origin
            && !(self.fences).admit_message(&Arrival::to_store(&message, origin), self.time_ms)
        {
            return None;
        }
        message.held_will = retain.ended_index > 0;
        let ended_index =
            retain.ended_index * u64::from(self.sessions.level >= FeatureLevel::PATTERN_MOVES);
        let yields =
            |stored| device_will_yields(stored, &message.publisher, ended_index, retain.ended_ms);
        // The key stays unused. Otherwise a repeat could count as stored.
        if message.held_will && self.retained.tree().get(topic).is_some_and(yields) {
            return None;
        }
        let former = self.retained.tree().get(topic);
        message.ordered &= self.sessions.level >= FeatureLevel::STEADY_ORDER;
        message.ordered = self.sessions.level >= FeatureLevel::ORDERED_MESSAGES
            && self.mixed_topics.handle_retain(&message, former)
            || command.was_mixed && former.is_none_or(|one| one.publisher() != message.publisher);
        let is_mixed = message.ordered;
        // A will gets no `OrderTopic`.
        if is_mixed && retain.outbox_key.is_some() {
            self.ordered_topics
                .insert(&message.publisher, &message.topic);
        }
        let index = self.index * u64::from(self.sessions.level >= FeatureLevel::STABLE_VERSIONS);
        // These keys are apart from those of Enqueue, because a retained will carries the same key in both commands.
        if (retain.outbox_key).is_some_and(|key| !self.retained_keys.insert_at(&key, index)) {
            return Some((Outcome::Stored, is_mixed));
        }
        let outcome = self.store_retained(topic, message, retain, command);
        // A later subscriber gets the message by its replay.
        let is_unmatched = outcome != Outcome::Quota && !self.sessions.has_match(topic.as_str());
        let outcome = if is_unmatched {
            Outcome::Unmatched
        } else {
            outcome
        };
        Some((outcome, is_mixed))
    }

    fn store_retained(
        &mut self,
        topic: &TopicName,
        mut message: RetainedMessage,
        retain: &Retain,
        command: &DeviceRetain,
    ) -> Outcome {
        if message.payload.is_empty() {
            // [MQTT-3.3.1-6], [MQTT-3.3.1-10] of 3.1.1
            self.retained.remove(topic);
            return Outcome::Deleted;
        }
        // Use at least 1, because 0 means "never expires".
        let end = |left_ms| self.time_ms.saturating_add(left_ms).max(1);
        message.expires_at_ms = retain.expiry_ms.map_or(0, end);
        let new = Retained::new(&message, device_version(self.index), command.time_ms);
        if let Some(new) = new.filter(|new| self.has_capacity_for(new, retain, command)) {
            self.retained.insert(new);
            return Outcome::Stored;
        }
        if retain.evict {
            // [MQTT-3.3.1-7] of 3.1.1
            self.retained.remove(topic);
        }
        Outcome::Quota
    }

    /// Each limit refuses only what adds to its own figure, and none refuses an ordinary update of a topic.
    fn has_capacity_for(&self, new: &Retained, retain: &Retain, command: &DeviceRetain) -> bool {
        let former = self.retained.tree().get_named_as(new);
        let (own, others) = (self.retained_usage(), command.others.unwrap_or_default());
        let used = [
            (own.memory, command.memory_max.map_or(0, |max| max.max(1))),
            (own.bytes + others.bytes, retain.bytes_max),
        ];
        if former.is_some_and(|former| is_ordinary_update(former, new.bytes(), used)) {
            return true;
        }
        let fits = |used: u64, size: fn(&Retained) -> u64, max: Option<u64>| {
            let added = size(new).saturating_sub(former.map_or(0, size));
            added == 0 || max.is_none_or(|max| used.saturating_add(added) <= max)
        };
        let left = |max: u64, taken| (max > 0).then(|| max.saturating_sub(taken));
        fits(
            own.messages,
            |_| 1,
            left(retain.messages_max, others.messages),
        ) && fits(
            own.bytes,
            Retained::bytes,
            left(retain.bytes_max, others.bytes),
        ) && fits(own.memory, Retained::memory, command.memory_max)
    }

    /// Subscribes, and ends at once the replays of own filters that have nothing to send.
    pub(super) fn subscribe_device(
        &mut self,
        command: DeviceSubscribe,
        effects: &mut Effects,
    ) -> SubscribeReply {
        let subscribe = command.subscribe.unwrap_or_default();
        let mut reply = self.subscribe(&subscribe, effects);
        let Some(number) = self.session_of(&subscribe.client, subscribe.epoch) else {
            return reply;
        };
        for at in command.own {
            if let Some(one) = subscribe.set.get(at as usize)
                && let Ok(own) = parse(one.filter.clone())
                && !self.retained.tree().may_match(&own.filter)
            {
                let ended = Replayed {
                    filter: one.filter.clone(),
                    since: self.index,
                    upto: None,
                };
                self.sessions.handle_replayed(number, &[ended]);
                reply.unretained.push(at);
            }
        }
        reply
    }

    /// `apart` is the payload that followed the record in parts.
    pub(in crate::group) fn restore_retained(
        &mut self,
        record: RetainedRecord,
        apart: Option<bytes::Bytes>,
    ) -> Result<(), String> {
        let mut message = record.message.ok_or("retained record without message")?;
        message.payload = apart.unwrap_or(message.payload);
        parse_topic(message.topic.clone())?;
        let retained = Retained::new(&message, record.index, record.time_ms);
        (self.retained).insert(retained.ok_or("invalid retained message record")?);
        Ok(())
    }
}
