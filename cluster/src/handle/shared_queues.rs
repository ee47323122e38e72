//! What members, publishers and operators ask about the queues of shared subscriptions, and about their lanes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_state::fences::FENCED_MS;
use flotte_cluster_state::group::{Growing, ShareQueue};
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_state::meta::QueueRoute;
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_proto::session_command::Command;
use flotte_proto::{
    AddLanes, AddLanesReply, AskKey, AskKeyReply, AskLane, LaneProgress, OutboxKey, SetLane,
    SetLaneReply, add_lanes_reply,
};
use futures::future::BoxFuture;
use prost::Message;
use tokio::time::timeout;

use super::Cluster;
use super::shares::{ShareMembership, queue_route_of};

/// This long after the end of a queue, outbox messages no longer wait for its groups if those are silent.
const KEYS_NEEDED_MS: u64 = 600_000;
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The queues of shared subscriptions.
#[derive(Clone, Copy)]
pub struct SharedQueues<'a> {
    pub(super) cluster: &'a Cluster,
}

impl<'a> SharedQueues<'a> {
    /// The last meta index that this node has applied.
    pub fn meta_index(self) -> u64 {
        self.cluster.node.meta.read().index()
    }

    /// Lists the shared queues in the local replicas, each with its group and the age of its oldest message in ms.
    pub fn all(self) -> Vec<(GroupId, ShareQueue, u64)> {
        let mut all = Vec::new();
        for machine in self.cluster.node.machines() {
            let now = machine.time().now_ms();
            let state = machine.read();
            all.extend(state.sessions().shares().queues().map(|queue| {
                let age = queue.oldest_ms.map_or(0, |since| now.saturating_sub(since));
                (machine.group(), queue, age)
            }));
        }
        all
    }

    /// Tells whether a shared queue may hold messages. One with a lane that has no current replica here may.
    pub fn may_have_jobs(self) -> bool {
        let mut groups = Vec::new();
        self.cluster
            .node
            .meta
            .read()
            .routes()
            .for_each_durable_share(|_, _, lanes| {
                groups.extend(lanes.others().chain([lanes.home]))
            });
        groups
            .into_iter()
            .any(|group| self.cluster.node.current_machine(group).is_none())
            || self.all().iter().any(|(_, queue, _)| queue.messages > 0)
    }

    /// Waits for shared subscriptions whose replicated queue was created or ended. Supports only one caller.
    pub async fn changed(self) -> Vec<SubscriptionFilter> {
        self.cluster.node.meta.changed_shares().await
    }

    /// How many lanes a new queue can have.
    pub fn possible_lanes(self) -> u32 {
        let meta = self.cluster.node.meta.read();
        match meta.settings().session_groups {
            groups if groups > 1 && meta.feature_level() >= FeatureLevel::LANES => groups,
            _ => 0,
        }
    }

    /// Tells whether the cluster has more nodes than a session group has replicas. Only then do lanes spare a node any work.
    pub fn has_more_nodes_than_replicas(self) -> bool {
        let meta = self.cluster.node.meta.read();
        meta.members().len() > meta.settings().replication_factor as usize
    }

    /// Lets an existing queue begin to get this many lanes. Needs [`FeatureLevel::ADDED_LANES`].
    pub async fn add_lanes(
        self,
        filter: &SubscriptionFilter,
        count: u32,
    ) -> Result<add_lanes_reply::Result, Refused> {
        let (incarnation, share) = (self.cluster.incarnation()?, Bytes::from(filter.to_string()));
        let (home, cut) = (incarnation.group_of(&share), None);
        let add = Command::AddLanes(AddLanes { share, count, cut });
        let reply = timeout(
            self.cluster.barrier_max(),
            incarnation.proposers.session(home, add),
        )
        .await;
        let (_, reply) = reply.map_err(|_| Refused::TimedOut)??;
        let reply = AddLanesReply::decode(reply).map_err(|_| Refused::NotServing)?;
        Ok(reply.result())
    }

    /// The queues that lanes would suit, in the groups that this node leads.
    pub fn lacking_lanes(self) -> Vec<(String, Growing)> {
        let mut all = Vec::new();
        for led in self
            .cluster
            .queues()
            .group_copies()
            .into_iter()
            .filter(|one| one.is_led)
        {
            if let Some(machine) = self.cluster.node.machine_of(led.group) {
                let state = machine.read();
                let lacking = state.sessions().shares().lacking_lanes();
                all.extend(lacking.map(|(text, growing)| (text.to_owned(), growing)));
            }
        }
        all
    }

