//! Keeps the queues of a group within the budget of the nodes that hold it. A node measures its own backlogs, and puts its
//! conclusion into the log. So all replicas drop the same copies, although their memory and their files differ.

use std::cell::LazyCell;
use std::cmp::Reverse;

use bytes::Bytes;
use flotte_cluster_process::task::step_over;
use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{GiveWay, Measure, Overflow, QueueLimits, StopRecord};

use super::queue::{Queue, is_broadcast};
use super::{BacklogSum, Counts, Session, SessionNo, Sessions, Stored, Sums};
use crate::group::{QueueOwner, QueueRules};

/// How long a stop lasts. A node repeats its stop for as long as it needs it. So the stop of a dead node ends by itself.
const STOP_MS: u64 = 5_000;
/// The most copies that one command drops, because a replica does nothing else meanwhile.
const TRIMMED_MAX: usize = 200_000;

/// The sizes of the largest queues, in some [`Measure`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Largest {
    /// The largest of the queues that may drop old copies.
    pub yielding: u64,
    /// The largest of the other queues. Their overflow policy forbids the drop, or all their copies may have been sent.
    pub keeping: u64,
    /// How many queues hold messages.
    pub queues: u64,
}

impl Largest {
    /// The size of the largest queue of either kind.
    pub fn bytes(self) -> u64 {
        self.yielding.max(self.keeping)
    }

    /// Combines the figures of two sets of queues.
    pub fn and(self, other: Self) -> Self {
        Self {
            yielding: self.yielding.max(other.yielding),
            keeping: self.keeping.max(other.keeping),
            queues: self.queues + other.queues,
        }
    }

    fn add(&mut self, bytes: u64, yields: bool) {
        let size = if yields {
            &mut self.yielding
        } else {
            &mut self.keeping
        };
        *size = bytes.max(*size);
        self.queues += 1;
    }
}

/// The largest queues of a group, without and with a connected reader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueSizes {
    pub offline: Largest,
    pub connected: Largest,
    /// The lanes of shared queues and sinks. Each counts as one queue with its lanes in other groups, so `offline` and
    /// `connected` leave them out.
    pub lanes: Vec<LaneSize>,
    /// Filled only for [`Measure::Whole`].
    pub broadcasts: Broadcasts,
}

/// The broadcasts that the queues of a group have on the disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Broadcasts {
    /// The most broadcast bytes in a single queue, without and with a connected reader.
    pub offline: Largest,
    pub connected: Largest,
    /// The broadcast bytes of all queues together.
    pub bytes: u64,
}

/// One lane of a shared queue or of a sink.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LaneSize {
    /// As in [`flotte_proto::LaneBound`].
    pub name: Bytes,
    /// The same for all lanes of one queue.
    pub queue: Bytes,
    pub bytes: u64,
    /// The lane may drop old copies.
    pub yields: bool,
    pub is_connected: bool,
}

impl QueueSizes {
    /// Counts a queue that holds messages.
    pub fn add(&mut self, bytes: u64, yields: bool, is_connected: bool) {
        if is_connected {
            self.connected.add(bytes, yields);
        } else {
            self.offline.add(bytes, yields);
        }
    }

    /// The sizes if only the broadcasts on the disk count.
    pub fn of_broadcasts(&self) -> Self {
        Self {
            offline: self.broadcasts.offline,
            connected: self.broadcasts.connected,
            ..Self::default()
        }
    }

    /// The largest queues, if those with a connected reader count only above `connected_bytes`.
    pub fn largest(&self, connected_bytes: u64) -> Largest {
        let counted = |bytes: u64| if bytes > connected_bytes { bytes } else { 0 };
        self.offline.and(Largest {
            yielding: counted(self.connected.yielding),
            keeping: counted(self.connected.keeping),
            ..self.connected
        })
    }
}

impl Broadcasts {
    fn add(&mut self, one: &Candidate<'_>) {
        let bytes = one.broadcast_bytes();
        self.bytes += bytes;
        match (bytes, one.is_connected) {
            (0, _) => {}
            (_, true) => self.connected.add(bytes, one.yields),
            (_, false) => self.offline.add(bytes, one.yields),
        }
    }
}

