//! Derives from a node's limits how its groups use chunks, and how long its disk would last. Pure.

use std::time::{Duration, Instant};

use flotte_cluster_state::group::BacklogSum;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{PackRule, SpillRule};

use super::backlogs::Limits;

const CHUNK_COPIES_MAX: u32 = 1_024;
/// The memory that is planned for the head and the tail of one queue with chunks, at feature levels without evictions.
pub const QUEUE_MEMORY_BYTES: u64 = 512 << 10;
/// Fractions of the memory limit. Above `EVICTING`, a leader evicts queues with each entry. Above `ASKING`, any node asks its
/// groups to evict, because a group may be idle, or its leader may have more memory.
const EVICTING: f64 = 5.0 / 8.0;
const ASKING: f64 = 6.0 / 8.0;
/// Broadcasts are evicted above this fraction of the memory limit. A replica applies the same factor to the size in a `GiveWay`.
const BROADCASTING: f64 = EVICTING * 1.4;
/// Evicting broadcasts leaves some memory unused. So it is done only if the disk can hold the broadcasts that fill the memory
/// limit divided by this number.
const SPARE_PART: u64 = 4;
/// Evicted broadcasts may fill the disk up to this multiple of its limit. Dead space in packs counts too.
const FLOODED: f64 = 1.5;
/// The readers of a group share its memory divided by this number, for the heads of their queues. Other queues are evicted to
/// make that room.
const READERS_PART: u64 = 4;
/// An eviction joins the small chunks at the end of a queue if there are `JOIN_FROM` of them. It does so only while the summaries
/// of all chunks take more than the memory limit divided by `JOINING_PART`.
const JOIN_FROM: u32 = 4;
const JOINING_PART: u64 = 5;
/// A shared queue may keep jobs in memory that wait for a particular consumer: one job for each `PASSED_BYTES` of free memory.
const PASSED_BYTES: u64 = 256;
/// This many jobs may wait for particular consumers even without free memory.
const PASSED_MIN: u64 = 4_096;
/// While a group is above its size in memory, each lane lets only this many jobs wait for busy consumers. The number is small
/// because there may be any number of lanes.
const WAITING_MAX: u32 = 16;
/// The inflow is an average over about this time.
const AVERAGED: Duration = Duration::from_secs(60);

/// The spill rule for the entries that this node writes as a leader. A queue gets its first chunk at `long_copies` unsent copies,
/// or earlier if memory or disk are getting short. 0 turns chunks off.
pub fn spill_rule(
    long_copies: u32,
    limits: Limits,
    held: BacklogSum,
    level: FeatureLevel,
) -> SpillRule {
    let chunk_copies = long_copies.div_ceil(2).min(CHUNK_COPIES_MAX);
    let has_too_many = held.chunks.queues * QUEUE_MEMORY_BYTES > limits.memory_bytes / 2;
    let begin_copies = if has_too_many && level < FeatureLevel::PACKS {
        0
    } else if held.memory_bytes > limits.memory_bytes / 8
        // Chunks count half against the disk limit.
        || held.disk_bytes > limits.disk_bytes / 4
        || limits.memory_bytes < u64::from(long_copies) << 12
    {
        long_copies.min(2 * chunk_copies)
    } else {
        long_copies
    };
    let free_bytes = (limits.memory_bytes / 8 * 7).saturating_sub(held.memory_bytes);
    SpillRule {
        chunk_copies,
        begin_copies,
        disk_percent: clamped(limits.disk_bytes / (limits.memory_bytes / 100).max(1)),
        free_mib: clamped(limits.disk_bytes.saturating_sub(held.disk_bytes) >> 20),
        passed_max: clamped((free_bytes / PASSED_BYTES).max(PASSED_MIN)),
        // This bounds the head of a session. Otherwise loading a window of messages with long topics or properties could cause a
        // cut for memory.
        head_kib: clamped((free_bytes / 4) >> 10),
        packs: None,
    }
}

/// One measurement of a node, as one of its `groups` sees it.
#[derive(Debug, Clone, Copy)]
pub struct GroupMemory {
    pub limits: Limits,
    /// What all local replicas hold, and what this one holds.
    pub held: BacklogSum,
    pub own: BacklogSum,
    pub groups: usize,
}

