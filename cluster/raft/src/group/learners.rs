//! Decides when a learner is near enough to vote. Commits may then wait until it has fetched the rest, however slow its link is.

use std::collections::BTreeMap;
use std::time::Duration;

use flotte_cluster_types::id::NodeId;
use tokio::time::Instant;

/// A learner that lacks at most this many committed bytes has caught up.
const NEAR_BYTES: u64 = 256 << 10;
/// Under load, it may never come that near. It may then lack up to this many bytes, if one of the two times below holds.
const LAG_BYTES_MAX: u64 = 8 << 20;
/// At its speed so far, it fetches the rest within this time.
const REST_WITHIN: Duration = Duration::from_millis(500);
/// It still fetches entries, but has not come nearer for this long.
const STEADY_FOR: Duration = Duration::from_secs(5);

/// The progress of the learners that are between both sizes.
#[derive(Debug, Default)]
pub(super) struct Learners(BTreeMap<NodeId, Progress>);

#[derive(Debug, Clone, Copy)]
struct Progress {
    /// The first index that it has confirmed in that range, and the latest. Each with its time.
    first: (u64, Instant),
    last: (u64, Instant),
    /// Its least lag, and since when.
    least: (u64, Instant),
}

impl Learners {
    /// `matched` is the last index that the learner has confirmed. `bytes_after` gives the committed bytes after an index.
    pub fn is_near(
        &mut self,
        id: NodeId,
        matched: u64,
        now: Instant,
        bytes_after: impl Fn(u64) -> u64,
    ) -> bool {
        let lag_bytes = bytes_after(matched);
        if !(NEAR_BYTES + 1..=LAG_BYTES_MAX).contains(&lag_bytes) {
            self.0.remove(&id);
            return lag_bytes <= NEAR_BYTES;
        }
        let seen = self.0.entry(id).or_insert(Progress {
            first: (matched, now),
            last: (matched, now),
            least: (lag_bytes, now),
        });
        if matched > seen.last.0 {
            seen.last = (matched, now);
        }
        if lag_bytes < seen.least.0 {
            seen.least = (lag_bytes, now);
        }
        let fetched_bytes = bytes_after(seen.first.0).saturating_sub(lag_bytes);
        let is_quick =
            (now - seen.first.1) * (lag_bytes as u32) < REST_WITHIN.mul_f64(fetched_bytes as f64);
        is_quick || seen.last.1 >= seen.least.1 + STEADY_FOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each entry has 1 KiB, and the learner begins 5,000 behind. `load` gives the entries that the leader has added after some
    /// tenths of a second. Returns when the learner is near, and its lag then.
    fn near_after(per_tenth: u64, load: impl Fn(u64) -> u64) -> Option<(u64, u64)> {
        let (mut learners, start) = (Learners::default(), Instant::now());
        (0..600).find_map(|tenths| {
            let (matched, last) = (per_tenth * tenths, 5_000 + load(tenths));
            let now = start + Duration::from_millis(100 * tenths);
            let bytes_after = |index: u64| last.saturating_sub(index) << 10;
            let is_near = learners.is_near(NodeId(2), matched, now, bytes_after);
            is_near.then_some((tenths, last.saturating_sub(matched)))
        })
    }

    #[test]
    fn a_learner_on_a_slow_link_is_near_only_at_the_end_also_under_bursts() {
        assert_eq!(near_after(100, |_| 0), Some((46, 400)));
        assert_eq!(near_after(100, |tenths| tenths / 20 * 600), Some((58, 400)));
        assert_eq!(near_after(0, |_| 0), None);
    }

    #[test]
    fn a_learner_that_keeps_its_distance_under_load_becomes_near() {
        assert_eq!(near_after(5_000, |tenths| 5_000 * tenths), Some((1, 5_000)));
        assert_eq!(near_after(100, |tenths| 100 * tenths), Some((50, 5_000)));
    }
}
