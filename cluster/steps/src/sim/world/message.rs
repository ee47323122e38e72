//! The messages between simulated nodes, and the inputs of one node.

use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_proto::envelope::Body;
use flotte_proto::{LinkFrame, LinkReply};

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

/// An action of a client on its connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Connect,
    Subscribe(usize),
    Unsubscribe(usize),
    Publish(u64),
    /// PUBACK in a durable session, with the sequence number of the message.
    Ack(u64),
    /// A packet of a client that publishes or receives jobs.
    Packet(crate::sim::broker::jobs::Packet),
    /// DISCONNECT, which discards the will.
    Leave,
    /// The socket closes without a DISCONNECT.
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
        action: Action,
    },
}
