//! Follows the queues of one session group from look to look, and finds those that grow or overflow. Pure: the caller visits the
//! queues. Every replica follows them, so a new leader knows their growth at once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::time::{Duration, Instant};

use flotte_api::backlogs::{Backlog, BacklogLimit};
use flotte_cluster::handle::{Backlog as Queue, GroupCopies};
use foldhash::quality::RandomState;
use hashbrown::HashMap;

use super::ages::Ages;
use super::growth::Growth;
use super::words;
use crate::context::outlook::Pressure;
use crate::erased;

/// A connected consumer may fall behind for this long, before that counts as growth.
pub(super) const BURST_MAX: Duration = Duration::from_secs(20);
/// How long an overflow is reported after its last drop.
const OVERFLOW_LASTS: Duration = Duration::from_secs(30);
/// A queue is followed from this size on, or from a tenth of its limit. So its record costs little beside its messages.
const MESSAGES_MIN: u64 = 100;
const BYTES_MIN: u64 = 64 << 10;
/// The most urgent queues that are listed for one group.
const URGENT_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Group {
    /// The counts at the previous look, and its time.
    seen: Option<(GroupCopies, Instant)>,
    hasher: RandomState,
    /// By a hash of the queue's identity.
    trends: HashMap<u64, Trend, RandomState>,
    pub(super) found: Found,
}

/// The result of one look.
#[derive(Default)]
pub(super) struct Found {
    /// The most urgent comes first. Empty unless this node leads the group.
    pub(super) urgent: Vec<Urgent>,
    /// The bytes and the owner of the largest queue without lanes.
    pub(super) largest: Option<(u64, String)>,
    /// The same among the queues that do not lie on disk.
    pub(super) largest_in_memory: Option<(u64, String)>,
    /// The bytes of all queues together, and of those that do not lie on disk.
    pub(super) bytes: (u64, u64),
    pub(super) lanes: Wholes,
    /// The drops since the previous look. 0 unless this node leads the group.
    pub(super) dropped: u64,
    /// The rate of those drops in offline sessions and shared queues.
    pub(super) unattended_dropped_per_s: f64,
    /// Empty unless this node leads the group.
    pub(super) ages: Ages,
}

/// The queues with lanes by their owners: all their bytes, and those that do not lie on disk.
#[derive(Default)]
pub(super) struct Wholes(BTreeMap<String, (u64, u64)>);

/// What a look knows about the other groups and nodes.
#[derive(Clone, Copy)]
pub(super) struct Around<'a> {
    /// Those of the nodes with a replica of the group.
    pub(super) pressures: &'a [&'a Pressure],
    /// Of all local groups.
    pub(super) wholes: &'a Wholes,
}

/// A queue that grows or has just overflowed.
#[derive(Debug, Clone)]
pub(super) struct Urgent {
    pub(super) backlog: Backlog,
    pub(super) is_lane: bool,
    pub(super) is_overflowing: bool,
    /// The node whose limit of all backlogs is the fullest.
    pub(super) node: Option<String>,
    /// Its drops since the previous look.
    pub(super) dropped: u64,
}

struct Trend {
    messages: Growth,
    bytes: Growth,
    overflowed: u64,
    /// When this node last saw a drop as the leader, and the limit that caused it.
    overflow: Option<(Instant, BacklogLimit)>,
    seen_at: Instant,
}

impl Group {
    /// Tells whether a look at this state time would find nothing new.
    pub(super) fn is_calm(&self, copies: &GroupCopies, time_ms: u64) -> bool {
        let is_urgent = !self.found.urgent.is_empty() || self.found.ages.is_due(time_ms);
        !is_urgent && self.seen.is_some_and(|(seen, _)| seen == *copies)
    }

    /// Records a look that was left out, because the group is calm.
    pub(super) fn rest(&mut self, copies: GroupCopies, now: Instant) {
        self.seen = Some((copies, now));
        (self.found.dropped, self.found.unattended_dropped_per_s) = (0, 0.0);
    }

