//! The permission to found a cluster.

use crate::id::NodeId;

/// A grant, as it is sent and as the granting node stores it on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Grant {
    /// The node that may found the cluster.
    pub holder: NodeId,
    /// The holder's attempt number when it asked.
    pub attempt: u64,
}
