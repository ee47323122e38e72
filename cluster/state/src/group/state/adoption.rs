//! Takes the leftovers of a new pattern from the meta group. Each is taken once, so a late `Adopt` undoes no update and no deletion.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotte_cluster_types::id::NodeId;
use flotte_mqtt::topic::level_order;
use flotte_proto::retain_reply::Result as Outcome;
use flotte_proto::{Adopt, AdoptionRecord, RetainReply, RetainedRecord};

use super::GroupState;
use crate::meta::Retained;

/// A topic has at most 64 KiB, so a record has at most 1 MiB.
const RECORD_TOPICS: usize = 16;

/// The leftovers that the group has taken in its last move.
#[derive(Debug, Default)]
pub(in crate::group) struct Adoption {
    number: u64,
    /// The meta leader has brought all up to this topic. Empty at the start.
    upto: Bytes,
    /// Publishers have brought these, ahead of the leader. So the leftovers bound them.
    ahead: BTreeSet<Bytes>,
    /// The latest state time of the meta group that a command has named. A publisher cannot bring a leftover that has expired at
    /// its node. But its time shows that, so a late `Adopt` does not store that leftover either.
    meta_time_ms: u64,
}

impl Adoption {
    pub(super) fn handle_meta_time(&mut self, time_ms: u64) {
        self.meta_time_ms = self.meta_time_ms.max(time_ms);
    }

    fn has_taken(&self, number: u64, topic: &[u8]) -> bool {
        number < self.number
            || number == self.number && (self.is_passed(topic) || self.ahead.contains(topic))
    }

    fn is_passed(&self, topic: &[u8]) -> bool {
        !self.upto.is_empty() && level_order(topic, &self.upto).is_le()
    }

    /// Returns `false` if the leftover was taken before.
    fn take(&mut self, adopt: &Adopt, topic: &[u8]) -> bool {
        if adopt.number > self.number {
            (self.number, self.upto, self.ahead) = (adopt.number, Bytes::new(), BTreeSet::new());
        }
        let is_new = !self.has_taken(adopt.number, topic);
        if adopt.in_order && adopt.number == self.number && !self.is_passed(topic) {
            self.ahead.remove(topic);
            self.upto = Bytes::copy_from_slice(topic);
        } else if is_new {
            self.ahead.insert(Bytes::copy_from_slice(topic));
        }
        is_new
    }

    pub(in crate::group) fn records(&self) -> impl Iterator<Item = AdoptionRecord> {
        let head = (self.number > 0 || self.meta_time_ms > 0).then(|| AdoptionRecord {
            number: self.number,
            upto: self.upto.clone(),
            topics: Vec::new(),
            meta_time_ms: self.meta_time_ms,
        });
        let mut ahead = self.ahead.iter().cloned();
        let rest = std::iter::from_fn(move || {
            let topics = Vec::from_iter(ahead.by_ref().take(RECORD_TOPICS));
            (!topics.is_empty()).then(|| AdoptionRecord {
                topics,
                ..AdoptionRecord::default()
            })
        });
        head.into_iter().chain(rest)
    }

    pub(in crate::group) fn restore(&mut self, record: &AdoptionRecord) {
        self.handle_meta_time(record.meta_time_ms);
        if record.number > 0 {
            (self.number, self.upto) = (record.number, Bytes::copy_from_slice(&record.upto));
        }
        let topics = record.topics.iter();
        self.ahead
            .extend(topics.map(|topic| Bytes::copy_from_slice(topic)));
    }
}

impl GroupState {
    /// Tells whether the group has taken the leftover of a topic in the move with this number. If so, only the group counts.
    pub fn has_taken(&self, number: u64, topic: &[u8]) -> bool {
        self.adoption.has_taken(number, topic)
    }

    /// No limit refuses a leftover: the cluster holds it already.
    pub(super) fn adopt(&mut self, from: NodeId, mut adopt: Adopt) -> RetainReply {
        self.adoption.handle_meta_time(adopt.time_ms);
        let mut leftovers = std::mem::take(&mut adopt.leftovers).into_iter();
        let is_whole = leftovers.all(|one| self.take_leftover(from, &adopt, one).is_some());
        let outcome = if is_whole {
            Outcome::Stored
        } else {
            Outcome::Overtaken
        };
        RetainReply {
            result: outcome.into(),
            first_index: None,
            usage: Some(self.retained_usage()),
        }
    }

    /// Returns `None` if its parts are gone.
    fn take_leftover(
        &mut self,
        from: NodeId,
        adopt: &Adopt,
        leftover: RetainedRecord,
    ) -> Option<()> {
        let mut message = leftover.message?;
        (message.properties, message.payload) =
            self.assembled(from, adopt.assembled, message.properties, message.payload)?;
        let left_ms = (message.expires_at_ms > 0).then(|| {
            message
                .expires_at_ms
                .saturating_sub(self.adoption.meta_time_ms)
        });
        message.expires_at_ms = left_ms.map_or(0, |left_ms| self.time_ms.saturating_add(left_ms));
        let new = Retained::new(&message, leftover.index, leftover.time_ms)?;
        if self.adoption.take(adopt, &message.topic) && left_ms != Some(0) {
            self.retained.insert(new);
        }
        Some(())
    }
}
