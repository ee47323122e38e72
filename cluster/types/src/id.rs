//! Identifiers of nodes, groups and incarnations. They are newtypes, so they cannot be mixed up.

use std::fmt;

/// A random node id, created with the data directory. It is never reused after the directory is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

/// A consensus group: 0 is meta, 1..=S are session groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u32);

impl GroupId {
    /// The group of members, routes and retained messages.
    pub const META: GroupId = GroupId(0);

    /// The session group of a client id or a shared subscription, if there are `groups` of them. It is the same in all versions.
    pub fn of(name: &[u8], groups: u32) -> GroupId {
        GroupId(1 + crc32fast::hash(name) % groups.max(1))
    }
}

/// One incarnation (start) of a node. Requests that name an outdated incarnation are rejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeRef {
    pub node: NodeId,
    /// Counts the starts of the node, from 1. Stored on the node's own disk.
    pub incarnation: u64,
}

impl NodeRef {
    /// Creates a reference from the two numbers in a protobuf message.
    pub fn new(node_id: u64, incarnation: u64) -> Self {
        let node = NodeId(node_id);
        NodeRef { node, incarnation }
    }
}

impl From<u64> for NodeId {
    fn from(id: u64) -> Self {
        NodeId(id)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for NodeRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.node, self.incarnation)
    }
}
