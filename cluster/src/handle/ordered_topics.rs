//! What the cluster knows of the topics on which a client's publishes are ordered.

use std::time::{Duration, Instant};

use flotte_cluster_state::client_topics::{topic_hash, topic_shape};
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_steps::clients::publisher::limits::{ANNOUNCE_WAIT, HOME_WAIT};
use flotte_cluster_steps::proposer::Patience;
use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::TopicName;
use flotte_proto::envelope::Body;
use flotte_proto::session_command::Command;
use flotte_proto::{OrderTopic, OrderTopicReply};
use futures::future::{BoxFuture, FutureExt, join_all};
use prost::Message;

use super::Cluster;

/// How often [`Cluster::order_topic`] checks whether its group still answers.
const SILENCE_CHECK: Duration = Duration::from_millis(100);

impl Cluster {
    /// Tells whether the last retained message of a client on a topic was ordered. This knows no device topics.
    pub fn was_ordered(&self, topic: &TopicName, client: &[u8]) -> bool {
        self.node.meta.read().was_ordered(topic, client)
    }

    /// Tells the later connections of a client to order their publishes on a topic. The call proposes the command. Resolves once
    /// they know, or to `false` if one has already published on the topic directly.
    pub fn order_topic(
        &self,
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
        let (stored, cluster) = (self.store_order(order.clone()), self.clone());
        Box::pin(async move {
            match stored.await.map(|reply| reply.newer_at) {
                Some(0) => true,
                home => cluster.announce_order(&order, home.map(NodeId)).await,
            }
        })
    }

    /// Resolves to `None` if the group is silent, so that it blocks no message.
    fn store_order(&self, order: OrderTopic) -> BoxFuture<'static, Option<OrderTopicReply>> {
        let is_known = self.feature_level() >= FeatureLevel::ORDERED_MESSAGES;
        let Some(incarnation) = self.node.incarnation().filter(|_| is_known) else {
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
    async fn announce_order(&self, order: &OrderTopic, home: Option<NodeId>) -> bool {
        let (node, began) = (&self.node, Instant::now());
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
}
