//! Tracks messages of this node, such as the retained ones, from their proposal until they are enqueued for all subscribers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_steps::clients::publisher::RetainedInFlight;
use flotte_mqtt::QoS;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// The unfinished routings of one incarnation. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Routings {
    numbers: watch::Sender<Numbers>,
    /// The longest wait. A stalled link or group must not block replays forever.
    pub wait_max: Duration,
}

#[derive(Debug, Default)]
struct Numbers {
    next: u64,
    /// One for each message in flight, so the queues that hold the messages bound it.
    open: BTreeSet<u64>,
    by_publisher: BTreeMap<(Bytes, u64), Open>,
}

#[derive(Debug)]
struct Open {
    qos: QoS,
    /// Cancelled at the end of the routing. Set only if somebody waits for that.
    ended: Option<CancellationToken>,
}

/// One message on its way to the subscribers. Drop it when the message is enqueued everywhere, or given up.
#[derive(Debug)]
pub struct Routing {
    numbers: watch::Sender<Numbers>,
    number: u64,
    publisher: Bytes,
}

impl Routings {
    pub fn new(wait_max: Duration) -> Self {
        let numbers = watch::Sender::default();
        Self { numbers, wait_max }
    }

    /// Call it before the message is proposed.
    pub fn begin(&self, publisher: Bytes, qos: QoS) -> Routing {
        let mut number = 0;
        self.numbers.send_if_modified(|numbers| {
            number = numbers.next;
            numbers.next += 1;
            numbers.open.insert(number);
            numbers
                .by_publisher
                .insert((publisher.clone(), number), Open { qos, ended: None });
            false
        });
        let numbers = self.numbers.clone();
        Routing {
            numbers,
            number,
            publisher,
        }
    }

    pub fn in_flight(&self, publisher: &Bytes) -> RetainedInFlight {
        let numbers = self.numbers.borrow();
        let own = (publisher.clone(), 0)..(publisher.clone(), u64::MAX);
        let each = numbers
            .by_publisher
            .range(own)
            .map(|(_, open)| match open.qos {
                QoS::AtMostOnce => RetainedInFlight::Qos0,
                _ => RetainedInFlight::Acknowledged,
            });
        each.max().unwrap_or_default()
    }

    /// Resolves when the present routings of a publisher have ended. Returns `None` if it has none.
    pub fn of(&self, publisher: &Bytes) -> Option<impl Future<Output = ()> + use<>> {
        let numbers = self.numbers.clone();
        let own = (publisher.clone(), 0)..(publisher.clone(), numbers.borrow().next);
        numbers.borrow().by_publisher.range(own.clone()).next()?;
        let watch_last = move || {
            let mut ended = None;
            numbers.send_if_modified(|numbers| {
                let last = numbers.by_publisher.range_mut(own.clone()).next_back();
                ended = last.map(|(_, open)| open.ended.get_or_insert_default().clone());
                false
            });
            ended
        };
        Some(async move {
            while let Some(ended) = watch_last() {
                ended.cancelled().await;
            }
        })
    }

    /// Waits until the routings that have begun so far have ended, but at most `wait_max`.
    pub async fn wait(&self) {
        let mut numbers = self.numbers.subscribe();
        let end = numbers.borrow().next;
        let ended = numbers.wait_for(|now| now.open.first().is_none_or(|first| *first >= end));
        let _ = tokio::time::timeout(self.wait_max, ended).await;
    }
}

impl Drop for Routing {
    fn drop(&mut self) {
        self.numbers.send_if_modified(|numbers| {
            let was_first = numbers.open.first() == Some(&self.number);
            numbers.open.remove(&self.number);
            let key = (std::mem::take(&mut self.publisher), self.number);
            if let Some(ended) = numbers
                .by_publisher
                .remove(&key)
                .and_then(|open| open.ended)
            {
                ended.cancel();
            }
            was_first
        });
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn a_wait_covers_only_the_routings_before_it() {
        let routings = Routings::new(WAIT_MAX);
        let (first, second) = (
            routings.begin("c".into(), QoS::AtMostOnce),
            routings.begin("c".into(), QoS::AtMostOnce),
        );
        let mut wait = pin!(routings.wait());
        assert!(futures::poll!(&mut wait).is_pending());
        let _later = routings.begin("c".into(), QoS::AtMostOnce);
        drop(second);
        assert!(futures::poll!(&mut wait).is_pending());
        drop(first);
        assert!(futures::poll!(&mut wait).is_ready());
    }

    #[tokio::test]
    async fn the_wait_for_a_publisher_ends_with_its_last_earlier_routing() {
        let (routings, client) = (Routings::new(WAIT_MAX), Bytes::from("c"));
        assert!(routings.of(&client).is_none());
        let first = routings.begin(client.clone(), QoS::AtLeastOnce);
        let second = routings.begin(client.clone(), QoS::AtMostOnce);
        let _other = routings.begin("d".into(), QoS::AtMostOnce);
        assert_eq!(routings.in_flight(&client), RetainedInFlight::Qos0);
        let mut wait = pin!(routings.of(&client).expect("two are open"));
        assert!(futures::poll!(&mut wait).is_pending());
        drop(second);
        assert_eq!(routings.in_flight(&client), RetainedInFlight::Acknowledged);
        assert!(futures::poll!(&mut wait).is_pending());
        let _later = routings.begin(client.clone(), QoS::AtMostOnce);
        drop(first);
        assert!(futures::poll!(&mut wait).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_routing_does_not_block_forever() {
        let routings = Routings::new(WAIT_MAX);
        let _stalled = routings.begin("c".into(), QoS::AtMostOnce);
        let waited = tokio::time::timeout(2 * WAIT_MAX, routings.wait()).await;
        assert!(waited.is_ok());
    }
}
