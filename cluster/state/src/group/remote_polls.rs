//! Long polls by nodes that have no replica of a group. Each node asks which of its clients have new messages in the group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotte_cluster_types::id::NodeId;
use flotte_proto::SessionsResponse;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// If more clients than this have new messages, the node is asked to check all of its clients.
const CLIENTS_MAX: usize = 10_000;

/// The nodes that poll this replica.
#[derive(Debug, Default)]
pub struct RemotePolls {
    /// At most one entry per cluster member.
    nodes: Mutex<BTreeMap<NodeId, Poller>>,
    /// Whether any node has polled. Usually false, because most groups have a replica on every node.
    is_asked: AtomicBool,
}

#[derive(Debug)]
struct Poller {
    /// Notifications that the node has not received yet.
    updates: Updates,
    /// Counts the node's polls. Only the latest poll gets the notifications.
    number: u64,
    wake: Arc<Notify>,
}

/// Clients that have new messages.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Updates {
    pub clients: BTreeSet<Arc<[u8]>>,
    /// Any client of the node may have new messages.
    pub all: bool,
}

impl From<Updates> for SessionsResponse {
    fn from(updates: Updates) -> Self {
        let clients = updates.clients.iter().map(|id| id.to_vec().into());
        Self {
            clients: clients.collect(),
            all: updates.all,
            ..Self::default()
        }
    }
}

impl Updates {
    fn is_empty(&self) -> bool {
        self.clients.is_empty() && !self.all
    }

    fn all() -> Self {
        Self {
            all: true,
            ..Self::default()
        }
    }

    fn add(&mut self, client: Arc<[u8]>) {
        if !self.all {
            self.clients.insert(client);
        }
        if self.clients.len() > CLIENTS_MAX {
            *self = Self::all();
        }
    }
}

impl RemotePolls {
    /// Tells whether any node has ever polled.
    pub fn is_asked(&self) -> bool {
        self.is_asked.load(Ordering::Acquire)
    }

    /// Records that these clients have new messages. Each client is paired with the node it is connected to.
    pub fn note(&self, clients: impl Iterator<Item = (NodeId, Arc<[u8]>)>) {
        let mut nodes = self.nodes.lock();
        for (node, client) in clients {
            if let Some(poller) = nodes.get_mut(&node) {
                poller.updates.add(client);
                poller.wake.notify_waiters();
            }
        }
    }

    /// Makes every node check all of its clients. Called when a snapshot has replaced the state.
    pub fn note_all(&self) {
        for poller in self.nodes.lock().values_mut() {
            poller.updates = Updates::all();
            poller.wake.notify_waiters();
        }
    }

    /// Waits for notifications for `node`. The result is empty if a newer poll of the node replaces this poll. `begins` means
    /// that the node may have missed notifications.
    pub async fn updates(&self, node: NodeId, begins: bool) -> Updates {
        let (number, wake) = {
            let mut nodes = self.nodes.lock();
            self.is_asked.store(true, Ordering::Release);
            let poller = nodes.entry(node).or_insert_with(|| Poller {
                updates: Updates::all(),
                number: 0,
                wake: Arc::default(),
            });
            if begins {
                poller.updates = Updates::all();
            }
            poller.number += 1;
            poller.wake.notify_waiters();
            (poller.number, Arc::clone(&poller.wake))
        };
        loop {
            // Register before the check, so that no notification is missed in between.
            let woken = wake.notified();
            if let Some(poller) = self.nodes.lock().get_mut(&node) {
                if poller.number != number {
                    return Updates::default();
                }
                if !poller.updates.is_empty() {
                    return std::mem::take(&mut poller.updates);
                }
            }
            woken.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const NODE: NodeId = NodeId(7);

    fn client(name: &str) -> Arc<[u8]> {
        name.as_bytes().into()
    }

    #[test]
    fn a_poll_reports_each_client_once_or_all_after_a_possible_gap() {
        let polls = RemotePolls::default();
        assert!(!polls.is_asked());
        let first = polls.updates(NODE, false).now_or_never();
        assert_eq!(first, Some(Updates::all()), "the node is new");
        let mut waiting = Box::pin(polls.updates(NODE, false));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        polls.note([(NodeId(8), client("b")), (NODE, client("a"))].into_iter());
        let updates = waiting.as_mut().now_or_never();
        assert_eq!(
            updates.map(|updates| updates.clients),
            Some([client("a")].into())
        );
        assert_eq!(polls.updates(NODE, false).now_or_never(), None);
        assert_eq!(
            polls.updates(NODE, true).now_or_never(),
            Some(Updates::all())
        );
    }

    #[test]
    fn a_superseded_poll_consumes_no_notifications() {
        let polls = RemotePolls::default();
        let _ = polls.updates(NODE, false).now_or_never();
        let mut former = Box::pin(polls.updates(NODE, false));
        assert_eq!(former.as_mut().now_or_never(), None);
        let mut latter = Box::pin(polls.updates(NODE, false));
        assert_eq!(latter.as_mut().now_or_never(), None);
        polls.note([(NODE, client("a"))].into_iter());
        assert_eq!(former.as_mut().now_or_never(), Some(Updates::default()));
        assert!(
            latter
                .as_mut()
                .now_or_never()
                .is_some_and(|updates| updates.clients.len() == 1)
        );
    }

    #[test]
    fn notifications_are_bounded() {
        let polls = RemotePolls::default();
        let _ = polls.updates(NODE, false).now_or_never();
        let clients = (0..=CLIENTS_MAX).map(|n| (NODE, client(&n.to_string())));
        polls.note(clients);
        assert_eq!(
            polls.updates(NODE, false).now_or_never(),
            Some(Updates::all())
        );
    }
}
