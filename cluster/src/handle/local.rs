//! The cluster's interface to the broker: actions on local clients, and callbacks about their publishes.

use bytes::Bytes;
use flotte_proto::{ClientsRequest, ClientsResponse, Forward, WillKey};
use futures::future::BoxFuture;

use super::{Load, Shed};
use crate::group::FiredWill;
use crate::id::NodeRef;
use crate::link::{Kept, Placed};

/// How the cluster acts on the clients of this node. Calls must not block.
pub trait Local: Send + Sync + 'static {
    /// Puts a publish from another node into the local outbound queues. Returns whether every share pick found a member. While
    /// `kept` lives, the sender keeps its copy of a shared message in case this node fails.
    fn deliver(&self, publish: Forward, kept: Option<Kept>) -> bool;
    /// Writes to the client sockets. Called after a frame of publishes was delivered.
    fn flush(&self);
    /// Closes the client's local connection (0x8E) if its epoch is at most the kick's epoch, and ends the session if requested.
    /// Calls `done` afterwards, or at once if there is nothing to end.
    fn kick(&self, kick: Kick, done: Box<dyn FnOnce() + Send>);
    /// Publishes a will under its key. Resolves once the will is routed, ahead of all later messages from this node, or to `None`
    /// on failure. Checks `wanted` right before routing, because another node may have taken over the will.
    fn publish_will(
        &self,
        will: FiredWill,
        key: WillKey,
        wanted: Wanted,
    ) -> BoxFuture<'static, Option<WillPlaced>>;
    /// Ends all connections and sessions, without wills, because this incarnation has ended. Resolves when all are ended.
    fn reset(&self) -> BoxFuture<'static, ()>;
    /// Answers an operator's query about the local clients.
    fn clients(&self, request: ClientsRequest) -> BoxFuture<'static, ClientsResponse>;
    /// Returns the client counts. With `shed`, also starts to disconnect the surplus clients.
    fn load(&self, shed: Option<Shed>) -> Load;
}

/// Tells whether an operation is still needed.
pub type Wanted = Box<dyn Fn() -> bool + Send>;
/// Resolves to true once a will is placed everywhere, or to false if this incarnation ends before that is known.
pub type WillPlaced = BoxFuture<'static, bool>;

/// An order to close a client's connection on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kick {
    /// The client id.
    pub client: Bytes,
    /// The kick applies to this epoch and all lower epochs.
    pub epoch: u64,
    /// End the session too.
    pub session: bool,
}

/// A waiter for a QoS 1/2 publish that was forwarded to another node.
pub trait Placement: Send + Sync {
    /// Called once for each target node. For a share pick it is called again, with [`Placed::Lost`], if the node fails before the
    /// member acknowledges the message. Must not block.
    fn placed(&self, node: NodeRef, placed: Placed);
    /// Called when more of a large message has arrived at the target node. Must not block.
    fn progressed(&self) {}
}

/// Receives progress reports from a slow operation.
pub trait Progress: Send + Sync {
    /// Called when the operation has made progress. Must not block.
    fn progressed(&self);
}
