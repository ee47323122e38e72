//! Derives from a node's limits how its groups use chunks, and how long its disk would last. Pure.

use std::time::{Duration, Instant};

use flotte_cluster_state::group::BacklogSum;
use flotte_proto::SpillRule;

use super::backlogs::Limits;

const CHUNK_COPIES_MAX: u32 = 1_024;
/// The memory for the head and the tail of a queue with chunks. No shortage cuts those.
pub const QUEUE_MEMORY_BYTES: u64 = 512 << 10;
/// One message may wait for its member for each such part of the free memory.
const PASSED_BYTES: u64 = 256;
/// So many messages may always wait for their members.
const PASSED_MIN: u64 = 4_096;
/// The inflow is an average over about this time.
const AVERAGED: Duration = Duration::from_secs(60);

/// The rule for the entries that a node writes. A queue is long from `long_copies` unsent copies on; 0 turns chunks off.
pub fn spill_rule(long_copies: u32, limits: Limits, held: BacklogSum) -> SpillRule {
    let chunk_copies = long_copies.div_ceil(2).min(CHUNK_COPIES_MAX);
    let begin_copies = if held.chunks.queues * QUEUE_MEMORY_BYTES > limits.memory_bytes / 2 {
        0
    } else if held.memory_bytes > limits.memory_bytes / 8
        || limits.memory_bytes < u64::from(long_copies) << 12
    {
        long_copies.min(2 * chunk_copies)
    } else {
        long_copies
    };
    let free_bytes = (limits.memory_bytes / 8 * 7).saturating_sub(held.memory_bytes);
    let clamped = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    SpillRule {
        chunk_copies,
        begin_copies,
        disk_percent: clamped(limits.disk_bytes / (limits.memory_bytes / 100).max(1)),
        free_mib: clamped(limits.disk_bytes.saturating_sub(held.disk_bytes) >> 20),
        passed_max: clamped((free_bytes / PASSED_BYTES).max(PASSED_MIN)),
        // A window of long topics or properties must not cause a cut for memory.
        head_kib: clamped((free_bytes / 4) >> 10),
    }
}

/// The size of the backlogs at which the summaries of their chunks take a quarter of a node's memory.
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
    /// Takes the bytes that have come since the previous call. The average begins with the first of them.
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
    fn queues_spill_sooner_as_the_memory_fills_until_their_heads_take_half_of_it() {
        let (limits, mut held) = (
            Limits {
                memory_bytes: 100 << 20,
                disk_bytes: 1_000 << 20,
            },
            BacklogSum::default(),
        );
        let begin = |held| spill_rule(16_384, limits, held).begin_copies;
        assert_eq!(begin(held), 16_384);
        held.memory_bytes = 20 << 20;
        assert_eq!(begin(held), 2_048);
        held.chunks.queues = 101;
        assert_eq!(begin(held), 0);
        assert_eq!(spill_rule(0, limits, held).chunk_copies, 0);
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
