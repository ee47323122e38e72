//! Hands messages to the session groups, and reports on those groups.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_steps::link::SizeClass;
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_proto::{Enqueue, EnqueueReply};
use metrics::counter;
use tokio::time::timeout;

use super::{Cluster, LedSessions};
use crate::local::Progress;
use crate::runtime::{Message, led};

/// How long a flush waits for the local replica, which may lag.
const APPLIED_WITHIN: Duration = Duration::from_millis(500);

/// How long a publisher waits for a full session group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    Unlimited,
    /// After that, the QoS 0 messages for the group are dropped.
    WhileAnswering,
}

impl Cluster {
    /// Puts a message into the queues of all matching sessions of a group. Messages of one publisher keep their order. Calls
    /// `done` once a majority of the replicas has the message on stable storage, or never if this incarnation ends first. A large
    /// message reports to `progress`. If a queue to the group is full, returns its size class: do not read from the publisher until
    /// [`Cluster::group_capacity`] resolves.
    ///
    /// A message that can be refused must have passed [`Cluster::is_full_for`]. QoS 0 cannot be refused, so that check drops it here.
    /// Wills and presence events wait here for space, once they have used a small part of the reserve.
    pub fn enqueue(
        &self,
        group: GroupId,
        enqueue: Enqueue,
        progress: Option<Arc<dyn Progress>>,
        done: impl FnOnce(EnqueueReply) + Send + 'static,
    ) -> Option<SizeClass> {
        let mut message = Message {
            enqueue,
            since: Instant::now(),
            progress,
            done: Box::new(done),
            disk_space: None,
        };
        if self.is_full_for(group) {
            if message.may_be_dropped() {
                counter!("flotte_full_group_dropped_total").increment(1);
                return None;
            }
            if message.enqueue.key.is_some() && !self.node.disk.lends(message.bytes()) {
                let node = Arc::clone(&self.node);
                message.disk_space =
                    Some(Box::pin(async move { node.disk.space_for(group).await }));
            }
        }
        self.node.incarnation()?.enqueuing.enqueue(group, message)
    }

    /// Resolves when a group has committed the messages that this node has got from a publisher, and the local replica has applied
    /// them. Fails if the group stops answering, or if this incarnation ends.
    pub async fn flush_messages(&self, group: GroupId, publisher: Bytes) -> Result<(), Refused> {
        let incarnation = self.node.incarnation().ok_or(Refused::NotServing)?;
        let mut flushed = std::pin::pin!(incarnation.enqueuing.flush(group, publisher));
        let index = loop {
            match timeout(self.barrier_max(), &mut flushed).await {
                Ok(index) => break index?,
                Err(_) if self.has_stalled_group(|one| one == group) => {
                    return Err(Refused::NotServing);
                }
                Err(_) => {}
            }
        };
        let _ = timeout(APPLIED_WITHIN, self.node.replica_at(group, index)).await;
        Ok(())
    }

    /// Returns the size class if a queue to the group is full, like [`Cluster::enqueue`].
    pub fn full_queue_to(&self, group: GroupId) -> Option<SizeClass> {
        self.node.incarnation()?.enqueuing.full_queue_to(group)
    }

    /// Resolves when a queue to a session group takes messages of this QoS again.
    pub async fn group_capacity(&self, group: GroupId, class: SizeClass, patience: Patience) {
        let Some(incarnation) = self.node.incarnation() else {
            return;
        };
        if patience == Patience::WhileAnswering {
            incarnation.enqueuing.capacity_for_qos0(group, class).await;
        } else {
            incarnation.enqueuing.capacity(group, class).await;
        }
    }

    /// Tells whether this node has a message backlog for a session group that is still making progress.
    pub fn has_moving_backlog(&self) -> bool {
        self.node
            .incarnation()
            .is_some_and(|incarnation| incarnation.proposers.has_moving_backlog())
    }

    /// Tells whether one of the chosen session groups leaves messages of this node unanswered.
    pub fn has_stalled_group(&self, is_chosen: impl Fn(GroupId) -> bool) -> bool {
        let incarnation = self.node.incarnation();
        incarnation.is_some_and(|incarnation| incarnation.proposers.has_stalled_group(is_chosen))
    }

    /// Session statistics for each group that this node leads. The sum over all nodes covers the whole cluster.
    pub fn led_sessions(&self) -> Vec<LedSessions> {
        led(&self.node)
    }

    /// The session group of a client.
    pub fn group_of(&self, client: &[u8]) -> Option<GroupId> {
        Some(self.node.incarnation()?.group_of(client))
    }
}
