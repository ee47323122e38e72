//! Deduplicates retained messages. A new subscriber can receive them in two ways: by replay, and live from active publishers.
//! This module tracks both, so that no message arrives twice or after a newer message of its topic.

use std::collections::HashMap;
use std::hash::BuildHasher as _;

use foldhash::quality::RandomState;

/// The most topics tracked for each of the two ways. A client that is slow enough to exceed this may get a duplicate.
const TOPICS_MAX: usize = 10_000;

/// A message this far below the index of its replay was enqueued long ago, and can no longer arrive live.
const RECENT_INDEXES: u64 = 10_000;

/// The retained messages that one session has received since it began to subscribe, by topic hash.
#[derive(Debug, Default)]
pub(super) struct RetainedDedup {
    /// `None` while no replay is pending. A later replay also sends the messages that arrived live before it.
    live: Option<HashMap<u64, Live, RandomState>>,
    /// Set once `live` is full.
    overflow: Option<Box<Overflow>>,
    /// The topics of the page that the replay has read last.
    page: Vec<u64>,
    /// The index up to which a replay has replaced the live messages of a topic.
    replayed: HashMap<u64, u64, RandomState>,
    /// Counts live messages.
    arrivals: u64,
    hasher: RandomState,
}

/// Further topics that came live. At [`TOPICS_MAX`], all but those of the replay's page are forgotten. The replay must then read
/// from replicas that have caught up, because these hold no message that a forgotten one has replaced.
#[derive(Debug, Default)]
struct Overflow {
    live: HashMap<u64, Live, RandomState>,
    /// How often topics were forgotten.
    resets: u64,
}

/// The latest message of a topic that came live.
#[derive(Debug, Clone, Copy)]
struct Live {
    index: u64,
    arrival: u64,
}

/// A retained message that is being replayed.
#[derive(Debug, Clone, Copy)]
pub struct Replayed {
    /// The meta index at which it was retained.
    pub index: u64,
    /// The meta index of the replay.
    pub upto: u64,
    /// No subscription of the session matched the topic before this one. So this message and older ones predate the SUBACK, and
    /// their live copies can be dropped. Otherwise none can: messages of one log entry share their index.
    pub is_alone: bool,
}

impl Replayed {
    /// Tells whether the message at `index` may still arrive live.
    pub fn is_recent(index: u64, upto: u64) -> bool {
        index > upto.saturating_sub(RECENT_INDEXES)
    }
}

impl RetainedDedup {
    /// Starts tracking live messages. Returns the `since` mark for the replay.
    pub fn begin(&mut self) -> u64 {
        self.live.get_or_insert_default();
        self.arrivals
    }

    /// Stops tracking live messages after the last replay.
    pub fn end(&mut self) {
        (self.live, self.overflow, self.page) = (None, None, Vec::new());
    }

    /// Keeps tracking these topics until the next call. Returns how often others were forgotten so far.
    pub fn track_page<'a>(&mut self, topics: impl Iterator<Item = &'a str>) -> u64 {
        self.page.clear();
        self.page
            .extend(topics.map(|topic| self.hasher.hash_one(topic)));
        self.overflow.as_ref().map_or(0, |overflow| overflow.resets)
    }

    /// Records a live message retained at this meta index. Returns `false` if a replay has replaced it.
    pub fn comes_live(&mut self, index: u64, topic: &str) -> bool {
        if self.live.is_none() && self.replayed.is_empty() {
            return true;
        }
        let topic = self.hasher.hash_one(topic);
        let replayed = self.replayed.get(&topic);
        let is_new = replayed.is_none_or(|replayed| index > *replayed);
        if let Some(live) = &mut self.live
            && is_new
        {
            self.arrivals += 1;
            let arrival = self.arrivals;
            let live = if live.len() < TOPICS_MAX || live.contains_key(&topic) {
                live
            } else {
                self.overflow
                    .get_or_insert_default()
                    .reserve_one(&self.page)
            };
            if live.get(&topic).is_none_or(|latest| latest.index <= index) {
                live.insert(topic, Live { index, arrival });
            }
        }
        is_new
    }

    /// Tells whether this message, or a newer message of its topic, arrived live after `since`.
    pub fn came_live(&self, index: u64, topic: &str, since: u64) -> bool {
        let topic = self.hasher.hash_one(topic);
        let latest = self.live.as_ref().and_then(|live| live.get(&topic));
        let latest = latest.or_else(|| self.overflow.as_ref()?.live.get(&topic));
        latest.is_some_and(|latest| latest.index >= index && latest.arrival > since)
    }

    /// Records that a message is replayed.
    pub fn is_replayed(&mut self, message: &Replayed, topic: &str) {
        if !message.is_alone || !Replayed::is_recent(message.index, message.upto) {
            return;
        }
        let topic = self.hasher.hash_one(topic);
        if self.replayed.len() < TOPICS_MAX || self.replayed.contains_key(&topic) {
            self.replayed.insert(topic, message.index);
        }
    }

    /// Tells whether any replayed message may still arrive live.
    pub fn has_replayed(&self) -> bool {
        !self.replayed.is_empty()
    }
}

