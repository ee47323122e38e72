//! Sends operator queries about clients to any node.

use std::time::Duration;

use flotte_cluster_net::CallError;
use flotte_cluster_types::id::NodeId;
use flotte_proto::{ClientsRequest, ClientsResponse, envelope};

use crate::local::Unanswered;
use crate::runtime::node::Node;

/// The timeout for an answer. A request that closes a connection is answered only after the close.
const ANSWER_MAX: Duration = Duration::from_secs(3);

pub async fn ask_clients(
    node: &Node,
    peer: NodeId,
    request: ClientsRequest,
) -> Result<ClientsResponse, Unanswered> {
    if peer == node.id {
        return Ok(node.local.clients(request).await);
    }
    let request = envelope::Body::ClientsRequest(request);
    match node.network.fetch(peer, request, ANSWER_MAX).await {
        Ok(envelope::Body::ClientsResponse(response)) => Ok(response),
        Err(CallError::Unknown) => Err(Unanswered::OlderVersion),
        _ => Err(Unanswered::NotReached),
    }
}