/// A queue that a shortage may cut or stop, with the facts that decide that.
pub(super) struct Candidate<'a> {
    /// The client id, or the shared subscription.
    pub name: &'a [u8],
    /// For a lane: the name that all lanes of its queue have in common.
    pub lane_of: Option<&'a [u8]>,
    pub queue: &'a Queue,
    /// This is a shared queue. Its messages never count as broadcasts, even if offline sessions get them too.
    pub is_shared: bool,
    /// Evictions can write the queue to the disk. Only its broadcasts may have to stay in memory.
    pub is_evictable: bool,
    /// The queue may drop old copies.
    pub yields: bool,
    pub is_connected: bool,
}

impl Candidate<'_> {
    fn broadcast_bytes(&self) -> u64 {
        if self.is_shared {
            0
        } else {
            self.queue.broadcasts_on_disk()
        }
    }

    fn size(&self, measure: Measure) -> u64 {
        match measure {
            Measure::Resident if self.is_evictable => self.queue.broadcasts_in_memory(),
            _ => self.queue.size(measure),
        }
    }
}

/// The sizes at which a queue must stop growing. The default stops no queue.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ceiling {
    offline: Bounds,
    /// The bounds for queues with a connected reader. They are never below `offline`.
    connected: Bounds,
    /// Evictions keep the queues within the memory limit. So a shortage of memory stops only broadcasts.
    evicts: bool,
    /// The current message goes to so many queues that its copies may be too large for the disk.
    is_for_broadcast: bool,
    /// A stop for the disk limits the bytes of a queue. Before feature level 11, it limits its messages.
    limits_bytes: bool,
    /// Not even the limits of the queue apply.
    pub(super) is_lifted: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Bounds {
    whole_bytes: Option<u64>,
    /// Like `whole_bytes`, but it counts only the broadcasts that a queue has on the disk.
    broadcast_bytes: Option<u64>,
    resident_bytes: Option<u64>,
    copies: Option<u64>,
}

impl Ceiling {
    /// The ceiling for a message that this many sessions get.
    pub(super) fn for_holders(self, holders: usize) -> Self {
        let is_for_broadcast = self.evicts && is_broadcast(holders as u64);
        Self {
            is_for_broadcast,
            ..self
        }
    }

    /// The ceiling for a queue that an eviction cannot empty.
    pub(super) fn without_evictions(self) -> Self {
        Self {
            evicts: false,
            ..self
        }
    }

    /// The ceiling for the lane with this name.
    pub(super) fn for_lane(mut self, name: &[u8], stops: &[StopRecord], now_ms: u64) -> Self {
        let stops = stops.iter().filter(|stop| now_ms < stop.until_ms);
        for lane in stops
            .flat_map(|stop| &stop.lanes)
            .filter(|lane| lane.name == name)
        {
            for bounds in [&mut self.offline, &mut self.connected] {
                bounds.whole_bytes =
                    Some(bounds.whole_bytes.unwrap_or(u64::MAX).min(lane.stop_bytes));
            }
        }
        self
    }

    /// Drops old broadcasts to make room for a new one, if a shortage stops the broadcasts of a queue with "drop-old". The
    /// ordinary overflow is not used for that, because it would drop the oldest message of any kind. Returns the ceiling that
    /// still applies to the new message.
    pub(super) fn make_room(
        mut self,
        session: &mut Session,
        message: &Stored,
        now_ms: u64,
        counts: &mut Counts,
    ) -> Self {
        if !(self.is_for_broadcast || message.is_broadcast())
            || session.limits.overflow() != Overflow::DropOld
        {
            return self;
        }
        if let Some(bytes_max) = self.broadcasts_max(session, message) {
            let end = session.protected_end();
            (session.queue).replace_broadcasts(bytes_max, end, now_ms, counts);
        }
        let stops = |bounds: Bounds| bounds.stops_broadcast(&session.queue);
        if self.is_for_broadcast
            && stops(self.offline)
            && (stops(self.connected) || !session.has_reader())
            && !session.queue.has_chunks()
        {
            let end = session.protected_end();
            session.queue.drop_oldest_broadcast(end, counts);
        }
        (self.is_for_broadcast, self.offline.broadcast_bytes) = (false, None);
        self
    }

