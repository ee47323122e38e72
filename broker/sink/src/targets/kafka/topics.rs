//! What the producers of a sink on one node know about topics. They share it, or a key would alternate between two partitions after
//! their number has changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::course::Answer;

/// Leaders are asked for again after this time, to find new partitions.
const LEADERS_FOR: Duration = Duration::from_secs(60);
/// A change that closes all topics reaches all brokers within this time.
const CLOSE_TOGETHER: Duration = Duration::from_secs(1);
/// A template may name any number of topics. More than these are asked for again.
const TOPICS_MAX: usize = 10_000;

/// The address of the leader of each partition.
pub(super) type Leaders = Arc<[Option<Arc<str>>]>;

#[derive(Default)]
pub(super) struct Topics {
    all: Mutex<BTreeMap<String, Known>>,
    /// When any topic has last taken records.
    stored_at: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Known {
    leaders: Option<(Leaders, Instant)>,
    closed_since: Option<Instant>,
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

    pub fn handle_stored(&self, topic: &str) {
        *self.stored_at.lock() = Some(Instant::now());
        self.with(topic, |known| known.closed_since = None);
    }

    /// What a missing or forbidden topic says about its records. For `grace` it is only away: the brokers or an operator may be making it.
    pub fn handle_closed(&self, topic: &str, grace: Duration) -> Answer {
        let since = |known: &mut Known| *known.closed_since.get_or_insert_with(Instant::now);
        let since = self.with(topic, since);
        if since.elapsed() < grace {
            Answer::Away
        } else if *self.stored_at.lock() > Some(since + CLOSE_TOGETHER) {
            Answer::Unsendable
        } else {
            Answer::Failed
        }
    }

    fn with<T>(&self, topic: &str, change: impl FnOnce(&mut Known) -> T) -> T {
        let mut all = self.all.lock();
        if all.len() > TOPICS_MAX {
            all.clear();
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
        topics.handle_stored("b");
        tokio::time::sleep(2 * grace).await;
        assert_eq!(topics.handle_closed("a", grace), Answer::Failed);
        topics.handle_stored("b");
        assert_eq!(topics.handle_closed("a", grace), Answer::Unsendable);
        topics.handle_stored("a");
        assert_eq!(topics.handle_closed("a", grace), Answer::Away);
    }
}
