//! What the cluster does for the order of a publisher: it knows the ordered topics of a client, and what its connections have left in
//! flight. See [`publisher`](crate::clients::publisher).

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_state::client_topics::{topic_hash, topic_shape};
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_steps::clients::kicks::{CALL_TIMEOUT, target};
use flotte_cluster_steps::clients::publisher::limits::{ANNOUNCE_WAIT, HOME_WAIT, handover_kept};
use flotte_cluster_steps::clients::publisher::{Links, RetainedInFlight};
use flotte_cluster_steps::proposer::Patience;
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ClientId, QoS};
use flotte_proto::envelope::Body;
use flotte_proto::session_command::Command;
use flotte_proto::{Kick, KickRequest, OrderTopic, OrderTopicReply};
use futures::future::{BoxFuture, FutureExt, join_all};
use prost::Message;

use super::{Cluster, Routing, Uncommitted};

/// How often [`PublisherOrder::order_topic`] checks whether its group still answers.
const SILENCE_CHECK: Duration = Duration::from_millis(100);
/// The longest pause between two requests to a node.
const PAUSE_MAX: Duration = Duration::from_millis(256);

/// Keeps the publishes of a client in order across its connections.
#[derive(Clone, Copy)]
pub struct PublisherOrder<'a> {
    pub(super) cluster: &'a Cluster,
}