    /// The most bytes of broadcasts that the session's queue may have on the disk. `None` if there is no such stop, or if
    /// `message` is no broadcast.
    pub(super) fn broadcasts_max(self, session: &Session, message: &Stored) -> Option<u64> {
        let offline = (self.offline.broadcast_bytes).filter(|_| message.is_broadcast())?;
        let connected = (self.connected.broadcast_bytes).filter(|_| session.has_reader());
        Some(connected.unwrap_or(offline))
    }

    /// Lowers a queue's `limits` for its next message, whose size is `bytes`. A queue that must not grow then counts as full, so
    /// its overflow policy applies.
    pub(super) fn narrow(
        self,
        mut limits: QueueLimits,
        queue: &Queue,
        bytes: u64,
        is_connected: impl FnOnce() -> bool,
    ) -> QueueLimits {
        let overflow = limits.overflow();
        let is_connected = LazyCell::new(is_connected);
        let holds = |check: &dyn Fn(Bounds) -> bool| {
            check(self.offline) && (check(self.connected) || !*is_connected)
        };
        let stops_for_disk = holds(&|bounds| bounds.stops_for_disk(queue));
        if stops_for_disk && self.limits_bytes {
            // Limit the bytes. With a limit on the number of messages, each small message could push out a large one.
            limits.bytes = limits.bytes.min(queue.counted().bytes.max(bytes));
            return limits;
        }
        let stops = if !self.evicts {
            holds(&|bounds| {
                bounds.stops_for_disk(queue) || bounds.stops_for_memory(queue, overflow)
            })
        } else if stops_for_disk {
            true
        } else {
            // With chunks, the oldest copy is on disk, so replacing it would save no memory. Such a queue is only cut.
            self.is_for_broadcast
                && holds(&|bounds| bounds.stops_broadcast(queue))
                && !(queue.has_chunks() && overflow == Overflow::DropOld)
        };
        if stops {
            limits.messages = limits.messages.min(queue.counted().copies.max(1) as u32);
        }
        limits
    }
}

impl Bounds {
    fn stops_for_disk(self, queue: &Queue) -> bool {
        reaches(self.whole_bytes, queue.size(Measure::Whole))
    }

    fn stops_for_memory(self, queue: &Queue, overflow: Overflow) -> bool {
        let resident_bytes = queue.size(Measure::Resident);
        // With chunks, the oldest copy is on disk, so replacing it would save no memory. Such a queue is only cut.
        let saves_memory =
            || !queue.is_paged() || resident_bytes > 0 && overflow != Overflow::DropOld;
        reaches(self.resident_bytes, resident_bytes) && saves_memory()
            || reaches(self.copies, queue.len().into()) && !queue.is_paged()
    }

    fn stops_broadcast(self, queue: &Queue) -> bool {
        let resident = queue.resident_size();
        reaches(self.resident_bytes, resident.bytes) || reaches(self.copies, resident.copies)
    }
}

/// The size of a queue, as a cut counts it.
fn size_for(asked: &GiveWay, one: &Candidate<'_>) -> u64 {
    if asked.for_broadcasts {
        one.broadcast_bytes()
    } else {
        one.size(asked.measure())
    }
}

fn reaches(max: Option<u64>, size: u64) -> bool {
    max.is_some_and(|max| size >= max)
}

