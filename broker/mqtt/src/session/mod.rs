//! The session state machine: the QoS 1 and 2 exchanges between a client and the broker, in both directions. It is pure: `now_ms`
//! is an argument, and the output is small structs or bytes appended to the caller's buffer. It never routes, authorises, stores
//! or touches a socket. Live and durable sessions share this code.
//!
//! The states of a copy sent to the client ([`Outbound`]). A QoS 0 copy is done once it is sent.
//!
//! ```text
//!                                 enqueue
//!                                    |  expired, too large, queue full ------------> counted, gone
//!                                    v
//!          expired, dropped <---- waiting                     takes its sequence number, and with
//!                                    |                        it the packet id, when it is queued
//!                window open, socket |
//!                         writable   v        reconnect: PUBLISH again, DUP 1
//!                                published <----------------.
//!                 QoS 1: PUBACK  /   | QoS 2: PUBREC        |
//!                 QoS 2: PUBREC  |   v                      |
//!                 with an error  | released <--- reconnect: PUBREL again
//!                                |   | PUBCOMP
//!                                v   v
//!                                 done ---> the window moves once nothing before it is undone
//! ```
//!
//! The states of a QoS 1 or 2 PUBLISH from the client ([`Inbound`]):
//!
//! ```text
//!      start ---> routing ---> complete ---> settled ---> poll_ack, in the order of the starts
//!                    |                          |           PUBACK: done
//!        connection lost                        |           PUBREC with an error: done, id free
//!                    v                          |           PUBREC: the id stays begun until
//!            QoS 2: unsettled,                  |                   PUBREL, so that a repeated
//!            routed again under the same id     |                   PUBLISH is not routed again
//!            when the client repeats it         v
//!                                          kept over connections (QoS 2)
//! ```

mod config;
mod inbound;
mod lazy_box;
mod message;
mod outbound;
mod tally;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

pub use config::{InboundConfig, OutboundConfig, Overflow, SHORT_QUEUE_BYTES, Shortage};
pub use inbound::{AckKind, AckOut, Begin, Inbound, Ticket};
pub use message::{Borrowed, Delivery, InflightGuard, Message, Readiness, SharedCopy};
pub use outbound::id_blocks::IdBlock;
pub use outbound::link::{Peer, TAIL_BYTES, Tail};
pub use outbound::outcome::{AckOutcome, Acked, Enqueued, Outcome, Settled, Stage};
pub use outbound::{Outbound, WINDOW_MAX};
pub use tally::{DropReason, Tally};

use crate::packet::PacketId;
use crate::reason::ReasonCode;

/// A protocol violation by the client. It ends the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// An acknowledgement that does not match the state of the message, such as a PUBACK for QoS 2.
    #[error("packet {0} is not waiting for this acknowledgement")]
    UnexpectedAck(PacketId),
    /// More unacknowledged PUBLISHes than the server's Receive Maximum. [MQTT-3.3.4-7]
    #[error("more than {0} publishes are unacknowledged")]
    ReceiveMaximumExceeded(u16),
    /// Topic alias 0, or beyond the server's Topic Alias Maximum. [MQTT-3.2.2-17], [MQTT-3.3.2-8]
    #[error("topic alias {0} is out of range")]
    AliasOutOfRange(u16),
    /// A topic alias that was not set on this connection.
    #[error("topic alias {0} is not set")]
    UnknownAlias(u16),
}

impl SessionError {
    /// The reason code of the DISCONNECT to send.
    pub fn reason(self) -> ReasonCode {
        match self {
            Self::UnexpectedAck(_) | Self::UnknownAlias(_) => ReasonCode::ProtocolError,
            Self::ReceiveMaximumExceeded(_) => ReasonCode::ReceiveMaximumExceeded,
            Self::AliasOutOfRange(_) => ReasonCode::TopicAliasInvalid,
        }
    }
}
