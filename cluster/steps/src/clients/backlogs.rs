//! Decides which queues drop messages when all backlogs of a node together reach their limit.
//!
//! ```text
//!  load:  ... 1 .................. 1.125 ..................... 1.25 ...
//!             | the largest are cut | if the largest keeps its  | only small queues
//!             | or stop growing     | messages, others are cut  | still grow
//! ```
//! The load is the use of memory or disk divided by its limit. A message may be in many queues, so the size of a queue does not
//! tell how much a cut frees. Each check therefore shrinks the largest queue only by the percentage by which the node is over its
//! limit. If that was not enough, the next check cuts again.

use flotte_cluster_state::group::{BacklogSum, Largest};
use flotte_proto::{GiveWay, Measure};

/// A cut aims at this load. It is a little below the limit, so that not every check needs a cut.
const AIM: f64 = 0.98;
/// Above this load a stop stays in force after a cut. Otherwise a fast publisher would pass the limit between each two checks.
const NEAR: f64 = 0.9;
/// The loads of the diagram. They apply if the largest queue cannot drop messages. Above `SPARE`, the other queues are cut. At
/// `TIGHT`, only small queues may still grow.
const SPARE: f64 = 1.125;
const TIGHT: f64 = 1.25;
/// This fraction of the limit is divided equally among all queues. A queue within its share is neither cut nor stopped, so a
/// consumer that keeps up loses nothing.
const RESERVED: f64 = 1.0 / 8.0;
/// This fraction of the limit is divided equally among the queues of connected clients. Such a queue loses nothing within its
/// share.
const CONNECTED: f64 = 1.0 / 4.0;

/// Limits on all backlogs of a node together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}

impl Limits {
    pub const NONE: Self = Self {
        memory_bytes: u64::MAX,
        disk_bytes: u64::MAX,
    };

    pub const ZERO: Self = Self {
        memory_bytes: 0,
        disk_bytes: 0,
    };

    pub fn is_exceeded(self, held: BacklogSum) -> bool {
        held.memory_bytes > self.memory_bytes || held.disk_bytes > self.disk_bytes
    }

    /// The size up to which the queue of a connected client is neither cut nor stopped. `queues` is the number of such queues.
    pub fn connected_bytes(self, measure: Measure, queues: u64) -> u64 {
        let limit = self.resource(BacklogSum::default(), measure).1;
        (limit as f64 * CONNECTED) as u64 / queues.max(1)
    }

    /// The size up to which any queue is neither cut nor stopped. `queues` is the number of all queues.
    fn small_bytes(self, measure: Measure, queues: u64) -> u64 {
        let limit = self.resource(BacklogSum::default(), measure).1;
        (limit as f64 * RESERVED) as u64 / queues.max(1)
    }

    /// Tells whether the node can keep its disk limit by cutting or stopping only `parts`, the broadcasts in each queue. If the
    /// largest part cannot shrink, that is accepted up to the load `SPARE`, as for a whole queue.
    pub fn is_kept_by(self, held: BacklogSum, parts: Largest) -> bool {
        let may_keep = self.load(held, Measure::Whole) <= SPARE;
        (parts.yielding >= parts.keeping || may_keep)
            && parts.bytes() > self.small_bytes(Measure::Whole, parts.queues)
    }

    /// Chooses the measure by which queues are compared: that of the resource with the higher load. So a shortage of memory does
    /// not cut a queue whose payloads are in files. If both limits are exceeded, the measures alternate, because cuts may be
    /// unable to free one of the resources.
    pub fn measure(self, held: BacklogSum, previous: Measure) -> Measure {
        let [memory, disk] =
            [Measure::Resident, Measure::Whole].map(|measure| self.load(held, measure));
        let is_for_memory = if memory.min(disk) > 1.0 {
            previous == Measure::Whole
        } else {
            memory >= disk
        };
        if is_for_memory {
            Measure::Resident
        } else {
            Measure::Whole
        }
    }

    /// The use and the limit of the resource that belongs to a measure.
    pub fn resource(self, held: BacklogSum, measure: Measure) -> (u64, u64) {
        match measure {
            Measure::Resident => (held.memory_bytes, self.memory_bytes),
            Measure::Whole => (held.disk_bytes, self.disk_bytes),
        }
    }

    fn load(self, held: BacklogSum, measure: Measure) -> f64 {
        let (used, limit) = self.resource(held, measure);
        used as f64 / limit.max(1) as f64
    }

