//! What the cluster knows of the topics on which a client's publishes are ordered.

use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_base::level::FeatureLevel;
use flotte_cluster_state::group::topic_hash;
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_steps::proposer::Patience;
use flotte_mqtt::topic::TopicName;
use flotte_proto::session_command::Command;
use flotte_proto::{OrderTopic, OrderTopicReply};
use futures::future::{BoxFuture, FutureExt};
use prost::Message;

use super::Cluster;

/// How often [`Cluster::order_topic`] checks whether its group still answers.
const SILENCE_CHECK: Duration = Duration::from_millis(100);

impl Cluster {
    /// Tells whether the last retained message of a client on a topic was ordered. This knows no device topics.
    pub fn was_ordered(&self, topic: &TopicName, client: &[u8]) -> bool {
        self.node.meta.read().was_ordered(topic, client)
    }

    /// Tells whether the client's own session group retains a topic. That group needs no [`Cluster::order_topic`].
    pub fn retains_in_group_of(&self, topic: &TopicName, client: &[u8]) -> bool {
        let own = self.node.incarnation().map(|one| one.group_of(client));
        own == Some(self.retaining_group(topic.as_str()))
    }

    /// Names a topic to a connection whose Open comes just before [`Cluster::order_topic`].
    pub fn hand_over_topic(&self, topic: &TopicName, client: Bytes) {
        if let Some(incarnation) = self.node.incarnation() {
            let hash = topic_hash(topic.as_str().as_bytes());
            incarnation.kicks.handovers.add_topics(client, vec![hash]);
        }
    }

    /// Tells the later connections of a client to order their publishes on a topic. The call proposes the command. Resolves to
    /// `false` if a connection at another node may have missed it. A silent group counts as that, so that it blocks no message.
    pub fn order_topic(
        &self,
        topic: &TopicName,
        client: &[u8],
        epoch: u64,
    ) -> BoxFuture<'static, bool> {
        let is_known = self.feature_level() >= FeatureLevel::ORDERED_MESSAGES;
        let Some(incarnation) = self.node.incarnation().filter(|_| is_known) else {
            return Box::pin(async { false });
        };
        let group = incarnation.group_of(client);
        if incarnation.proposers.is_silent(group, BatchStream::Usual) {
            return Box::pin(async { false });
        }
        let command = Command::OrderTopic(OrderTopic {
            client: client.to_vec().into(),
            topic: topic_hash(topic.as_str().as_bytes()),
            epoch,
        });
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
                reply = reply => reply.is_some_and(|reply| !reply.elsewhere),
                () = silent => false,
            }
        })
    }
}
