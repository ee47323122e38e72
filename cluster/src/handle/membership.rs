//! Joining and leaving a cluster, draining a node, and shutting it down.

use super::{Cluster, JoinError, JoinPlan, LeaveError};
use crate::id::NodeId;

impl Cluster {
    /// Asks the named member to leave. Its replicas move first, then [`Cluster::may_go`] resolves on that member. With `force`,
    /// waits until the member is removed, whether it is Up or Down. That fails if a group would lose its majority.
    pub async fn leave(&self, name: &str, force: bool) -> Result<(), LeaveError> {
        self.node.leave(name, force).await
    }

    /// Probes the cluster at host:port and checks whether this node, a single-node cluster, may join it.
    pub async fn plan_join(&self, address: &str) -> Result<JoinPlan, JoinError> {
        self.node.plan_join(address).await
    }

    /// Saves the join order. At its next start, this node moves its data aside and joins with a new identity.
    pub fn mark_join(&self, plan: &JoinPlan) -> Result<(), JoinError> {
        self.node.mark_join(plan)
    }

    /// Cancels the leave of the named member.
    pub async fn stay(&self, name: &str) -> Result<(), LeaveError> {
        self.node.stay(name).await
    }

    /// Waits until this node is not marked as leaving.
    pub async fn stays(&self) {
        self.node.stays().await;
    }

    /// Tells whether the local replica marks this node as leaving.
    pub fn is_leaving(&self) -> bool {
        self.node.is_leaving()
    }

    /// This node's name.
    pub fn node_name(&self) -> String {
        self.node.config().node_name.clone()
    }

    /// Starts a drain: no clients are redirected to this node, and it hands over every leadership that it can. Resolves once the
    /// change is committed, or after a timeout.
    pub async fn drain(&self) {
        self.node.drain().await;
    }

    /// Cancels a drain, so this node may get clients and lead again. Resolves after the commit or a timeout.
    pub async fn undrain(&self) {
        self.node.undrain().await;
    }

    /// Returns the host:port of a matching listener on each other node, for redirects. A non-empty `only` restricts the nodes.
    /// Nodes that are draining, leaving or Down are skipped.
    pub fn elsewhere(&self, listener: &str, protocol: &str, only: &[NodeId]) -> Vec<String> {
        self.node.elsewhere(listener, protocol, only)
    }

    /// Waits until this node is leaving and the cluster no longer needs it.
    pub async fn may_go(&self) {
        self.node.may_go().await;
    }

    /// Shuts down gracefully: hands over leaderships and flushes storage. Disconnect the clients first. Returns true if this node
    /// was leaving and has now left the cluster permanently.
    pub async fn shutdown(&self) -> bool {
        self.node.shutdown().await
    }
}
