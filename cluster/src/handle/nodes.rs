//! The members of the cluster: joining and leaving, draining this node, and questions to the others.

use std::collections::BTreeMap;
use std::time::Duration;

use flotte_cluster_state::group::Usage;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::envelope::Body;
use flotte_proto::{ClientsRequest, ClientsResponse, LoginsRequest, LoginsResponse, SummaryPage};
use futures::future::BoxFuture;

use super::Cluster;
use crate::local::{Load, Shed, Unanswered};
use crate::runtime::{
    Membership, ask_clients, drain, elsewhere, load, others_leaving, others_maybe_leaving, serving,
    summary_page, undrain, usage,
};

const ANSWER_MAX: Duration = Duration::from_secs(2);

/// The members of the cluster.
#[derive(Clone, Copy)]
pub struct Nodes<'a> {
    pub(super) cluster: &'a Cluster,
}

impl<'a> Nodes<'a> {
    /// Joins another cluster, and removes members.
    pub fn membership(self) -> &'a Membership {
        &self.cluster.runtime.membership
    }

    /// Tells whether a member is not Up, or has come Up within this time. Outbox messages may then be repeated late.
    pub fn has_failure_within(self, time: Duration) -> bool {
        let since_ms = self
            .cluster
            .node
            .meta
            .time()
            .now_ms()
            .saturating_sub(time.as_millis() as u64);
        let meta = self.cluster.node.meta.read();
        meta.members()
            .values()
            .any(|one| !one.up || one.since_ms > since_ms)
    }

    pub fn node_name(self) -> String {
        self.cluster.node.config.node_name.clone()
    }

    /// Starts a drain: no clients are redirected to this node, and it hands over every leadership that it can. Resolves once the
    /// change is committed, or after a timeout.
    pub fn drain(self) -> BoxFuture<'a, ()> {
        Box::pin(drain(&self.cluster.node))
    }

    /// Cancels a drain, so this node may get clients and lead again. Resolves after the commit or a timeout.
    pub fn undrain(self) -> BoxFuture<'a, ()> {
        Box::pin(undrain(&self.cluster.node))
    }

    /// Returns the host:port of a matching listener on each other node, for redirects. A non-empty `only` restricts the nodes.
    /// Nodes that are draining, leaving or Down are skipped.
    pub fn elsewhere(self, listener: &str, protocol: &str, only: &[NodeId]) -> Vec<String> {
        elsewhere(&self.cluster.node, listener, protocol, only)
    }

    /// Shuts down gracefully: hands over leaderships and flushes storage. Disconnect the clients first. Returns true if this node
    /// was leaving and has now left the cluster permanently.
    pub fn shutdown(self) -> BoxFuture<'a, bool> {
        Box::pin(self.cluster.runtime.shutdown())
    }

    /// The ids and names of the nodes that are Up and neither draining nor leaving, sorted by id.
    pub fn serving(self) -> Vec<(NodeId, String)> {
        serving(&self.cluster.node)
    }

    /// The other Up nodes that are draining or leaving.
    pub fn others_leaving(self) -> Vec<NodeId> {
        others_leaving(&self.cluster.node)
    }

    /// All other Up nodes, unless there are several others and all of them stay. The whole cluster may be stopping.
    pub fn others_maybe_leaving(self) -> Vec<NodeId> {
        others_maybe_leaving(&self.cluster.node)
    }

    /// Returns the load of any node, or `None` if it does not answer. With `shed`, the node starts to disconnect clients.
    pub fn load(self, node: NodeId, shed: Option<Shed>) -> BoxFuture<'a, Option<Load>> {
        Box::pin(load(&self.cluster.node, node, shed))
    }

    /// The nodes that hold a replica of each session group.
    pub fn replicas(self) -> BTreeMap<GroupId, Vec<NodeId>> {
        let meta = self.cluster.node.meta.read();
        let placement = meta.placement().iter();
        placement
            .map(|(group, assigned)| (*group, assigned.members.clone()))
            .collect()
    }

    /// The quota usage of all clients in the local replicas of the session groups.
    pub fn usage(self) -> Usage {
        usage(&self.cluster.node)
    }

    /// Lists a page of the clients in the local replicas. May block for a while if there are many clients.
    pub fn summaries(self, page: &SummaryPage) -> ClientsResponse {
        summary_page(&self.cluster.node, page)
    }

    /// Asks another node, or this one, about its clients.
    pub fn ask_clients(
        self,
        node: NodeId,
        request: ClientsRequest,
    ) -> BoxFuture<'a, Result<ClientsResponse, Unanswered>> {
        Box::pin(ask_clients(&self.cluster.node, node, request))
    }

    /// Whether this node exchanges logins with other nodes. It does so only if it requires TLS from them.
    pub fn shares_logins(self) -> bool {
        self.cluster.node.network.requires_tls()
    }

    /// The other members that are Up, including those that drain.
    pub fn other_up_nodes(self) -> Vec<NodeId> {
        let meta = self.cluster.node.meta.read();
        let members = meta.members().iter();
        let up = members.filter(|(id, member)| member.up && **id != self.cluster.node.id);
        up.map(|(id, _)| *id).collect()
    }

    /// Returns a page of another node's logins, or `None` if that node does not answer or does not share them.
    pub async fn ask_logins(self, node: NodeId, request: LoginsRequest) -> Option<LoginsResponse> {
        let request = Body::LoginsRequest(request);
        match self
            .cluster
            .node
            .network
            .call(node, request, ANSWER_MAX)
            .await
        {
            Ok(Body::LoginsResponse(response)) => Some(response),
            _ => None,
        }
    }
}
