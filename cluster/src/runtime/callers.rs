//! Access control for requests from other nodes.
//!
//! | caller | consensus and state time | all other requests |
//! |---|---|---|
//! | a member | answered | answered |
//! | an unknown node | answered while this node has no lease (its replica may lag) | delayed briefly, as it may be joining |
//! | a removed member | answered if the group still includes it | rejected; proposals get the reply that it is banned |
//!
//! A caller may only act in its own name. The handshake identifies the caller.

use std::time::Duration;

use flotte_cluster_net::{NO_MEMBER_YET, PeerIdentity};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::envelope::Body;
use flotte_proto::raft_request::Request;
use flotte_proto::{Hello, RaftRequest};

use super::members::probes::Membership;
use super::node::Node;

/// How long a request waits for its sender to appear as a member. A replica with a lease rarely lags by more.
const KNOWN_WITHIN: Duration = Duration::from_secs(1);

/// The membership status of a caller, as this node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallerKind {
    Member,
    /// The caller's id is banned permanently.
    Removed,
    /// This node's replica knows no such member, and is current.
    Stranger,
    /// This node's replica knows no such member, and may be behind.
    Unknown,
}

pub fn caller_kind(node: &Node, id: NodeId) -> CallerKind {
    let meta = node.meta.read();
    // The founder counts as a member, because it must propose the first member list.
    let founds = meta.cluster_id() == 0 && id.0 == node.identity.cluster_id();
    if founds || meta.members().contains_key(&id) {
        CallerKind::Member
    } else if meta.is_banned(id) {
        CallerKind::Removed
    } else if node.lease.held() {
        CallerKind::Stranger
    } else {
        CallerKind::Unknown
    }
}

/// Checks whether a node may open streams to this node. The cluster ids were already compared if both are known.
pub fn accept(node: &Node, membership: &Membership, hello: &Hello) -> Result<(), String> {
    let id = NodeId(hello.node_id);
    if node.identity.cluster_id() != 0 {
        return match caller_kind(node, id) {
            CallerKind::Stranger => Err(format!("node {id} {NO_MEMBER_YET}")),
            // Accept a removed member, so that the replies to its proposals can report the removal.
            CallerKind::Member | CallerKind::Removed | CallerKind::Unknown => Ok(()),
        };
    }
    if !membership.bootstrap.lock().has_granted(hello.cluster_id) {
        return Err(format!(
            "node {} belongs to no cluster yet and granted nothing to cluster {:016x}",
            node.id, hello.cluster_id
        ));
    }
    // Other founding members may call first, but only a call from the founder confirms the founding.
    match hello.node_id == hello.cluster_id {
        true => membership
            .adopt(hello.cluster_id)
            .map_err(|e| e.to_string()),
        false => Ok(()),
    }
}

/// Decides whether a request is answered, is rejected, or waits until its sender is known.
pub fn judge(node: &Node, from: &PeerIdentity, request: &Body) -> Access {
    if node.identity.cluster_id() == 0 {
        return Access::Refused("this node belongs to no cluster yet");
    }
    if !speaks_for_itself(from, request) {
        return Access::Refused("a node speaks for itself alone");
    }
    let caller_kind = caller_kind(node, from.node_id);
    let in_group = || has_in_group(node, from.node_id, group_of(request));
    match (caller_kind, request) {
        (CallerKind::Member, _) | (CallerKind::Removed, Body::ProposeRequest(_)) => Access::Allowed,
        (CallerKind::Unknown, Body::RaftRequest(_) | Body::TimeRequest(_)) => Access::Allowed,
        (_, Body::RaftRequest(_) | Body::TimeRequest(_)) if in_group() => Access::Allowed,
        (CallerKind::Removed, _) => Access::Refused("the sender is no member any more"),
        (_, Body::RaftRequest(_)) => Access::Refused(STRANGER),
        (CallerKind::Stranger | CallerKind::Unknown, _) => Access::Waits,
    }
}

/// Waits until the local replica lists a node as a member. Returns false on timeout.
pub async fn becomes_member(node: &Node, id: NodeId) -> bool {
    let mut membership = node.meta.membership();
    let known = membership.wait_for(|_| node.meta.read().members().contains_key(&id));
    matches!(tokio::time::timeout(KNOWN_WITHIN, known).await, Ok(Ok(_)))
}

