//! Keeps the order of outbox messages when they are published again.
//!
//! A repeat follows the routes of its own time. A destination that is new since the first attempt has not seen the key, and accepts
//! the message. So it must not have got a later message of that publisher and topic before. Such a message therefore waits until
//! the earlier one can no longer be repeated. Nothing waits while the destinations stay the same.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::Arc;

use flotte_proto::OutboxKey;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// The hash of a publisher and a topic, and an outbox key.
type Place = (u64, u64);

/// The messages that this node has routed, and that are still in an outbox. The queues that hold them bound their number.
#[derive(Debug, Default)]
pub struct Repeats {
    routed: Arc<Mutex<BTreeMap<Place, Routed>>>,
    hasher: RandomState,
}

#[derive(Debug, Default)]
struct Routed {
    /// The hash of the destinations of the latest attempt.
    destinations: u64,
    /// The attempts that have not ended.
    attempts: u32,
    /// Cancelled when they have. Set only if a message waits for that.
    ended: Option<CancellationToken>,
}

/// One attempt to publish an outbox message. Drop it when its group has committed that the message is done, or when this node
/// gives up.
#[derive(Debug)]
pub struct Repeatable {
    routed: Arc<Mutex<BTreeMap<Place, Routed>>>,
    place: Place,
}

impl Repeats {
    /// Returns a future if the message with this key must not be routed yet. Ask again when it resolves. `stream` is the publisher
    /// and the topic.
    pub fn obstacle(
        &self,
        stream: impl Hash,
        key: &OutboxKey,
        destinations: impl Hash,
    ) -> Option<BoxFuture<'static, ()>> {
        let stream = self.hasher.hash_one(stream);
        let destinations = self.hasher.hash_one(destinations);
        let mut routed = self.routed.lock();
        // Keys below the floor have left the outbox, although an attempt may still hang here.
        let earlier = (stream, key.floor.min(key.key))..(stream, key.key);
        // The messages before the previous one went to the same destinations as that one.
        let (_, previous) = routed.range_mut(earlier).next_back()?;
        (previous.destinations != destinations).then(|| {
            let ended = previous.ended.get_or_insert_default().clone();
            ended.cancelled_owned().boxed()
        })
    }

    /// Records that the message with this key is routed now.
    pub fn begin(&self, stream: impl Hash, key: u64, destinations: impl Hash) -> Repeatable {
        let place = (self.hasher.hash_one(stream), key);
        let destinations = self.hasher.hash_one(destinations);
        let mut routed = self.routed.lock();
        let message = routed.entry(place).or_default();
        message.destinations = destinations;
        message.attempts += 1;
        let routed = Arc::clone(&self.routed);
        Repeatable { routed, place }
    }
}

impl Drop for Repeatable {
    fn drop(&mut self) {
        let mut routed = self.routed.lock();
        let Entry::Occupied(mut message) = routed.entry(self.place) else {
            return;
        };
        message.get_mut().attempts -= 1;
        if message.get().attempts == 0
            && let Some(ended) = message.remove().ended
        {
            ended.cancel();
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn key(key: u64, floor: u64) -> OutboxKey {
        let group = 1;
        OutboxKey { group, key, floor }
    }

    #[test]
    fn only_a_later_message_of_the_stream_with_other_destinations_waits() {
        let repeats = Repeats::default();
        let _first = repeats.begin("t", 5, "a");
        assert!(repeats.obstacle("t", &key(6, 0), "ab").is_some());
        assert!(
            repeats.obstacle("t", &key(6, 0), "a").is_none(),
            "no change"
        );
        assert!(
            repeats.obstacle("u", &key(6, 0), "ab").is_none(),
            "another topic"
        );
        assert!(
            repeats.obstacle("t", &key(5, 0), "ab").is_none(),
            "its own repeat"
        );
        assert!(repeats.obstacle("t", &key(6, 6), "ab").is_none(), "done");
        let _repeat = repeats.begin("t", 5, "ab");
        assert!(
            repeats.obstacle("t", &key(6, 0), "ab").is_none(),
            "b has the key"
        );
    }

    #[tokio::test]
    async fn the_wait_lasts_until_all_attempts_of_all_earlier_messages_have_ended() {
        let repeats = Repeats::default();
        let [first, second, repeat] = [1, 2, 2].map(|one| repeats.begin("t", one, "a"));
        let mut wait = repeats.obstacle("t", &key(3, 0), "ab").unwrap();
        drop(second);
        assert!(futures::poll!(&mut wait).is_pending());
        drop(repeat);
        assert!(futures::poll!(&mut wait).is_ready());
        assert!(repeats.obstacle("t", &key(3, 0), "ab").is_some());
        drop(first);
        assert!(repeats.routed.lock().is_empty());
    }
}