impl GroupMemory {
    /// The pack rule for the group's entries until the next measurement. Its sizes are absolute, so they also hold during a
    /// burst.
    ///
    /// `now` is what the group holds at this moment. The rule allows at least the memory that no eviction can free. Otherwise
    /// each entry would search the queues again, in vain.
    pub fn pack_rule(self, now: BacklogSum) -> PackRule {
        let Self { limits, held, .. } = self;
        // Existing chunks count as free space, because a cut can drop them to make room for later ones. Otherwise the oldest
        // broadcasts would stay on disk, and newer ones would be dropped.
        let taken_bytes =
            (held.disk_bytes).saturating_sub(BacklogSum::counted(held.chunks.file_bytes));
        let percent_beside = |taken_bytes: u64| {
            let free_bytes = limits.disk_bytes.saturating_sub(taken_bytes);
            clamped(free_bytes / (limits.memory_bytes / SPARE_PART / 100).max(1))
        };
        // Each group gets a minimum of memory. Otherwise a large group would force a small one to write many small packs, and
        // leave its readers no memory.
        let least = self.limit(EVICTING) / 4 / self.groups.max(1) as u64;
        let readers_bytes = (self.share(EVICTING) / READERS_PART).max(least / 4 * 3);
        let least = least.max(staying_bytes(now) + readers_bytes);
        let is_crowded = held.chunks.memory_bytes > limits.memory_bytes / JOINING_PART;
        let is_over = now.resident_bytes.saturating_sub(now.deferred_bytes) > self.share(EVICTING);
        PackRule {
            resident_bytes: self.share(EVICTING).max(least),
            readers_bytes,
            broadcast_bytes: self.share(BROADCASTING),
            spare_percent: percent_beside(taken_bytes),
            free_percent: percent_beside(held.disk_bytes),
            packs_max_bytes: self.packs_max_bytes(),
            join_from: JOIN_FROM * u32::from(is_crowded),
            waiting_max: WAITING_MAX * u32::from(is_over),
        }
    }

    /// The size of the group's packs at which it stops evicting broadcasts. A flood of broadcasts writes packs faster than cuts
    /// free them, so this bound must hold between two measurements.
    fn packs_max_bytes(self) -> u64 {
        let Self { limits, held, .. } = self;
        let waste_bytes = (held.chunks.pack_bytes).saturating_sub(held.chunks.packed_bytes);
        let taken_bytes = held.disk_bytes + BacklogSum::counted(waste_bytes);
        let free_bytes = ((limits.disk_bytes as f64 * FLOODED) as u64).saturating_sub(taken_bytes);
        // Chunks count half against the disk limit.
        let own_part = (free_bytes / self.groups.max(1) as u64).saturating_mul(2);
        self.own.chunks.pack_bytes.saturating_add(own_part)
    }

    /// The resident bytes to which this node asks the group to shrink. `None` if the node has enough memory, or the group cannot
    /// shrink.
    pub fn asked_bytes(self) -> Option<u64> {
        let is_short = self.held.memory_bytes > self.limit(ASKING);
        let (own, bytes) = (self.own, self.share(EVICTING));
        let can_shrink = own.resident_bytes > bytes.max(staying_bytes(own))
            || own.deferred_bytes > 0 && own.resident_bytes > self.share(BROADCASTING);
        (is_short && can_shrink).then_some(bytes)
    }

    /// The resident bytes that the group may hold if the node is to use the fraction `part` of its memory limit. The groups
    /// divide free memory equally. If the node uses more than that fraction, each group shrinks in proportion to its size.
    fn share(self, part: f64) -> u64 {
        let (limit, own) = (self.limit(part), self.own.resident_bytes);
        let Some(free) = limit.checked_sub(self.held.memory_bytes) else {
            let of_copies = |bytes: u64| bytes.saturating_sub(self.held.chunks.memory_bytes) as f64;
            return (own as f64 * of_copies(limit) / of_copies(self.held.memory_bytes).max(1.0))
                as u64;
        };
        own.saturating_add(free / self.groups.max(1) as u64)
    }

    /// The fraction `part` of the memory limit, in bytes. The summaries of chunks cannot be evicted, so they count in full, and
    /// the fraction applies only to the rest of the limit.
    fn limit(self, part: f64) -> u64 {
        let summaries = self.held.chunks.memory_bytes.min(self.limits.memory_bytes);
        summaries + ((self.limits.memory_bytes - summaries) as f64 * part) as u64
    }
}

/// The resident bytes that the last eviction could not free or has deferred, plus a margin.
fn staying_bytes(held: BacklogSum) -> u64 {
    let bytes = held.pinned_bytes + held.deferred_bytes;
    bytes + bytes / 16
}