    /// For how many more ms the messages for added lanes must pass the home group. Its fences from before the cut last that long.
    pub fn detour_left_ms(self, route: QueueRoute) -> u64 {
        (route.added_ms + FENCED_MS).saturating_sub(self.cluster.node.meta.time().now_ms())
    }

    /// For how many ms the route has named added lanes, or `None` if it has none.
    pub fn added_lanes_age_ms(self, route: QueueRoute) -> Option<u64> {
        let now_ms = self.cluster.node.meta.time().now_ms();
        (route.added_ms > 0).then(|| now_ms.saturating_sub(route.added_ms))
    }

    /// Asks whether a message has ended with the lane in `group` that took it at `progress`, before any member got it. Answers come in
    /// call order, or never if this incarnation ends first.
    pub fn ask_unassigned(
        self,
        share: Bytes,
        group: GroupId,
        progress: LaneProgress,
        done: impl FnOnce(bool) + Send + 'static,
    ) {
        let Some(incarnation) = self.cluster.node.incarnation() else {
            return;
        };
        let (home, ask) = (
            incarnation.group_of(&share),
            Command::AskLane(AskLane { share }),
        );
        let later = Arc::downgrade(&incarnation);
        incarnation
            .proposers
            .session_then(home, ask, move |(_, reply)| {
                let (Ok(mut order), Some(incarnation)) = (SetLane::decode(reply), later.upgrade())
                else {
                    return;
                };
                let lane = order.share.as_ref().and_then(|head| head.lane);
                if lane.is_some_and(|lane| lane.generation == progress.generation) {
                    return done(false);
                }
                // A member may have come and gone in the meantime. Only the lane knows, and only once it has ended.
                order.unattended = Some(progress);
                let end = Command::SetLane(order);
                incarnation
                    .proposers
                    .session_then(group, end, move |(_, reply)| {
                        if let Ok(reply) = SetLaneReply::decode(reply) {
                            done(reply.unassigned);
                        }
                    });
            });
    }

    /// Tells whether an earlier queue of a shared subscription has taken an outbox message in another group than the present queue
    /// would. Only that group knows the key.
    pub fn has_former_queue_taken(
        self,
        filter: &SubscriptionFilter,
        publisher: &[u8],
        key: OutboxKey,
    ) -> BoxFuture<'a, Result<bool, Refused>> {
        let groups = self
            .cluster
            .node
            .meta
            .read()
            .former_lanes(filter, publisher);
        let (share, key) = (Bytes::from(filter.to_string()), Some(key));
        let ended_ms = self.cluster.node.meta.read().queue_ended_ms(filter);
        let is_old = move || self.cluster.node.meta.time().now_ms() >= ended_ms + KEYS_NEEDED_MS;
        Box::pin(async move {
            for group in groups {
                let incarnation = self.cluster.incarnation()?;
                let gives_up =
                    || is_old() && incarnation.proposers.is_silent(group, BatchStream::Usual);
                if gives_up() {
                    continue;
                }
                let share = share.clone();
                let mut asked =
                    (incarnation.proposers).session(group, Command::AskKey(AskKey { share, key }));
                while !gives_up() {
                    let Ok(reply) = timeout(LOOK_EVERY, &mut asked).await else {
                        continue;
                    };
                    match AskKeyReply::decode(reply?.1) {
                        Ok(AskKeyReply { taken: false }) => break,
                        Ok(_) => return Ok(true),
                        Err(_) => return Err(Refused::NotServing),
                    }
                }
            }
            Ok(false)
        })
    }

    /// Creates a connection's membership, which starts with [`ShareMembership::join`]. Returns `None` if this node is not Up.
    pub fn share_part(
        self,
        filter: &SubscriptionFilter,
        client: &[u8],
        epoch: u64,
    ) -> Option<ShareMembership> {
        ShareMembership::new(&self.cluster.node, filter, client, epoch)
    }

    /// The route to the queue of a shared subscription, if it has one.
    pub fn queue_route(self, filter: &SubscriptionFilter) -> Option<QueueRoute> {
        queue_route_of(&self.cluster.node, filter)
    }
}