/// The work of one command that shrinks queues.
pub(super) struct Cut {
    /// The size to which the current queue shrinks.
    pub bytes: u64,
    pub measure: Measure,
    pub copies_left: usize,
    pub now_ms: u64,
    /// The group evicts queues, as in [`Ceiling`].
    pub evicts: bool,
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
        let resident_bytes = self.resident_bytes();
        let pinned_bytes = self
            .paging
            .rule
            .packs
            .map_or(u64::MAX, |_| self.paging.pinned_bytes);
        BacklogSum {
            copies,
            resident_bytes,
            pinned_bytes: pinned_bytes.min(resident_bytes),
            deferred_bytes: self
                .paging
                .deferred_bytes
                .min(resident_bytes.saturating_sub(pinned_bytes)),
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

    /// See [`BacklogSum::resident_bytes`].
    pub(super) fn resident_bytes(&self) -> u64 {
        self.counts.stored.resident + self.resident_copies() * BacklogSum::COPY_MEMORY_BYTES
    }

    pub(super) fn evicts(&self) -> bool {
        self.paging.rule.packs.is_some()
    }

    pub(in crate::group) fn is_at_copies_max(&self) -> bool {
        self.copies_max > 0 && self.resident_copies() >= self.copies_max
    }

    pub(super) fn resident_copies(&self) -> u64 {
        self.counts
            .queued()
            .saturating_sub(self.counts.stored.chunks.copies)
    }

    /// Takes time in proportion to the number of queues that hold messages.
    pub fn sizes(&self, measure: Measure) -> QueueSizes {
        let sessions = self.all.busy().map(|(_, one)| one.candidate(self.evicts()));
        let shares = self.shares.candidates().map(|(_, one)| one);
        let joins_lanes = measure == Measure::Whole && self.level >= FeatureLevel::WHOLE_QUEUES;
        let mut sizes = QueueSizes::default();
        for one in sessions.chain(shares).filter(|one| one.queue.len() > 0) {
            let Candidate {
                yields,
                is_connected,
                ..
            } = one;
            if measure == Measure::Whole {
                sizes.broadcasts.add(&one);
            }
            match one.lane_of.filter(|_| joins_lanes) {
                Some(queue) => sizes.lanes.push(LaneSize {
                    name: Bytes::copy_from_slice(one.name),
                    queue: Bytes::copy_from_slice(queue),
                    bytes: one.size(measure),
                    yields,
                    is_connected,
                }),
                None => sizes.add(one.size(measure), yields, is_connected),
            }
        }
        sizes
    }

    pub(super) fn ceiling(&self, now_ms: u64) -> Ceiling {
        let bounds = |bytes: fn(&StopRecord) -> u64, copies_max: u64| {
            let stops = |measure| {
                let stops = self.stops.iter();
                stops.filter(move |stop| now_ms < stop.until_ms && stop.measure() == measure)
            };
            let is_over = copies_max > 0 && self.resident_copies() >= copies_max;
            Bounds {
                whole_bytes: stops(Measure::Whole)
                    .filter(|stop| !stop.for_broadcasts)
                    .map(bytes)
                    .min(),
                broadcast_bytes: stops(Measure::Whole)
                    .filter(|stop| stop.for_broadcasts)
                    .map(bytes)
                    .min(),
                resident_bytes: stops(Measure::Resident).map(bytes).min(),
                copies: is_over.then(|| copies_max / self.queue_count().max(1) as u64),
            }
        };
        // In a burst, the queues of connected clients stop later: their bound on the group's copies is an eighth higher.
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
            evicts: self.evicts(),
            is_for_broadcast: false,
            limits_bytes: self.level >= FeatureLevel::PACKS,
            is_lifted: false,
        }
    }

    /// Applies what a node asks for because its backlogs are at their limit.
    pub(in crate::group) fn give_way(&mut self, from: NodeId, mut asked: GiveWay, now_ms: u64) {
        if self.level < FeatureLevel::WHOLE_QUEUES {
            asked.lanes.clear();
        }
        if let Some((packs, bytes)) = self.paging.rule.packs.as_mut().zip(asked.resident_bytes) {
            packs.resident_bytes = packs.resident_bytes.min(bytes);
            packs.broadcast_bytes = packs
                .broadcast_bytes
                .min(bytes.saturating_add(bytes / 5 * 2));
        }
        self.stops
            .retain(|stop| stop.node_id != from.0 && now_ms < stop.until_ms);
        self.stops.extend(asked.stop_bytes.map(|bytes| StopRecord {
            node_id: from.0,
            bytes,
            until_ms: now_ms + STOP_MS,
            measure: asked.measure,
            connected_bytes: asked.connected_bytes,
            lanes: asked.lanes.clone(),
            for_broadcasts: asked.for_broadcasts,
        }));
        if asked.trim_bytes.is_some() || asked.lanes.iter().any(|lane| lane.trim_bytes.is_some()) {
            step_over(self.queue_count(), || self.trim(&asked, now_ms));
        }
    }

