//! The limits of durable queues.

use flotte_cluster_state::group::QueueOwner;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::QueueLimits;
use futures::future::BoxFuture;

use super::Cluster;
use crate::config::BacklogConfig;

impl Cluster {
    /// Returns `limits` with the sizes and the policy that this node's rules give to a queue.
    pub fn queue_limits(&self, owner: QueueOwner<'_>, limits: QueueLimits) -> QueueLimits {
        self.node.queue_limits(owner, limits)
    }

    /// Replaces the limits. Resolves to whether all existing queues have got theirs. If not, they get them as soon as they can.
    pub fn set_backlog_limits(&self, config: BacklogConfig) -> BoxFuture<'static, bool> {
        let version = self.node.backlogs.set(config);
        let mut spread = self.node.backlogs.spread.subscribe();
        let is_possible =
            self.node.incarnation().is_some() && self.feature_level() >= FeatureLevel::EXACT_QUEUES;
        let patience = self.node.config.barrier_max();
        Box::pin(async move {
            let spread = spread.wait_for(|spread| *spread >= version);
            is_possible && matches!(tokio::time::timeout(patience, spread).await, Ok(Ok(_)))
        })
    }
}
