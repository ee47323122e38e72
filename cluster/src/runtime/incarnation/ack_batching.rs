//! Proposes the batches of [`Acks`] for one incarnation.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotte_cluster_base::id::GroupId;
use flotte_cluster_base::task::Tasks;
use flotte_cluster_steps::clients::acks::{
    Acks, GATHER, GATHER_LAZY, GATHER_SHARED, notify_waiters,
};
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
}

pub struct AckBatcher {
    groups: BTreeMap<GroupId, Mutex<Batching>>,
    /// One signal for each kind of [`Due`]. `Later` is also signalled with `Soon` and `Now`.
    due: [Notify; 4],
    proposers: Arc<Proposers>,
    tasks: Tasks,
}

#[derive(Default)]
struct Batching {
    acks: Acks,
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
            let due = event(&mut batching.lock().acks);
            if matches!(due, Due::Soon | Due::Now) {
                self.due[Due::Later as usize].notify_one();
            }
            self.due[due as usize].notify_one();
        }
    }

    async fn run(self: Arc<Self>) {
        let [lazily, later, soon, now] = &self.due;
        loop {
            tokio::select! {
                () = later.notified() => {}
                () = lazily.notified().then(|()| sleep(GATHER_LAZY)) => {}
            }
            tokio::select! {
                () = now.notified() => {}
                () = soon.notified().then(|()| sleep(GATHER_SHARED)) => {}
                () = sleep(GATHER) => {}
            }
            self.groups.keys().for_each(|group| self.flush(*group));
        }
    }

    /// Proposes a group's pending acknowledgements now, ahead of any later command.
    pub fn flush(&self, group: GroupId) {
        // Hold the lock while proposing, so that a client's acknowledgements stay in order.
        let Some(mut batching) = self.groups.get(&group).map(Mutex::lock) else {
            return;
        };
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