    /// Shrinks the queues that may drop old copies, the largest first. Expired copies go before others.
    pub(super) fn trim(&mut self, asked: &GiveWay, now_ms: u64) {
        let mut cut = Cut {
            bytes: 0,
            measure: asked.measure(),
            copies_left: TRIMMED_MAX,
            now_ms,
            evicts: self.evicts(),
        };
        // A packed chunk is dropped whole, so its queue may lose too much. `credit` is that excess: the next queue loses that
        // much less.
        let (mut credit, evicts) = (0, cut.evicts);
        for (_, yielding, bytes) in self.yielding_above(asked) {
            cut.bytes = bytes + credit;
            match yielding {
                _ if cut.copies_left == 0 => return,
                Yielding::Share(text) => self.shares.trim(&text, &mut cut, &mut self.counts),
                Yielding::Session(_, slot) => {
                    let Some(session) = self.all.get_mut(slot) else {
                        continue;
                    };
                    self.sums.subtract(Sums::of(session));
                    let (end, queue) = (session.protected_end(), &mut session.queue);
                    if asked.for_broadcasts || evicts && cut.measure == Measure::Resident {
                        queue.trim_broadcasts(&mut cut, end, &mut self.counts);
                    } else {
                        queue.trim(&mut cut, end, &mut self.counts);
                    }
                    if self.level >= FeatureLevel::PACKS && cut.measure == Measure::Whole {
                        let left = size_for(asked, &session.candidate(evicts));
                        credit = cut.bytes.saturating_sub(left);
                    }
                    self.paging.note(slot, session);
                    self.sums.add(Sums::of(session));
                }
            }
        }
    }

    /// The queues to cut, the largest first, each with its size before and after. Queues of equal size are ordered by name,
    /// because the slots of sessions differ between replicas.
    fn yielding_above(&self, asked: &GiveWay) -> Vec<(Reverse<u64>, Yielding, u64)> {
        let sizes = |one: Candidate<'_>| {
            let spared = asked.connected_bytes * u64::from(one.is_connected);
            let lane = one
                .lane_of
                .and_then(|_| asked.lanes.iter().find(|lane| lane.name == one.name));
            let after = lane.map_or(asked.trim_bytes.map(|bytes| bytes.max(spared)), |lane| {
                lane.trim_bytes
            })?;
            let before = size_for(asked, &one);
            (one.yields && before > after).then_some((Reverse(before), after))
        };
        let mut found = Vec::new();
        for (slot, one) in self.all.busy() {
            if let Some((before, after)) = sizes(one.candidate(self.evicts())) {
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
        // Check before `get_mut`, which copies the session if a snapshot still holds it.
        if let Some(limits) = self.limits_to_change(number, owner, rules)
            && let Some(session) = self.all.get_mut(number.0)
        {
            self.sums.subtract(Sums::of(session));
            session.limits = limits;
            self.sums.add(Sums::of(session));
        }
    }

    /// The limits that the rules give a session. `None` if the session already has these limits.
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
        let mut files = std::collections::BTreeSet::new();
        for queue in &queues {
            stored.chunks.queues += u64::from(queue.has_chunks());
            for chunk in queue.chunks() {
                let one = super::ChunkSum::of(chunk, files.insert(chunk.file.id()));
                stored.chunks = stored.chunks.zip(one, u64::saturating_add);
            }
        }
        assert_eq!(stored, self.counts.stored);
    }
}

impl Session {
    /// Tells whether the queue counts as connected in a shortage. The lane of a sink always does.
    pub(super) fn has_reader(&self) -> bool {
        self.is_connected || LaneId::fits(&self.client)
    }

    /// Tells whether the session's next message will probably stay in the queue for long.
    pub(super) fn has_backlog(&self) -> bool {
        !self.is_connected || self.queue.len() > self.limits.window
    }

    pub(super) fn protected_end(&self) -> u64 {
        self.queue.protected_end(&self.limits, self.is_connected)
    }

    fn candidate(&self, evicts: bool) -> Candidate<'_> {
        let drops_old = self.limits.overflow() == Overflow::DropOld;
        let is_lane = LaneId::fits(&self.client) && !LaneId::is_dead(&self.client);
        let lane_of = is_lane.then(|| self.client.rsplitn(2, |byte| *byte == b'/').last());
        Candidate {
            name: &self.client,
            lane_of: lane_of.flatten(),
            queue: &self.queue,
            is_shared: false,
            is_evictable: evicts,
            yields: drops_old && self.queue.can_drop_from(self.protected_end()),
            is_connected: self.has_reader(),
        }
    }
}
