//! Lets the lanes of a shared queue or of a sink count as one queue in a shortage, and divides its bound among them. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotte_cluster_state::group::{LaneSize, QueueSizes};
use flotte_cluster_types::id::GroupId;
use flotte_proto::{GiveWay, LaneBound};

/// The queues with lanes, as one node sees them.
#[derive(Debug, Default)]
pub struct WholeQueues(BTreeMap<Bytes, WholeQueue>);

#[derive(Debug, Default)]
struct WholeQueue {
    local: BTreeMap<GroupId, LaneSize>,
    /// The size of the lane in each group of the cluster, the smallest first.
    sizes: Vec<u64>,
}

impl WholeQueues {
    /// `local` has the sizes of the groups at this node, and `groups` is the number of groups in the cluster. A lane in any other
    /// group is assumed to be as large as the smallest local one, because publishers are spread evenly over the lanes, unless
    /// they are few.
    pub fn of(local: &BTreeMap<GroupId, QueueSizes>, groups: usize) -> Self {
        let mut all: BTreeMap<Bytes, WholeQueue> = BTreeMap::new();
        for (group, sizes) in local {
            for lane in &sizes.lanes {
                let queue = all.entry(lane.queue.clone()).or_default();
                queue.local.insert(*group, lane.clone());
            }
        }
        for queue in all.values_mut() {
            let bytes = |group| queue.local.get(group).map_or(0, |lane| lane.bytes);
            let mut sizes = Vec::from_iter(local.keys().map(bytes));
            let least = sizes.iter().copied().min().unwrap_or(0);
            sizes.resize(groups.max(sizes.len()), least);
            sizes.sort_unstable();
            queue.sizes = sizes;
        }
        Self(all)
    }

    pub fn sizes(&self) -> QueueSizes {
        let mut sizes = QueueSizes::default();
        for queue in self.0.values() {
            sizes.add(queue.bytes(), queue.yields(), queue.is_connected());
        }
        sizes
    }

    /// Converts the sizes in `wanted`, which apply to whole queues, into bounds for their lanes in one group. Only a queue above
    /// half of the stop size gets a bound.
    pub fn bounds(&self, group: GroupId, wanted: &GiveWay) -> Vec<LaneBound> {
        let bound = |queue: &WholeQueue| {
            let spared = wanted.connected_bytes * u64::from(queue.is_connected());
            let [trim, stop] =
                [wanted.trim_bytes, wanted.stop_bytes].map(|bytes| Some(bytes?.max(spared)));
            let (lane, stop) = (
                queue.local.get(&group)?,
                stop.filter(|bytes| bytes / 2 < queue.bytes())?,
            );
            let trim = trim.map(|bytes| queue.lane_bytes(bytes));
            Some(LaneBound {
                name: lane.name.clone(),
                trim_bytes: trim.filter(|bytes| lane.yields && *bytes < lane.bytes),
                stop_bytes: queue.lane_bytes(stop),
            })
        };
        self.0.values().filter_map(bound).collect()
    }
}

impl WholeQueue {
    fn bytes(&self) -> u64 {
        self.sizes.iter().sum()
    }

    /// Tells whether the queue may drop old copies. Its largest local lane decides, because that lane is cut first.
    fn yields(&self) -> bool {
        let largest = self.local.values().max_by_key(|lane| lane.bytes);
        largest.is_some_and(|lane| lane.yields)
    }

    fn is_connected(&self) -> bool {
        self.local.values().any(|lane| lane.is_connected)
    }

    /// The cap on each lane at which all lanes together have `whole_bytes`. Lanes below the cap leave their unused share to the
    /// larger ones.
    fn lane_bytes(&self, mut whole_bytes: u64) -> u64 {
        let count = self.sizes.len() as u64;
        for (size, lanes) in self.sizes.iter().zip((1..=count).rev()) {
            if *size > whole_bytes / lanes {
                return whole_bytes / lanes;
            }
            whole_bytes -= size;
        }
        self.sizes.last().copied().unwrap_or(0) + whole_bytes / count.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A queue with lanes of these sizes at this node, in a cluster of four groups.
    fn queue(sizes: &[u64]) -> WholeQueues {
        let of_group = |bytes: &u64| {
            let lane = LaneSize {
                bytes: *bytes,
                yields: true,
                ..LaneSize::default()
            };
            let lanes = Vec::from_iter((*bytes > 0).then_some(lane));
            QueueSizes {
                lanes,
                ..QueueSizes::default()
            }
        };
        WholeQueues::of(
            &(1..).map(GroupId).zip(sizes.iter().map(of_group)).collect(),
            4,
        )
    }

    #[test]
    fn lanes_at_other_nodes_count_like_the_smallest_local_one() {
        let whole = |sizes: &[u64]| queue(sizes).sizes().offline.yielding;
        assert_eq!(
            [whole(&[10, 20, 30, 40]), whole(&[10, 20]), whole(&[0, 90])],
            [100, 50, 90]
        );
    }

    #[test]
    fn the_largest_lanes_lose_first() {
        let bounds = |bytes| {
            let wanted = GiveWay {
                trim_bytes: Some(bytes),
                stop_bytes: Some(bytes),
                ..GiveWay::default()
            };
            let all = [1, 4].map(|group| queue(&[10, 20, 30, 40]).bounds(GroupId(group), &wanted));
            Vec::from_iter(
                all.iter()
                    .flatten()
                    .map(|one| (one.trim_bytes, one.stop_bytes)),
            )
        };
        assert_eq!(bounds(80), [(None, 25), (Some(25), 25)]);
        assert_eq!(bounds(120), [(None, 45), (None, 45)]);
        assert_eq!(bounds(200), []);
    }
}
