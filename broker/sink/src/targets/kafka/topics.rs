//! What the producers of a sink on one node know about topics. They share it, or a key would alternate between two partitions after
//! their number has changed.
//!
//! A missing or forbidden topic is *closed*. Its records wait for a *grace*, and may hold up their lane meanwhile. So that wait is bounded:
//!
//! 1. A topic that has never taken records, and is found just after a grace has run out, *follows* that one. Its grace is short, and
//!    the evidence against that one counts for it. Any other topic needs evidence from after its own closing.
//! 2. An operator may open topics one by one. So a grace begins again when another topic opens after a long time, but only once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::course::Answer;

/// Leaders are asked for again after this time, to find new partitions.
const LEADERS_FOR: Duration = Duration::from_secs(60);
/// A change that closes all topics reaches all brokers within this time.
const CLOSE_TOGETHER: Duration = Duration::from_secs(1);
/// A template may name any number of topics. From this many on, those that no longer matter are forgotten.
const TOPICS_KEPT: usize = 10_000;
/// A lane repeats its records far more often. So no record waits for a closed topic that nobody has asked for in this time.
const ASKED_WITHIN: Duration = Duration::from_secs(60);
/// A closed topic follows a grace that has run out within this time. A client may name a new one in each message.
const FOLLOWS_WITHIN: Duration = Duration::from_secs(10);
/// The brokers make a topic by themselves within this time.
const MADE_WITHIN: Duration = Duration::from_secs(3);

/// The address of the leader of each partition.
pub(super) type Leaders = Arc<[Option<Arc<str>>]>;

#[derive(Default)]
pub(super) struct Topics {
    /// Kafka bounds those that have taken records, and the claims of the lanes bound those that wait.
    all: Mutex<BTreeMap<String, Known>>,
    /// How many have remained after the last clean-up.
    remained: AtomicUsize,
    events: Mutex<Events>,
}

#[derive(Default)]
struct Events {
    /// When any topic has last taken records.
    stored_at: Option<Instant>,
    /// Since when the last topic whose grace has run out was closed, and when that happened.
    expired: Option<(Instant, Instant)>,
}

#[derive(Default)]
struct Known {
    leaders: Option<(Leaders, Instant)>,
    closed: Option<Closed>,
    has_stored: bool,
}

impl Known {
    fn matters(&self) -> bool {
        let waits =
            |closed: &Closed| !closed.has_expired && closed.asked_at.elapsed() < ASKED_WITHIN;
        self.has_stored || self.closed.as_ref().is_some_and(waits)
    }
}

struct Closed {
    since: Instant,
    /// The end of its grace.
    until: Instant,
    asked_at: Instant,
    is_renewed: bool,
    has_expired: bool,
}

impl Topics {
    pub fn leaders(&self, topic: &str) -> Option<Leaders> {
        let (leaders, at) = self.all.lock().get(topic)?.leaders.clone()?;
        (at.elapsed() < LEADERS_FOR).then_some(leaders)
    }

    pub fn learn(&self, topic: &str, leaders: Leaders) {
        self.with(topic, |known| {
            known.leaders = Some((leaders, Instant::now()))
        });
    }

    /// Call it after any error, because the leaders may have changed.
    pub fn forget_leaders(&self, topic: &str) {
        self.with(topic, |known| known.leaders = None);
    }

    pub fn forget_all_leaders(&self) {
        (self.all.lock().values_mut()).for_each(|known| known.leaders = None);
    }

    pub fn handle_stored(&self, topic: &str, grace: Duration) {
        let now = Instant::now();
        self.events.lock().stored_at = Some(now);
        let closed = self.with(topic, |known| {
            known.has_stored = true;
            known.closed.take()
        });
        if closed.is_some_and(|one| now > one.since + grace / 4) {
            let mut all = self.all.lock();
            let others = all.values_mut().filter_map(|known| known.closed.as_mut());
            for other in others.filter(|other| !other.is_renewed) {
                (other.until, other.is_renewed) = (now + grace, true);
            }
        }
    }

    /// What a closed topic says about its records. During its grace it is only away: the brokers or an operator may be making it.
    pub fn handle_closed(&self, topic: &str, grace: Duration) -> Answer {
        let (mut events, now) = (self.events.lock(), Instant::now());
        let followed = events.expired.filter(|(_, at)| now < *at + FOLLOWS_WITHIN);
        self.with(topic, |known| {
            let followed = followed.filter(|_| !known.has_stored);
            let closed = known.closed.get_or_insert(Closed {
                since: followed.map_or(now, |(since, _)| since),
                until: now + followed.map_or(grace, |_| MADE_WITHIN.min(grace)),
                asked_at: now,
                is_renewed: false,
                has_expired: false,
            });
            closed.asked_at = now;
            if now < closed.until {
                return Answer::Away;
            }
            if events.stored_at <= Some(closed.since + CLOSE_TOGETHER) {
                return Answer::Failed;
            }
            if !std::mem::replace(&mut closed.has_expired, true) {
                events.expired = Some((closed.since, now));
            }
            Answer::Unsendable
        })
    }

