//! Tells which members may read a message, from the rules and packet limits of their joins.
//!
//! A message waits only for a connected member that may read it. If there is none, the others are *asked*: they get the message, and
//! their nodes refuse it. Only those refusals drop a message, because a node may have newer rules. When a reader comes, the lane
//! *recalls* the message, so no later one passes it. That is safe because a node sends nothing that the rights of its join exclude.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotte_cluster_users::topic_rules::RuleIndex;
use flotte_mqtt::QoS;
use flotte_proto::{ReadRights, RightsRecord};
use prost::Message as _;

use crate::group::sessions::Stored;
use crate::group::sessions::queue::Queue;

/// The most encoded bytes of all known rights of a lane. They lie in one snapshot record, and their trees take about ten times as much.
const RIGHTS_BYTES_MAX: usize = 4 << 20;

/// The different rights of a share's members, by their hashes. A member whose hash is missing counts as a reader of all messages.
#[derive(Debug, Default)]
pub(super) struct KnownRights(BTreeMap<u64, Rights>);

#[derive(Debug)]
struct Rights {
    encoded: Bytes,
    /// Without `topics`.
    terms: ReadRights,
    topics: Option<RuleIndex>,
}

impl KnownRights {
    /// Returns whether the rights were added. Those that do not fit stay unknown.
    pub fn insert(&mut self, hash: u64, encoded: &[u8]) -> bool {
        let sizes = self.0.values().map(|one| one.encoded.len());
        if encoded.is_empty()
            || self.contains(hash)
            || sizes.sum::<usize>() + encoded.len() > RIGHTS_BYTES_MAX
        {
            return false;
        }
        let Ok(mut terms) = ReadRights::decode(encoded) else {
            return false;
        };
        let topics = terms.topics.take().as_ref().map(RuleIndex::new);
        self.0.insert(
            hash,
            Rights {
                encoded: Bytes::copy_from_slice(encoded),
                terms,
                topics,
            },
        );
        true
    }

    /// Forgets the rights that no member has.
    pub fn retain(&mut self, is_used: impl Fn(u64) -> bool) {
        self.0.retain(|hash, _| is_used(*hash));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, hash: u64) -> bool {
        self.0.contains_key(&hash)
    }

    pub fn hashes(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// Tells whether a member with the rights `wide` is known to read all that one with `narrow` does.
    pub fn covers(&self, wide: u64, narrow: u64) -> bool {
        wide == narrow || !self.contains(wide)
    }

    /// The sorted hashes of the rights that exclude a message.
    pub fn excluding(&self, queue: &Queue, sequence: u64) -> Vec<u64> {
        self.0
            .iter()
            .filter(|(_, one)| one.excludes(queue, sequence))
            .map(|(hash, _)| *hash)
            .collect()
    }

    pub fn excludes(&self, hash: u64, queue: &Queue, sequence: u64) -> bool {
        self.0
            .get(&hash)
            .is_some_and(|one| one.excludes(queue, sequence))
    }

    pub fn records(&self) -> Vec<RightsRecord> {
        self.0
            .iter()
            .map(|(hash, one)| RightsRecord {
                hash: *hash,
                read_rights: one.encoded.clone(),
            })
            .collect()
    }
}

impl Rights {
    fn excludes(&self, queue: &Queue, sequence: u64) -> bool {
        queue.copy(sequence).is_some_and(|copy| {
            copy.message
                .as_ref()
                .is_some_and(|message| !self.admits(message, copy.qos))
        })
    }

    fn admits(&self, message: &Stored, qos: u8) -> bool {
        let topic = str::from_utf8(message.topic()).unwrap_or_default();
        let max = QoS::try_from(self.terms.qos as u8).unwrap_or(QoS::AtMostOnce);
        let Some(allowed) = self
            .topics
            .as_ref()
            .map_or(Some(max), |rules| rules.received_qos(topic, max))
        else {
            return false;
        };
        // The queue counts more bytes for a message than its packet has. So only a message above the limit by that count needs
        // the exact check.
        let limit = self
            .terms
            .packet_limit
            .as_ref()
            .filter(|limit| message.held_bytes() > limit.bytes.into());
        limit.is_none_or(|limit| {
            let qos = QoS::try_from(qos).map_or(allowed, |qos| qos.min(allowed));
            let called = topic.strip_prefix(&limit.mountpoint);
            let bytes =
                called.and_then(|topic| message.packet_bytes(topic, qos, limit.subscription_id));
            bytes.is_none_or(|bytes| bytes <= limit.bytes as usize)
        })
    }
}
