//! Keeps a repeated message from replacing a newer retained one at the remote broker. That broker may have refused it and taken the
//! newer one, and only the previous holder of the bridge has seen that. So a repeat loses its retain flag if this cluster has
//! replaced or deleted it.

use std::collections::VecDeque;
use std::task::{Context, Poll};
use std::time::Duration;

use flotte_core::state::{Shared, queue_id};
use flotte_mqtt::packet::Publish;
use flotte_mqtt::topic::TopicFilter;
use flotte_mqtt::{ByteStr, QoS};
use futures::future::{BoxFuture, FutureExt};
use tokio::time::Instant;

/// Tells whether a repeat is outdated. It waits for as long as the group of the topic is silent.
type Judge<'a> = Box<dyn Fn(Publish) -> BoxFuture<'a, bool> + Send + 'a>;

/// The messages of the local session that wait for a check. Its window bounds them.
pub struct Repeats<'a> {
    judge: Judge<'a>,
    topics: Vec<Topic<'a>>,
    /// How long a check holds up all topics. After that, it holds up only its own.
    patience: Duration,
}

struct Topic<'a> {
    name: ByteStr,
    since: Instant,
    messages: VecDeque<Publish>,
    /// The check of the first message.
    check: Option<BoxFuture<'a, bool>>,
}

impl<'a> Repeats<'a> {
    pub fn new(shared: &'a Shared, bridge: &'a str) -> Self {
        Repeats {
            judge: Box::new(move |message| {
                is_outdated(shared, bridge, message)
                    .map(|answer| answer == Some(true))
                    .boxed()
            }),
            topics: Vec::new(),
            patience: shared.cluster().barrier_max(),
        }
    }

    /// Whether all later messages must wait.
    pub fn is_busy(&self) -> bool {
        self.topics
            .first()
            .is_some_and(|first| first.since.elapsed() < self.patience)
    }

    /// Returns the message if it need not wait.
    pub fn handle_publish(&mut self, message: Publish) -> Option<Publish> {
        match self
            .topics
            .iter_mut()
            .find(|topic| topic.name == message.topic)
        {
            Some(topic) => {
                // A newer retained message needs no group to show that the repeats are outdated.
                let repeats = topic.messages.iter_mut().filter(|older| older.dup);
                repeats.for_each(|older| older.retain &= !message.retain);
                // No window would bound QoS 0. If it is retained, all that waits goes now.
                if message.qos == QoS::AtMostOnce && !message.retain {
                    return Some(message);
                }
                topic.messages.push_back(message);
            }
            None if message.dup && message.retain => self.topics.push(Topic {
                name: message.topic.clone(),
                since: Instant::now(),
                messages: [message].into(),
                check: None,
            }),
            None => return Some(message),
        }
        None
    }

    /// Returns a message whose wait is over.
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Publish> {
        let next = self
            .topics
            .iter_mut()
            .find_map(|topic| topic.next(&self.judge, cx));
        self.topics.retain(|topic| !topic.messages.is_empty());
        next.map_or(Poll::Pending, Poll::Ready)
    }
}

impl<'a> Topic<'a> {
    fn next(&mut self, judge: &Judge<'a>, cx: &mut Context<'_>) -> Option<Publish> {
        let first = self.messages.front_mut()?;
        if first.dup && first.retain {
            let check = self.check.get_or_insert_with(|| judge(first.clone()));
            let Poll::Ready(is_outdated) = check.poll_unpin(cx) else {
                return None;
            };
            first.retain = !is_outdated;
        }
        self.check = None;
        self.messages.pop_front()
    }
}

/// Returns `None` if this node or the local session has stopped.
async fn is_outdated(shared: &Shared, bridge: &str, message: Publish) -> Option<bool> {
    let (cluster, filter) = (shared.cluster(), TopicFilter::parse(message.topic).ok()?);
    cluster.read_index().await.ok()?;
    let mut bounds = cluster.retained().bounds(&filter);
    cluster.retained().fix_bounds(&mut bounds).await;
    let page = cluster.retained().read(&filter, &bounds, None, 1).await;
    if let Some(current) = page.found.first() {
        return Some(current.retained.payload() != message.payload);
    }
    // An empty topic proves no deletion if this cluster had no room for the message.
    let session = shared.registry.find(&queue_id(bridge))?;
    Some(!message.payload.is_empty() && !session.stored()?.has_unstored_repeat(filter.as_str()))
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::time::sleep;

    use super::*;

    fn repeat(topic: &'static str, payload: &'static str) -> Publish {
        Publish {
            dup: true,
            qos: QoS::AtLeastOnce,
            retain: true,
            topic: ByteStr::try_from(bytes::Bytes::from(topic)).unwrap(),
            packet_id: None,
            properties: Default::default(),
            payload: payload.into(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_group_holds_up_only_its_topic_and_its_check_still_counts() {
        let patience = Duration::from_secs(5);
        let judge: Judge<'_> = Box::new(|message| {
            let silence = if message.topic.as_str() == "silent" {
                60
            } else {
                0
            };
            sleep(Duration::from_secs(silence))
                .map(move |()| message.payload == "old")
                .boxed()
        });
        let mut repeats = Repeats {
            judge,
            topics: Vec::new(),
            patience,
        };
        assert_eq!(repeats.handle_publish(repeat("silent", "old")), None);
        assert!(repeats.is_busy());
        sleep(patience).await;
        let later = Publish {
            dup: false,
            retain: false,
            ..repeat("silent", "new")
        };
        for message in [later, repeat("other", "old")] {
            assert_eq!(
                (repeats.handle_publish(message), repeats.is_busy()),
                (None, false)
            );
        }
        for expected in [("other", "old"), ("silent", "old"), ("silent", "new")] {
            let next = poll_fn(|cx| repeats.poll(cx)).await;
            assert!(
                !next.retain && next.topic.as_str() == expected.0 && next.payload == expected.1,
                "{next:?}"
            );
        }
    }
}
