//! Keeps the queues of a group within the budget of the nodes that hold it. A node measures its own backlogs, and puts its
//! conclusion into the log. So all replicas drop the same copies, although their memory and their files differ.

use std::cmp::Reverse;
use std::iter::Sum;

use flotte_cluster_base::id::NodeId;
use flotte_cluster_base::level::FeatureLevel;
use flotte_cluster_base::task::step_over;
use flotte_cluster_sinks::LaneId;
use flotte_proto::{GiveWay, Measure, Overflow, QueueLimits, StopRecord};

use super::queue::Queue;
use super::{ChunkSum, Session, SessionNo, Sessions, Sums};
use crate::group::{QueueOwner, QueueRules};

/// How long a stop lasts. Its node repeats it, so the stop of a dead node ends by itself.
const STOP_MS: u64 = 5_000;
/// The most copies that one command drops, because a replica does nothing else meanwhile.
const TRIMMED_MAX: usize = 200_000;

/// What the queues of some groups hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BacklogSum {
    /// Those in memory.
    pub copies: u64,
    pub memory_bytes: u64,
    /// The memory if all payloads were in files.
    pub least_memory_bytes: u64,
    /// The size in a snapshot, plus what the chunks count.
    pub disk_bytes: u64,
    pub chunks: ChunkSum,
    /// It rises by what each new copy would add to `disk_bytes` in a long queue. An installed snapshot resets it.
    pub inflow_bytes: u64,
    /// A backup is being restored.
    pub is_restoring: bool,
}

impl BacklogSum {
    /// The memory of a copy: its slot, and its share of the free slots of a queue.
    pub const COPY_MEMORY_BYTES: u64 = 48;
    /// The size of a copy in a snapshot.
    pub const COPY_DISK_BYTES: u64 = 8;

    /// What chunks of this size count against the disk limit. They are not copied into each snapshot, so they need less spare space.
    pub fn counted(chunk_bytes: u64) -> u64 {
        chunk_bytes / 2
    }

    /// The size in a snapshot. A summary takes less there than in memory.
    pub fn snapshot_bytes(self) -> u64 {
        (self.disk_bytes + self.chunks.exempt_bytes)
            .saturating_sub(Self::counted(self.chunks.file_bytes))
            + self.chunks.memory_bytes / 5
    }

    /// How much larger this is than `before`.
    pub fn beyond(self, before: Self) -> Self {
        Self {
            copies: self.copies.saturating_sub(before.copies),
            memory_bytes: self.memory_bytes.saturating_sub(before.memory_bytes),
            least_memory_bytes: self
                .least_memory_bytes
                .saturating_sub(before.least_memory_bytes),
            disk_bytes: self.disk_bytes.saturating_sub(before.disk_bytes),
            chunks: self.chunks.zip(before.chunks, u64::saturating_sub),
            inflow_bytes: self.inflow_bytes.saturating_sub(before.inflow_bytes),
            ..self
        }
    }
}

impl Sum for BacklogSum {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            copies: sum.copies + one.copies,
            memory_bytes: sum.memory_bytes + one.memory_bytes,
            least_memory_bytes: sum.least_memory_bytes + one.least_memory_bytes,
            disk_bytes: sum.disk_bytes + one.disk_bytes,
            chunks: sum.chunks.zip(one.chunks, u64::saturating_add),
            inflow_bytes: sum.inflow_bytes + one.inflow_bytes,
            is_restoring: sum.is_restoring || one.is_restoring,
        })
    }
}

/// The sizes of the largest queues, in some [`Measure`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Largest {
    /// Among the queues that may drop old copies.
    pub yielding: u64,
    /// Among the others: their policy forbids it, or all their copies may have been sent.
    pub keeping: u64,
    /// How many queues hold messages.
    pub queues: u64,
}

impl Largest {
    /// The largest among the queues of both.
    pub fn and(self, other: Self) -> Self {
        Self {
            yielding: self.yielding.max(other.yielding),
            keeping: self.keeping.max(other.keeping),
            queues: self.queues + other.queues,
        }
    }
}

/// The largest queues of a group, without and with a connected reader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueSizes {
    pub offline: Largest,
    pub connected: Largest,
}

impl QueueSizes {
    /// The largest queues, if those with a connected reader count only above `connected_bytes`.
    pub fn largest(self, connected_bytes: u64) -> Largest {
        let counted = |bytes: u64| if bytes > connected_bytes { bytes } else { 0 };
        self.offline.and(Largest {
            yielding: counted(self.connected.yielding),
            keeping: counted(self.connected.keeping),
            ..self.connected
        })
    }
}

/// A queue, as a shortage sees it.
pub(super) struct Candidate<'a> {
    pub queue: &'a Queue,
    /// The queue may drop old copies.
    pub yields: bool,
    pub is_connected: bool,
}

/// From which size on a queue must not grow. The default has no such size.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ceiling {
    offline: Bounds,
    /// Never below `offline`.
    connected: Bounds,
}