impl Overflow {
    fn reserve_one(&mut self, page: &[u64]) -> &mut HashMap<u64, Live, RandomState> {
        if self.live.len() >= TOPICS_MAX {
            let kept = page
                .iter()
                .filter_map(|topic| self.live.remove_entry(topic));
            self.live = kept.collect();
            self.resets += 1;
        }
        &mut self.live
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replayed(index: u64) -> Replayed {
        Replayed {
            index,
            upto: 9,
            is_alone: true,
        }
    }

    #[test]
    fn live_message_is_tracked_by_index_and_topic_until_replays_end() {
        let mut dedup = RetainedDedup::default();
        let since = dedup.begin();
        assert!(dedup.comes_live(7, "a"));
        assert!(dedup.came_live(7, "a", since));
        assert!(!dedup.came_live(7, "b", since));
        assert!(!dedup.came_live(8, "a", since));
        dedup.end();
        dedup.comes_live(9, "a");
        let since = dedup.begin();
        assert!(!dedup.came_live(7, "a", since) && !dedup.came_live(9, "a", since));
    }

    #[test]
    fn older_message_is_not_replayed_after_a_live_one_on_its_topic() {
        let mut dedup = RetainedDedup::default();
        let since = dedup.begin();
        dedup.comes_live(20, "a");
        dedup.comes_live(15, "a");
        assert!(dedup.came_live(5, "a", since) && dedup.came_live(20, "a", since));
        assert!(!dedup.came_live(21, "a", since));
    }

    #[test]
    fn message_sent_live_before_a_subscription_is_still_replayed() {
        let mut dedup = RetainedDedup::default();
        let first = dedup.begin();
        dedup.comes_live(7, "a");
        let second = dedup.begin();
        assert!(dedup.came_live(7, "a", first));
        assert!(!dedup.came_live(7, "a", second));
    }

    #[test]
    fn replayed_message_is_not_sent_live() {
        let mut dedup = RetainedDedup::default();
        dedup.is_replayed(&replayed(7), "a");
        assert!(dedup.has_replayed());
        assert!(!dedup.comes_live(7, "a"));
        assert!(dedup.comes_live(8, "a"), "a later one");
        assert!(dedup.comes_live(7, "b"), "another topic");
    }

    #[test]
    fn older_message_is_not_sent_live_after_a_replayed_one() {
        let mut dedup = RetainedDedup::default();
        dedup.is_replayed(&replayed(7), "a");
        assert!(!dedup.comes_live(6, "a"));
        assert!(!dedup.comes_live(7, "a"));
    }

    #[test]
    fn replay_takes_no_live_message_from_an_earlier_subscription() {
        let mut dedup = RetainedDedup::default();
        let shared = Replayed {
            is_alone: false,
            ..replayed(7)
        };
        dedup.is_replayed(&shared, "a");
        assert!(dedup.comes_live(7, "a"), "another message of the entry");
        assert!(dedup.comes_live(6, "a"), "an older one");
    }

    #[test]
    fn old_retained_messages_are_not_tracked() {
        let mut dedup = RetainedDedup::default();
        let old = Replayed {
            upto: RECENT_INDEXES + 1,
            ..replayed(1)
        };
        dedup.is_replayed(&old, "a");
        assert!(!dedup.has_replayed());
    }

    #[test]
    fn live_and_replayed_entries_are_bounded() {
        let mut dedup = RetainedDedup::default();
        dedup.begin();
        for index in 1..=2 * TOPICS_MAX as u64 {
            let topic = index.to_string();
            dedup.comes_live(index, &topic);
            dedup.is_replayed(&replayed(index), &topic);
        }
        assert_eq!(
            (dedup.live.map(|live| live.len()), dedup.replayed.len()),
            (Some(TOPICS_MAX), TOPICS_MAX)
        );
    }

    #[test]
    fn the_topics_of_a_page_are_tracked_however_many_others_come_live() {
        let mut dedup = RetainedDedup::default();
        let since = dedup.begin();
        assert_eq!(dedup.track_page(["15000"].into_iter()), 0);
        for index in 1..35_000 {
            dedup.comes_live(index, &index.to_string());
        }
        let known = ["1", "15000", "15001", "34000"].map(|topic| dedup.came_live(1, topic, since));
        assert_eq!(known, [true, true, false, true]);
        assert_eq!(dedup.track_page(std::iter::empty()), 2);
    }
}
