//! The broker's interface to the cluster. The cluster's interface to the broker is in `local`.

mod backup;
mod bans;
mod checks;
mod clients;
mod enqueuing;
mod member_lanes;
mod nodes;
mod order;
mod patterns;
mod queues;
mod retained;
mod session_publishes;
mod sessions;
mod share_lane;
mod shared_queues;
mod shares;
mod sinks;
mod subscribed;
mod users;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub use crate::runtime::Uncommitted;
pub use backup::Backups;
pub use bans::Bans;
use bytes::Bytes;
pub use checks::Checks;
pub use clients::{Clients, Opened, Survey};
pub use enqueuing::Patience;
pub use flotte_cluster_datadir::StoreError;
pub use flotte_cluster_datadir::recovery::{OldData, is_recovery_ordered};
pub use flotte_cluster_journal::JournalError;
pub use flotte_cluster_process::fatal::FatalError;
pub use flotte_cluster_state::client_topics::topic_hash;
pub use flotte_cluster_state::comparisons::Outcome;
pub use flotte_cluster_state::group::{
    Backlog, Counts, EndCause, EndedBacklog, Expiry, Growing, LaneView, NEVER_S, OrderedTopics,
    OutboxEntry, QueueOwner, QueueWatcher, QueuedCopy, ShareQueue, Stored, WIDE_WINDOW_MIN,
    slot_of_publisher,
};
use flotte_cluster_state::meta::{Branch, Destinations, DeviceGroups, ShareMembers, TopicOwner};
use flotte_cluster_steps::clients::commands;
pub use flotte_cluster_steps::clients::detour::Detour;
pub use flotte_cluster_steps::clients::intake;
pub use flotte_cluster_steps::clients::member::ShareTerms;
pub use flotte_cluster_steps::clients::open::Arrived;
pub use flotte_cluster_steps::clients::publisher::StoredPublish;
pub use flotte_cluster_steps::devices::{Found, Page as RetainedPage, branches::behind};
pub use flotte_cluster_steps::duties::presence::{
    Receiver as PresenceReceiver, Round as PresenceRound,
};
use flotte_cluster_steps::lease::Lease;
pub use flotte_cluster_steps::link::{Delivered, Unsettled};
use flotte_cluster_steps::link::{Forwarded, Pushed, SizeClass};
pub use flotte_cluster_steps::membership::Survivor;
pub use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::{GroupId, NodeId, NodeRef};
use flotte_cluster_types::level::FeatureLevel;
pub use flotte_cluster_types::replica::Role;
use flotte_mqtt::topic::{ShareName, SubscriptionFilter, TopicFilter};
use flotte_proto::{Forward, meta_command};
use futures::future::BoxFuture;
use metrics::histogram;
pub use nodes::Nodes;
pub use order::PublisherOrder;
pub use patterns::{AddPatternError, MetaLoad, PatternState, Patterns};
pub use queues::{BacklogBudget, GroupCopies, Queues, QuotaUse, StoredClient};
pub use retained::{RetainedBounds, RetainedStore};
pub use session_publishes::PublishAttempt;
pub use sessions::DurableSession;
pub use share_lane::LaneId;
pub use shared_queues::SharedQueues;
pub use shares::{JoinRights, ShareMembership};
pub use sinks::{SinkCatalog, SinkLane, Tenure};
use smallvec::SmallVec;
pub use subscribed::Subscribed;
use tokio_util::sync::CancellationToken;
pub use users::UserStore;

pub use crate::config::Config;
pub use crate::disk_space::Usage as DiskUsage;
pub use crate::link::ForwardWaiter;
pub use crate::local::{
    AllEnqueued, Kick, Load, Local, Progress, RoutedRound, Shed, Unanswered, Wanted,
};
pub use crate::repeats::{Repeatable, Repeats};
pub use crate::routings::Routing;
pub use crate::runtime::{
    Absence, Copying, GroupPlan, GroupStatus, JoinError, JoinPlan, LeaveError, LedSessions,
    Membership, NodeStatus, Obstacle, Others, PlacedGroup, RecoveryError, RecoveryPlan,
    ReshapeError, RestoreNeeds, Restorer, Shape, StartError, State, Status, groups_named, heal,
};
use crate::runtime::{Incarnation, Node, Runtime, caught_up};

/// One node's handle to the cluster. Cheap to clone. It has what routing a message needs. Each other subject has a handle of its own,
/// such as [`Bans::list`](crate::handle::Bans::list).
#[derive(Clone)]
pub struct Cluster {
    node: Arc<Node>,
    runtime: Arc<Runtime>,
}

