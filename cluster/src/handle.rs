//! All that the broker sees of the cluster. What the cluster asks of the broker stands in `local`.

mod clients;
mod local;
mod membership;
mod operators;
mod sessions;
mod shares;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_mqtt::topic::{ShareName, SubscriptionFilter, TopicFilter};
use flotte_proto::{Forward, KeptLimit, Retain, retain_reply};
use futures::future::BoxFuture;
use smallvec::SmallVec;

use crate::id::{NodeId, NodeRef};
use crate::lease::Lease;
use crate::level::FeatureLevel;
use crate::link::{Lane, Placed, Pushed};
use crate::meta::{Destinations, NodeWants, Retained, ShareMembers};
use crate::runtime::{Life, Node, retaining};

pub use crate::assemblies::PART_BYTES;
pub use crate::config::Config;
pub use crate::group::{FiredWill, Follower, KeptCopy, NEVER_S, ShareQueue};
pub use crate::link::Kept;
pub use crate::raft::{Death, Role};
pub use crate::runtime::{
    GroupStatus, JoinError, JoinPlan, LeaveError, LedSessions, NodeStatus, StartError, State,
    Status, start,
};
pub use clients::{Arrived, Opened};
pub use local::{Kick, Local, Placement, Progress, Wanted, WillPlaced};
pub use operators::{Load, Shed, Unanswered};
pub use sessions::{KeptSession, Subscribed};
pub use shares::{SharePart, ShareTerms};

/// Why the cluster did not do what was asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// This node does not serve right now: no quorum, not Up, or shutting down. It may well soon.
    #[error("this node does not serve now")]
    NotServing,
    /// It took longer than an election and 2 T.
    #[error("the cluster did not answer in time")]
    TimedOut,
    /// The client has a newer connection at another node.
    #[error("the client has connected elsewhere since")]
    Overtaken,
    /// The client of another user is connected under its identifier.
    #[error("the client identifier is in use by another user")]
    Taken,
    /// As much is kept for the clients of its user, or for all, as may be.
    #[error("there is no room for more sessions or wills")]
    Full(KeptLimit),
}

/// The cluster, as one node of it. Cheap to clone.
#[derive(Clone)]
pub struct Cluster {
    node: Arc<Node>,
}

