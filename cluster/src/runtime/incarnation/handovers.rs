//! The publishes that a closed connection leaves in flight. The answer to a kick waits for them, and so does CONNACK.
//! Otherwise a client that publishes and reconnects at once would overtake its own messages, and the fences would drop them.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_process::task::Tasks;
use flotte_cluster_steps::clients::open::KICK_WAIT;
use futures::future::{BoxFuture, FutureExt, WeakShared, join_all};
use parking_lot::Mutex;

/// The items of the last second, by client, and the oldest first.
pub struct Handovers {
    items: Arc<Mutex<HashMap<Bytes, VecDeque<Item>>>>,
    tasks: Tasks,
}

/// Publishes in flight. A task owns the future, because it can refer to the incarnation.
type Item = WeakShared<BoxFuture<'static, ()>>;

impl Handovers {
    pub fn new(tasks: Tasks) -> Self {
        Self {
            items: Arc::default(),
            tasks,
        }
    }

    /// `enqueued` runs only if somebody waits for it.
    pub fn add(&self, client: Bytes, enqueued: BoxFuture<'static, ()>) {
        let enqueued = enqueued.shared();
        let weak = enqueued.downgrade().expect("it has not run yet");
        let all = Arc::clone(&self.items);
        all.lock()
            .entry(client.clone())
            .or_default()
            .push_back(weak);
        self.tasks.spawn(async move {
            tokio::time::sleep(2 * KICK_WAIT).await;
            drop(enqueued);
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

    /// Tells whether [`Handovers::finish`] has seen the end of all publishes of a client.
    pub fn is_finished(&self, client: &[u8]) -> bool {
        let items = self.items.lock().get(client).cloned().unwrap_or_default();
        items
            .iter()
            .filter_map(WeakShared::upgrade)
            .all(|item| item.peek().is_some())
    }

    /// Waits for the publishes of a client. Gives up in time for the answer to a kick.
    pub async fn finish(&self, client: &[u8]) {
        let items = self.items.lock().get(client).cloned().unwrap_or_default();
        let all = join_all(items.iter().filter_map(WeakShared::upgrade));
        let _ = tokio::time::timeout(KICK_WAIT * 4 / 5, all).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stuck_publish_delays_a_kick_only_for_a_while() {
        let handovers = Handovers::new(Tasks::new(CancellationToken::new()));
        handovers.add("c".into(), std::future::pending().boxed());
        let began = Instant::now();
        handovers.finish(b"other").await;
        assert!(began.elapsed().is_zero());
        handovers.finish(b"c").await;
        assert!((KICK_WAIT / 2..KICK_WAIT).contains(&began.elapsed()));
        assert!(!handovers.is_finished(b"c") && handovers.is_finished(b"other"));
        tokio::time::sleep(2 * KICK_WAIT).await;
        assert!(handovers.items.lock().is_empty());
    }
}
