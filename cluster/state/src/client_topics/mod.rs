//! A set of pairs of a client and a topic, in bounded memory. It never loses a pair, but may also report one that was not added.
//!
//! The latest pairs are stored as hashes. Older ones go into a Bloom filter. Random client ids fill that filter in time, so a topic
//! must also be similar to those that were added.

mod shapes;

use std::collections::{BTreeSet, VecDeque};

use flotte_proto::{ClientTopicsRecord, TopicSummary};
pub use shapes::topic_shape;
use twox_hash::XxHash3_64;

/// Holds `MAX` hashes, and a Bloom filter of as many words.
#[derive(Debug, Default)]
pub struct ClientTopics<const MAX: usize> {
    /// Each has the hash of a client in its upper half, and that of a topic in its lower half.
    sorted: BTreeSet<u64>,
    by_age: VecDeque<u64>,
    /// The client selects a word, and the topic selects its bits. It is empty until the hashes overflow.
    bloom: Vec<u64>,
    /// They cover all topics that were ever added.
    patterns: Vec<u64>,
}

impl<const MAX: usize> ClientTopics<MAX> {
    pub fn contains(&self, client: &[u8], topic: &[u8]) -> bool {
        if self.patterns.is_empty() {
            return false;
        }
        let entry = entry(client, topic_hash(topic));
        self.sorted.contains(&entry)
            || (self.bloom.get(Self::word_of(entry)))
                .is_some_and(|word| matches(*word, &self.patterns, topic))
    }

    pub fn insert(&mut self, client: &[u8], topic: &[u8]) {
        self.insert_hashed(client, topic_hash(topic), topic_shape(topic));
    }

    pub fn insert_hashed(&mut self, client: &[u8], topic: u32, shape: u64) {
        shapes::widen(&mut self.patterns, shape);
        let entry = entry(client, topic);
        if !self.sorted.insert(entry) {
            return;
        }
        if self.by_age.len() == MAX
            && let Some(oldest) = self.by_age.pop_front()
        {
            self.sorted.remove(&oldest);
            self.bloom.resize(MAX, 0);
            self.bloom[Self::word_of(oldest)] |= bits_of(oldest as u32);
        }
        self.by_age.push_back(entry);
    }

    /// The hashes of a client's latest topics.
    pub(crate) fn latest(&self, client: &[u8]) -> Vec<u32> {
        let entries = self
            .sorted
            .range(entry(client, 0)..=entry(client, u32::MAX));
        entries.map(|entry| *entry as u32).collect()
    }

    /// The other topics of a client, for [`summary_contains`].
    pub(crate) fn summary(&self, client: &[u8]) -> Option<TopicSummary> {
        let bloom = *self.bloom.get(Self::word_of(entry(client, 0)))?;
        (bloom != 0).then(|| TopicSummary {
            bloom,
            patterns: self.patterns.clone(),
        })
    }

    pub(crate) fn record(&self) -> Option<ClientTopicsRecord> {
        (!self.patterns.is_empty()).then(|| ClientTopicsRecord {
            entries: self.by_age.clone().into(),
            bloom: self.bloom.clone(),
            patterns: self.patterns.clone(),
        })
    }

    fn word_of(entry: u64) -> usize {
        (entry >> 32) as usize % MAX
    }
}

impl<const MAX: usize> From<ClientTopicsRecord> for ClientTopics<MAX> {
    fn from(record: ClientTopicsRecord) -> Self {
        Self {
            sorted: record.entries.iter().copied().collect(),
            by_age: record.entries.into(),
            bloom: record.bloom,
            patterns: record.patterns,
        }
    }
}

pub fn summary_contains(summary: &TopicSummary, topic: &[u8]) -> bool {
    matches(summary.bloom, &summary.patterns, topic)
}

/// The same on all machines. Its two lowest bits are 0.
pub fn topic_hash(topic: &[u8]) -> u32 {
    (XxHash3_64::oneshot(topic) as u32) << 2
}

fn matches(word: u64, patterns: &[u64], topic: &[u8]) -> bool {
    let bits = bits_of(topic_hash(topic));
    word & bits == bits && shapes::covers(patterns, topic_shape(topic))
}

fn bits_of(topic: u32) -> u64 {
    [8, 14, 20, 26]
        .iter()
        .fold(0, |bits, shift| bits | 1 << ((topic >> shift) % 64))
}

fn entry(client: &[u8], topic: u32) -> u64 {
    XxHash3_64::oneshot(client) << 32 | u64::from(topic)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each client adds a topic of each kind. The set comes from a snapshot.
    fn filled(clients: u32, kinds: &[&str]) -> ClientTopics<64> {
        let mut set = ClientTopics::<64>::default();
        for kind in kinds {
            for id in (0..clients).map(|id| id.to_string()) {
                set.insert(id.as_bytes(), kind.replace('+', &id).as_bytes());
            }
        }
        set.record().unwrap().into()
    }

    fn count(set: &ClientTopics<64>, clients: u32, kind: &str) -> usize {
        let has = |id: &String| set.contains(id.as_bytes(), kind.replace('+', id).as_bytes());
        (0..clients).map(|id| id.to_string()).filter(has).count()
    }

    #[test]
    fn a_full_filter_has_all_pairs_and_no_other_kind_of_topic() {
        let kinds = ["dev/+/status", "state/+", "+/x/+/up", "a/b/c/d/e/f/g/h/+"];
        let set = filled(2_000, &kinds);
        assert!(set.sorted.len() == 64 && set.patterns.len() <= 16);
        for kind in kinds {
            assert_eq!(count(&set, 2_000, kind), 2_000, "{kind}");
        }
        for kind in ["dev/+/data", "data/+", "+/x/+/data", "dev/+/status/x"] {
            assert_eq!(count(&set, 2_000, kind), 0, "{kind}");
        }
    }

    #[test]
    fn the_filter_tells_similar_topics_apart_until_it_fills() {
        let set = filled(200, &["status_+"]);
        assert_eq!(count(&set, 200, "status_+"), 200);
        assert!(count(&set, 200, "data_+") <= 2);
    }
}
