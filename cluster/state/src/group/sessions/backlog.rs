//! The queue of a session or of a shared subscription, as operators see it. Nothing here changes the state.

use std::ops::Range;

use flotte_cluster_sink_catalog::LaneId;
use flotte_proto::{Measure, QueueLimits};

use super::Sessions;
use super::queue::Queue;

/// The figures of one queue.
#[derive(Debug, Clone, Copy, Default)]
pub struct Backlog<'a> {
    /// The client id, or `$share/NAME/FILTER`.
    pub name: &'a [u8],
    pub is_shared: bool,
    /// This is one lane of a shared queue or of a sink.
    pub is_lane: bool,
    /// Its messages go to the disk, so a shortage of memory takes none of them.
    pub is_on_disk: bool,
    /// The client or a member is connected.
    pub is_connected: bool,
    /// Distinguishes the queue from an earlier queue with the same name.
    pub since: u64,
    pub messages: u64,
    /// The part of `messages` that was not given to a member, or not sent on a previous connection.
    pub unsent: u64,
    pub bytes: u64,
    /// Messages that the full queue has dropped.
    pub overflowed: u64,
    pub limits: QueueLimits,
    /// The state time at which the oldest message arrived.
    pub oldest_ms: Option<u64>,
    /// Set if the session of an offline client ends with these messages.
    pub expiry: Option<Expiry>,
}

/// The state times at which a client went offline, and at which its session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiry {
    pub since_ms: u64,
    pub due_ms: u64,
}

/// A queue that has ended with messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndedBacklog {
    /// The client id, or `$share/NAME/FILTER`.
    pub name: String,
    pub is_shared: bool,
    pub cause: EndCause,
    pub messages: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndCause {
    /// Nobody was connected to read the queue.
    Expired,
    LastMemberLeft,
    /// Another user has connected with the client id. It is `None` if that client has no user name.
    TakenBy(Option<String>),
}

impl<'a> Backlog<'a> {
    /// Returns these figures for a queue that can be evicted. It counts as on the disk unless it has many broadcasts in memory.
    pub(super) fn evictable(self, queue: &Queue) -> Self {
        Self {
            is_on_disk: queue.broadcasts_in_memory() == 0,
            ..self
        }
    }

    pub(super) fn of(name: &'a [u8], queue: &Queue, limits: &QueueLimits) -> Self {
        Self {
            name,
            messages: queue.len().into(),
            unsent: queue
                .end()
                .saturating_sub(queue.sent_end().max(queue.first())),
            bytes: queue.bytes(),
            is_on_disk: queue.is_paged() && queue.size(Measure::Resident) == 0,
            overflowed: queue.overflowed(),
            limits: *limits,
            oldest_ms: queue.oldest_ms(),
            ..Self::default()
        }
    }
}

impl Sessions {
    /// One past the highest slot of a session.
    pub fn slots_end(&self) -> usize {
        self.all.end()
    }

    /// The queues of the sessions in these slots.
    pub fn backlogs(&self, slots: Range<usize>) -> impl Iterator<Item = Backlog<'_>> {
        let all = slots.filter_map(|slot| self.all.get(slot as u32));
        all.map(|session| {
            let backlog = Backlog {
                is_connected: session.is_connected,
                since: session.since,
                is_lane: LaneId::fits(&session.client),
                ..Backlog::of(&session.client, &session.queue, &session.limits)
            };
            if self.evicts() {
                backlog.evictable(&session.queue)
            } else {
                backlog
            }
        })
    }
}
