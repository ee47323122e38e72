//! Proposes the batches of [`Acks`] for one incarnation.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotte_cluster_process::task::Tasks;
use flotte_cluster_steps::clients::acks::{
    Acks, GATHER, GATHER_LAZY, GATHER_SHARED, notify_waiters,
};
use flotte_cluster_types::id::GroupId;
use flotte_proto::SettleReply;
use flotte_proto::session_command::Command;
use futures::FutureExt;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::proposer::Proposers;

/// When a new acknowledgement must be proposed.
#[derive(Clone, Copy, PartialEq)]
pub enum Due {
    /// After the longer delay for ordered QoS 0.
    Lazily,
    Later,
    /// After the shorter delay for shared subscriptions.
    Soon,
    Now,
    /// At the next [`AckBatcher::hurry`], or else like `Soon`.
    Hurried,
}

pub struct AckBatcher {
    groups: BTreeMap<GroupId, Mutex<Batching>>,
    /// One signal for each kind of [`Due`] up to `Now`. `Later` is also signalled with `Soon` and `Now`.
    due: [Notify; 4],
    proposers: Arc<Proposers>,
    tasks: Tasks,
}

#[derive(Default)]
struct Batching {
    acks: Acks,
    is_pending: bool,
    /// The batch goes at the next signal `Now`. Those of other groups go on gathering, because each costs a commit.
    is_urgent: bool,
    /// The task that notifies the waiters of the previous batch.
    notifying: Option<JoinHandle<Option<()>>>,
}

impl AckBatcher {
    pub fn start(groups: &[GroupId], proposers: Arc<Proposers>, tasks: Tasks) -> Arc<Self> {
        let this = Arc::new(AckBatcher {
            groups: groups.iter().map(|id| (*id, Mutex::default())).collect(),
            due: Default::default(),
            proposers,
            tasks,
        });
        this.tasks.spawn(Arc::clone(&this).run());
        this
    }

    /// Adds to the batch of a group.
    pub fn add(&self, group: GroupId, event: impl FnOnce(&mut Acks) -> Due) {
        if let Some(batching) = self.groups.get(&group) {
            let mut batching = batching.lock();
            let due = event(&mut batching.acks);
            batching.is_pending = true;
            batching.is_urgent |= matches!(due, Due::Now | Due::Hurried);
            drop(batching);
            let due = if due == Due::Hurried { Due::Soon } else { due };
            if matches!(due, Due::Soon | Due::Now) {
                self.due[Due::Later as usize].notify_one();
            }
            self.due[due as usize].notify_one();
        }
    }

    /// Proposes the batches with anything [`Due::Hurried`].
    pub fn hurry(&self) {
        self.due[Due::Now as usize].notify_one();
    }

    async fn run(self: Arc<Self>) {
        let [lazily, later, soon, now] = &self.due;
        loop {
            tokio::select! {
                () = later.notified() => {}
                () = lazily.notified().then(|()| sleep(GATHER_LAZY)) => {}
            }
            let mut gathered = std::pin::pin!(async {
                tokio::select! {
                    () = soon.notified().then(|()| sleep(GATHER_SHARED)) => {}
                    () = sleep(GATHER) => {}
                }
            });
            loop {
                let is_over = tokio::select! {
                    () = now.notified() => false,
                    () = &mut gathered => true,
                };
                for (group, _) in self
                    .groups
                    .iter()
                    .filter(|(_, one)| is_over || one.lock().is_urgent)
                {
                    self.flush(*group);
                }
                if is_over || !self.groups.values().any(|one| one.lock().is_pending) {
                    break;
                }
            }
        }
    }

    /// Proposes a group's pending acknowledgements now, ahead of any later command.
    pub fn flush(&self, group: GroupId) {
        // Hold the lock while proposing, so that a client's acknowledgements stay in order.
        let Some(mut batching) = self.groups.get(&group).map(Mutex::lock) else {
            return;
        };
        (batching.is_pending, batching.is_urgent) = (false, false);
        let Some((settle, waiting)) = batching.acks.poll() else {
            return;
        };
        let reply = self.proposers.session(group, Command::Settle(settle));
        if waiting.is_empty() {
            return;
        }
        let previous = batching.notifying.take();
        batching.notifying = Some(self.tasks.spawn(async move {
            let reply = reply.await;
            // PUBRELs go out in the order of the PUBRECs [MQTT-4.6.0-4].
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            // An error means that this incarnation has ended.
            let Ok((index, Ok(reply))) =
                reply.map(|(index, reply)| (index, SettleReply::decode(reply)))
            else {
                return;
            };
            notify_waiters(waiting, index, &reply);
        }));
    }
}
