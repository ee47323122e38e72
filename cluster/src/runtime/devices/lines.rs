//! Keeps the order of this node's retained messages on one topic, while some of them cannot go to their group at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A line exists while a message of its topic waits. Each such message belongs to a publisher's bounded queue.
#[derive(Default)]
pub struct Lines(Arc<Mutex<Last>>);

#[derive(Default)]
struct Last {
    /// The number of the last place of each topic, and a channel that closes at its end.
    places: BTreeMap<String, (u64, oneshot::Receiver<()>)>,
    number: u64,
}

/// A place in a line. Drop it once the message is proposed for good.
pub struct Place {
    last: Arc<Mutex<Last>>,
    topic: String,
    number: u64,
    earlier: Option<oneshot::Receiver<()>>,
    _end: oneshot::Sender<()>,
}

impl Lines {
    pub fn has(&self, topic: &str) -> bool {
        self.0.lock().places.contains_key(topic)
    }

    pub fn join(&self, topic: &str) -> Place {
        let (mut last, (end, ended)) = (self.0.lock(), oneshot::channel());
        last.number += 1;
        let number = last.number;
        let earlier = last.places.insert(topic.to_owned(), (number, ended));
        Place {
            last: Arc::clone(&self.0),
            topic: topic.to_owned(),
            number,
            earlier: earlier.map(|(_, ended)| ended),
            _end: end,
        }
    }
}

impl Place {
    /// Waits until all earlier places of the topic have ended.
    pub async fn wait(&mut self) {
        if let Some(earlier) = self.earlier.take() {
            let _ = earlier.await;
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut last = self.last.lock();
        if last
            .places
            .get(&self.topic)
            .is_some_and(|(number, _)| *number == self.number)
        {
            last.places.remove(&self.topic);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[tokio::test]
    async fn a_place_waits_only_for_those_of_its_topic() {
        let lines = Lines::default();
        let [first, mut second, mut other] = ["a", "a", "b"].map(|topic| lines.join(topic));
        other.wait().await;
        {
            let mut waiting = pin!(second.wait());
            assert!(futures::poll!(&mut waiting).is_pending());
            drop(first);
            waiting.await;
        }
        assert!(lines.has("a"));
        drop(second);
        assert!(!lines.has("a") && lines.has("b"));
    }
}
