//! Asks other nodes for the passwords that they have verified.

use std::time::Duration;

use flotte_cluster_types::id::NodeId;
use flotte_proto::envelope::Body;
use flotte_proto::{LoginsRequest, LoginsResponse};

use super::Cluster;

const ANSWER_MAX: Duration = Duration::from_secs(2);

impl Cluster {
    /// Whether this node exchanges logins with other nodes. It does so only if it requires TLS from them.
    pub fn shares_logins(&self) -> bool {
        self.node.network.requires_tls()
    }

    /// The other members that are Up, including those that drain.
    pub fn other_up_nodes(&self) -> Vec<NodeId> {
        let meta = self.node.meta.read();
        let members = meta.members().iter();
        let up = members.filter(|(id, member)| member.up && **id != self.node.id);
        up.map(|(id, _)| *id).collect()
    }

    /// Returns a page of another node's logins, or `None` if that node does not answer or does not share them.
    pub async fn ask_logins(&self, node: NodeId, request: LoginsRequest) -> Option<LoginsResponse> {
        let request = Body::LoginsRequest(request);
        match self.node.network.call(node, request, ANSWER_MAX).await {
            Ok(Body::LoginsResponse(response)) => Some(response),
            _ => None,
        }
    }
}