    fn with<T>(&self, topic: &str, change: impl FnOnce(&mut Known) -> T) -> T {
        let mut all = self.all.lock();
        if all.len() > TOPICS_KEPT.max(2 * self.remained.load(Ordering::Relaxed)) {
            all.retain(|_, known| known.matters());
            self.remained.store(all.len(), Ordering::Relaxed);
        }
        change(all.entry(topic.to_owned()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn records_of_a_closed_topic_are_refused_after_its_grace_if_others_have_worked() {
        let (topics, grace) = (Topics::default(), Duration::from_secs(60));
        assert_eq!(topics.handle_closed("a", grace), Answer::Away);
        topics.handle_stored("b", grace);
        tokio::time::sleep(2 * grace).await;
        assert_eq!(topics.handle_closed("a", grace), Answer::Failed);
        topics.handle_stored("b", grace);
        assert_eq!(topics.handle_closed("a", grace), Answer::Unsendable);
        topics.handle_stored("a", grace);
        assert_eq!(topics.handle_closed("a", grace), Answer::Away);
    }

    #[tokio::test(start_paused = true)]
    async fn the_grace_begins_again_when_a_topic_is_opened() {
        let (topics, grace) = (Topics::default(), Duration::from_secs(60));
        for topic in ["a", "b"] {
            assert_eq!(topics.handle_closed(topic, grace), Answer::Away);
        }
        tokio::time::sleep(2 * grace).await;
        topics.handle_stored("a", grace);
        assert_eq!(topics.handle_closed("b", grace), Answer::Away);
        tokio::time::sleep(grace).await;
        assert_eq!(topics.handle_closed("b", grace), Answer::Unsendable);
    }

    #[tokio::test(start_paused = true)]
    async fn a_grace_begins_again_only_once() {
        let (topics, grace) = (Topics::default(), Duration::from_secs(60));
        for late in ["x", "y", "z"] {
            assert_eq!(topics.handle_closed("a", grace), Answer::Away);
            assert_eq!(topics.handle_closed(late, grace), Answer::Away);
            tokio::time::sleep(grace / 2).await;
            topics.handle_stored(late, grace);
        }
        assert_eq!(topics.handle_closed("a", grace), Answer::Unsendable);
    }

    #[tokio::test(start_paused = true)]
    async fn stray_topics_in_turn_share_one_grace_but_no_good_topic_does() {
        let (topics, grace) = (Topics::default(), Duration::from_secs(60));
        assert_eq!(topics.handle_closed("first", grace), Answer::Away);
        tokio::time::sleep(grace).await;
        topics.handle_stored("good", grace);
        assert_eq!(topics.handle_closed("first", grace), Answer::Unsendable);
        for next in ["a", "b", "c", "d", "e", "f"] {
            assert_eq!(topics.handle_closed(next, grace), Answer::Away);
            tokio::time::sleep(MADE_WITHIN).await;
            assert_eq!(topics.handle_closed(next, grace), Answer::Unsendable);
            assert_eq!(topics.handle_closed("good", grace), Answer::Away);
        }
        tokio::time::sleep(grace).await;
        assert_eq!(topics.handle_closed("good", grace), Answer::Failed);
        assert_eq!(topics.handle_closed("new", grace), Answer::Away);
        tokio::time::sleep(grace / 2).await;
        assert_eq!(topics.handle_closed("new", grace), Answer::Away);
    }

    #[tokio::test(start_paused = true)]
    async fn many_topics_restart_no_grace_and_are_forgotten_afterwards() {
        let (topics, grace) = (Topics::default(), Duration::from_secs(10));
        let answers = |numbers: std::ops::Range<usize>, wanted| {
            numbers.for_each(|number| {
                assert_eq!(topics.handle_closed(&number.to_string(), grace), wanted)
            });
        };
        answers(0..15_000, Answer::Away);
        tokio::time::sleep(grace).await;
        topics.handle_stored("good", grace);
        answers(0..15_000, Answer::Unsendable);
        answers(15_000..25_000, Answer::Away);
        assert_eq!(topics.all.lock().len(), 10_001);
    }

    #[tokio::test(start_paused = true)]
    async fn topics_that_the_brokers_have_made_shorten_no_grace() {
        let (topics, grace) = (Topics::default(), Duration::from_secs(60));
        for made in (0..200).map(|number| number.to_string()) {
            assert_eq!(topics.handle_closed(&made, grace), Answer::Away);
            tokio::time::sleep(Duration::from_millis(500)).await;
            topics.handle_stored(&made, grace);
        }
        assert_eq!(topics.handle_closed("0", grace), Answer::Away);
        tokio::time::sleep(grace / 2).await;
        topics.handle_stored("1", grace);
        assert_eq!(topics.handle_closed("0", grace), Answer::Away);
    }
}
