//! Schedules the messages in a group's outbox: wills, and QoS 2 publishes of nodes that are gone. The messages of one client are
//! published one after the other, in their original order.

use std::collections::BTreeMap;

use flotte_cluster_state::group::{Outbox, OutboxEntry};
use flotte_cluster_types::id::GroupId;
use flotte_proto::OutboxKey;

/// The maximum number of messages in flight.
const AT_ONCE: usize = 64;
/// A message that takes this long waits for a silent group. It then gives its place to the messages for other groups.
const STUCK_MS: u64 = 3_000;
/// The maximum number of messages in flight, including the stuck ones.
const WITH_STUCK_MAX: usize = 16_384;
const SMALL_BYTES: usize = 16 << 10;
/// Once [`AT_ONCE`] large messages in flight have this size together, only small ones begin.
const LARGE_BYTES_MAX: usize = 256 << 20;

/// A message in flight.
#[derive(Debug)]
struct InFlight {
    is_routed: bool,
    /// The state time from which it does not count against [`AT_ONCE`].
    stuck_ms: u64,
    bytes: usize,
}

/// The large messages in flight.
#[derive(Debug, Default)]
struct Large {
    count: usize,
    bytes: usize,
}

impl Large {
    fn add(&mut self, bytes: usize) {
        if bytes > SMALL_BYTES {
            (self.count, self.bytes) = (self.count + 1, self.bytes.saturating_add(bytes));
        }
    }

    /// Tells whether a message of this size may begin, and counts it.
    fn admits(&mut self, bytes: usize) -> bool {
        let fits = bytes <= SMALL_BYTES || self.count < AT_ONCE || self.bytes < LARGE_BYTES_MAX;
        if fits {
            self.add(bytes);
        }
        fits
    }
}

#[derive(Debug, Default)]
pub(super) struct OutboxPublisher {
    /// Messages in flight by key, at most [`WITH_STUCK_MAX`].
    in_flight: BTreeMap<u64, InFlight>,
}

impl OutboxPublisher {
    pub fn handle_sent(&mut self, key: u64) {
        if let Some(one) = self.in_flight.get_mut(&key) {
            one.is_routed = true;
        }
    }

    pub fn handle_published(&mut self, key: u64) {
        self.in_flight.remove(&key);
    }

    /// Returns the messages to publish now.
    pub fn poll(
        &mut self,
        group: GroupId,
        outbox: &Outbox,
        now_ms: u64,
    ) -> impl Iterator<Item = (OutboxKey, OutboxEntry)> + use<> {
        let floor = outbox.floor();
        let is_sent = |key| self.in_flight.get(&key).is_some_and(|one| one.is_routed);
        let moving = self.in_flight.values().filter(|one| now_ms < one.stuck_ms);
        let moving = moving.count();
        // The rounds grow, so that thousands of stuck messages are passed soon.
        let round = AT_ONCE.max(self.in_flight.len() - moving);
        let capacity = round.saturating_sub(moving);
        let is_next = |key, entry: &OutboxEntry| {
            !self.in_flight.contains_key(&key) && outbox.before(&entry.client, key).all(is_sent)
        };
        let mut large = Large::default();
        self.in_flight.values().for_each(|one| large.add(one.bytes));
        let due = outbox.publishable(now_ms);
        let next = due.filter(|(key, entry)| is_next(*key, entry) && large.admits(bytes_of(entry)));
        let next: Vec<(OutboxKey, OutboxEntry)> = next
            .take(capacity.min(WITH_STUCK_MAX - self.in_flight.len()))
            .map(|(key, entry)| {
                let group = group.0;
                (OutboxKey { group, key, floor }, entry.clone())
            })
            .collect();
        for (key, entry) in &next {
            let one = InFlight {
                is_routed: false,
                stuck_ms: now_ms + STUCK_MS,
                bytes: bytes_of(entry),
            };
            self.in_flight.insert(key.key, one);
        }
        next.into_iter()
    }
}

fn bytes_of(entry: &OutboxEntry) -> usize {
    entry.message.payload.len() + entry.message.properties.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_messages_pass_when_the_large_ones_have_used_up_their_bytes() {
        for (bytes, count) in [(1 << 20, 256), (16 << 20, AT_ONCE)] {
            let mut large = Large::default();
            assert_eq!((0..999).filter(|_| large.admits(bytes)).count(), count);
            assert!(large.admits(SMALL_BYTES));
        }
    }
}
