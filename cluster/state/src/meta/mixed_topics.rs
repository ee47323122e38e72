//! Finds the topics on which one client retains both at QoS 0 and at a higher QoS. These take different ways to a subscriber, so
//! such messages must be *ordered* (P6). A client that keeps to one way pays nothing.

use flotte_proto::retain_reply::Result as Outcome;
use flotte_proto::{MixedTopicsRecord, RetainedMessage};

use super::Retained;
use crate::client_topics::ClientTopics;

type Pairs = ClientTopics<4_096>;

/// A client's last message shows its QoS, and whether it was ordered. If that message is gone, one of these sets has its
/// publisher and topic. A pair that they report by mistake only takes the slower way.
#[derive(Debug, Default)]
pub struct MixedTopics {
    deleted_at_qos0: Pairs,
    deleted_reliably: Pairs,
    mixed: Pairs,
}

impl MixedTopics {
    /// Call before `message` replaces `former`. Returns whether it must be ordered. That holds if it is marked as
    /// ordered already, because a later message, such as a will, must not pass it.
    pub fn handle_retain(&mut self, message: &RetainedMessage, former: Option<&Retained>) -> bool {
        let is_own = |former: &Retained| former.publisher() == message.publisher;
        if let Some(other) = former.filter(|former| former.is_ordered() && !is_own(former)) {
            self.mixed.insert(other.publisher(), other.topic());
        }
        let shown = former
            .filter(|former| is_own(former))
            .map(|former| former.is_ordered() || (former.qos() == 0) != (message.qos == 0));
        let is_mixed =
            message.ordered || shown.unwrap_or_else(|| self.is_recorded_as_mixed(message));
        if message.payload.is_empty() {
            let pairs = match (is_mixed, message.qos) {
                (true, _) => &mut self.mixed,
                (false, 0) => &mut self.deleted_at_qos0,
                (false, _) => &mut self.deleted_reliably,
            };
            pairs.insert(&message.publisher, &message.topic);
        }
        is_mixed
    }

    /// Tells whether a message must be ordered if its topic has no message of its client.
    pub fn is_recorded_as_mixed(&self, message: &RetainedMessage) -> bool {
        let other_way = match message.qos {
            0 => &self.deleted_reliably,
            _ => &self.deleted_at_qos0,
        };
        let (client, topic) = (&message.publisher, &message.topic);
        other_way.contains(client, topic) || self.mixed.contains(client, topic)
    }

    /// Tells whether the last retained message of a client on a topic was ordered. `stored` is the topic's message.
    pub fn was_ordered(&self, topic: &[u8], client: &[u8], stored: Option<&Retained>) -> bool {
        match stored.filter(|stored| stored.publisher() == client) {
            Some(own) => own.is_ordered(),
            None => self.mixed.contains(client, topic),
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

    pub fn record(&self) -> Option<MixedTopicsRecord> {
        let record = MixedTopicsRecord {
            deleted_at_qos0: self.deleted_at_qos0.record(),
            deleted_reliably: self.deleted_reliably.record(),
            mixed: self.mixed.record(),
        };
        (record != MixedTopicsRecord::default()).then_some(record)
    }
}

impl From<MixedTopicsRecord> for MixedTopics {
    fn from(record: MixedTopicsRecord) -> Self {
        Self {
            deleted_at_qos0: record.deleted_at_qos0.unwrap_or_default().into(),
            deleted_reliably: record.deleted_reliably.unwrap_or_default().into(),
            mixed: record.mixed.unwrap_or_default().into(),
        }
    }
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
            topics = topics.record().unwrap_or_default().into();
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
    fn a_message_that_is_ordered_already_orders_the_will_behind_it() {
        let (mut topics, mut online) = (MixedTopics::default(), message("a", 0, "online"));
        online.ordered = true;
        online.ordered = topics.handle_retain(&online, None);
        let former = Retained::new(&online, 1, 1);
        assert!(topics.handle_retain(&message("a", 0, "offline"), former.as_ref()));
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
