//! Finds the topics on which one client retains both at QoS 0 and at a higher QoS. These take different ways to a subscriber, so
//! such messages must be *ordered* (P6). A client that keeps to one way pays nothing.

use std::cell::LazyCell;

use flotte_proto::retain_reply::Result as Outcome;
use flotte_proto::{HashesRecord, RetainedMessage};

use super::Retained;
use crate::recent_hashes::RecentHashes;

/// The oldest entry is forgotten first. The next change of the QoS brings it back.
const ENTRIES_MAX: usize = 4_096;

/// The lowest two bits of an entry.
const DELETED_AT_QOS0: u64 = 0;
const DELETED_RELIABLY: u64 = 1;
const MIXED: u64 = 2;

/// A client's last message shows its QoS, and whether it was ordered. If that message is gone, an entry here has the hash of its
/// publisher and topic. Another pair with the same hash only takes the slower way.
#[derive(Debug, Default)]
pub struct MixedTopics {
    entries: RecentHashes<ENTRIES_MAX>,
}

impl MixedTopics {
    /// Call before `message` replaces `former`. Returns whether it must be ordered.
    pub fn handle_retain(&mut self, message: &RetainedMessage, former: Option<&Retained>) -> bool {
        let is_own = |former: &Retained| former.publisher() == message.publisher;
        if let Some(other) = former.filter(|former| former.is_ordered() && !is_own(former)) {
            self.entries
                .insert(hash(other.topic(), other.publisher()) | MIXED);
        }
        let shown = former
            .filter(|former| is_own(former))
            .map(|former| former.is_ordered() || (former.qos() == 0) != (message.qos == 0));
        let own = if message.qos == 0 {
            DELETED_AT_QOS0
        } else {
            DELETED_RELIABLY
        };
        let key = LazyCell::new(|| hash(&message.topic, &message.publisher));
        let is_mixed = shown.unwrap_or_else(|| {
            self.entries
                .range(*key..=*key | MIXED)
                .any(|entry| entry != *key | own)
        });
        if message.payload.is_empty() {
            self.entries
                .insert(*key | if is_mixed { MIXED } else { own });
        }
        is_mixed
    }

    /// Tells whether the last retained message of a client on a topic was ordered. `stored` is the topic's message.
    pub fn was_ordered(&self, topic: &[u8], client: &[u8], stored: Option<&Retained>) -> bool {
        match stored.filter(|stored| stored.publisher() == client) {
            Some(own) => own.is_ordered(),
            None => !self.entries.is_empty() && self.entries.contains(hash(topic, client) | MIXED),
        }
    }

    /// The outcome that the publisher's node gets.
    pub fn outcome(stored: Outcome, is_mixed: bool) -> Outcome {
        match stored {
            Outcome::Stored | Outcome::Deleted if is_mixed => Outcome::Ordered,
            Outcome::Unmatched if is_mixed => Outcome::OrderedUnmatched,
            other => other,
        }
    }

    pub fn record(&self) -> Option<HashesRecord> {
        self.entries.record()
    }

    pub fn restore(&mut self, record: &HashesRecord) {
        self.entries.restore(record);
    }
}

fn hash(topic: &[u8], publisher: &[u8]) -> u64 {
    u64::from(crc32fast::hash(topic)) << 32 | u64::from(crc32fast::hash(publisher) << 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(client: &str, qos: u32, payload: &'static str) -> RetainedMessage {
        RetainedMessage {
            topic: "t".into(),
            publisher: client.to_owned().into(),
            qos,
            payload: payload.into(),
            ..RetainedMessage::default()
        }
    }

    /// Which of these messages are ordered, with a snapshot after each.
    fn ordered<const N: usize>(messages: [(&str, u32, &'static str); N]) -> [bool; N] {
        let (mut topics, mut former) = (MixedTopics::default(), None);
        messages.map(|(client, qos, payload)| {
            let mut message = message(client, qos, payload);
            let is_ordered = topics.handle_retain(&message, former.as_ref());
            message.ordered = is_ordered;
            former = Retained::new(&message, 1, 1).filter(|_| !payload.is_empty());
            let record = std::mem::take(&mut topics).record();
            topics.restore(&record.unwrap_or_default());
            is_ordered
        })
    }

    #[test]
    fn a_client_that_keeps_to_one_way_is_never_ordered() {
        assert_eq!(
            ordered([
                ("a", 0, "x"),
                ("a", 0, ""),
                ("b", 1, "x"),
                ("b", 2, "x"),
                ("a", 0, "x")
            ]),
            [false; 5]
        );
    }

    #[test]
    fn a_change_orders_all_later_messages_of_the_client() {
        for (first, then) in [(0, 1), (2, 0)] {
            for payload in ["x", ""] {
                let all = [
                    ("a", first, payload),
                    ("a", then, "x"),
                    ("b", 0, "x"),
                    ("a", then, "x"),
                ];
                assert_eq!(ordered(all), [false, true, false, true]);
            }
        }
    }
}
