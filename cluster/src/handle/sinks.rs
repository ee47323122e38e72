//! The sinks of the cluster, and access to their lanes.

use std::sync::{Arc, Weak};
use std::time::Instant;

use bytes::Bytes;
use flotte_cluster_sink_catalog::{Change, MatchedLane, Outcome, Sink};
use flotte_cluster_state::group::{LaneView, Listing, PageSize, QueueWatcher, QueuedCopy};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::topic::TopicName;
use flotte_proto::session_command::Command;
use flotte_proto::{
    AdvanceLane, AdvanceLaneReply, ChangeSink, Enqueue, EnqueueReply, Precondition, Publication,
    Purge, SinkCopies, SinkReply, meta_command,
};
use futures::future::BoxFuture;
use prost::Message as _;
use tokio::sync::oneshot;

use super::Cluster;
use crate::runtime::{Incarnation, Message, Node};

/// The sinks of the cluster.
#[derive(Clone, Copy)]
pub struct SinkCatalog<'a> {
    pub(super) cluster: &'a Cluster,
}

/// One lane of a sink, for one incarnation. Any node can change it, and a node with a replica can read it.
pub struct SinkLane {
    node: Arc<Node>,
    incarnation: Arc<Incarnation>,
    pub group: GroupId,
    pub id: Bytes,
}

/// The time in which one pump alone may settle a lane.
#[derive(Debug, Clone, Copy)]
pub struct Tenure {
    /// Each change of the lane must name this term.
    pub term: u64,
    /// It is higher than that of each earlier tenure.
    pub epoch: u64,
}

impl SinkCatalog<'_> {
    /// Takes no lock.
    #[inline]
    pub fn exist(self) -> bool {
        self.cluster.node.meta.has_sinks()
    }

    /// All sinks, sorted by name.
    pub fn all(self) -> Vec<Arc<Sink>> {
        self.cluster
            .node
            .meta
            .read()
            .sinks()
            .iter()
            .cloned()
            .collect()
    }

    pub fn get(self, name: &str) -> Option<Arc<Sink>> {
        self.cluster.node.meta.read().sinks().get(name).cloned()
    }

    /// Waits until sinks may have changed since the last call. Supports only one caller.
    pub async fn changed(self) {
        self.cluster.node.meta.sinks_changed().await;
    }

    /// The lanes that take a message. [`Cluster::route_epoch`] covers them.
    #[inline]
    pub fn matching_lanes(self, topic: &TopicName, publisher: &[u8]) -> Vec<MatchedLane> {
        if !self.exist() {
            return Vec::new();
        }
        let meta = self.cluster.node.meta.read();
        meta.sinks()
            .matching(topic, publisher, meta.settings().session_groups)
    }

    /// Commits a valid change, and waits until every node that is Up has applied it. The cluster must have the feature level.
    pub async fn change(
        self,
        change: Change,
        precondition: Option<Precondition>,
    ) -> Result<Outcome, Refused> {
        let command = meta_command::Command::ChangeSink(ChangeSink {
            change: Some(change),
            precondition,
        });
        let reply = SinkReply::decode(self.cluster.commit_everywhere(command).await?);
        Ok(reply.map_err(|_| Refused::NotServing)?.outcome())
    }

    pub fn lane(self, id: &Bytes) -> Result<SinkLane, Refused> {
        let incarnation = self.cluster.incarnation()?;
        Ok(SinkLane {
            node: Arc::clone(&self.cluster.node),
            group: incarnation.group_of(id),
            incarnation,
            id: id.clone(),
        })
    }
}

impl SinkLane {
    /// Tells whether this node sends the lane and reports on it: it leads the group, has applied all earlier terms, and holds the lease.
    pub fn is_led(&self) -> bool {
        let replica = self.node.replica(self.group);
        replica.is_some_and(|replica| replica.group.is_established_leader()) && self.is_readable()
    }

    /// The term of the group, if this node leads it.
    pub fn led_term(&self) -> Option<u64> {
        let status = self.node.groups.read().get(&self.group)?.group.status();
        (status.leader == Some(self.node.id)).then_some(status.term)
    }

