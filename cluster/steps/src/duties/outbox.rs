//! Schedules the messages in a group's outbox: wills, and QoS 2 publishes of nodes that are gone. The messages of one client are
//! published one after the other, in their original order.

use std::collections::BTreeMap;

use flotte_cluster_base::id::GroupId;
use flotte_cluster_state::group::{Outbox, OutboxEntry};
use flotte_proto::OutboxKey;

/// The maximum number of messages in flight.
const AT_ONCE: usize = 64;
/// A small message that takes this long waits for a silent group. It then gives its place to the messages for other groups.
const STUCK_MS: u64 = 3_000;
const SMALL_BYTES: usize = 16 << 10;
/// The maximum number of messages in flight, including the stuck ones.
const WITH_STUCK_MAX: usize = 16_384;

/// A message in flight.
#[derive(Debug)]
struct InFlight {
    is_routed: bool,
    /// The state time from which it does not count against [`AT_ONCE`].
    stuck_ms: u64,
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
        let due = outbox.publishable(now_ms);
        let next = due.filter(|(key, entry)| is_next(*key, entry));
        let next: Vec<(OutboxKey, OutboxEntry)> = next
            .take(capacity.min(WITH_STUCK_MAX - self.in_flight.len()))
            .map(|(key, entry)| {
                let group = group.0;
                (OutboxKey { group, key, floor }, entry.clone())
            })
            .collect();
        let keys = next.iter().map(|(key, entry)| {
            let bytes = entry.message.payload.len() + entry.message.properties.len();
            let stuck_ms = match bytes <= SMALL_BYTES {
                true => now_ms + STUCK_MS,
                false => u64::MAX,
            };
            let is_routed = false;
            (
                key.key,
                InFlight {
                    is_routed,
                    stuck_ms,
                },
            )
        });
        self.in_flight.extend(keys);
        next.into_iter()
    }
}
