//! Batches the clients' acknowledgements for replicated queues into few commands. If an acknowledgement is lost, the message is
//! sent again, which QoS 1 allows. A QoS 2 delivery continues only after the group's commit.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use flotte_proto::session_command::Command;
use flotte_proto::{Fate, Replayed, Settle, SettleReply, SettledRun, SettledSession};
use foldhash::fast::RandomState;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use super::incarnation::Life;
use crate::group::Follower;
use crate::id::GroupId;

/// The batching delay; each command is work for every replica. Meanwhile a connection may keep sending, up to its reach.
const GATHER: Duration = Duration::from_millis(50);
/// The batching delay for shared subscriptions. It is shorter, because a member gets more messages only after the commit.
const GATHER_SHARED: Duration = Duration::from_millis(10);
/// A batch with this many runs is proposed at once.
const RUNS_MAX: usize = 4_096;

/// Acknowledgements that are not proposed yet.
#[derive(Default)]
pub(crate) struct Settling {
    groups: BTreeMap<GroupId, Mutex<Unsettled>>,
    /// Signals a new acknowledgement.
    news: Notify,
    /// Signals that the shorter delay for shared subscriptions applies.
    shared: Notify,
    /// Signals that the batch must be proposed at once.
    urgent: Notify,
}

#[derive(Default)]
struct Unsettled {
    /// Bounded by the messages in flight to clients.
    clients: HashMap<QueueKey, Runs, RandomState>,
    /// The task that notifies the waiters of the previous batch.
    telling: Option<JoinHandle<()>>,
    runs: usize,
}

/// Identifies the connection and the queue that acknowledgements belong to.
#[derive(PartialEq, Eq, Hash)]
struct QueueKey {
    /// The shared subscription, or empty for the client's own queue.
    share: Bytes,
    client: Bytes,
    epoch: u64,
}

#[derive(Default)]
struct Runs {
    runs: Vec<SettledRun>,
    /// The number of copies in `runs`. Counted only for the client's own queue.
    copies: usize,
    /// The QoS 2 messages that the client has received, and the connection that sends their PUBREL.
    received: Option<(Vec<u64>, Weak<dyn Follower>)>,
    /// The progress of retained replays.
    replayed: Vec<Replayed>,
}

impl Settling {
    pub fn new(groups: impl Iterator<Item = GroupId>) -> Self {
        Settling {
            groups: groups.map(|group| (group, Mutex::default())).collect(),
            ..Settling::default()
        }
    }

    /// Records message outcomes for a connection, which may send `reach` messages ahead of its group. `follower` is notified once
    /// the group has committed the received QoS 2 messages.
    pub fn add(
        &self,
        group: GroupId,
        (client, epoch): (&Bytes, u64),
        settled: &[(u64, Fate)],
        reach: u32,
        follower: &Weak<dyn Follower>,
    ) {
        let Some(unsettled) = self.groups.get(&group) else {
            return;
        };
        let mut unsettled = unsettled.lock();
        let runs = unsettled
            .clients
            .entry(QueueKey {
                share: Bytes::new(),
                client: client.clone(),
                epoch,
            })
            .or_default();
        let before = runs.runs.len();
        runs.copies += settled.len();
        // Propose at half the reach. Otherwise the client would stall, and acknowledged messages would fill its queue.
        let mut is_urgent = runs.copies >= reach as usize / 2;
        for (sequence, fate) in settled {
            runs.push(*sequence, *fate);
            if *fate == Fate::Received {
                let received = &mut runs.received;
                let (sequences, _) =
                    received.get_or_insert_with(|| (Vec::new(), Weak::clone(follower)));
                sequences.push(*sequence);
                is_urgent = true;
            }
        }
        let added = runs.runs.len() - before;
        unsettled.runs += added;
        is_urgent |= unsettled.runs >= RUNS_MAX;
        drop(unsettled);
        self.news.notify_one();
        if is_urgent {
            self.urgent.notify_one();
        }
    }

    /// Records the progress of a connection's retained replays.
    pub fn add_replayed(
        &self,
        group: GroupId,
        (client, epoch): (&Bytes, u64),
        replayed: impl Iterator<Item = Replayed>,
    ) {
        let Some(unsettled) = self.groups.get(&group) else {
            return;
        };
        let mut unsettled = unsettled.lock();
        let clients = &mut unsettled.clients;
        let whose = QueueKey {
            share: Bytes::new(),
            client: client.clone(),
            epoch,
        };
        let runs = clients.entry(whose).or_default();
        runs.replayed.extend(replayed);
        drop(unsettled);
        self.news.notify_one();
    }
}

