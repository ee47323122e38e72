//! Turns one survey of a node's queues into a command for each of its groups. Pure.
//!
//! The largest queue loses messages first. The lanes of a queue count as one queue. So do all broadcasts on the disk: if they are
//! larger than any queue, and cutting them can keep the limit, only broadcasts are dropped.

use std::collections::BTreeMap;

use flotte_cluster_state::group::{BacklogSum, Largest, QueueSizes};
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{GiveWay, Measure};

use super::backlogs::Limits;
use super::whole_queues::WholeQueues;

/// The figures of a node whose backlogs are near or above a limit.
#[derive(Debug, Clone, Copy)]
pub struct Shortage {
    pub limits: Limits,
    pub held: BacklogSum,
    pub measure: Measure,
    pub level: FeatureLevel,
    /// The number of session groups in the cluster.
    pub groups: usize,
}

/// The sizes of the queues in all local groups. They count either all messages, or only the broadcasts on the disk.
struct Ranking {
    sizes: BTreeMap<GroupId, QueueSizes>,
    laned: WholeQueues,
    /// As in [`GiveWay`].
    connected_bytes: u64,
    largest: Largest,
}

impl Shortage {
    /// What each group must drop, and which of its queues must stop growing.
    pub fn cuts(self, sizes: BTreeMap<GroupId, QueueSizes>) -> BTreeMap<GroupId, GiveWay> {
        let broadcast_bytes: u64 = sizes.values().map(|one| one.broadcasts.bytes).sum();
        let parts = sizes.iter().map(|(id, one)| (*id, one.of_broadcasts()));
        let (broadcasts, queues) = (self.rank(parts.collect()), self.rank(sizes));
        let for_broadcasts = broadcast_bytes > queues.largest.bytes()
            && self.limits.is_kept_by(self.held, broadcasts.largest);
        let ranking = if for_broadcasts { broadcasts } else { queues };
        ranking.divide(&GiveWay {
            connected_bytes: ranking.connected_bytes,
            for_broadcasts,
            ..(self.limits).give_way(self.held, ranking.largest, self.measure)
        })
    }

    fn rank(self, sizes: BTreeMap<GroupId, QueueSizes>) -> Ranking {
        let laned = WholeQueues::of(&sizes, self.groups);
        let of_laned = laned.sizes();
        let all = || sizes.values().chain([&of_laned]);
        let connected_bytes = if self.level >= FeatureLevel::FLOWING_QUEUES {
            let queues = all().map(|one| one.connected.queues).sum();
            self.limits.connected_bytes(self.measure, queues)
        } else {
            0
        };
        let largest = all().map(|one| one.largest(connected_bytes));
        Ranking {
            largest: largest.fold(Largest::default(), Largest::and),
            sizes,
            laned,
            connected_bytes,
        }
    }
}

impl Ranking {
    fn divide(&self, wanted: &GiveWay) -> BTreeMap<GroupId, GiveWay> {
        let of_group = |(group, sizes): (&GroupId, &QueueSizes)| {
            let largest = sizes.largest(self.connected_bytes);
            let lanes = self.laned.bounds(*group, wanted);
            // A group gets the order to stop only if it has a lane with a bound, or a queue above half of the stop size.
            let is_near = |bytes: &u64| !lanes.is_empty() || bytes / 2 < largest.bytes();
            let what = GiveWay {
                trim_bytes: wanted.trim_bytes.filter(|bytes| *bytes < largest.yielding),
                stop_bytes: wanted.stop_bytes.filter(is_near),
                lanes,
                ..wanted.clone()
            };
            (*group, what)
        };
        self.sizes.iter().map(of_group).collect()
    }
}

#[cfg(test)]
mod tests {
    use flotte_cluster_state::group::Broadcasts;

    use super::*;

    /// Tells whether broadcasts lose first. 100 queues have `part` bytes of them each, and the limit is 80,000.
    fn is_for_broadcasts(disk_bytes: u64, largest: u64, part: u64, yields: bool) -> bool {
        let (mut sizes, mut parts) = (QueueSizes::default(), QueueSizes::default());
        sizes.add(largest, true, false);
        for _ in 0..100 {
            sizes.add(part, yields, false);
            parts.add(part, yields, false);
        }
        sizes.broadcasts = Broadcasts {
            offline: parts.offline,
            bytes: 100 * part,
            ..Broadcasts::default()
        };
        let shortage = Shortage {
            limits: Limits {
                disk_bytes: 80_000,
                ..Limits::NONE
            },
            held: BacklogSum {
                disk_bytes,
                ..BacklogSum::default()
            },
            measure: Measure::Whole,
            level: FeatureLevel::PACKS,
            groups: 1,
        };
        let asked = &shortage.cuts([(GroupId(1), sizes)].into())[&GroupId(1)];
        assert!(asked.stop_bytes.is_some());
        asked.for_broadcasts
    }

    #[test]
    fn all_broadcasts_count_as_one_queue() {
        assert!(is_for_broadcasts(81_000, 39_000, 400, true));
        assert!(!is_for_broadcasts(81_000, 41_000, 400, true));
    }

    #[test]
    fn queues_lose_if_a_cut_of_broadcasts_could_not_keep_the_limit() {
        assert!(!is_for_broadcasts(81_000, 500, 90, true), "all are small");
        assert!(is_for_broadcasts(89_000, 500, 400, false));
        assert!(!is_for_broadcasts(91_000, 500, 400, false));
    }
}
