//! The messages of a session group that wait to be published: wills that have fired, and QoS 2 publishes of durable sessions.
//!
//! The leader publishes them unless they are *held*. After a takeover by another node, a will is held until the previous owner
//! reports how the connection ended. The messages of a connected client are held because the client's node publishes them.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::cow_map::CowMap;
use flotte_proto::{Origin, OutboxMessage, ReturnedMessage, ReturnedMessages};
use prost::Message;

use crate::assemblies::PART_BYTES;

/// A message that waits to be published.
#[derive(Debug, Clone, PartialEq)]
pub struct OutboxEntry {
    pub client: Bytes,
    pub message: OutboxMessage,
    /// Set if the leader must not publish the message yet.
    pub held: Option<Held>,
}

impl OutboxEntry {
    /// The origin that raises the fences of a retained will or a QoS 2 publish.
    pub fn origin(&self) -> Option<Origin> {
        let (will, publish) = (self.message.epoch, self.message.publish_epoch);
        let is_repeat = publish > 0;
        (will > 0 || is_repeat).then(|| Origin {
            epoch: will.max(publish),
            will: !is_repeat,
            repeat: is_repeat,
            overtakes: is_repeat,
            by_topic: is_repeat,
            ..Origin::default()
        })
    }
}

/// Why the leader does not publish a message yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Held {
    /// The epoch of the previous connection, until its node reports how the connection ended.
    pub unheard: Option<u64>,
    /// The state time from which the leader publishes the message anyway.
    pub until_ms: u64,
    /// The client has reconnected, so the node that opened it publishes the message.
    pub returned: bool,
}

/// How long a will waits for the report of the previous owner. That node may be frozen or cut off.
pub const UNHEARD_MS: u64 = 2_000;
/// How long the node of a reconnected client has to publish its messages. The node finishes sooner unless it fails.
pub const RETURNED_MS: u64 = 10_000;
/// The node gets one extra millisecond for this many bytes of payload.
const PUBLISHED_PER_MS: u64 = 1 << 10;

impl Held {
    /// Holds a message that the client's node is publishing. A large message gets more time.
    pub(super) fn by_opener(now_ms: u64, publish: &OutboxMessage) -> Self {
        let more_ms = publish.payload.len() as u64 / PUBLISHED_PER_MS;
        Held {
            unheard: None,
            until_ms: now_ms.saturating_add(RETURNED_MS + more_ms),
            returned: true,
        }
    }

    /// Holds the will of a connection that was taken over at state time `now_ms`.
    pub(super) fn unheard(epoch: u64, now_ms: u64) -> Self {
        Held {
            unheard: Some(epoch),
            until_ms: now_ms.saturating_add(UNHEARD_MS),
            returned: false,
        }
    }

    /// The epoch whose report is still awaited, and the state time since when. Below level 10, each call starts the wait again.
    fn awaited(self, now_ms: u64, level: FeatureLevel) -> Option<(u64, u64)> {
        let epoch = self.unheard?;
        if level < FeatureLevel::BOUNDED_REPORTS {
            return Some((epoch, now_ms));
        }
        let held_ms = if self.returned {
            RETURNED_MS
        } else {
            UNHEARD_MS
        };
        let since_ms = self.until_ms.saturating_sub(held_ms);
        (now_ms.saturating_sub(since_ms) < UNHEARD_MS).then_some((epoch, since_ms))
    }
}

pub(super) type OutboxMap = CowMap<u64, OutboxEntry>;

/// The messages by key. Keys increase and are never reused.
#[derive(Debug, Default)]
pub struct Outbox {
    entries: OutboxMap,
    /// An index of `entries` by client id and key.
    clients: BTreeSet<(Bytes, u64)>,
    pub(super) last_key: u64,
}

