//! Counts the messages of the filters in `metrics.topics`, at the node of their publisher.

use std::sync::atomic::{AtomicU64, Ordering};

use flotte_api::topic_counts::TopicCount;
use flotte_config::metrics::{CountedTopics, TOPICS_MAX};
use flotte_mqtt::topic::{TopicFilter, TopicName};

const _: () = assert!(TOPICS_MAX <= u64::BITS as usize);

/// The counters of all filters.
#[derive(Debug)]
pub struct TopicCounters(Vec<Counter>);

/// The filters that match a topic, one bit for each.
#[derive(Debug, Clone, Copy, Default)]
pub struct CountedBy(u64);

/// It has cache lines of its own, because all workers write.
#[derive(Debug)]
#[repr(align(128))]
struct Counter {
    messages: AtomicU64,
    bytes: AtomicU64,
    name: String,
    filter: TopicFilter,
}

impl TopicCounters {
    pub(super) fn new(topics: &CountedTopics) -> Self {
        let counters = topics.0.iter().cloned().map(|(name, filter)| Counter {
            messages: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            name,
            filter,
        });
        Self(counters.collect())
    }

    /// The counts of this process.
    pub fn read(&self) -> Vec<TopicCount> {
        let counts = self.0.iter().map(|one| TopicCount {
            name: one.name.clone(),
            filter: one.filter.as_str().into(),
            messages: one.messages.load(Ordering::Relaxed),
            bytes: one.bytes.load(Ordering::Relaxed),
        });
        counts.collect()
    }

    #[inline]
    pub(super) fn matching(&self, topic: &TopicName) -> CountedBy {
        let bit = |(place, one): (usize, &Counter)| u64::from(one.filter.matches(topic)) << place;
        CountedBy(self.0.iter().enumerate().map(bit).sum())
    }

    #[inline]
    pub(super) fn count(&self, CountedBy(mut bits): CountedBy, payload_bytes: usize) {
        while bits != 0 {
            let one = &self.0[bits.trailing_zeros() as usize];
            one.messages.fetch_add(1, Ordering::Relaxed);
            one.bytes.fetch_add(payload_bytes as u64, Ordering::Relaxed);
            bits &= bits - 1;
        }
    }
}