#[derive(Debug, Clone, Copy, Default)]
struct Bounds {
    whole_bytes: Option<u64>,
    resident_bytes: Option<u64>,
    copies: Option<u64>,
}

impl Ceiling {
    /// The limits for the next message. A queue that must not grow counts as full, so its overflow policy applies.
    pub(super) fn narrow(
        self,
        mut limits: QueueLimits,
        queue: &Queue,
        is_connected: impl FnOnce() -> bool,
    ) -> QueueLimits {
        let overflow = limits.overflow();
        if self.offline.stop(queue, overflow)
            && (self.connected.stop(queue, overflow) || !is_connected())
        {
            limits.messages = limits.messages.min(queue.counted().copies.max(1) as u32);
        }
        limits
    }
}

impl Bounds {
    fn stop(self, queue: &Queue, overflow: Overflow) -> bool {
        let reaches = |max: Option<u64>, size: u64| max.is_some_and(|max| size >= max);
        let resident_bytes = queue.size(Measure::Resident);
        // With chunks, the oldest copy is on disk, so replacing it would save no memory. Such a queue is only cut.
        let saves_memory =
            || !queue.is_paged() || resident_bytes > 0 && overflow != Overflow::DropOld;
        reaches(self.whole_bytes, queue.size(Measure::Whole))
            || reaches(self.resident_bytes, resident_bytes) && saves_memory()
            || reaches(self.copies, queue.len().into()) && !queue.is_paged()
    }
}

/// The work of one command that shrinks queues.
pub(super) struct Cut {
    /// The size to which the current queue shrinks.
    pub bytes: u64,
    pub measure: Measure,
    pub copies_left: usize,
    pub now_ms: u64,
}

impl Cut {
    /// Tells whether a queue must lose another copy, and counts that copy.
    pub fn takes_one(&mut self, queue: &Queue) -> bool {
        let takes = queue.size(self.measure) > self.bytes && self.copies_left > 0;
        self.copies_left -= usize::from(takes);
        takes
    }
}

/// A queue that may drop old copies.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Yielding {
    Session(Box<[u8]>, u32),
    Share(String),
}

impl Sessions {
    pub(in crate::group) fn backlog(&self, is_restoring: bool) -> BacklogSum {
        let (copies, stored) = (self.resident_copies(), self.counts.stored);
        let fixed = copies * BacklogSum::COPY_MEMORY_BYTES + stored.chunks.memory_bytes;
        BacklogSum {
            copies,
            memory_bytes: stored.memory + fixed,
            least_memory_bytes: stored.least_memory + fixed,
            disk_bytes: stored.disk
                + copies * BacklogSum::COPY_DISK_BYTES
                + BacklogSum::counted(stored.chunks.file_bytes)
                - stored.chunks.exempt_bytes,
            chunks: stored.chunks,
            inflow_bytes: self.counts.inflow_bytes,
            is_restoring,
        }
    }

    fn resident_copies(&self) -> u64 {
        self.counts
            .queued()
            .saturating_sub(self.counts.stored.chunks.copies)
    }

    /// Takes time in proportion to the number of queues that hold messages.
    pub fn sizes(&self, measure: Measure) -> QueueSizes {
        let sessions = self.all.busy().map(|(_, one)| one.candidate());
        let shares = self.shares.candidates().map(|(_, one)| one);
        let mut sizes = QueueSizes::default();
        for one in sessions.chain(shares) {
            let largest = match one.is_connected {
                true => &mut sizes.connected,
                false => &mut sizes.offline,
            };
            let size = match one.yields {
                true => &mut largest.yielding,
                false => &mut largest.keeping,
            };
            *size = one.queue.size(measure).max(*size);
            largest.queues += u64::from(one.queue.len() > 0);
        }
        sizes
    }

    pub(super) fn ceiling(&self, now_ms: u64) -> Ceiling {
        let bounds = |bytes: fn(&StopRecord) -> u64, copies_max: u64| {
            let lowest = |measure| {
                let stops = self.stops.iter();
                let stops =
                    stops.filter(|stop| now_ms < stop.until_ms && stop.measure() == measure);
                stops.map(bytes).min()
            };
            let is_over = copies_max > 0 && self.resident_copies() >= copies_max;
            Bounds {
                whole_bytes: lowest(Measure::Whole),
                resident_bytes: lowest(Measure::Resident),
                copies: is_over.then(|| copies_max / self.queue_count().max(1) as u64),
            }
        };
        // In a burst, the queues of connected clients share an eighth more.
        let spare = match self.level >= FeatureLevel::FLOWING_QUEUES {
            true => self.copies_max / 8,
            false => 0,
        };
        Ceiling {
            offline: bounds(|stop| stop.bytes, self.copies_max),
            connected: bounds(
                |stop| stop.bytes.max(stop.connected_bytes),
                self.copies_max + spare,
            ),
        }
    }

