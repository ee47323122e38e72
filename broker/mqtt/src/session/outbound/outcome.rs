//! The results of the outbound half: the outcome of enqueuing a copy or of handling an acknowledgement.

use crate::reason::ReasonCode;
use crate::session::message::Delivery;
use crate::session::tally::{DropReason, Tally};

/// The outcome of enqueuing a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The copy was written to the caller's buffer.
    Sent,
    Queued,
    Expired,
    Dropped(DropReason),
}

/// The result of [`enqueue`](super::Outbound::enqueue).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Enqueued {
    pub outcome: Outcome,
    /// Also counts the older copies that were evicted.
    pub tally: Tally,
}

/// The effect of an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckOutcome {
    /// PUBACK or PUBCOMP: the copy is done.
    Completed,
    /// PUBACK or PUBREC with an error: the copy is done and must not be resent to any client. [MQTT-4.8.2-6]
    Refused(ReasonCode),
    /// PUBREC: the client has the message. PUBREL was written, or waits for `handle_recorded` if the copy is stored.
    Released,
    /// No copy has this id.
    Unknown,
}

/// The result of an acknowledgement.
#[derive(Debug)]
pub struct Acked {
    pub outcome: AckOutcome,
    /// The copy whose message is no longer held. `None` for PUBCOMP and for repeated packets.
    pub delivery: Option<Delivery>,
    pub tally: Tally,
}

impl Acked {
    pub(super) fn unknown() -> Self {
        Self {
            outcome: AckOutcome::Unknown,
            delivery: None,
            tally: Tally::default(),
        }
    }
}

/// The progress of a stored copy on previous connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The copy was never sent.
    New,
    /// The copy may have been sent.
    Repeated,
    /// QoS 2: the client has the message, and PUBREL is due. The message is no longer needed.
    Received,
}

/// The outcome of a stored copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Settled {
    /// The client has fully acknowledged or rejected the copy.
    Delivered,
    /// A small, ordered copy was delivered at QoS 0, and none is in flight. No connection sends it again, so this is not urgent.
    Written,
    /// QoS 2: the client has the message. PUBREL waits until the cluster has recorded this: see `Outbound::handle_recorded`.
    Received,
    /// QoS 2: a previous connection may have sent the copy, and this one must not. It goes on like `Received`, to free its packet id.
    Withheld,
    /// No outcome: sending waits until the cluster has recorded the earlier outcome of this copy. See `Outbound::handle_recorded`.
    Awaited,
    Expired,
    Dropped(DropReason),
}
