//! What a closed connection leaves for the next one of its client. The answer to a kick waits for it, and so does CONNACK.
//! Otherwise a client that publishes and reconnects at once would overtake its own messages, and the fences would drop them.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_base::task::Tasks;
use flotte_cluster_steps::clients::open::KICK_WAIT;
use futures::future::{BoxFuture, FutureExt, WeakShared, join_all};
use parking_lot::Mutex;

/// The items of the last second, by client, and the oldest first.
pub struct Handovers {
    items: Arc<Mutex<HashMap<Bytes, VecDeque<Item>>>>,
    tasks: Tasks,
}

enum Item {
    /// Publishes in flight. A task owns the future, because it can refer to the incarnation.
    Publishes(WeakShared<BoxFuture<'static, ()>>),
    /// The hashes of topics that have just become ordered.
    Topics(Vec<u32>),
}

impl Handovers {
    pub fn new(tasks: Tasks) -> Self {
        Self {
            items: Arc::default(),
            tasks,
        }
    }

    /// `enqueued` runs only if somebody waits for it.
    pub fn add_publishes(&self, client: Bytes, enqueued: BoxFuture<'static, ()>) {
        let enqueued = enqueued.shared();
        let weak = enqueued.downgrade().expect("it has not run yet");
        self.add(client, Item::Publishes(weak), enqueued);
    }

    pub fn add_topics(&self, client: Bytes, mut topics: Vec<u32>) {
        // They can travel back and forth with a client that keeps changing nodes.
        topics.sort_unstable();
        topics.dedup();
        if !topics.is_empty() {
            self.add(client, Item::Topics(topics), ());
        }
    }

    /// Waits for the publishes of a client. Gives up in time for the answer to a kick.
    pub async fn finish(&self, client: &[u8]) {
        let waits = self.collect(client, |item| match item {
            Item::Publishes(enqueued) => enqueued.upgrade(),
            Item::Topics(_) => None,
        });
        let _ = tokio::time::timeout(KICK_WAIT * 4 / 5, join_all(waits)).await;
    }

    pub fn ordered_topics(&self, client: &[u8]) -> Vec<u32> {
        let lists = self.collect(client, |item| match item {
            Item::Topics(topics) => Some(topics.clone()),
            Item::Publishes(_) => None,
        });
        lists.concat()
    }

    fn add(&self, client: Bytes, item: Item, owned: impl Send + 'static) {
        let all = Arc::clone(&self.items);
        all.lock()
            .entry(client.clone())
            .or_default()
            .push_back(item);
        self.tasks.spawn(async move {
            tokio::time::sleep(2 * KICK_WAIT).await;
            drop(owned);
            let mut all = all.lock();
            match all.get_mut(&client) {
                Some(items) if items.len() > 1 => drop(items.pop_front()),
                _ => drop(all.remove(&client)),
            }
            if all.is_empty() {
                all.shrink_to_fit();
            }
        });
    }

    fn collect<T>(&self, client: &[u8], pick: impl Fn(&Item) -> Option<T>) -> Vec<T> {
        let all = self.items.lock();
        all.get(client)
            .into_iter()
            .flatten()
            .filter_map(pick)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stuck_publish_delays_a_kick_but_hides_no_topic() {
        let handovers = Handovers::new(Tasks::new(CancellationToken::new()));
        handovers.add_topics("c".into(), vec![4]);
        handovers.add_publishes("c".into(), std::future::pending().boxed());
        handovers.add_topics("c".into(), vec![8]);
        let began = Instant::now();
        handovers.finish(b"other").await;
        assert!(began.elapsed().is_zero());
        handovers.finish(b"c").await;
        assert!((KICK_WAIT / 2..KICK_WAIT).contains(&began.elapsed()));
        assert_eq!(handovers.ordered_topics(b"c"), [4, 8]);
        tokio::time::sleep(2 * KICK_WAIT).await;
        assert!(handovers.items.lock().is_empty());
    }
}
