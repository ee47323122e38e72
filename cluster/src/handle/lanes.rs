//! What members, publishers and operators ask about the lanes of a shared queue.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_state::fences::FENCED_MS;
use flotte_cluster_state::group::Growing;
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

/// This long after the end of a queue, outbox messages no longer wait for its groups if those are silent.
const KEYS_NEEDED_MS: u64 = 600_000;
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl Cluster {
    /// How many lanes a new queue can have.
    pub fn possible_lanes(&self) -> u32 {
        let meta = self.node.meta.read();
        match meta.settings().session_groups {
            groups if groups > 1 && meta.feature_level() >= FeatureLevel::LANES => groups,
            _ => 0,
        }
    }

    /// Tells whether the cluster has more nodes than a session group has replicas. Only then do lanes spare a node any work.
    pub fn has_more_nodes_than_replicas(&self) -> bool {
        let meta = self.node.meta.read();
        meta.members().len() > meta.settings().replication_factor as usize
    }

    /// Lets an existing queue begin to get this many lanes. Needs [`FeatureLevel::ADDED_LANES`].
    pub async fn add_lanes(
        &self,
        filter: &SubscriptionFilter,
        count: u32,
    ) -> Result<add_lanes_reply::Result, Refused> {
        let (incarnation, share) = (self.incarnation()?, Bytes::from(filter.to_string()));
        let (home, cut) = (incarnation.group_of(&share), None);
        let add = Command::AddLanes(AddLanes { share, count, cut });
        let reply = timeout(self.barrier_max(), incarnation.proposers.session(home, add)).await;
        let (_, reply) = reply.map_err(|_| Refused::TimedOut)??;
        let reply = AddLanesReply::decode(reply).map_err(|_| Refused::NotServing)?;
        Ok(reply.result())
    }

    /// The queues that lanes would suit, in the groups that this node leads.
    pub fn lacking_lanes(&self) -> Vec<(String, Growing)> {
        let mut all = Vec::new();
        for led in self.group_copies().into_iter().filter(|one| one.is_led) {
            if let Some(machine) = self.node.machine_of(led.group) {
                let state = machine.read();
                let lacking = state.sessions().shares().lacking_lanes();
                all.extend(lacking.map(|(text, growing)| (text.to_owned(), growing)));
            }
        }
        all
    }

    /// For how many more ms the messages for added lanes must pass the home group. Its fences from before the cut last that long.
    pub fn detour_left_ms(&self, route: QueueRoute) -> u64 {
        (route.added_ms + FENCED_MS).saturating_sub(self.node.meta.time().now_ms())
    }

    /// For how many ms the route has named added lanes, or `None` if it has none.
    pub fn added_lanes_age_ms(&self, route: QueueRoute) -> Option<u64> {
        let now_ms = self.node.meta.time().now_ms();
        (route.added_ms > 0).then(|| now_ms.saturating_sub(route.added_ms))
    }

    /// Asks whether a message has ended with the lane in `group` that took it at `progress`, before any member got it. Answers come in
    /// call order, or never if this incarnation ends first.
    pub fn ask_unassigned(
        &self,
        share: Bytes,
        group: GroupId,
        progress: LaneProgress,
        done: impl FnOnce(bool) + Send + 'static,
    ) {
        let Some(incarnation) = self.node.incarnation() else {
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
        &self,
        filter: &SubscriptionFilter,
        publisher: &[u8],
        key: OutboxKey,
    ) -> BoxFuture<'_, Result<bool, Refused>> {
        let groups = self.node.meta.read().former_lanes(filter, publisher);
        let (share, key) = (Bytes::from(filter.to_string()), Some(key));
        let ended_ms = self.node.meta.read().queue_ended_ms(filter);
        let is_old = move || self.node.meta.time().now_ms() >= ended_ms + KEYS_NEEDED_MS;
        Box::pin(async move {
            for group in groups {
                let incarnation = self.incarnation()?;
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
}