    /// Computes the sizes at which queues are cut and stopped. `held` and `largest` cover all groups of the node.
    pub fn give_way(self, held: BacklogSum, largest: Largest, measure: Measure) -> GiveWay {
        let load = self.load(held, measure);
        let part = |bytes: u64, part: f64| (bytes as f64 * part) as u64;
        let small = self.small_bytes(measure, largest.queues);
        let (trim_bytes, stop_bytes) = if load <= NEAR {
            return GiveWay::default();
        } else if load <= 1.0 {
            (None, part(largest.bytes(), (AIM / load).max(1.0)))
        } else if largest.yielding >= largest.keeping {
            let bytes = part(largest.yielding, AIM / load);
            (Some(bytes), bytes)
        } else {
            // The largest queue cannot shrink. The other queues are cut only above the load `SPARE`. Otherwise they would lose
            // all their messages because of that one queue.
            let trim = (load > SPARE).then(|| part(largest.yielding, SPARE * AIM / load));
            (trim, part(largest.keeping, (TIGHT - load) / (TIGHT - 1.0)))
        };
        GiveWay {
            trim_bytes: trim_bytes.map(|bytes| bytes.max(small)),
            stop_bytes: Some(stop_bytes.max(small)),
            measure: measure.into(),
            ..GiveWay::default()
        }
    }
}

/// How many copies one of a node's `groups` may hold in memory before its longer queues stop growing. One small message may make
/// very many copies, so without this bound a burst could fill the memory between two checks. `burst_bytes` is the memory that all
/// backlogs together may reach.
pub fn copies_max(burst_bytes: u64, group: BacklogSum, held: BacklogSum, groups: usize) -> u64 {
    let copies_of = |bytes: u64| bytes / groups.max(1) as u64 / BacklogSum::COPY_MEMORY_BYTES;
    let free = copies_of(burst_bytes.saturating_sub(held.memory_bytes));
    let excess = copies_of(held.memory_bytes.saturating_sub(burst_bytes));
    let with_free = (group.copies + free).saturating_sub(excess);
    with_free.max(copies_of(burst_bytes)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        memory_bytes: 48_000,
        disk_bytes: 1_000_000,
    };

    fn asked(load: f64, yielding: u64, keeping: u64) -> (Option<u64>, Option<u64>) {
        let held = BacklogSum {
            memory_bytes: (48_000.0 * load) as u64,
            ..BacklogSum::default()
        };
        let largest = Largest {
            yielding,
            keeping,
            queues: 6,
        };
        let asked = LIMITS.give_way(held, largest, LIMITS.measure(held, Measure::Whole));
        (asked.trim_bytes, asked.stop_bytes)
    }

    #[test]
    fn the_largest_queue_is_cut_by_the_excess_of_the_fuller_resource() {
        assert_eq!(asked(2.0, 10_000, 10), (Some(4_900), Some(4_900)));
        assert_eq!(
            asked(2.0, 900, 10),
            (Some(1_000), Some(1_000)),
            "all six may take an eighth together"
        );
        assert_eq!(
            (asked(0.99, 1_000, 10), asked(0.75, 1_000, 10)),
            ((None, Some(1_000)), (None, None))
        );
        let held = BacklogSum {
            memory_bytes: 1,
            disk_bytes: 4_000_000,
            ..BacklogSum::default()
        };
        assert!(LIMITS.is_exceeded(held));
        let largest = Largest {
            yielding: 1_000_000,
            ..Largest::default()
        };
        let asked = LIMITS.give_way(held, largest, LIMITS.measure(held, Measure::Whole));
        assert_eq!(
            (asked.trim_bytes, asked.measure()),
            (Some(245_000), Measure::Whole)
        );
    }

    #[test]
    fn memory_that_no_cut_frees_does_not_prevent_cuts_for_the_disk() {
        let held = BacklogSum {
            memory_bytes: 480_000,
            disk_bytes: 1_000_001,
            ..BacklogSum::default()
        };
        assert_eq!(LIMITS.measure(held, Measure::Resident), Measure::Whole);
        assert_eq!(LIMITS.measure(held, Measure::Whole), Measure::Resident);
    }

    #[test]
    fn small_queues_lose_nothing_for_a_large_one_that_keeps_its_messages() {
        assert_eq!(asked(1.0625, 100, 16_000), (None, Some(12_000)));
        assert_eq!(asked(1.25, 2_000, 16_000), (Some(1_764), Some(1_000)));
        assert_eq!(
            asked(9.0, 0, 48_000).1,
            Some(1_000),
            "all six may take an eighth together"
        );
    }

    #[test]
    fn a_group_may_hold_its_equal_share_or_a_share_of_what_is_free() {
        let of = |copies| BacklogSum {
            copies,
            memory_bytes: copies * BacklogSum::COPY_MEMORY_BYTES,
            ..BacklogSum::default()
        };
        assert_eq!(copies_max(72_000, of(0), of(0), 5), 300);
        assert_eq!(copies_max(72_000, of(1_000), of(1_000), 5), 1_100);
        assert_eq!(copies_max(72_000, of(0), of(2_000), 5), 300);
        assert_eq!(copies_max(72_000, of(2_000), of(2_000), 5), 1_900);
    }
}