impl Cluster {
    /// Starts this node's part in the cluster. The node is Up once [`Cluster::me`] returns a value.
    pub fn start(
        config: Config,
        local: Arc<dyn Local>,
        shutdown: CancellationToken,
    ) -> BoxFuture<'static, Result<Cluster, StartError>> {
        Box::pin(async move {
            let runtime = crate::runtime::start(config, local, shutdown).await?;
            let node = Arc::clone(&runtime.node);
            Ok(Cluster { node, runtime })
        })
    }

    #[inline]
    pub fn backups(&self) -> Backups<'_> {
        Backups { cluster: self }
    }

    #[inline]
    pub fn bans(&self) -> Bans<'_> {
        Bans { cluster: self }
    }

    #[inline]
    pub fn checks(&self) -> Checks<'_> {
        Checks { cluster: self }
    }

    #[inline]
    pub fn clients(&self) -> Clients<'_> {
        Clients { cluster: self }
    }

    #[inline]
    pub fn nodes(&self) -> Nodes<'_> {
        Nodes { cluster: self }
    }

    #[inline]
    pub fn order(&self) -> PublisherOrder<'_> {
        PublisherOrder { cluster: self }
    }

    #[inline]
    pub fn patterns(&self) -> Patterns<'_> {
        Patterns { cluster: self }
    }

    #[inline]
    pub fn queues(&self) -> Queues<'_> {
        Queues { cluster: self }
    }

    #[inline]
    pub fn retained(&self) -> RetainedStore<'_> {
        RetainedStore { cluster: self }
    }

    #[inline]
    pub fn shares(&self) -> SharedQueues<'_> {
        SharedQueues { cluster: self }
    }

    #[inline]
    pub fn sinks(&self) -> SinkCatalog<'_> {
        SinkCatalog { cluster: self }
    }

    #[inline]
    pub fn users(&self) -> UserStore<'_> {
        UserStore { cluster: self }
    }

    #[cfg(test)]
    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// The serve lease: checked after each read and before each acknowledgement.
    pub fn lease(&self) -> &Arc<Lease> {
        &self.node.lease
    }

    /// Starts to verify this node's files, and waits at most `patience` for the end. Tells whether this process has found any damage.
    pub fn scrub(&self, patience: Duration) -> BoxFuture<'_, bool> {
        Box::pin(crate::runtime::request_scrub(&self.node, patience))
    }

    /// Tells whether this node's disk is full. The node then rejects requests that need disk space.
    pub fn is_full(&self) -> bool {
        self.node.disk.is_full()
    }

    /// Tells whether [`Cluster::is_full_for`] holds for any group. Takes no lock.
    pub fn has_full_disks(&self) -> bool {
        self.is_full() || self.node.disk.has_full_groups()
    }

    /// Tells whether new data for a group must be refused: this node's disk is full, or the group has no majority with room.
    pub fn is_full_for(&self, group: GroupId) -> bool {
        self.node.disk.is_full_for(group)
    }

    /// This node and its current incarnation, or `None` while the node is not Up.
    pub fn me(&self) -> Option<NodeRef> {
        self.node.incarnation().map(|incarnation| incarnation.me)
    }

    /// The longest time that a barrier or a commit takes in a healthy cluster.
    pub fn barrier_max(&self) -> Duration {
        self.node.config.barrier_max()
    }

    /// Waits until this node is Up and holds its lease.
    pub async fn up(&self) {
        self.node.up().await;
    }

    /// Waits until this node is Up and each local replica has applied the commit index that its leader reported.
    pub fn caught_up(&self) -> BoxFuture<'_, ()> {
        Box::pin(caught_up(&self.node))
    }

    /// The host:port at which other nodes reach this node.
    pub fn advertise(&self) -> String {
        self.node.identity.hello().advertise
    }

    pub fn node_id(&self) -> NodeId {
        self.node.id
    }

    /// The id of the cluster; 0 until this node is a member of one.
    pub fn cluster_id(&self) -> u64 {
        self.node.identity.cluster_id()
    }

    /// The patterns whose messages go to the groups of their owners.
    pub fn device_topics(&self) -> Arc<DeviceGroups> {
        Arc::clone(self.node.meta.read().device_patterns().declared())
    }

    /// Changes whenever a route that a topic of this branch might match changes. Read it before [`Cluster::destinations`].
    #[inline]
    pub fn route_epoch(&self, branch: Branch) -> u64 {
        self.node.meta.epochs().of(branch)
    }

    /// The remote destinations of a topic, and its owner if it is a device topic. The destinations may include this node, and
    /// may lack the group of the owner.
    pub fn destinations(&self, topic: &str) -> (Destinations, Option<TopicOwner>) {
        // Read both under one lock: once a pattern is active, the routes of its owners go.
        let meta = self.node.meta.read();
        let owner = meta.device_patterns().declared().owner_of(topic);
        if meta.routes().lead_beyond(self.node.id) {
            (meta.routes().destinations(topic), owner)
        } else {
            (Destinations::default(), owner)
        }
    }

    /// All destinations of a topic according to the local replica, including this node and the group of its owner.
    pub fn routes(&self, topic: &str) -> Destinations {
        let meta = self.node.meta.read();
        let mut all = meta.routes().destinations(topic);
        if let Some(owner) = meta.device_patterns().declared().owner_of(topic) {
            all.groups.retain(|(group, _)| *group != owner.group);
            all.groups.push((owner.group, true));
        }
        all
    }

    /// The nodes with members of a shared subscription, sorted. This node appears only once its route is committed.
    pub fn share_members(
        &self,
        group: &ShareName,
        filter: &TopicFilter,
    ) -> SmallVec<[(NodeRef, ShareMembers); 2]> {
        let meta = self.node.meta.read();
        meta.routes().share_members(group, filter)
    }

    /// Sends a publish to another node. With a `waiter` (QoS 1/2), the link keeps it until it is enqueued and reports that.
    pub fn forward(
        &self,
        to: NodeRef,
        message: Forward,
        waiter: Option<Arc<dyn ForwardWaiter>>,
    ) -> Pushed {
        match self.node.incarnation() {
            Some(incarnation) => incarnation.links.push(to, message, waiter),
            None => {
                if let Some(waiter) = waiter {
                    waiter.forwarded(to, Forwarded::NodeGone);
                }
                Pushed::Dropped
            }
        }
    }

    /// After [`Pushed::Full`], waits until the link's queue has capacity again or the target node is gone.
    pub async fn link_capacity(&self, to: NodeRef, class: SizeClass) {
        if let Some(incarnation) = self.node.incarnation() {
            incarnation.links.capacity(to, class).await;
        }
    }

    /// Looks up this incarnation's route for a filter or shared subscription in the local replica. Returns the route's wants or
    /// members as bits (0 if there is no route), and the meta index that set it. Returns `None` while the node is not Up.
    pub fn own_route(&self, filter: &SubscriptionFilter) -> Option<(u32, u64)> {
        let me = self.me()?;
        let meta = self.node.meta.read();
        Some(meta.routes().route_of(filter, me))
    }

    /// Announces or withdraws this node's route with a value as in [`Cluster::own_route`]. Calls take effect in order. The
    /// future resolves to the meta index of the change, once this node has applied it.
    pub fn set_route(
        &self,
        filter: &SubscriptionFilter,
        value: u32,
    ) -> BoxFuture<'static, Result<u64, Refused>> {
        let Some(incarnation) = self.node.incarnation() else {
            return Box::pin(async { Err(Refused::NotServing) });
        };
        let reply = incarnation
            .proposers
            .meta(commands::set_node_route(filter, value));
        let node = Arc::clone(&self.node);
        Box::pin(async move {
            let (index, _) = reply.await?;
            node.meta_applied(index).await;
            Ok(index)
        })
    }

    /// Waits until every Up node, including this node, has applied a meta index.
    pub async fn barrier(&self, index: u64) -> Result<(), Refused> {
        let incarnation = self.incarnation()?;
        let limit = self.node.config.barrier_max();
        let passed = async {
            self.node.meta_applied(index).await;
            let began = Instant::now();
            incarnation.barrier.wait(index).await?;
            histogram!("flotte_barrier_seconds").record(began.elapsed());
            Ok(())
        };
        tokio::time::timeout(limit, passed)
            .await
            .map_err(|_| Refused::TimedOut)?
    }

    /// Returns a meta index from a ReadIndex round that started after this call. Waits until this node has applied the index.
    pub async fn read_index(&self) -> Result<u64, Refused> {
        let incarnation = self.incarnation()?;
        let index = incarnation.reads.read_index().await?;
        self.node.meta_applied(index).await;
        Ok(index)
    }

    /// The feature level that all members support. It never decreases. Features of higher levels must not be used yet.
    pub fn feature_level(&self) -> FeatureLevel {
        self.node.meta.read().feature_level()
    }

    /// This node's view of the cluster, for operators and dashboards.
    pub fn status(&self) -> Status {
        self.runtime.outages.reporter.status()
    }

    /// Waits for a fatal error, such as a storage failure or an unsupported log entry. The process must then exit.
    pub async fn fatal(&self) -> FatalError {
        self.node.host.fatal.raised().await
    }

    /// Commits a command, and returns its reply when every node that is Up has applied it.
    async fn commit_everywhere(&self, command: meta_command::Command) -> Result<Bytes, Refused> {
        let proposed = self.incarnation()?.proposers.meta(command);
        let committed = tokio::time::timeout(self.barrier_max(), proposed).await;
        let (index, reply) = committed.map_err(|_| Refused::TimedOut)??;
        self.barrier(index).await?;
        Ok(reply)
    }

    fn incarnation(&self) -> Result<Arc<Incarnation>, Refused> {
        self.node.incarnation().ok_or(Refused::NotServing)
    }
}
