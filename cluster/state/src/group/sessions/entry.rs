//! The copy of a message in one queue.

use std::sync::Arc;

use flotte_proto::JobSource;
use smallvec::SmallVec;

use super::message::Stored;

/// One copy of a message for one client.
#[derive(Debug, Clone)]
pub(super) struct QueueEntry {
    /// `None` once the client has received the message or the copy is settled.
    pub message: Option<Arc<Stored>>,
    /// The subscription identifier if there is exactly one, or else 0. An enum would make every copy a third larger.
    pub id: u32,
    pub rare: Option<Box<Rare>>,
    pub qos: u8,
    pub retain: bool,
    pub stage: Stage,
    /// In a session: a shared queue has assigned the message, so no overflow drops it. The member's window bounds such copies,
    /// and the session's limits do not. Below feature level 11, a new dead letter has the flag too, because its room was checked
    /// before. In a shared queue: the flag keeps the copy in memory.
    pub is_assigned: bool,
}

/// The fields that few copies need. They are boxed, so that other copies stay small.
#[derive(Debug, Clone)]
pub(super) enum Rare {
    /// More than one subscription identifier.
    Ids(Box<[u32]>),
    /// The queue of a job. A job has at most one identifier.
    Source(JobSource),
}

const _: () = assert!(size_of::<QueueEntry>() <= 24);

impl QueueEntry {
    /// A copy with these subscription identifiers. The caller sets the other fields.
    pub fn with_ids(ids: &[u32]) -> Self {
        let (id, rare) = match ids {
            [] => (0, None),
            [id @ 1..=u32::MAX] => (*id, None),
            _ => (0, Some(Box::new(Rare::Ids(ids.into())))),
        };
        Self {
            message: None,
            id,
            rare,
            qos: 0,
            retain: false,
            stage: Stage::Waiting,
            is_assigned: false,
        }
    }

    pub fn ids(&self) -> &[u32] {
        match self.rare.as_deref() {
            Some(Rare::Ids(ids)) => ids,
            _ if self.id == 0 => &[],
            _ => std::slice::from_ref(&self.id),
        }
    }

    /// Names the shared queue that has moved this copy into a session.
    pub fn with_source(mut self, source: Option<JobSource>) -> Self {
        self.rare = self.rare.or(source.map(|one| Box::new(Rare::Source(one))));
        self
    }

    pub fn set_source(&mut self, source: Option<JobSource>) {
        self.rare = source.map(|one| Box::new(Rare::Source(one)));
    }

    /// The source of a job that can still go back to it.
    pub fn job(&self) -> Option<&JobSource> {
        self.source().filter(|_| self.message.is_some())
    }

    /// Tells whether this copy only holds the packet id of a job that has left the session.
    pub fn is_left_by_job(&self) -> bool {
        self.source().is_some() && self.message.is_none()
    }

    pub fn source(&self) -> Option<&JobSource> {
        match self.rare.as_deref()? {
            Rare::Source(source) => Some(source),
            Rare::Ids(_) => None,
        }
    }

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
