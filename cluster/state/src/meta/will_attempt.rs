//! A retained QoS 0 will goes either directly or through the queues, and only the destinations on that way learn its key. So a repeat on
//! the other way would double it. The rule: the store answers each attempt as it has answered the first, whatever has changed since.

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::retain_reply::Result as Outcome;
use flotte_proto::{OutboxKey, RetainedMessage};

use crate::outbox_keys::OutboxKeys;

/// With this bit in its group id, a key records the first answer, in the place of a log index.
const ANSWER_KEYS: u32 = 1 << 28;
/// A record is a position here, from 1 on.
const ANSWERS: [Outcome; 3] = [Outcome::Stored, Outcome::Ordered, Outcome::Overtaken];

/// One attempt to retain a QoS 0 will.
#[derive(Debug, Clone, Copy)]
pub struct WillAttempt {
    key: OutboxKey,
}

impl WillAttempt {
    /// Returns `None` for any other message. No publish of QoS 0 has a key.
    pub fn of(
        key: Option<OutboxKey>,
        message: &RetainedMessage,
        level: FeatureLevel,
    ) -> Option<Self> {
        let key = key.filter(|_| message.qos == 0 && level >= FeatureLevel::STEADY_ORDER)?;
        Some(Self { key })
    }

    /// The answer, if this is a repeat. The store then changes nothing.
    pub fn recall(self, keys: &OutboxKeys) -> Option<Outcome> {
        let record = self.record();
        if keys.is_finished(&self.key) || keys.is_finished(&record) {
            return Some(Outcome::Finished);
        }
        ANSWERS.get(keys.index_of(&record)? as usize - 1).copied()
    }

    /// Records what the store has done with a first attempt, and returns its answer.
    pub fn remember(self, keys: &mut OutboxKeys, outcome: Outcome, is_mixed: bool) -> Outcome {
        let for_repeats = match outcome {
            Outcome::Overtaken => Outcome::Overtaken,
            _ if is_mixed => Outcome::Ordered,
            _ => Outcome::Stored,
        };
        let place = (1..).zip(ANSWERS).find(|(_, one)| *one == for_repeats);
        keys.insert_at(&self.record(), place.map_or(0, |(place, _)| place));
        match outcome {
            Outcome::Quota if is_mixed => Outcome::OrderedQuota,
            other => other,
        }
    }

    /// The outcome of a will that its node has refused. `deletion` is the answer to the empty message that has taken its place.
    pub fn refused(deletion: Outcome) -> Outcome {
        match deletion {
            Outcome::Ordered | Outcome::OrderedUnmatched => Outcome::OrderedQuota,
            Outcome::Finished | Outcome::Moved => deletion,
            _ => Outcome::Quota,
        }
    }

    fn record(self) -> OutboxKey {
        OutboxKey {
            group: self.key.group | ANSWER_KEYS,
            ..self.key
        }
    }
}
