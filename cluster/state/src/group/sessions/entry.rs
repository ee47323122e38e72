//! The copy of a message in one queue.

use std::sync::Arc;

use smallvec::SmallVec;

use super::message::Stored;

/// One copy of a message for one client.
#[derive(Debug, Clone)]
pub(super) struct QueueEntry {
    /// `None` once the client has received the message or the copy is settled.
    pub message: Option<Arc<Stored>>,
    pub ids: Ids,
    pub qos: u8,
    pub retain: bool,
    pub stage: Stage,
    /// A shared queue has assigned the message to this session. The member's window bounds those, so the session's limits do not.
    /// A new dead letter has the flag too, because its room was checked before.
    pub is_assigned: bool,
}

impl QueueEntry {
    /// Tells whether this is a QoS 2 copy whose receipt is not recorded.
    pub fn is_unreceived(&self) -> bool {
        self.qos == 2 && self.stage == Stage::Waiting
    }
}

/// The delivery stage of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// The client has not acknowledged the copy.
    Waiting,
    /// QoS 2: the client has received the copy, and PUBREL is due.
    Received,
    /// Settled, but an earlier copy is not.
    Done,
}

/// The subscription identifiers of a copy. Most copies have at most one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum Ids {
    #[default]
    None,
    One(u32),
    /// The second box keeps every copy small.
    Many(Box<Box<[u32]>>),
}

impl Ids {
    pub fn new(ids: &[u32]) -> Self {
        match ids {
            [] => Ids::None,
            [id] => Ids::One(*id),
            _ => Ids::Many(Box::new(ids.into())),
        }
    }

    pub fn as_slice(&self) -> &[u32] {
        match self {
            Ids::None => &[],
            Ids::One(id) => std::slice::from_ref(id),
            Ids::Many(ids) => ids,
        }
    }
}

/// A copy in the form that the client's owner sends.
#[derive(Debug, Clone)]
pub struct QueuedCopy {
    pub sequence: u64,
    /// `None` if the client has received the message and PUBREL is due.
    pub message: Option<Arc<Stored>>,
    /// The lower of the publisher's QoS and the subscription's QoS.
    pub qos: u8,
    /// The RETAIN flag to send.
    pub retain: bool,
    /// The identifiers of the matching subscriptions.
    pub subscription_ids: SmallVec<[u32; 1]>,
    /// The copy may have been sent on a previous connection.
    pub is_repeated: bool,
}
