//! What a node knows about the queues of all shared subscriptions.

use flotte_cluster_state::group::ShareQueue;
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::topic::SubscriptionFilter;

use super::Cluster;

impl Cluster {
    /// The last meta index that this node has applied.
    pub fn meta_index(&self) -> u64 {
        self.node.meta.read().index()
    }

    /// Lists the shared queues in the local replicas, each with its group and the age of its oldest message in ms.
    pub fn share_queues(&self) -> Vec<(GroupId, ShareQueue, u64)> {
        let mut all = Vec::new();
        for machine in self.node.machines() {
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
    pub fn may_have_jobs(&self) -> bool {
        let mut groups = Vec::new();
        self.node
            .meta
            .read()
            .routes()
            .for_each_durable_share(|_, _, lanes| {
                groups.extend(lanes.others().chain([lanes.home]))
            });
        groups
            .into_iter()
            .any(|group| self.node.current_machine(group).is_none())
            || self
                .share_queues()
                .iter()
                .any(|(_, queue, _)| queue.messages > 0)
    }

    /// Waits for shared subscriptions whose replicated queue was created or ended. Supports only one caller.
    pub async fn changed_shares(&self) -> Vec<SubscriptionFilter> {
        self.node.meta.changed_shares().await
    }
}
