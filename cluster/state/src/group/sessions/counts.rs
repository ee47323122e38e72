//! Counts the message copies of durable sessions: accepted = delivered + queued + expired + dropped. The counters are replicated.
//! Only the group's leader reports them, so each copy counts once in the cluster.

use flotte_cluster_sink_catalog::LaneId;
use flotte_proto::{CountsRecord, DroppedRecord, Fate, QueueLimits};

use super::Session;
use super::message::StoredBytes;
use super::queue::Queue;

/// A queue is nearly full above this percentage of its message limit or byte limit.
const NEARLY_FULL: u64 = 80;

/// Current totals over the sessions of a group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sums {
    /// Sessions whose client is offline.
    pub away: u64,
    /// Subscriptions of the offline sessions, including shared subscriptions.
    pub subscriptions: u64,
    /// Sessions whose queue is nearly full.
    pub nearly_full: u64,
    /// Bytes in all queues. A message counts once for each queue that holds it.
    pub bytes: u64,
    /// Sessions that have a reader, and more than a few messages.
    pub readers: u64,
}

impl Sums {
    pub(super) fn of(session: &Session) -> Sums {
        let queue = &session.queue;
        Sums {
            away: u64::from(!session.is_connected && !LaneId::fits(&session.client)),
            subscriptions: match session.is_connected {
                true => 0,
                false => session.subscriptions.len() as u64,
            },
            nearly_full: u64::from(is_nearly_full(queue, &session.limits)),
            bytes: queue.bytes(),
            readers: u64::from(queue.needs_part() && session.has_reader()),
        }
    }

    pub(super) fn add(&mut self, more: Sums) {
        self.away += more.away;
        self.subscriptions += more.subscriptions;
        self.nearly_full += more.nearly_full;
        self.bytes += more.bytes;
        self.readers += more.readers;
    }

    pub(super) fn subtract(&mut self, less: Sums) {
        self.away -= less.away;
        self.subscriptions -= less.subscriptions;
        self.nearly_full -= less.nearly_full;
        self.bytes -= less.bytes;
        self.readers -= less.readers;
    }
}

pub(super) fn is_nearly_full(queue: &Queue, limits: &QueueLimits) -> bool {
    let is_above =
        |value: u64, max: u64| value > max / 100 * NEARLY_FULL + max % 100 * NEARLY_FULL / 100;
    is_above(queue.len().into(), limits.messages.into()) || is_above(queue.bytes(), limits.bytes)
}

/// Why a copy was dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dropped {
    QueueFull,
    TooLarge,
    Invalid,
    SessionEnd,
    Unmounted,
    Denied,
    /// A member of the shared subscription took over the copy and counts it from now on.
    ShareMoved,
    Undeliverable,
}

impl Dropped {
    const ALL: [Self; 8] = [
        Self::QueueFull,
        Self::TooLarge,
        Self::Invalid,
        Self::SessionEnd,
        Self::Unmounted,
        Self::Denied,
        Self::ShareMoved,
        Self::Undeliverable,
    ];

    /// The metric label. Copies held by a node use the same labels.
    pub const fn label(self) -> &'static str {
        match self {
            Self::QueueFull => "queue_full",
            Self::TooLarge => "too_large",
            Self::Invalid => "invalid",
            Self::SessionEnd => "session_end",
            Self::Unmounted => "unmounted",
            Self::Denied => "denied",
            Self::ShareMoved => "share_moved",
            Self::Undeliverable => "undeliverable",
        }
    }
}

/// Counts of copies since the group was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub accepted: u64,
    pub delivered: u64,
    pub expired: u64,
    dropped: [u64; Dropped::ALL.len()],
    /// The space of the messages that are queued now. A snapshot omits it, because it is summed up again from the restored
    /// queues.
    pub(super) stored: StoredBytes,
    /// What all copies since the last snapshot was loaded would count against the disk limit, if nobody read them. For operators.
    pub(super) inflow_bytes: u64,
}

impl Counts {
    pub(super) fn drop(&mut self, reason: Dropped, copies: u64) {
        self.dropped[reason as usize] += copies;
    }

    pub(super) fn settle(&mut self, fate: Fate) {
        match fate {
            Fate::Delivered => self.delivered += 1,
            Fate::Expired => self.expired += 1,
            Fate::TooLarge => self.drop(Dropped::TooLarge, 1),
            Fate::Invalid => self.drop(Dropped::Invalid, 1),
            Fate::Unmounted => self.drop(Dropped::Unmounted, 1),
            Fate::Denied => self.drop(Dropped::Denied, 1),
            Fate::Undeliverable => self.drop(Dropped::Undeliverable, 1),
            Fate::Handed => self.drop(Dropped::ShareMoved, 1),
            Fate::Abandoned => self.drop(Dropped::SessionEnd, 1),
            Fate::Received | Fate::Withheld => {}
            Fate::Returned | Fate::Refused | Fate::Accepted | Fate::Deferred => {}
        }
    }

    /// Dropped copies, by reason.
    pub fn dropped(&self) -> impl Iterator<Item = (Dropped, u64)> {
        Dropped::ALL.into_iter().zip(self.dropped)
    }

    /// Copies that full queues have dropped.
    pub fn overflowed(&self) -> u64 {
        self.dropped[Dropped::QueueFull as usize]
    }

    /// Copies that are not yet delivered, expired or dropped.
    pub fn queued(&self) -> u64 {
        let gone = self.delivered + self.expired + self.dropped.iter().sum::<u64>();
        self.accepted.saturating_sub(gone)
    }

    pub(super) fn record(&self) -> CountsRecord {
        let dropped = self.dropped().filter(|(_, copies)| *copies > 0);
        CountsRecord {
            accepted: self.accepted,
            delivered: self.delivered,
            expired: self.expired,
            dropped: dropped
                .map(|(reason, copies)| DroppedRecord {
                    reason: reason.label().into(),
                    copies,
                })
                .collect(),
        }
    }

    pub(super) fn restore(record: &CountsRecord) -> Self {
        let mut counts = Self {
            accepted: record.accepted,
            delivered: record.delivered,
            expired: record.expired,
            ..Self::default()
        };
        for dropped in &record.dropped {
            let mut all = Dropped::ALL.into_iter();
            if let Some(reason) = all.find(|reason| reason.label() == dropped.reason) {
                counts.drop(reason, dropped.copies);
            }
        }
        counts
    }
}
