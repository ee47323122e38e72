//! The presence events of a session group that wait to be published. They are apart from the outbox, because there they would delay
//! wills and the publishes of a returning client.

use std::ops::Bound;

use flotte_mqtt::cow_map::CowMap;
use flotte_proto::{PresenceEvent, PresenceHead};

/// Beyond this memory, the oldest events are dropped. It holds about 500,000.
const BYTES_MAX: usize = 96 << 20;
/// What an event takes without its client id and user name.
const EVENT_BYTES: usize = 160;

/// The events in the order of the log. A clone shares them.
#[derive(Debug, Default, Clone)]
pub struct PresenceEvents {
    by_key: CowMap<u64, PresenceEvent>,
    bytes: usize,
    pub(super) head: PresenceHead,
}

impl PresenceEvents {
    /// The approximate memory of an event.
    pub fn bytes_of(event: &PresenceEvent) -> usize {
        EVENT_BYTES + event.client.len() + event.user.as_ref().map_or(0, String::len)
    }

    pub fn starting_at(&self, key: u64) -> impl Iterator<Item = &PresenceEvent> {
        self.by_key
            .iter_from(Bound::Included(&key))
            .map(|(_, event)| event)
    }

    pub fn oldest(&self) -> Option<&PresenceEvent> {
        self.by_key.iter().next().map(|(_, event)| event)
    }

    /// All events with a lower key are published or dropped.
    pub fn floor(&self) -> u64 {
        self.oldest().map_or(self.end(), |event| event.key)
    }

    /// Above all keys.
    pub fn end(&self) -> u64 {
        self.head.last_key + 1
    }

    /// The number of events that found no room, since the group was created.
    pub fn dropped(&self) -> u64 {
        self.head.dropped
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Adds an event of the log entry at `index`, and gives it a key. Keys are never below the index. So they jump with it in a
    /// recovery, above all keys that the lost replicas gave out.
    pub fn push(&mut self, mut event: PresenceEvent, index: u64) {
        event.key = index.max(self.end());
        self.head.last_key = event.key;
        self.restore(event);
        while self.bytes > BYTES_MAX {
            self.remove_below(self.floor() + 1);
            self.head.dropped += 1;
        }
    }

    pub fn remove_below(&mut self, floor: u64) {
        while self.floor() < floor
            && let Some((_, event)) = self.by_key.remove(&self.floor())
        {
            self.bytes -= Self::bytes_of(&event);
        }
    }

    pub(super) fn restore(&mut self, event: PresenceEvent) {
        self.bytes += Self::bytes_of(&event);
        self.by_key.insert(event.key, event);
    }

    /// `None` if the group never had an event. Older versions can then read its snapshot.
    pub(super) fn head_record(&self) -> Option<PresenceHead> {
        (self.head.last_key > 0).then_some(self.head)
    }
}