impl PublisherOrder<'_> {
    /// Tells whether the last retained message of a client on a topic was ordered. This knows no device topics.
    pub fn was_ordered(self, topic: &TopicName, client: &[u8]) -> bool {
        self.cluster.node.meta.read().was_ordered(topic, client)
    }

    /// The state time of the meta group, on which all nodes agree.
    pub fn now_ms(self) -> u64 {
        self.cluster.node.meta.time().now_ms()
    }

    /// The other nodes that are Up, and at the ends of these links.
    pub fn ends_of(self, links: Links) -> Vec<NodeRef> {
        let meta = self.cluster.node.meta.read();
        let up = meta.up_members().map(|(node, _)| node);
        up.filter(|one| one.node != self.cluster.node.id && links.contains(one.node))
            .collect()
    }

    /// Tells the later connections of a client to order their publishes on a topic. The call proposes the command. Resolves once
    /// they know, or to `false` if one has already published on the topic directly.
    pub fn order_topic(
        self,
        topic: &TopicName,
        client: &[u8],
        epoch: u64,
    ) -> BoxFuture<'static, bool> {
        let order = OrderTopic {
            client: client.to_vec().into(),
            topic: topic_hash(topic.as_str().as_bytes()),
            shape: topic_shape(topic.as_str().as_bytes()),
            epoch,
        };
        let (stored, cluster) = (self.store_order(order.clone()), self.cluster.clone());
        Box::pin(async move {
            match stored.await.map(|reply| reply.newer_at) {
                Some(0) => true,
                home => {
                    cluster
                        .order()
                        .announce_order(&order, home.map(NodeId))
                        .await
                }
            }
        })
    }

    /// Resolves to `None` if the group is silent, so that it blocks no message.
    fn store_order(self, order: OrderTopic) -> BoxFuture<'static, Option<OrderTopicReply>> {
        let is_known = self.cluster.feature_level() >= FeatureLevel::ORDERED_MESSAGES;
        let Some(incarnation) = self.cluster.node.incarnation().filter(|_| is_known) else {
            return Box::pin(async { None });
        };
        let group = incarnation.group_of(&order.client);
        let command = Command::OrderTopic(order);
        let proposed = (incarnation.proposers).session_with(group, command, Some(Patience::Lazy));
        let silent = async move {
            while !incarnation.proposers.is_silent(group, BatchStream::Usual) {
                tokio::time::sleep(SILENCE_CHECK).await;
            }
        };
        let reply = proposed.map(|reply| OrderTopicReply::decode(reply.ok()?.1).ok());
        Box::pin(async move {
            tokio::select! {
                biased;
                reply = reply => reply,
                () = silent => None,
            }
        })
    }

    /// Tells all nodes, because the client may have been at any of them since. Only its latest `home` must answer.
    async fn announce_order(self, order: &OrderTopic, home: Option<NodeId>) -> bool {
        let (node, began) = (&self.cluster.node, Instant::now());
        let nodes_up = || Vec::from_iter(node.meta.read().up_members().map(|(one, _)| one.node));
        let tell = async |id: NodeId| {
            while began.elapsed() < HOME_WAIT {
                let request = Body::OrderRequest(order.clone());
                match node.network.call(id, request, ANNOUNCE_WAIT).await {
                    Ok(Body::OrderResponse(answer)) => return !answer.overtaken,
                    _ if Some(id) != home || !nodes_up().contains(&id) => return true,
                    _ => tokio::time::sleep(SILENCE_CHECK).await,
                }
            }
            false
        };
        let mut others = nodes_up();
        others.retain(|id| *id != node.id);
        node.local.order_topic(order)
            && !join_all(others.into_iter().map(tell))
                .await
                .contains(&false)
    }

    /// Tells other nodes that a connection may have uncommitted messages, until the result is dropped.
    pub fn hold_uncommitted(self, client: Bytes) -> Option<Uncommitted> {
        let incarnation = self.cluster.node.incarnation()?;
        Some(incarnation.kicks.handovers.hold_uncommitted(client))
    }

    /// Tells whether this node holds an [`Uncommitted`] of the client.
    pub fn has_uncommitted(self, client: &[u8]) -> bool {
        let incarnation = self.cluster.node.incarnation();
        incarnation.is_some_and(|one| one.kicks.handovers.answer(client).uncommitted)
    }

    /// Waits until no other node that is Up has such a message from a connection before `epoch`. It asks all nodes, because the
    /// client may have moved several times. Returns `false` if some are stuck.
    pub async fn await_uncommitted(self, client: Bytes, epoch: u64) -> bool {
        let Some(incarnation) = self.cluster.node.incarnation() else {
            return false;
        };
        let mut others: Vec<NodeRef> = (self.cluster.node.meta.read().up_members())
            .map(|(node, _)| node)
            .collect();
        others.retain(|one| one.node != self.cluster.node.id);
        let all = join_all(others.into_iter().map(|node| {
            self.await_node(Kick {
                group: incarnation.group_of(&client).0,
                client: client.clone(),
                epoch: epoch - 1,
                node_id: node.node.0,
                incarnation: node.incarnation,
                session: false,
            })
        }));
        !all.await.contains(&false)
    }

    /// The request is a kick, so that the previous connection acknowledges nothing after the answer.
    async fn await_node(self, kick: Kick) -> bool {
        let (node, mut pause) = (target(&kick), Duration::from_millis(2));
        while !self.cluster.node.meta.read().is_gone(node) {
            let request = Body::KickRequest(KickRequest {
                kick: Some(kick.clone()),
            });
            let answer = self
                .cluster
                .node
                .network
                .call(node.node, request, CALL_TIMEOUT)
                .await;
            if let Ok(Body::KickResponse(answer)) = answer
                && (answer.stuck || !answer.uncommitted)
            {
                return !answer.uncommitted;
            }
            tokio::time::sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
        true
    }

    /// Announces a retained message that will be routed. Call it before [`RetainedStore::retain`](crate::handle::RetainedStore::retain). Returns `None` unless the node is Up.
    pub fn begin_routing(self, publisher: &ClientId, qos: QoS) -> Option<Arc<Routing>> {
        Some(Arc::new(
            self.cluster
                .node
                .incarnation()?
                .routings
                .begin(publisher.as_bytes().clone(), qos),
        ))
    }

    /// Tells which retained messages of a client are on their way.
    pub fn retained_in_flight(self, client: &ClientId) -> RetainedInFlight {
        let incarnation = self.cluster.node.incarnation();
        let of_client = incarnation.map(|one| one.routings.in_flight(client.as_bytes()));
        of_client.unwrap_or_default()
    }

    /// Resolves when all subscribers have the retained messages of a client. Returns `None` if none is on its way.
    pub fn routings_of(self, client: &ClientId) -> Option<BoxFuture<'static, ()>> {
        Some(Box::pin(
            self.cluster
                .node
                .incarnation()?
                .routings
                .of(client.as_bytes())?,
        ))
    }

    /// Call this before [`Clients::close`](crate::handle::Clients::close). If the client connects again at once, its CONNACK waits for `enqueued`. `orphans`
    /// resolves when the publishes that still wait are routed.
    pub fn hand_over(
        self,
        client: Bytes,
        epoch: u64,
        is_close_held: bool,
        enqueued: BoxFuture<'static, ()>,
        orphans: Option<BoxFuture<'static, ()>>,
    ) {
        if let Some(incarnation) = self.cluster.node.incarnation() {
            incarnation.kicks.handovers.add(
                client,
                epoch,
                handover_kept(is_close_held),
                enqueued,
                orphans,
            );
        }
    }
}
