//! The error of a request that the cluster does not carry out.

use flotte_proto::StorageLimit;

/// Why the cluster rejected a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// This node has no quorum, is not Up, or is shutting down. A retry may succeed soon.
    #[error("this node does not serve now")]
    NotServing,
    /// The request took longer than two elections plus 2 T.
    #[error("the cluster did not answer in time")]
    TimedOut,
    /// The client has a newer connection at another node.
    #[error("the client has connected elsewhere since")]
    Overtaken,
    /// Another user's client is connected with the same client id.
    #[error("the client identifier is in use by another user")]
    Taken,
    /// A limit on stored sessions or wills is reached, for the client's user or for all clients. Or the group's disks
    /// are full.
    #[error("the limit for sessions or wills is reached")]
    Full(StorageLimit),
}