impl Cluster {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Cluster { node }
    }

    #[cfg(test)]
    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// The serve lease: checked after each read and before each acknowledgement.
    pub fn lease(&self) -> &Arc<Lease> {
        self.node.lease()
    }

    /// The disk of this node is full: it refuses what needs room.
    pub fn is_full(&self) -> bool {
        self.node.disk().is_full()
    }

    /// This node and its current start; none while it is not Up.
    pub fn me(&self) -> Option<NodeRef> {
        self.node.life().map(|life| life.me)
    }

    /// Longest that a barrier or a commit takes where nothing is broken.
    pub fn barrier_max(&self) -> Duration {
        self.node.config().barrier_max()
    }

    /// Resolves when this node is Up; at once where it is.
    pub async fn up(&self) {
        self.node.up().await;
    }

    /// Resolves when this node is Up and its replicas have what their groups had committed when they were asked.
    pub async fn caught_up(&self) {
        self.node.caught_up().await;
    }

    /// host:port under which others reach this node.
    pub fn advertise(&self) -> String {
        self.node.advertise()
    }

    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.node.id()
    }

    /// Changes whenever a route that this topic might match changes. Read it before [`Cluster::destinations`].
    pub fn route_epoch(&self, topic: &str) -> u64 {
        self.node.meta().epochs().of_topic(topic)
    }

    /// Where a topic goes beyond this node; this node may or may not be among them.
    pub fn destinations(&self, topic: &str) -> Destinations {
        let meta = self.node.meta().read();
        if meta.routes().lead_beyond(self.node.id()) {
            meta.routes().destinations(topic)
        } else {
            Destinations::default()
        }
    }

    /// Where a topic goes, this node included, as its replica has it.
    pub fn routes(&self, topic: &str) -> Destinations {
        self.node.meta().read().routes().destinations(topic)
    }

    /// The nodes with members of one shared subscription, sorted; this one as far as its routes are committed.
    pub fn share_members(
        &self,
        group: &ShareName,
        filter: &TopicFilter,
    ) -> SmallVec<[(NodeRef, ShareMembers); 2]> {
        let meta = self.node.meta().read();
        meta.routes().share_members(group, filter)
    }

    /// Sends a publish to another node. With `waiter` it is QoS 1/2, kept until placed, and the waiter is told.
    pub fn forward(
        &self,
        to: NodeRef,
        message: Forward,
        waiter: Option<Arc<dyn Placement>>,
    ) -> Pushed {
        match self.node.life() {
            Some(life) => life.links.push(to, message, waiter),
            None => {
                if let Some(waiter) = waiter {
                    waiter.placed(to, Placed::NodeGone);
                }
                Pushed::Dropped
            }
        }
    }

    /// Resolves when the lane of a link that answered [`Pushed::Full`] has room again, or its node is gone.
    pub async fn link_room(&self, to: NodeRef, lane: Lane) {
        if let Some(life) = self.node.life() {
            life.links.room(to, lane).await;
        }
    }

    /// The route of a filter, or share, to this start of this node in its replica: 1, or its members as bits, and the
    /// meta index that set it. None as long as the node is not Up.
    pub fn own_route(&self, filter: &SubscriptionFilter) -> Option<(u32, u64)> {
        let me = self.me()?;
        let meta = self.node.meta().read();
        Some(meta.routes().route_of(filter, me))
    }

    /// Announces or withdraws the route of a filter to this node, as far as all members understand it. Calls take effect in the order in which they were
    /// made; the future resolves to the meta index that set it, once it is applied on this node.
    pub fn set_route(
        &self,
        filter: &TopicFilter,
        wants: NodeWants,
    ) -> BoxFuture<'static, Result<u64, Refused>> {
        let filter = Bytes::copy_from_slice(filter.as_str().as_bytes());
        let command = flotte_proto::meta_command::Command::SetRoute(flotte_proto::SetRoute {
            filter,
            present: wants != NodeWants::Nothing,
            qos0_only: wants == NodeWants::Qos0,
        });
        self.propose_meta(command)
    }

    /// Announces the members that this node has of a shared subscription. As [`Cluster::set_route`].
    pub fn set_share(
        &self,
        group: &str,
        filter: &TopicFilter,
        members: ShareMembers,
    ) -> BoxFuture<'static, Result<u64, Refused>> {
        let command = flotte_proto::meta_command::Command::SetShare(flotte_proto::SetShare {
            group: Bytes::copy_from_slice(group.as_bytes()),
            filter: Bytes::copy_from_slice(filter.as_str().as_bytes()),
            members: members.count,
            away: members.away,
        });
        self.propose_meta(command)
    }

    fn propose_meta(
        &self,
        command: flotte_proto::meta_command::Command,
    ) -> BoxFuture<'static, Result<u64, Refused>> {
        let Some(life) = self.node.life() else {
            return Box::pin(async { Err(Refused::NotServing) });
        };
        let reply = life.propose_meta(command);
        let node = Arc::clone(&self.node);
        Box::pin(async move {
            let (index, _) = reply.await?;
            node.meta_applied(index).await;
            Ok(index)
        })
    }

    /// Waits until every node that is Up has applied a meta index, which this node need not have applied yet.
    pub async fn barrier(&self, index: u64) -> Result<(), Refused> {
        let life = self.life()?;
        let limit = self.node.config().barrier_max();
        let passed = async {
            self.node.meta_applied(index).await;
            life.barrier.wait(index).await
        };
        tokio::time::timeout(limit, passed)
            .await
            .map_err(|_| Refused::TimedOut)?
    }

    /// Proposes a retained message under the limits of this node, in order of the calls; one of more than [`PART_BYTES`] not
    /// before this is polled, and `progress` hears of it then as it goes. Resolves once it is applied on this node, to its
    /// meta index and what became of it; what is too large is refused at once.
    pub fn retain(
        &self,
        retain: Retain,
        progress: Option<Arc<dyn Progress>>,
    ) -> BoxFuture<'static, Result<(u64, retain_reply::Result), Refused>> {
        let Some(life) = self.node.life() else {
            return Box::pin(async { Err(Refused::NotServing) });
        };
        let config = self.node.config();
        let retain = Retain {
            messages_max: config.retained.messages_max,
            bytes_max: config.retained.bytes_max,
            origin: retain
                .origin
                .filter(|_| self.feature_level() >= FeatureLevel::KEPT_SESSIONS),
            ..retain
        };
        let message = retain.message.as_ref();
        let bytes = message.map_or(0, |message| message.payload.len());
        let properties = message.map_or(0, |message| message.properties.len());
        let needs_room = bytes > 0 && self.node.disk().is_full();
        let is_large =
            bytes > config.retained_payload_max || properties > retaining::PROPERTIES_MAX;
        if is_large || needs_room {
            retaining::refuse(&self.node, &life, retain)
        } else if bytes > PART_BYTES {
            retaining::propose_in_parts(Arc::clone(&self.node), life, retain, progress)
        } else {
            retaining::propose(&self.node, &life, retain)
        }
    }

    /// A meta index from a ReadIndex begun after this call, applied on this node when it resolves.
    pub async fn read_index(&self) -> Result<u64, Refused> {
        let life = self.life()?;
        let index = life.reads.read_index().await?;
        self.node.meta_applied(index).await;
        Ok(index)
    }

    /// Visits retained messages that match a filter and have not expired, each with what is left of its life in ms (none =
    /// it stays), in order, up to `limit`, from after a topic. Returns where to go on.
    pub fn retained_page(
        &self,
        filter: &TopicFilter,
        after: Option<&str>,
        limit: usize,
        visit: &mut dyn FnMut(&Retained, Option<u64>),
    ) -> Option<String> {
        let meta = self.node.meta();
        let now = meta.time().now_ms();
        let visit = |retained: &Retained| match retained.left_ms(now) {
            Some(0) => {}
            left => visit(retained, left),
        };
        meta.read()
            .retained()
            .tree()
            .page(filter, after, limit, visit)
    }

    /// What all members understand, and no longer do not: what came with a later level is not used yet.
    pub fn feature_level(&self) -> FeatureLevel {
        self.node.meta().read().feature_level()
    }

    /// What is known of the cluster, for people and dashboards.
    pub fn status(&self) -> Status {
        self.node.status()
    }

    /// Resolves when this node has to die: the storage failed or an entry cannot be understood. Says why.
    pub async fn fatal(&self) -> Death {
        self.node.fatal().await
    }

    fn life(&self) -> Result<Arc<Life>, Refused> {
        self.node.life().ok_or(Refused::NotServing)
    }
}
