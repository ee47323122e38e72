//! Sends operator queries about clients to any node.

use std::time::Duration;

use flotte_proto::{ClientsRequest, ClientsResponse, envelope};

use super::node::Node;
use crate::id::NodeId;
use crate::net::CallError;
use crate::port::Unanswered;

/// The timeout for an answer. A request that closes a connection is answered only after the close.
const ANSWER_MAX: Duration = Duration::from_secs(3);

impl Node {
    pub(crate) async fn ask_clients(
        &self,
        node: NodeId,
        request: ClientsRequest,
    ) -> Result<ClientsResponse, Unanswered> {
        if node == self.id {
            return Ok(self.local.clients(request).await);
        }
        let request = envelope::Body::ClientsRequest(request);
        match self.network.call(node, request, ANSWER_MAX).await {
            Ok(envelope::Body::ClientsResponse(response)) => Ok(response),
            Err(CallError::Unknown) => Err(Unanswered::OlderVersion),
            _ => Err(Unanswered::NotReached),
        }
    }
}