impl Settling {
    /// Records the outcome of a shared message. `is_urgent` skips the batching delay, because the group is waiting.
    pub fn add_shared(
        &self,
        group: GroupId,
        (share, client, epoch): (&Bytes, &Bytes, u64),
        (number, fate): (u64, Fate),
        is_urgent: bool,
    ) {
        let Some(unsettled) = self.groups.get(&group) else {
            return;
        };
        let whose = QueueKey {
            share: share.clone(),
            client: client.clone(),
            epoch,
        };
        let mut unsettled = unsettled.lock();
        unsettled
            .clients
            .entry(whose)
            .or_default()
            .push(number, fate);
        drop(unsettled);
        self.news.notify_one();
        self.shared.notify_one();
        if is_urgent {
            self.urgent.notify_one();
        }
    }
}

impl Runs {
    fn push(&mut self, sequence: u64, fate: Fate) {
        if let Some(last) = self.runs.last_mut()
            && last.first + u64::from(last.count) == sequence
            && last.fate() == fate
        {
            last.count += 1;
            return;
        }
        self.runs.push(SettledRun {
            first: sequence,
            count: 1,
            fate: fate.into(),
        });
    }
}

impl Life {
    /// Proposes batches until this incarnation ends.
    pub(super) async fn run_settling(self: Arc<Self>) {
        let shutdown = self.shutdown.clone();
        let forever = async {
            loop {
                self.settling.news.notified().await;
                let shared = async {
                    self.settling.shared.notified().await;
                    tokio::time::sleep(GATHER_SHARED).await;
                };
                tokio::select! {
                    () = self.settling.urgent.notified() => {}
                    () = shared => {}
                    () = tokio::time::sleep(GATHER) => {}
                }
                let groups: Vec<GroupId> = self.settling.groups.keys().copied().collect();
                groups.into_iter().for_each(|group| self.settle_now(group));
            }
        };
        shutdown.run_until_cancelled(forever).await;
    }

    /// Proposes a group's pending acknowledgements now, ahead of any later command.
    pub(crate) fn settle_now(&self, group: GroupId) {
        let Some(unsettled) = self.settling.groups.get(&group) else {
            return;
        };
        // Hold the lock while proposing, so that a client's acknowledgements stay in order.
        let mut unsettled = unsettled.lock();
        if unsettled.clients.is_empty() {
            return;
        }
        let Unsettled {
            clients, telling, ..
        } = std::mem::take(&mut *unsettled);
        let (mut sessions, mut waiting) = (Vec::with_capacity(clients.len()), Vec::new());
        for (whose, one) in clients {
            let Runs {
                runs,
                received,
                replayed,
                ..
            } = one;
            waiting.extend(received.map(|received| (sessions.len() as u32, received)));
            sessions.push(SettledSession {
                client: whose.client,
                epoch: whose.epoch,
                runs,
                replayed,
                share: whose.share,
            });
        }
        let reply = self.propose_session(group, Command::Settle(Settle { sessions }));
        if waiting.is_empty() {
            unsettled.telling = telling;
            return;
        }
        let told = self.kicks.runtime().spawn(async move {
            let reply = reply.await;
            // PUBRELs go out in the order of the PUBRECs [MQTT-4.6.0-4].
            if let Some(telling) = telling {
                let _ = telling.await;
            }
            // An error means that this incarnation has ended.
            let Ok(Ok(reply)) = reply.map(|(_, reply)| SettleReply::decode(reply)) else {
                return;
            };
            // No PUBREL after a takeover: the next connection may have resent the message, which would then look new.
            waiting.retain(|(place, _)| reply.elsewhere.binary_search(place).is_err());
            for (_, (sequences, follower)) in waiting {
                if let Some(follower) = follower.upgrade() {
                    follower.received(&sequences);
                }
            }
        });
        unsettled.telling = Some(told);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    struct Nobody;

    impl Follower for Nobody {
        fn news(&self) {}
        fn received(&self, _: &[u64]) {}
    }

    #[test]
    fn acknowledgements_are_gathered_for_no_more_than_half_of_the_reach() {
        let settling = Settling::new([GroupId(1)].into_iter());
        let follower: Weak<dyn Follower> = Weak::<Nobody>::new();
        let is_urgent = [0, 1, 2].map(|sequence| {
            let settled = [(sequence, Fate::Delivered)];
            settling.add(GroupId(1), (&"c".into(), 1), &settled, 6, &follower);
            settling.urgent.notified().now_or_never().is_some()
        });
        assert_eq!(is_urgent, [false, false, true]);
    }
}