impl Outbox {
    /// Iterates over all messages in key order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &OutboxEntry)> {
        self.entries.iter().map(|(key, entry)| (*key, entry))
    }

    /// The messages that the leader may publish at state time `now_ms`.
    pub fn publishable(&self, now_ms: u64) -> impl Iterator<Item = (u64, &OutboxEntry)> {
        let is_due =
            move |entry: &OutboxEntry| entry.held.is_none_or(|held| held.until_ms <= now_ms);
        self.iter().filter(move |(_, entry)| is_due(entry))
    }

    /// The keys below `key` that are still pending for a client.
    pub fn before(&self, client: &Bytes, key: u64) -> impl Iterator<Item = u64> {
        let earlier = (client.clone(), 0)..(client.clone(), key);
        self.clients.range(earlier).map(|(_, key)| *key)
    }

    /// Tells whether this message is still pending and the leader has to publish it.
    pub fn is_left_to_leader(&self, key: u64, now_ms: u64) -> bool {
        let entry = self.entries.get(&key);
        entry.is_some_and(|entry| entry.held.is_none_or(|held| held.until_ms <= now_ms))
    }

    /// All messages with a key below the floor are done.
    pub fn floor(&self) -> u64 {
        let first = self.entries.iter().next();
        first.map_or(self.last_key + 1, |(key, _)| *key)
    }

    /// Returns a point-in-time copy, which shares the messages with the state.
    pub(super) fn freeze(&self) -> OutboxMap {
        self.entries.clone()
    }

    pub(super) fn push(&mut self, entry: OutboxEntry) {
        self.last_key += 1;
        self.restore(self.last_key, entry);
    }

    pub(super) fn restore(&mut self, key: u64, entry: OutboxEntry) {
        self.clients.insert((entry.client.clone(), key));
        self.entries.insert(key, entry);
    }

    pub(super) fn remove(&mut self, key: u64) {
        self.take(key);
    }

    pub(super) fn take(&mut self, key: u64) -> Option<OutboxMessage> {
        let (_, entry) = self.entries.remove(&key)?;
        self.clients.remove(&(entry.client, key));
        Some(entry.message)
    }

    /// Handles the previous owner's report that connection `epoch` ended. Returns `true` if this releases a will to the leader.
    pub(super) fn heard(&mut self, client: &Bytes, epoch: u64, discard: bool) -> bool {
        let Some(key) = self.unheard_will(client, epoch) else {
            return false;
        };
        if discard {
            self.remove(key);
            return false;
        }
        let held = self.entries.get_mut(&key).map(|entry| &mut entry.held);
        match held {
            Some(Some(held)) if held.returned => {
                held.unheard = None;
                false
            }
            Some(held) => {
                *held = None;
                true
            }
            None => false,
        }
    }

    /// The key of the will that waits for the report of connection `epoch`.
    pub(super) fn unheard_will(&self, client: &Bytes, epoch: u64) -> Option<u64> {
        let awaits = |held: Held| held.unheard == Some(epoch);
        let mut keys = self.keys_of(client).into_iter();
        keys.find(|key| self.held(*key).is_some_and(awaits))
    }

    /// Hands all pending messages of a reconnected client to the node that opened it. Large messages do not fit into a reply, so the
    /// leader publishes them while the node waits.
    pub(super) fn leave_to_opener(
        &mut self,
        client: &Bytes,
        now_ms: u64,
        level: FeatureLevel,
        budget: &mut usize,
    ) -> Option<ReturnedMessages> {
        if self.entries.is_empty() {
            return None;
        }
        for key in self.keys_of(client) {
            if let Some(entry) = self.entries.get_mut(&key) {
                let awaited = entry.held.and_then(|held| held.awaited(now_ms, level));
                let (unheard, since_ms) = awaited.unzip();
                let since_ms = since_ms.unwrap_or(now_ms);
                entry.held = match is_large(&entry.message) {
                    true => unheard.map(|epoch| Held::unheard(epoch, since_ms)),
                    false => Some(Held {
                        unheard,
                        until_ms: since_ms.saturating_add(RETURNED_MS),
                        returned: true,
                    }),
                };
            }
        }
        let returned = self.returned(client, 0, u64::MAX, budget);
        (returned.more || !returned.messages.is_empty()).then_some(returned)
    }

    /// Returns a reconnected client's messages with keys between `after` and `before`, until `budget` bytes are used up.
    pub(super) fn returned(
        &self,
        client: &Bytes,
        after: u64,
        before: u64,
        budget: &mut usize,
    ) -> ReturnedMessages {
        let mut returned = ReturnedMessages {
            floor: self.floor(),
            ..ReturnedMessages::default()
        };
        for key in self
            .keys_of(client)
            .into_iter()
            .filter(|key| after < *key && *key < before)
        {
            if *budget == 0 {
                returned.more = true;
                break;
            }
            let Some(OutboxEntry { message, .. }) = self.entries.get(&key) else {
                continue;
            };
            let message = (!is_large(message)).then(|| message.clone());
            *budget = budget.saturating_sub(message.as_ref().map_or(0, OutboxMessage::encoded_len));
            returned.messages.push(ReturnedMessage {
                key,
                waits: message.is_none() || self.is_unheard(key),
                message,
            });
        }
        returned
    }

    /// Stops waiting for reports on how a client's previous connections ended.
    pub(super) fn stop_awaiting_owners(&mut self, client: &Bytes) {
        for key in self.keys_of(client) {
            if let Some(held) = self
                .entries
                .get_mut(&key)
                .and_then(|entry| entry.held.as_mut())
            {
                held.unheard = None;
            }
        }
    }

    /// Hands a client's pending messages back to the leader when the client's node is gone. Returns `true` if there were any.
    pub(super) fn leave_to_leader(
        &mut self,
        client: &Bytes,
        now_ms: u64,
        level: FeatureLevel,
    ) -> bool {
        let mut found = false;
        for key in self.keys_of(client) {
            if let Some(entry) = self.entries.get_mut(&key)
                && let Some(held) = entry.held.filter(|held| held.returned)
            {
                entry.held = held
                    .awaited(now_ms, level)
                    .map(|(epoch, since_ms)| Held::unheard(epoch, since_ms));
                found = true;
            }
        }
        found
    }

    fn is_unheard(&self, key: u64) -> bool {
        self.held(key).is_some_and(|held| held.unheard.is_some())
    }

    fn held(&self, key: u64) -> Option<Held> {
        self.entries.get(&key)?.held
    }

    fn keys_of(&self, client: &Bytes) -> Vec<u64> {
        let all = (client.clone(), 0)..=(client.clone(), u64::MAX);
        self.clients.range(all).map(|(_, key)| *key).collect()
    }

    /// Panics if an invariant is broken. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self) {
        assert!(self.entries.iter().all(|(key, _)| *key <= self.last_key));
        assert_eq!(self.entries.len(), self.clients.len());
        for (client, key) in &self.clients {
            let entry = self.entries.get(key);
            assert!(entry.is_some_and(|entry| entry.client == *client));
        }
    }
}

/// Tells whether the message is so large that it arrived in parts.
fn is_large(message: &OutboxMessage) -> bool {
    message.properties.len() + message.payload.len() > PART_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reconnects_do_not_prolong_the_wait_for_a_report() {
        for (level, waits_on) in [
            (FeatureLevel::ZONES, true),
            (FeatureLevel::BOUNDED_REPORTS, false),
        ] {
            let (mut outbox, client) = (Outbox::default(), Bytes::from("c"));
            outbox.push(OutboxEntry {
                client: client.clone(),
                message: OutboxMessage::default(),
                held: Some(Held::unheard(1, 0)),
            });
            let waits = [0, 1_000, 2_000].map(|now_ms| {
                let page = outbox.leave_to_opener(&client, now_ms, level, &mut 100);
                outbox.leave_to_leader(&client, now_ms + 500, level);
                page.expect("the will").messages[0].waits
            });
            assert_eq!(waits, [true, true, waits_on]);
        }
    }
}