    /// Looks at the queues, which `visit` hands over. `time_ms` is the state time of the group.
    pub(super) fn look(
        &mut self,
        copies: GroupCopies,
        around: Around<'_>,
        (now, time_ms): (Instant, u64),
        visit: impl FnOnce(&mut dyn FnMut(Queue<'_>)),
    ) {
        // The drops before the first look may be old. Those that a follower sees are reported by the leader.
        let before = self.seen.replace((copies, now)).filter(|_| copies.is_led);
        let span_s = before.map_or(1.0, |(_, at)| (now - at).as_secs_f64().max(0.1));
        let mut found = Found::default();
        let tight = around.pressures.iter().filter(|one| one.tight.is_some());
        let fullest = tight.max_by_key(|one| one.percent);
        visit(&mut |queue: Queue<'_>| {
            found.note_size(&queue);
            if copies.is_led {
                found.ages.add(&queue, time_ms);
            }
            if is_small(&queue) {
                return;
            }
            let key = self
                .hasher
                .hash_one((queue.name, queue.is_shared, queue.since));
            let trend = self
                .trends
                .entry(key)
                .or_insert_with(|| Trend::new(&queue, now));
            let dropped = trend.observe(&queue, now) * u64::from(before.is_some());
            if dropped > 0 {
                trend.overflow = Some((now, binding(&queue, fullest.and_then(|one| one.tight))));
            }
            let outlook = trend.outlook(&queue, around, now);
            // A queue whose session ends first will never be full.
            let is_reached = |left_s: u64| {
                queue
                    .expiry
                    .is_none_or(|expiry| time_ms + left_s * 1_000 <= expiry.due_ms)
            };
            let outlook = outlook.filter(|(left_s, _)| copies.is_led && is_reached(*left_s));
            let Some((left_s, limit)) = outlook else {
                return;
            };
            let backlog = Backlog {
                dropped_per_s: (dropped as f64 / span_s * 100.0).round() / 100.0,
                full_in_s: Some(left_s),
                limit: Some(limit),
                ..described(&queue)
            };
            found.add(Urgent {
                backlog,
                is_lane: queue.is_lane,
                is_overflowing: trend.overflow.is_some(),
                node: fullest.and_then(|one| one.node.clone()),
                dropped,
            });
        });
        self.trends.retain(|_, trend| trend.seen_at == now);
        self.trends.shrink_to(2 * self.trends.len());
        keep_most_urgent(&mut found.urgent, URGENT_MAX);
        self.found = found;
    }
}

impl Wholes {
    pub(super) fn of<'a>(groups: impl Iterator<Item = &'a Group>) -> Self {
        let mut all = Self::default();
        for (owner, sizes) in groups.flat_map(|group| &group.found.lanes.0) {
            all.add(owner.clone(), *sizes);
        }
        all
    }

    /// The bytes and the owner of the queue that counts most against a limit.
    pub(super) fn largest(&self, limit: BacklogLimit) -> Option<(u64, String)> {
        let sized = self.0.iter().map(|(owner, (all, in_memory))| match limit {
            BacklogLimit::Memory => (*in_memory, owner.clone()),
            _ => (*all, owner.clone()),
        });
        sized.max()
    }

    fn add(&mut self, owner: String, (all, in_memory): (u64, u64)) {
        let sum = self.0.entry(owner).or_default();
        *sum = (sum.0 + all, sum.1 + in_memory);
    }

    fn bytes_of(&self, queue: &Queue<'_>) -> u64 {
        let whole = queue
            .is_lane
            .then(|| self.0.get(&owner_of(queue)))
            .flatten();
        whole.map_or(0, |(all, _)| *all).max(queue.bytes)
    }
}

impl Found {
    fn note_size(&mut self, queue: &Queue<'_>) {
        let in_memory = queue.bytes * u64::from(!queue.is_on_disk);
        self.bytes = (self.bytes.0 + queue.bytes, self.bytes.1 + in_memory);
        if queue.is_lane {
            return self.lanes.add(owner_of(queue), (queue.bytes, in_memory));
        }
        for (largest, bytes) in [
            (&mut self.largest, queue.bytes),
            (&mut self.largest_in_memory, in_memory),
        ] {
            if largest.as_ref().map_or(0, |largest| largest.0) < bytes {
                *largest = Some((bytes, owner_of(queue)));
            }
        }
    }

    fn add(&mut self, one: Urgent) {
        self.dropped += one.dropped;
        if one.backlog.shared || !one.backlog.connected {
            self.unattended_dropped_per_s += one.backlog.dropped_per_s;
        }
        self.urgent.push(one);
        if self.urgent.len() >= 2 * URGENT_MAX {
            keep_most_urgent(&mut self.urgent, URGENT_MAX);
        }
    }
}

