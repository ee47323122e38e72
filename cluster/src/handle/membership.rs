//! Joining and leaving a cluster, draining a node, and shutting it down.

use std::time::Duration;

use flotte_cluster_types::id::NodeId;
use futures::future::BoxFuture;

use super::Cluster;
use crate::runtime::{Membership, drain, elsewhere, undrain};

impl Cluster {
    /// Joins another cluster, and removes members.
    pub fn membership(&self) -> &Membership {
        &self.runtime.membership
    }

    /// Tells whether a member is not Up, or has come Up within this time. Outbox messages may then be repeated late.
    pub fn has_failure_within(&self, time: Duration) -> bool {
        let since_ms = self
            .node
            .meta
            .time()
            .now_ms()
            .saturating_sub(time.as_millis() as u64);
        let meta = self.node.meta.read();
        meta.members()
            .values()
            .any(|one| !one.up || one.since_ms > since_ms)
    }

    pub fn node_name(&self) -> String {
        self.node.config.node_name.clone()
    }

    /// Starts a drain: no clients are redirected to this node, and it hands over every leadership that it can. Resolves once the
    /// change is committed, or after a timeout.
    pub fn drain(&self) -> BoxFuture<'_, ()> {
        Box::pin(drain(&self.node))
    }

    /// Cancels a drain, so this node may get clients and lead again. Resolves after the commit or a timeout.
    pub fn undrain(&self) -> BoxFuture<'_, ()> {
        Box::pin(undrain(&self.node))
    }

    /// Returns the host:port of a matching listener on each other node, for redirects. A non-empty `only` restricts the nodes.
    /// Nodes that are draining, leaving or Down are skipped.
    pub fn elsewhere(&self, listener: &str, protocol: &str, only: &[NodeId]) -> Vec<String> {
        elsewhere(&self.node, listener, protocol, only)
    }

    /// Shuts down gracefully: hands over leaderships and flushes storage. Disconnect the clients first. Returns true if this node
    /// was leaving and has now left the cluster permanently.
    pub fn shutdown(&self) -> BoxFuture<'_, bool> {
        Box::pin(self.runtime.shutdown())
    }
}
