//! Decides when a learner is near enough to vote. Commits may then wait until it has fetched the rest, however slow its link is.

use std::collections::BTreeMap;

use flotte_cluster_base::id::NodeId;

/// A learner that lacks at most this many committed bytes has caught up.
const NEAR_BYTES: u64 = 256 << 10;
/// Under load, a learner may never come that near. With up to this many bytes, it has caught up once it no longer gains.
const STEADY_BYTES: u64 = 8 << 20;

/// The last progress of the learners that are between both sizes.
#[derive(Debug, Default)]
pub(super) struct Learners(BTreeMap<NodeId, Progress>);

#[derive(Debug, Clone, Copy)]
struct Progress {
    matched: u64,
    lag_bytes: u64,
    is_steady: bool,
}

impl Learners {
    /// `matched` is the last index that the learner has confirmed.
    pub fn is_near(&mut self, id: NodeId, matched: u64, lag_bytes: u64) -> bool {
        if !(NEAR_BYTES + 1..=STEADY_BYTES).contains(&lag_bytes) {
            self.0.remove(&id);
            return lag_bytes <= NEAR_BYTES;
        }
        let now = Progress {
            matched,
            lag_bytes,
            is_steady: false,
        };
        let last = self.0.entry(id).or_insert(now);
        if matched != last.matched {
            *last = Progress {
                is_steady: matched > last.matched && lag_bytes >= last.lag_bytes,
                ..now
            };
        }
        last.is_steady
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdicts<const N: usize>(steps: [(u64, u64); N]) -> [bool; N] {
        let mut learners = Learners::default();
        steps.map(|(matched, lag_kib)| learners.is_near(NodeId(2), matched, lag_kib << 10))
    }

    #[test]
    fn a_learner_that_gains_or_stands_still_is_near_only_at_the_end() {
        let steps = [(1, 5_000), (1, 5_100), (2, 4_000), (3, 300), (4, 256)];
        assert_eq!(verdicts(steps), [false, false, false, false, true]);
    }

    #[test]
    fn a_learner_that_keeps_its_distance_under_load_is_near() {
        let steps = [(1, 9_000), (2, 9_100), (3, 900), (4, 950), (4, 990)];
        assert_eq!(verdicts(steps), [false, false, false, true, true]);
    }
}
