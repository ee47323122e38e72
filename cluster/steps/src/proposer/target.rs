//! Chooses the node that gets a proposer's next batch. Pure: the random number is an argument.

use std::time::Duration;

use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::propose_response::Result as Response;
use flotte_proto::{BatchReply, ProposeResponse};

/// How long a proposal may take before it counts as lost and is sent again.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// One proposer's search for the leader of its group.
#[derive(Debug, Default)]
pub struct Target {
    /// The leader named in an earlier response.
    hint: Option<NodeId>,
}

impl Target {
    /// The node to try if no local replica knows the leader: the hinted node, or any other node with a replica.
    pub fn guess(&self, me: NodeId, id: GroupId, meta: &MetaState, random: u32) -> Option<NodeId> {
        self.hint.or_else(|| {
            let mut others = match id {
                GroupId::META => meta.members().keys().copied().collect(),
                _ => meta.placement().get(&id)?.members.clone(),
            };
            others.retain(|node| *node != me);
            // A node that is Down may hang, and a call to it would wait for its timeout.
            let is_up = |node: &NodeId| meta.members().get(node).is_some_and(|member| member.up);
            if id != GroupId::META && others.iter().any(is_up) {
                others.retain(is_up);
            }
            others.get(random as usize % others.len().max(1)).copied()
        })
    }

    /// Tells whether to stop waiting for `asked`, because the local replica now follows another leader.
    pub fn is_replaced(asked: NodeId, leader: Option<NodeId>) -> bool {
        leader.is_some_and(|leader| leader != asked)
    }

    /// Handles the end of a call, and returns the reply to the batch if there is one.
    pub fn handle_response(&mut self, response: Option<ProposeResponse>) -> Option<BatchReply> {
        self.hint = match response.and_then(|response| response.result) {
            Some(Response::Reply(reply)) => return Some(reply),
            Some(Response::NotLeader(0)) | None => None,
            Some(Response::NotLeader(leader)) => Some(NodeId(leader)),
        };
        None
    }
}
