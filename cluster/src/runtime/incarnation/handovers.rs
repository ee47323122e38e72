//! What the connections of a client have left in flight at this node. The answer to a kick waits for it or reports it. Otherwise a
//! client that publishes and reconnects at once would overtake its own messages, and the fences would drop them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_process::task::Tasks;
use flotte_cluster_steps::clients::publisher::limits::HANDOVER_WAIT;
use flotte_proto::KickResponse;
use futures::future::{BoxFuture, FutureExt, OptionFuture, WeakShared, join_all};
use parking_lot::Mutex;

/// Has an entry for each client with something in flight.
pub struct Handovers {
    clients: Clients,
    tasks: Tasks,
}

#[derive(Clone, Default)]
struct Clients(Arc<Mutex<HashMap<Bytes, Left>>>);

#[derive(Default)]
struct Left {
    /// The publishes of closed connections, by epoch. A task owns each future, because it can refer to the incarnation.
    enqueued: BTreeMap<u64, WeakShared<BoxFuture<'static, ()>>>,
    /// The number of [`Uncommitted`].
    uncommitted: u32,
    /// Those of them that are stuck.
    stuck: u32,
}

/// Stands for a connection that has acknowledged messages before their commit, or whose Close waits for its messages. Drop it when the
/// connection is closed and they are committed.
pub struct Uncommitted {
    clients: Clients,
    client: Bytes,
    is_stuck: bool,
}

impl Handovers {
    pub fn new(tasks: Tasks) -> Self {
        let clients = Clients::default();
        Self { clients, tasks }
    }

    /// `enqueued` runs only if somebody waits for it. It is kept for the time `kept`, and until the `orphans` are routed.
    pub fn add(
        &self,
        client: Bytes,
        epoch: u64,
        kept: Duration,
        enqueued: BoxFuture<'static, ()>,
        orphans: Option<BoxFuture<'static, ()>>,
    ) {
        let (enqueued, clients) = (enqueued.shared(), self.clients.clone());
        let weak = enqueued.downgrade().expect("it has not run yet");
        clients.change(&client, |left| drop(left.enqueued.insert(epoch, weak)));
        self.tasks.spawn(async move {
            tokio::time::sleep(kept).await;
            OptionFuture::from(orphans).await;
            drop(enqueued);
            clients.change(&client, |left| drop(left.enqueued.remove(&epoch)));
        });
    }

    pub fn hold_uncommitted(&self, client: Bytes) -> Uncommitted {
        self.clients.change(&client, |left| left.uncommitted += 1);
        Uncommitted {
            clients: self.clients.clone(),
            client,
            is_stuck: false,
        }
    }

    /// Waits for the publishes of a client. Gives up in time for the answer to a kick.
    pub async fn finish(&self, client: &[u8]) {
        let enqueued = self.clients.read(client, |left| left.enqueued.clone());
        let all = join_all(enqueued.values().filter_map(WeakShared::upgrade));
        let _ = tokio::time::timeout(HANDOVER_WAIT, all).await;
    }

    /// Tells whether [`Handovers::finish`] has seen the end of all publishes of a client.
    pub fn is_finished(&self, client: &[u8]) -> bool {
        let enqueued = self.clients.read(client, |left| left.enqueued.clone());
        let mut all = enqueued.values().filter_map(WeakShared::upgrade);
        all.all(|one| one.peek().is_some())
    }

    /// Tells the node that has sent a kick about the client's uncommitted messages.
    pub fn answer(&self, client: &[u8]) -> KickResponse {
        self.clients.read(client, |left| KickResponse {
            uncommitted: left.uncommitted > 0,
            stuck: left.stuck > 0,
        })
    }
}

impl Clients {
    fn read<T: Default>(&self, client: &[u8], read: impl FnOnce(&Left) -> T) -> T {
        self.0.lock().get(client).map(read).unwrap_or_default()
    }

    fn change(&self, client: &Bytes, change: impl FnOnce(&mut Left)) {
        let mut all = self.0.lock();
        let left = all.entry(client.clone()).or_default();
        change(left);
        if left.enqueued.is_empty() && left.uncommitted == 0 {
            all.remove(client);
            if all.is_empty() {
                all.shrink_to_fit();
            }
        }
    }
}

impl Uncommitted {
    /// Tells other nodes not to wait for these messages any longer.
    pub fn set_stuck(&mut self) {
        if !std::mem::replace(&mut self.is_stuck, true) {
            self.clients.change(&self.client, |left| left.stuck += 1);
        }
    }
}

impl Drop for Uncommitted {
    fn drop(&mut self) {
        self.clients.change(&self.client, |left| {
            left.uncommitted -= 1;
            left.stuck -= u32::from(self.is_stuck);
        });
    }
}

#[cfg(test)]
mod tests {
    use flotte_cluster_steps::clients::publisher::limits::HANDOVER_KEPT;
    use tokio::time::Instant;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stuck_publish_delays_a_kick_only_for_a_while() {
        let handovers = Handovers::new(Tasks::new(CancellationToken::new()));
        handovers.add(
            "c".into(),
            1,
            HANDOVER_KEPT,
            std::future::pending().boxed(),
            None,
        );
        let began = Instant::now();
        handovers.finish(b"other").await;
        assert!(began.elapsed().is_zero());
        handovers.finish(b"c").await;
        assert_eq!(began.elapsed(), HANDOVER_WAIT);
        assert!(!handovers.is_finished(b"c") && handovers.is_finished(b"other"));
        tokio::time::sleep(HANDOVER_KEPT).await;
        assert!(handovers.clients.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_handover_is_unfinished_as_long_as_its_orphans_wait() {
        let handovers = Handovers::new(Tasks::new(CancellationToken::new()));
        let orphans = tokio::time::sleep(3 * HANDOVER_KEPT).boxed();
        handovers.add(
            "c".into(),
            1,
            HANDOVER_KEPT,
            std::future::pending().boxed(),
            Some(orphans),
        );
        handovers.add(
            "c".into(),
            2,
            HANDOVER_KEPT,
            std::future::pending().boxed(),
            None,
        );
        tokio::time::sleep(2 * HANDOVER_KEPT).await;
        assert!(!handovers.is_finished(b"c"));
        tokio::time::sleep(2 * HANDOVER_KEPT).await;
        assert!(handovers.clients.0.lock().is_empty());
    }

    #[tokio::test]
    async fn a_kick_reports_uncommitted_messages_until_the_last_connection_has_none() {
        let handovers = Handovers::new(Tasks::new(CancellationToken::new()));
        let told = |client| {
            let answer = handovers.answer(client);
            (answer.uncommitted, answer.stuck)
        };
        let [mut first, second] = ["c"; 2].map(|one| handovers.hold_uncommitted(one.into()));
        assert_eq!([told(b"c"), told(b"d")], [(true, false), (false, false)]);
        first.set_stuck();
        assert_eq!(told(b"c"), (true, true));
        drop(first);
        assert_eq!(told(b"c"), (true, false));
        drop(second);
        assert!(handovers.clients.0.lock().is_empty());
    }
}
