//! Pending notifications for previous homes. A session can end or move to another node without a request from its home. The
//! group's leader then notifies the home until the home confirms.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotte_cluster_types::id::{NodeId, NodeRef};

/// A session that ended or moved to another node without a request from its home.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ended {
    /// The node that still holds the session.
    pub home: NodeRef,
    pub client: Bytes,
    /// The epoch of the session's last connection at that home.
    pub epoch: u64,
}

/// The leader waits this long before it notifies a home. The opening node also notifies the home, which usually confirms first.
const KICK_DELAY_MS: u64 = 100;

/// Ended sessions that their homes have not confirmed. At most one entry per home and client, and none for homes that are gone.
#[derive(Debug, Default)]
pub struct PendingKicks {
    homes: BTreeMap<NodeId, BTreeMap<Bytes, Former>>,
}

/// The newest connection of a client that a home has to end. It also covers all earlier connections.
#[derive(Debug)]
struct Former {
    incarnation: u64,
    epoch: u64,
    /// State time.
    since_ms: u64,
}

impl Former {
    fn of(&self, node: NodeId, client: &Bytes) -> Ended {
        Ended {
            home: NodeRef {
                node,
                incarnation: self.incarnation,
            },
            client: client.clone(),
            epoch: self.epoch,
        }
    }
}

impl PendingKicks {
    /// Iterates over all entries, each with the state time since which it is pending.
    pub fn iter(&self) -> impl Iterator<Item = (Ended, u64)> {
        self.homes.iter().flat_map(|(node, clients)| {
            let each = clients.iter();
            each.map(|(client, former)| (former.of(*node, client), former.since_ms))
        })
    }

    /// Returns the notifications due at state time `now_ms`, except those in flight. A home gets at most `at_once` at a time.
    pub fn due(&self, now_ms: u64, in_flight: &BTreeSet<Ended>, at_once: usize) -> Vec<Ended> {
        let mut due = Vec::new();
        for (node, clients) in &self.homes {
            let busy = in_flight.iter().filter(|ended| ended.home.node == *node);
            let capacity = at_once.saturating_sub(busy.count());
            if capacity == 0 {
                continue;
            }
            let is_due = |former: &&Former| former.since_ms.saturating_add(KICK_DELAY_MS) <= now_ms;
            let formers = clients.iter().filter(|(_, former)| is_due(former));
            let ended = formers.map(|(client, former)| former.of(*node, client));
            due.extend(
                ended
                    .filter(|ended| !in_flight.contains(ended))
                    .take(capacity),
            );
        }
        due
    }

    pub fn is_empty(&self) -> bool {
        self.homes.values().all(BTreeMap::is_empty)
    }

    /// Tells whether the home has yet to confirm the end of this session.
    pub fn contains(&self, ended: &Ended) -> bool {
        let clients = self.homes.get(&ended.home.node);
        let former = clients.and_then(|clients| clients.get(&ended.client));
        former.is_some_and(|former| {
            (former.incarnation, former.epoch) == (ended.home.incarnation, ended.epoch)
        })
    }

    /// The homes that have pending notifications.
    pub fn homes(&self) -> BTreeSet<NodeRef> {
        let homes = self.homes.iter().flat_map(|(node, clients)| {
            let each = clients.values();
            each.map(|former| NodeRef {
                node: *node,
                incarnation: former.incarnation,
            })
        });
        homes.collect()
    }

    pub(super) fn insert(&mut self, ended: Ended, since_ms: u64) {
        let former = Former {
            incarnation: ended.home.incarnation,
            epoch: ended.epoch,
            since_ms,
        };
        let clients = self.homes.entry(ended.home.node).or_default();
        clients.insert(ended.client, former);
    }

    /// Removes an entry: the home confirmed the end of this epoch, or was notified and had nothing to report.
    pub(super) fn heard(&mut self, home: NodeId, client: &Bytes, epoch: u64) {
        let Some(clients) = self.homes.get_mut(&home) else {
            return;
        };
        if clients
            .get(client)
            .is_some_and(|former| former.epoch == epoch)
        {
            clients.remove(client);
            if clients.is_empty() {
                self.homes.remove(&home);
            }
        }
    }

    /// Drops the entries of this incarnation of a node and of earlier incarnations.
    pub(super) fn gone(&mut self, home: NodeRef) {
        if let Some(clients) = self.homes.get_mut(&home.node) {
            clients.retain(|_, former| former.incarnation > home.incarnation);
            if clients.is_empty() {
                self.homes.remove(&home.node);
            }
        }
    }

    /// Panics if an invariant is broken. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self, last_epoch: u64) {
        for clients in self.homes.values() {
            assert!(!clients.is_empty(), "a home without pending kicks");
            let epochs = clients.values().map(|former| former.epoch);
            epochs.for_each(|epoch| assert!(epoch <= last_epoch));
        }
    }
}