/// Tells whether the local replica of a group lists a node as a voter or learner.
fn has_in_group(node: &Node, id: NodeId, group: GroupId) -> bool {
    let status = node.group(group).map(|group| group.status());
    status.is_some_and(|status| status.voters.contains(&id) || status.learners.contains(&id))
}

/// The error text for a request from a non-member.
pub const STRANGER: &str = "the sender is no member of this cluster";

#[derive(Debug, PartialEq, Eq)]
pub enum Access {
    Allowed,
    /// The request waits until its sender is known as a member.
    Waits,
    Refused(&'static str),
}

fn group_of(request: &Body) -> GroupId {
    match request {
        Body::RaftRequest(request) => GroupId(request.group),
        Body::TimeRequest(request) => GroupId(request.group),
        _ => GroupId::META,
    }
}

/// Checks that the sender named in a request is the caller. A rejected new incarnation retries on a new stream.
fn speaks_for_itself(from: &PeerIdentity, request: &Body) -> bool {
    let is_caller = |node_id: u64, incarnation: u64| {
        // The founding command uses incarnation 0.
        node_id == from.node_id.0 && (incarnation == from.incarnation || incarnation == 0)
    };
    match request {
        Body::ProposeRequest(request) => {
            let batch = request.batch.as_ref();
            batch.is_none_or(|batch| is_caller(batch.node_id, batch.incarnation))
        }
        Body::RenewRequest(request) => is_caller(request.node_id, request.incarnation),
        Body::RaftRequest(request) => sender_of(request).is_none_or(|id| id == from.node_id.0),
        _ => true,
    }
}

/// The sender of a consensus request: the leader or candidate that the request names.
fn sender_of(request: &RaftRequest) -> Option<u64> {
    let vote = match request.request.as_ref()? {
        Request::Append(append) => append.vote,
        Request::Vote(vote) | Request::PreVote(vote) => vote.vote,
        Request::Snapshot(chunk) => chunk.vote,
        Request::Transfer(transfer) => transfer.leader,
        Request::Chunk(_) => None,
    };
    vote.map(|vote| vote.node_id)
}

#[cfg(test)]
mod tests {
    use flotte_proto::{
        AppendRequest, Batch, ProposeRequest, RaftVote, RenewRequest, SnapshotChunk,
    };

    use super::*;

    fn caller(id: u64) -> PeerIdentity {
        PeerIdentity {
            process: 1,
            node_id: NodeId(id),
            cluster_id: 7,
            incarnation: 3,
            name: "n".into(),
            advertise: String::new(),
        }
    }

    fn says(id: u64, request: Body) {
        assert!(speaks_for_itself(&caller(id), &request), "{request:?}");
        assert!(!speaks_for_itself(&caller(id + 1), &request), "{request:?}");
    }

    #[test]
    fn a_caller_cannot_act_for_another_node() {
        let batch = |incarnation| Batch {
            node_id: 5,
            incarnation,
            ..Batch::default()
        };
        let propose = |incarnation| {
            Body::ProposeRequest(ProposeRequest {
                first: false,
                group: 1,
                batch: Some(batch(incarnation)),
            })
        };
        says(5, propose(3));
        says(5, propose(0));
        assert!(
            !speaks_for_itself(&caller(5), &propose(4)),
            "nor for another start"
        );
        says(
            5,
            Body::RenewRequest(RenewRequest {
                node_id: 5,
                incarnation: 3,
                ..RenewRequest::default()
            }),
        );
        let vote = Some(RaftVote {
            term: 9,
            node_id: 5,
            committed: true,
        });
        let append = Request::Append(AppendRequest {
            vote,
            ..AppendRequest::default()
        });
        let chunk = Request::Snapshot(SnapshotChunk {
            vote,
            ..SnapshotChunk::default()
        });
        for request in [append, chunk] {
            let request = Some(request);
            says(5, Body::RaftRequest(RaftRequest { group: 1, request }));
        }
    }
}