    /// Commits an empty change in the term that this node leads. Resolves once the local replica has applied it, or to `None` if that
    /// term is over.
    pub fn begin_tenure(&self) -> BoxFuture<'_, Result<Option<Tenure>, Refused>> {
        Box::pin(async {
            let Some(term) = self.led_term() else {
                return Ok(None);
            };
            let command = Command::AdvanceLane(AdvanceLane {
                lane: self.id.clone(),
                term,
                ..AdvanceLane::default()
            });
            let proposed = self.incarnation.proposers.session(self.group, command);
            let (epoch, reply) = proposed.await?;
            self.node.replica_at(self.group, epoch).await;
            let reply = AdvanceLaneReply::decode(reply).map_err(|_| Refused::NotServing)?;
            Ok((!reply.is_late).then_some(Tenure { term, epoch }))
        })
    }

    /// Tells whether this node holds its lease, and has a whole and current replica of the lane.
    pub fn is_readable(&self) -> bool {
        let node = &self.node;
        node.lease.held()
            && !self.incarnation.tasks.end.is_cancelled()
            && node
                .current_machine(self.group)
                .is_some_and(|machine| !machine.read().is_loading())
    }

    /// `None` without a local replica.
    pub fn view(&self) -> Option<LaneView> {
        let machine = self.node.machine_of(self.group)?;
        let now_ms = machine.time().now_ms();
        Some(machine.read().sink_lane(&self.id, now_ms))
    }

    /// All messages from a number on. It is empty without a local replica.
    pub fn listing(&self, from: u64) -> Listing {
        let machine = self.node.machine_of(self.group);
        machine.map_or_else(Listing::default, |machine| {
            machine.read().sink_listing(&self.id, from)
        })
    }

    /// The copies in memory from a number on, claimed or not.
    pub fn page(&self, from: u64, copies: usize, bytes: u64) -> Vec<QueuedCopy> {
        let machine = self.node.machine_of(self.group);
        machine.map_or(Vec::new(), |machine| {
            machine
                .read()
                .sink_page(&self.id, from, PageSize::new(copies, bytes))
        })
    }

    /// Notifies `watcher` of each change, until [`SinkLane::unwatch`].
    pub fn watch(&self, watcher: Weak<dyn QueueWatcher>) {
        self.node
            .remote
            .watchers(self.group)
            .insert(&self.id, 0, watcher);
    }

    pub fn unwatch(&self) {
        self.node.remote.watchers(self.group).remove(&self.id, 0);
    }

    /// Proposes a command at once. Calls take effect in order. Resolves when it is committed, and applied in a local replica.
    pub fn advance(&self, command: AdvanceLane) -> BoxFuture<'static, Result<(), Refused>> {
        self.propose(Command::AdvanceLane(AdvanceLane {
            lane: self.id.clone(),
            ..command
        }))
    }

    /// Ends the lane of a removed sink.
    pub fn purge(&self) -> BoxFuture<'static, Result<(), Refused>> {
        self.propose(Command::Purge(Purge {
            client: self.id.clone(),
            ..Purge::default()
        }))
    }

    /// Copies a message of the lane `from` into this one. Resolves to `false` if there is no room. A full disk is no obstacle,
    /// because the lane that waits would free it.
    pub fn add(
        &self,
        from: &SinkLane,
        message: Publication,
        stamp: Bytes,
    ) -> BoxFuture<'static, Result<bool, Refused>> {
        let copies = SinkCopies {
            lanes: vec![self.id.clone()],
            stamp,
            only: true,
            replaces: from.id == self.id,
        };
        let enqueue = Enqueue {
            message: Some(message),
            publisher: from.id.clone(),
            sinks: Some(Box::new(copies)),
            ..Enqueue::default()
        };
        let (done, reply) = oneshot::channel();
        let done = Box::new(|reply: EnqueueReply| {
            _ = done.send(!(reply.refused || reply.unmatched || reply.overtaken))
        });
        // No backpressure is needed: a lane has one batch in flight.
        self.incarnation.enqueuing.enqueue(
            self.group,
            Message {
                enqueue,
                since: Instant::now(),
                progress: None,
                disk_space: None,
                done,
            },
        );
        Box::pin(async { reply.await.map_err(|_| Refused::NotServing) })
    }

    fn propose(&self, command: Command) -> BoxFuture<'static, Result<(), Refused>> {
        let reply = self.incarnation.proposers.session(self.group, command);
        let (node, group) = (Arc::clone(&self.node), self.group);
        Box::pin(async move {
            let (index, _) = reply.await?;
            node.replica_at(group, index).await;
            Ok(())
        })
    }
}
