//! The concrete types for the consensus library's type parameters.

use std::fmt;

use bytes::Bytes;
use flotte_cluster_types::id::NodeId;
use openraft::OptionalSend;
use openraft::impls::{BoxedErrorSource, InlineBatch};
use openraft::raft::responder::Responder;
use openraft::vote::leader_id_std;
use tokio::sync::oneshot;

/// The name and address of a group member. The address is only for operators and for the first contact. Handshakes carry the
/// current address of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeInfo {
    pub name: String,
    /// `host:port` of the cluster port.
    pub advertise: String,
}

impl From<&flotte_proto::Member> for NodeInfo {
    fn from(member: &flotte_proto::Member) -> Self {
        Self {
            name: member.name.clone(),
            advertise: member.advertise.clone(),
        }
    }
}

/// A command for the state machine. It is opaque to this module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Command {
    pub data: Bytes,
    /// Set if the entry may be synced lazily: the index of the membership in which the leader is the only member. Not stored.
    pub lazy_in: Option<u64>,
    /// Set in place of `data` on the way to apply: the entries from this index up to this one must be read from the log.
    pub unread_from: Option<u64>,
}

impl From<Bytes> for Command {
    fn from(data: Bytes) -> Self {
        Self {
            data,
            ..Self::default()
        }
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.data.len())
    }
}

/// The choice of types for the consensus library. Standard Raft: one leader in a term, so that term
/// and index identify an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Types;

impl openraft::RaftTypeConfig for Types {
    type D = Command;
    type R = Bytes;
    type NodeId = NodeId;
    type Node = NodeInfo;
    type Term = u64;
    type LeaderId = leader_id_std::LeaderId<u64, NodeId>;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<NodeId, NodeInfo>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = super::tick_runtime::TickRuntime;
    type Responder<T>
        = Reply<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

pub type CommittedLeaderId = leader_id_std::CommittedLeaderId<u64>;
pub type Vote = openraft::impls::Vote<leader_id_std::LeaderId<u64, NodeId>>;
pub type LogId = openraft::LogId<CommittedLeaderId>;
pub type Payload = openraft::EntryPayload<Command, Membership>;
pub type Entry = openraft::Entry<CommittedLeaderId, Payload>;
pub type Membership = openraft::Membership<NodeId, NodeInfo>;
pub type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
pub type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;

/// Delivers the result of a write. It is not an error if the caller has stopped waiting.
#[derive(Debug)]
pub struct Reply<T>(pub oneshot::Sender<T>);

impl<T> Responder<Types, T> for Reply<T>
where
    T: OptionalSend + 'static,
{
    fn on_complete(self, result: T) {
        let _ = self.0.send(result);
    }
}