impl Trend {
    fn new(queue: &Queue<'_>, now: Instant) -> Self {
        Self {
            messages: Growth::new(queue.messages, now),
            bytes: Growth::new(queue.bytes, now),
            overflowed: 0,
            overflow: None,
            seen_at: now,
        }
    }

    /// Returns the drops since the previous look.
    fn observe(&mut self, queue: &Queue<'_>, now: Instant) -> u64 {
        self.seen_at = now;
        self.messages.observe(queue.messages, now);
        self.bytes.observe(queue.bytes, now);
        self.overflow.take_if(|(at, _)| now - *at > OVERFLOW_LASTS);
        let before = std::mem::replace(&mut self.overflowed, queue.overflowed);
        queue.overflowed.saturating_sub(before)
    }

    /// The seconds until the queue is full, and the limit that it reaches first.
    fn outlook(
        &self,
        queue: &Queue<'_>,
        around: Around<'_>,
        now: Instant,
    ) -> Option<(u64, BacklogLimit)> {
        if let Some((_, limit)) = self.overflow {
            return Some((0, limit));
        }
        let is_of_sink = queue.is_lane && !queue.is_shared;
        let may_catch_up = (queue.is_connected || is_of_sink) && fill(queue).0 < 0.8;
        let patience = if may_catch_up {
            BURST_MAX
        } else {
            Duration::ZERO
        };
        let by_messages =
            messages_max(queue).and_then(|max| self.messages.left_s(max, patience, now));
        let by_bytes = self.bytes.left_s(queue.limits.bytes, patience, now);
        let own = [
            (by_messages, BacklogLimit::Messages),
            (by_bytes, BacklogLimit::Bytes),
        ];
        // Only the largest queues give way when a node's budget is used up.
        let budgets = (around.pressures.iter())
            .filter(|budget| around.wholes.bytes_of(queue) >= budget.largest_bytes / 2)
            .filter(|budget| !(queue.is_on_disk && budget.limit == BacklogLimit::Memory));
        let all = own
            .into_iter()
            .chain(budgets.map(|budget| (budget.full_in_s, budget.limit)));
        let all = all.filter_map(|(left_s, limit)| Some((left_s?.max(1), limit)));
        all.min_by_key(|(left_s, _)| *left_s)
    }
}

/// Sorts the queues, and keeps the first `max`.
pub(super) fn keep_most_urgent(all: &mut Vec<Urgent>, max: usize) {
    erased::sort_by_key(all, |one| {
        (
            one.backlog.full_in_s,
            Reverse((one.dropped, one.backlog.bytes)),
        )
    });
    all.truncate(max);
}

/// A queue without its rate and its outlook.
pub(crate) fn described(queue: &Queue<'_>) -> Backlog {
    Backlog {
        name: name_of(queue),
        shared: queue.is_shared,
        connected: queue.is_connected,
        messages: queue.messages,
        bytes: queue.bytes,
        messages_max: messages_max(queue),
        bytes_max: queue.limits.bytes,
        dropped: queue.overflowed,
        ..Backlog::default()
    }
}

fn name_of(queue: &Queue<'_>) -> String {
    String::from_utf8_lossy(queue.name).into_owned()
}

fn messages_max(queue: &Queue<'_>) -> Option<u64> {
    (queue.limits.messages < u32::MAX).then_some(queue.limits.messages.into())
}

fn is_small(queue: &Queue<'_>) -> bool {
    let is_short = queue.messages < MESSAGES_MIN && queue.bytes < BYTES_MIN;
    queue.overflowed == 0 && is_short && fill(queue).0 < 0.1
}

/// The share of its own limit that a queue uses, and which limit that is.
fn fill(queue: &Queue<'_>) -> (f64, BacklogLimit) {
    let messages = queue.messages as f64 / f64::from(queue.limits.messages.max(1));
    let bytes = queue.bytes as f64 / queue.limits.bytes.max(1) as f64;
    if messages >= bytes {
        (messages, BacklogLimit::Messages)
    } else {
        (bytes, BacklogLimit::Bytes)
    }
}

/// The limit that has made a queue drop messages. The queue may have shrunk since, so this is the most likely one.
fn binding(queue: &Queue<'_>, budget: Option<BacklogLimit>) -> BacklogLimit {
    let (fill, own) = fill(queue);
    // Another node may cut the queue before its bulletin arrives.
    let is_unlimited = messages_max(queue).is_none() && own == BacklogLimit::Messages;
    let likely = if queue.is_on_disk {
        BacklogLimit::Disk
    } else {
        BacklogLimit::Memory
    };
    let budget = budget.or(is_unlimited.then_some(likely));
    budget.filter(|_| fill < 0.9).unwrap_or(own)
}