    /// Applies what a node asks for because its backlogs are at their limit.
    pub(in crate::group) fn give_way(&mut self, from: NodeId, asked: GiveWay, now_ms: u64) {
        self.stops
            .retain(|stop| stop.node_id != from.0 && now_ms < stop.until_ms);
        self.stops.extend(asked.stop_bytes.map(|bytes| StopRecord {
            node_id: from.0,
            bytes,
            until_ms: now_ms + STOP_MS,
            measure: asked.measure,
            connected_bytes: asked.connected_bytes,
        }));
        if let Some(bytes) = asked.trim_bytes {
            step_over(self.queue_count(), || self.trim(bytes, asked, now_ms));
        }
    }

    /// Shrinks the queues that may drop old copies, the largest first. Expired copies go before others.
    fn trim(&mut self, bytes: u64, asked: GiveWay, now_ms: u64) {
        let mut cut = Cut {
            bytes,
            measure: asked.measure(),
            copies_left: TRIMMED_MAX,
            now_ms,
        };
        for (_, yielding, bytes) in self.yielding_above(bytes, asked) {
            cut.bytes = bytes;
            match yielding {
                _ if cut.copies_left == 0 => return,
                Yielding::Share(text) => self.shares.trim(&text, &mut cut, &mut self.counts),
                Yielding::Session(_, slot) => {
                    if let Some(session) = self.all.get_mut(slot) {
                        self.sums.subtract(Sums::of(session));
                        let end = session.protected_end();
                        session.queue.trim(&mut cut, end, &mut self.counts);
                        self.paging.note(slot, session);
                        self.sums.add(Sums::of(session));
                    }
                }
            }
        }
    }

    /// The queues to cut, each with its size before and after. Slots differ between replicas, so names order equal queues.
    fn yielding_above(&self, bytes: u64, asked: GiveWay) -> Vec<(Reverse<u64>, Yielding, u64)> {
        let sizes = |one: Candidate<'_>| {
            let spared = if one.is_connected {
                asked.connected_bytes
            } else {
                0
            };
            let (before, after) = (one.queue.size(asked.measure()), bytes.max(spared));
            (one.yields && before > after).then_some((Reverse(before), after))
        };
        let mut found = Vec::new();
        for (slot, one) in self.all.busy() {
            if let Some((before, after)) = sizes(one.candidate()) {
                found.push((before, Yielding::Session((*one.client).into(), slot), after));
            }
        }
        for (text, one) in self.shares.candidates() {
            if let Some((before, after)) = sizes(one) {
                found.push((before, Yielding::Share(text.to_owned()), after));
            }
        }
        found.sort_unstable();
        found
    }

    /// Gives the queue of a session the limits of its rule.
    pub(in crate::group) fn apply_rules(
        &mut self,
        number: SessionNo,
        owner: QueueOwner<'_>,
        rules: &QueueRules,
    ) {
        // Look first: a change copies a session that a snapshot still holds.
        if let Some(limits) = self.limits_to_change(number, owner, rules)
            && let Some(session) = self.all.get_mut(number.0)
        {
            self.sums.subtract(Sums::of(session));
            session.limits = limits;
            self.sums.add(Sums::of(session));
        }
    }

    /// The limits that the rules give a session, unless it has them.
    pub(in crate::group) fn limits_to_change(
        &self,
        number: SessionNo,
        owner: QueueOwner<'_>,
        rules: &QueueRules,
    ) -> Option<QueueLimits> {
        let limits = self.limits(number)?;
        Some(rules.limit(owner, limits)).filter(|ruled| *ruled != limits)
    }

    /// Panics unless the backlog is the sum of the queued messages. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_backlog(&self) {
        let sessions = self.all.iter().map(|session| &session.queue);
        let queues = sessions.chain(self.shares.candidates().map(|(_, one)| one.queue));
        let queues = Vec::from_iter(queues.chain([&self.unsent_jobs]));
        let copies = queues.iter().flat_map(|queue| queue.resident());
        let mut seen = std::collections::BTreeSet::new();
        let mut stored = super::message::StoredBytes::default();
        for message in copies.filter_map(|copy| copy.message.as_ref()) {
            if seen.insert(std::sync::Arc::as_ptr(message)) {
                stored.add(message);
            }
        }
        for queue in &queues {
            stored.chunks.queues += u64::from(queue.has_chunks());
            queue.chunks().for_each(|chunk| stored.chunks.add(chunk));
        }
        assert_eq!(stored, self.counts.stored);
    }
}

impl Session {
    /// A shortage spares the lane of a sink as it spares a connected client.
    pub(super) fn has_reader(&self) -> bool {
        self.is_connected || LaneId::fits(&self.client)
    }

    pub(super) fn protected_end(&self) -> u64 {
        self.queue.protected_end(&self.limits, self.is_connected)
    }

    fn candidate(&self) -> Candidate<'_> {
        let drops_old = self.limits.overflow() == Overflow::DropOld;
        Candidate {
            queue: &self.queue,
            yields: drops_old && self.queue.can_drop_from(self.protected_end()),
            is_connected: self.has_reader(),
        }
    }
}
