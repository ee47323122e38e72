//! Operator queries about the clients of all nodes. Any node can run them.

use std::collections::BTreeMap;

use flotte_cluster_state::group::Usage;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::{ClientsRequest, ClientsResponse, SummaryPage};
use futures::future::BoxFuture;

use super::Cluster;
use crate::local::{Load, Shed, Unanswered};
use crate::runtime::{
    ask_clients, load, others_leaving, others_maybe_leaving, serving, summary_page, usage,
};

impl Cluster {
    /// The ids and names of the nodes that are Up and neither draining nor leaving, sorted by id.
    pub fn serving(&self) -> Vec<(NodeId, String)> {
        serving(&self.node)
    }

    /// The other Up nodes that are draining or leaving.
    pub fn others_leaving(&self) -> Vec<NodeId> {
        others_leaving(&self.node)
    }

    /// All other Up nodes, unless there are several others and all of them stay. The whole cluster may be stopping.
    pub fn others_maybe_leaving(&self) -> Vec<NodeId> {
        others_maybe_leaving(&self.node)
    }

    /// Returns the load of any node, or `None` if it does not answer. With `shed`, the node starts to disconnect clients.
    pub fn load(&self, node: NodeId, shed: Option<Shed>) -> BoxFuture<'_, Option<Load>> {
        Box::pin(load(&self.node, node, shed))
    }

    /// The nodes that hold a replica of each session group.
    pub fn replicas(&self) -> BTreeMap<GroupId, Vec<NodeId>> {
        let meta = self.node.meta.read();
        let placement = meta.placement().iter();
        placement
            .map(|(group, assigned)| (*group, assigned.members.clone()))
            .collect()
    }

    /// The quota usage of all clients in the local replicas of the session groups.
    pub fn usage(&self) -> Usage {
        usage(&self.node)
    }

    /// Lists a page of the clients in the local replicas. May block for a while if there are many clients.
    pub fn summaries(&self, page: &SummaryPage) -> ClientsResponse {
        summary_page(&self.node, page)
    }

    /// Asks another node, or this one, about its clients.
    pub fn ask_clients(
        &self,
        node: NodeId,
        request: ClientsRequest,
    ) -> BoxFuture<'_, Result<ClientsResponse, Unanswered>> {
        Box::pin(ask_clients(&self.node, node, request))
    }
}