fn owner_of(queue: &Queue<'_>) -> String {
    words::owner(&name_of(queue), queue.is_shared)
}

#[cfg(test)]
mod tests {
    use flotte_cluster::handle::Counts;
    use flotte_cluster::id::GroupId;
    use flotte_cluster::wire::QueueLimits;

    use super::*;

    /// An offline session with messages of 100 bytes.
    fn queue(messages: u64, overflowed: u64) -> Queue<'static> {
        Queue {
            name: b"backend",
            messages,
            bytes: messages * 100,
            overflowed,
            limits: QueueLimits {
                messages: 10_000,
                bytes: 1 << 32,
                ..QueueLimits::default()
            },
            ..Queue::default()
        }
    }

    fn memory(full_in_s: Option<u64>, largest_bytes: u64) -> Pressure {
        Pressure {
            limit: BacklogLimit::Memory,
            full_in_s,
            tight: Some(BacklogLimit::Memory),
            percent: 90,
            node: None,
            largest_bytes,
            groups: vec![1],
        }
    }

    /// Looks once a second. Returns the time left, the limit and the new drops of the last look.
    fn last(
        is_led: bool,
        pressures: &[&Pressure],
        looks: &[Queue<'_>],
    ) -> Option<(u64, BacklogLimit, u64)> {
        let (mut group, start) = (Group::default(), Instant::now());
        let copies = GroupCopies {
            group: GroupId(1),
            is_led,
            copies: Counts::default(),
            offline: 0,
            members_version: 0,
        };
        for (second, queue) in (0..).zip(looks) {
            let now = start + Duration::from_secs(second);
            // Seven other groups hold the same.
            let wholes = &Wholes::of([&group; 8].into_iter());
            group.look(copies, Around { pressures, wholes }, (now, 0), |visit| {
                visit(*queue)
            });
        }
        let one = group.found.urgent.first()?;
        Some((one.backlog.full_in_s?, one.backlog.limit?, one.dropped))
    }

    #[test]
    fn the_time_left_is_that_of_the_limit_that_comes_first() {
        let looks = [100, 200, 300, 400].map(|messages| queue(messages, 0));
        let own = Some((96, BacklogLimit::Messages, 0));
        assert_eq!(last(true, &[], &looks), own);
        assert_eq!(last(true, &[&memory(Some(500), 40_000)], &looks), own);
        assert_eq!(
            last(true, &[&memory(Some(7), 1 << 30)], &looks),
            own,
            "a larger queue gives way"
        );
        let budget = Some((7, BacklogLimit::Memory, 0));
        assert_eq!(last(true, &[&memory(Some(7), 40_000)], &looks), budget);
    }

    #[test]
    fn a_lane_gives_way_by_the_size_of_its_whole_queue() {
        let looks = [100, 200, 300, 400].map(|messages| Queue {
            is_lane: true,
            is_shared: true,
            ..queue(messages, 0)
        });
        let found = last(true, &[&memory(Some(7), 320_000)], &looks);
        assert_eq!(found, Some((7, BacklogLimit::Memory, 0)));
    }

    #[test]
    fn a_connected_consumer_may_fall_behind_for_a_moment() {
        let looks = [100, 200, 300, 400].map(|messages| Queue {
            is_connected: true,
            ..queue(messages, 0)
        });
        assert_eq!(last(true, &[], &looks), None);
    }

    #[test]
    fn only_the_leader_reports_drops_and_only_new_ones() {
        let looks = [queue(10_000, 50), queue(10_000, 57)];
        assert_eq!(
            last(true, &[], &looks),
            Some((0, BacklogLimit::Messages, 7))
        );
        assert_eq!(last(false, &[], &looks), None);
        assert_eq!(last(true, &[], &[queue(10_000, 50); 2]), None);
    }

    #[test]
    fn drops_below_the_own_limit_are_due_to_the_room() {
        let tight = memory(None, 0);
        let limit = |messages| last(true, &[&tight], &[queue(messages, 0), queue(messages, 1)]);
        assert_eq!(limit(500), Some((0, BacklogLimit::Memory, 1)));
        assert_eq!(limit(10_000), Some((0, BacklogLimit::Messages, 1)));
    }
}
