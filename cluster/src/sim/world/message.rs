//! The messages between simulated nodes, and the inputs of one node.

use flotte_proto::envelope::Body;
use flotte_proto::{LinkFrame, LinkReply};

use crate::id::{GroupId, NodeRef};

/// Carries the protobuf messages of the product. The number identifies the call or the link connection.
#[derive(Debug)]
pub enum Message {
    Request(u64, Box<Body>),
    Response(u64, Option<Box<Body>>),
    /// The first frame of a link connection.
    Connect(u64, NodeRef, LinkFrame),
    Frame(u64, LinkFrame),
    /// `None` means that the receiver has closed the connection.
    LinkReply(u64, Option<LinkReply>),
}

/// What a client wants of the node that it is connected to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Want {
    Connect,
    Subscribe(usize),
    Unsubscribe(usize),
    Publish(u64),
    /// PUBACK of a message that the cluster kept, by its sequence.
    Ack(u64),
    /// DISCONNECT: without its will.
    Leave,
    /// The socket is gone.
    Vanish,
}

/// An event for one process.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "most inputs are messages")]
pub enum Input {
    Message {
        from: usize,
        message: Message,
    },
    Timer(u64),
    /// The log has more entries for this replica.
    Advance(GroupId),
    /// The replica sees another leader or term.
    Status(GroupId),
    LinkBroken(usize),
    Client {
        conn: usize,
        want: Want,
    },
}