fn clamped(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// The size of the backlogs on disk at which the summaries of their chunks would take a quarter of `memory_bytes`.
pub fn disk_bytes_max(held: BacklogSum, memory_bytes: u64) -> u64 {
    let part = held.chunks.memory_bytes as f64 / (memory_bytes / 4).max(1) as f64;
    // A few chunks say little about the size of later ones.
    if part < 0.1 {
        u64::MAX
    } else {
        (held.disk_bytes as f64 / part) as u64
    }
}

/// The rate at which the backlogs of a node would grow if nobody read them.
#[derive(Debug, Default)]
pub struct Inflow {
    /// Older measurements count less in both sums.
    bytes: f64,
    seconds: f64,
    measured: Option<Instant>,
}

impl Inflow {
    /// Adds the bytes that have arrived since the previous call. Idle time before the first bytes does not count in the average.
    pub fn handle(&mut self, bytes: u64, now: Instant) {
        let passed = self
            .measured
            .replace(now)
            .map_or(Duration::ZERO, |before| now - before);
        let weight = if self.bytes < 1.0 {
            0.0
        } else {
            (-passed.div_duration_f64(AVERAGED)).exp()
        };
        self.bytes = self.bytes * weight + bytes as f64;
        self.seconds = self.seconds * weight + passed.as_secs_f64();
    }

    /// The seconds until `free_bytes` are used up. `None` below one byte a second.
    pub fn lasts_s(&self, free_bytes: u64) -> Option<u64> {
        (self.seconds > 0.0 && self.bytes >= self.seconds)
            .then(|| (free_bytes as f64 * self.seconds / self.bytes) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queues_spill_sooner_as_the_memory_fills_however_many_they_are() {
        let (limits, mut held) = (
            Limits {
                memory_bytes: 100 << 20,
                disk_bytes: 1_000 << 20,
            },
            BacklogSum::default(),
        );
        let begin = |held| spill_rule(16_384, limits, held, FeatureLevel::PACKS).begin_copies;
        assert_eq!(begin(held), 16_384);
        assert_eq!(
            begin(BacklogSum {
                disk_bytes: 300 << 20,
                ..held
            }),
            2_048
        );
        held.memory_bytes = 20 << 20;
        assert_eq!(begin(held), 2_048);
        held.chunks.queues = 101;
        assert_eq!(begin(held), 2_048);
        assert_eq!(
            spill_rule(16_384, limits, held, FeatureLevel::CHUNKS).begin_copies,
            0
        );
        assert_eq!(
            spill_rule(0, limits, held, FeatureLevel::PACKS).chunk_copies,
            0
        );
    }

    #[test]
    fn groups_share_the_free_memory_equally_and_an_excess_in_proportion() {
        let sum = |bytes| BacklogSum {
            memory_bytes: bytes,
            resident_bytes: bytes,
            ..BacklogSum::default()
        };
        let of = |own, held| GroupMemory {
            limits: Limits {
                memory_bytes: 8_000,
                disk_bytes: 0,
            },
            held: sum(held),
            own: sum(own),
            groups: 2,
        };
        let allowed = |own, held, pinned_bytes| {
            let now = BacklogSum {
                pinned_bytes,
                ..sum(own)
            };
            of(own, held).pack_rule(now).resident_bytes
        };
        assert_eq!(
            [allowed(100, 3_000, 0), allowed(4_000, 10_000, 0)],
            [1_100, 2_000]
        );
        assert_eq!(
            [allowed(100, 10_000, 0), allowed(4_000, 10_000, 3_200)],
            [625, 3_900]
        );
        assert_eq!(
            [of(4_000, 5_500), of(4_000, 10_000)].map(GroupMemory::asked_bytes),
            [None, Some(2_000)]
        );
    }

    #[test]
    fn a_large_disk_cannot_fill_the_memory_with_summaries() {
        let mut held = BacklogSum {
            disk_bytes: 1 << 30,
            ..BacklogSum::default()
        };
        assert_eq!(disk_bytes_max(held, 64 << 20), u64::MAX);
        held.chunks.memory_bytes = 8 << 20;
        assert_eq!(disk_bytes_max(held, 64 << 20), 2 << 30);
    }

    #[test]
    fn an_idle_time_before_the_traffic_does_not_prolong_the_estimate() {
        let (mut inflow, start) = (Inflow::default(), Instant::now());
        for second in 0..100 {
            assert_eq!(inflow.lasts_s(60_500), (second > 90).then_some(60));
            inflow.handle(
                if second < 90 { 0 } else { 1_000 },
                start + Duration::from_secs(second),
            );
        }
    }
}
