//! Derives the limits of all backlogs of a node from the memory and the disk space that the node can get now.
//!
//! A limit that the operator has set is used as it is. A derived limit stops the growth of the backlogs before the resource runs
//! out. It falls below their current size only if this process stays near its high-water mark, not because other programs take
//! memory. Messages that a start, a restore or a move has loaded cause no cut: they raise the limit until they are read.

use std::time::{Duration, Instant};

use flotte_cluster_state::group::BacklogSum;
use flotte_proto::Measure;

use super::backlogs::Limits;

/// A shortage of memory must last this long before it causes a cut, because a large message or a snapshot soon frees its memory
/// again. The shortage ends only after an equally long time without a lack of memory.
const LASTING: Duration = Duration::from_secs(3);
/// After a shortage has lowered the memory limit, the limit stays low for this long, because the use of memory swings under load.
const CUT_HOLDS: Duration = Duration::from_secs(30);
/// The lowest derived limits: backlogs this small are not the cause of a shortage. The memory limit is also at least a sixteenth
/// of the high-water mark.
const MEMORY_BYTES_MIN: u64 = 4 << 20;
const DISK_BYTES_MIN: u64 = 8 << 20;

/// The memory of a node, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    pub used: u64,
    /// The node refuses clients when `used` reaches this mark.
    pub high_water: u64,
    /// The most that the node could use now. Other programs and its cgroup bound that.
    pub obtainable: u64,
}

/// The limits that the operator has set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SetLimits {
    pub memory_bytes: Option<u64>,
    pub disk_bytes: Option<u64>,
}

/// One measurement of a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct Reading {
    /// What all local replicas hold.
    pub held: BacklogSum,
    /// How much the replicas that are loading have grown since the previous reading. `None` if none is loading.
    pub loaded: Option<BacklogSum>,
    /// The backlog memory of the largest group that has other voters. To install a snapshot from one of them, the node needs that
    /// much memory a second time.
    pub replicated_bytes: u64,
    /// `None` if the memory is not guarded.
    pub memory: Option<Memory>,
    /// The size of the backlogs that fit on the disk. `None` if that is unknown.
    pub disk_bytes: Option<u64>,
    pub is_disk_full: bool,
}

/// Computes the limits of a node from its successive readings. Pure: `now` is an argument.
#[derive(Debug)]
pub struct Budget {
    set: SetLimits,
    derived: Limits,
    /// A floor under the limits, so that loaded messages cause no cut. It rises while replicas load, and falls as the backlogs
    /// shrink.
    loaded: Limits,
    /// The memory that the backlogs may reach until the next reading. Used only if the memory limit is derived.
    burst_bytes: u64,
    /// Other files have filled the disk. The derived disk limit then causes no drops: they would not help, and a full disk
    /// refuses new messages anyway.
    is_disk_taken: bool,
    others: Others,
    /// The first and the latest time at which the backlogs took memory that the node lacked, in the current shortage.
    short: Option<(Instant, Instant)>,
    /// The limit to which a shortage has last cut the backlogs, and when.
    cut: Option<(u64, Instant)>,
}

impl Budget {
    pub fn new(set: SetLimits) -> Self {
        Self {
            set,
            derived: Limits::NONE,
            loaded: Limits::ZERO,
            burst_bytes: u64::MAX,
            is_disk_taken: false,
            others: Others::default(),
            short: None,
            cut: None,
        }
    }

    /// The set or derived limits.
    pub fn available(&self) -> Limits {
        Limits {
            memory_bytes: self.set.memory_bytes.unwrap_or(self.derived.memory_bytes),
            disk_bytes: self.set.disk_bytes.unwrap_or(self.derived.disk_bytes),
        }
    }

    /// Tells whether the operator has set the limit of this resource.
    pub fn is_set(&self, measure: Measure) -> bool {
        match measure {
            Measure::Resident => self.set.memory_bytes.is_some(),
            Measure::Whole => self.set.disk_bytes.is_some(),
        }
    }

    /// The limits beyond which queues drop messages: the set or derived limits, or the size of the loaded backlogs if that is
    /// more.
    pub fn limits(&self) -> Limits {
        let headroom = self.available();
        Limits {
            memory_bytes: headroom.memory_bytes.max(self.loaded.memory_bytes),
            disk_bytes: match self.set.disk_bytes {
                None if self.is_disk_taken => u64::MAX,
                _ => headroom.disk_bytes.max(self.loaded.disk_bytes),
            },
        }
    }

    /// The memory that the backlogs may reach until the next reading. `u64::MAX` for no limit.
    pub fn burst_bytes(&self) -> u64 {
        match self.set.memory_bytes {
            Some(_) => self.limits().memory_bytes / 2 * 3,
            None => self.burst_bytes,
        }
    }

    /// Counts the `held` bytes as loaded, which raises the limit to them. Call it while this node must not cut its backlogs.
    /// Their messages then also survive when the node may cut again.
    pub fn keep(&mut self, measure: Measure, held: u64) {
        let loaded = match measure {
            Measure::Resident => &mut self.loaded.memory_bytes,
            Measure::Whole => &mut self.loaded.disk_bytes,
        };
        *loaded = staying(u64::MAX, held);
    }

    /// Takes the set limits after a reload of the configuration. Loaded messages lose their protection only if a limit is newly
    /// set or lowered.
    pub fn handle_set(&mut self, set: SetLimits) {
        let is_lower =
            |new: Option<u64>, old| new.is_some_and(|new| Some(new) < old || old.is_none());
        if is_lower(set.memory_bytes, self.set.memory_bytes) {
            self.loaded.memory_bytes = 0;
        }
        if is_lower(set.disk_bytes, self.set.disk_bytes) {
            self.loaded.disk_bytes = 0;
        }
        (self.set, self.cut) = (set, None);
    }

    pub fn handle_reading(&mut self, reading: &Reading, now: Instant) {
        let (held, before) = (reading.held, self.limits());
        let grown = reading.loaded.unwrap_or_default();
        let follow = |loaded: &mut u64, held: u64, limit: u64, grown: u64| {
            if grown > 0 {
                // The margin lets messages pass through short queues without a cut.
                *loaded = limit.saturating_add(grown + grown / 32).max(*loaded);
            }
            *loaded = staying(*loaded, held);
        };
        let Limits {
            memory_bytes,
            disk_bytes,
        } = &mut self.loaded;
        follow(
            memory_bytes,
            held.memory_bytes,
            before.memory_bytes,
            grown.memory_bytes,
        );
        follow(
            disk_bytes,
            held.disk_bytes,
            before.disk_bytes,
            grown.disk_bytes,
        );
        // When other files take disk space, the limit falls only to about the size of the backlogs. So those files cause no cut.
        let staying_on_disk = staying(self.derived.disk_bytes, held.disk_bytes);
        self.is_disk_taken = reading.is_disk_full
            && reading
                .disk_bytes
                .is_some_and(|bytes| bytes < staying_on_disk / 2);
        self.derived.disk_bytes = reading.disk_bytes.map_or(u64::MAX, |bytes| {
            bytes.max(DISK_BYTES_MIN).max(staying_on_disk)
        });
        (self.derived.memory_bytes, self.burst_bytes) = match reading.memory {
            Some(memory) => (
                self.memory_limit(reading, memory, now),
                held.memory_bytes + burst(memory),
            ),
            None => (u64::MAX, u64::MAX),
        };
    }

    fn memory_limit(&mut self, reading: &Reading, memory: Memory, now: Instant) -> u64 {
        let held = reading.held.memory_bytes;
        let others = self.others.handle_usage(memory, held);
        let least = (memory.high_water / 16).max(MEMORY_BYTES_MIN);
        // A refusal of clients ends at 90 % of the high-water mark, so the backlogs must stay below that.
        let line = memory.high_water / 8 * 7;
        let own = line.saturating_sub(others).max(least);
        let shared = (memory.obtainable / 10 * 9).saturating_sub(others) as f64;
        let shared = shared * (held + 1) as f64 / (held + 1 + reading.replicated_bytes) as f64;
        let mut staying = staying(self.derived.memory_bytes, held);
        self.short
            .take_if(|(_, latest)| now > *latest + LASTING || reading.loaded.is_some());
        self.cut.take_if(|(_, at)| now > *at + CUT_HOLDS);
        if staying > own && memory.used > line {
            let since = self.short.map_or(now, |(since, _)| since);
            self.short = Some((since, now));
            if now >= since + LASTING {
                (staying, self.short, self.cut) = (own, None, Some((own, now)));
            }
        }
        let cut = self.cut.map_or(u64::MAX, |(bytes, _)| bytes);
        own.min(cut).min(shared as u64).max(least).max(staying)
    }
}

/// Lowers `limit` to the `held` bytes plus a margin of about 3 %. A cut aims 2 % below the limit, so the margin must be wider.
/// Otherwise each cut would lower the limit, and so cause the next cut.
fn staying(limit: u64, held: u64) -> u64 {
    limit.min(held + held / 32)
}

/// How much the backlogs may grow until the next reading. It is only a third of the remaining memory, because queues that grow
/// fast take up to twice the memory that they count.
fn burst(memory: Memory) -> u64 {
    let all = memory.obtainable.min(memory.high_water / 3 * 4);
    (all.saturating_sub(memory.used) / 3).max(MEMORY_BYTES_MIN)
}

/// Estimates the memory that the node uses for everything except its backlogs. The allocator keeps some of the memory that the
/// backlogs have freed. The backlogs can use that memory again, so the estimate leaves it out, unless the node is near its
/// high-water mark.
#[derive(Debug, Default)]
struct Others {
    bytes: u64,
    /// The highest memory use since `bytes` was last set to all memory outside the backlogs. Below this peak, the process may be
    /// reusing freed memory, so only growth beyond it raises the estimate.
    peak: u64,
}

impl Others {
    fn handle_usage(&mut self, memory: Memory, held: u64) -> u64 {
        let (used, at_most) = (memory.used, memory.used.saturating_sub(held));
        let estimate = self.bytes + used.saturating_sub(self.peak);
        if estimate >= at_most || used >= memory.high_water / 10 * 9 {
            (self.bytes, self.peak) = (at_most, used);
        } else {
            (self.bytes, self.peak) = (estimate, used.max(self.peak));
        }
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose high-water mark is 128 MiB. All figures are MiB and seconds.
    struct Rig {
        budget: Budget,
        began: Instant,
        reading: Reading,
    }

    impl Rig {
        fn new(memory_mib: Option<u64>) -> Self {
            let set = SetLimits {
                memory_bytes: memory_mib.map(|mib| mib << 20),
                disk_bytes: None,
            };
            let memory = Memory {
                used: 0,
                high_water: 128 << 20,
                obtainable: 1 << 40,
            };
            let reading = Reading {
                memory: Some(memory),
                ..Reading::default()
            };
            let (budget, began) = (Budget::new(set), Instant::now());
            Self {
                budget,
                began,
                reading,
            }
        }

        /// Returns the limit of the memory.
        fn at(&mut self, s: u64, used: u64, held: u64) -> u64 {
            self.reading.held = sum(held);
            self.reading.memory.as_mut().unwrap().used = used << 20;
            let now = self.began + Duration::from_secs(s);
            self.budget.handle_reading(&self.reading, now);
            self.reading.loaded = None;
            self.budget.limits().memory_bytes >> 20
        }
    }

    fn sum(mib: u64) -> BacklogSum {
        BacklogSum {
            memory_bytes: mib << 20,
            disk_bytes: mib << 20,
            ..BacklogSum::default()
        }
    }

    #[test]
    fn backlogs_get_the_memory_that_nothing_else_uses() {
        let mut rig = Rig::new(None);
        assert_eq!((rig.at(0, 20, 0), rig.at(1, 100, 80)), (92, 92));
        let mut rig = Rig::new(None);
        assert_eq!((rig.at(0, 102, 0), rig.at(1, 200, 0)), (10, 8));
    }

    #[test]
    fn memory_that_the_allocator_keeps_causes_no_further_cut() {
        let mut rig = Rig::new(None);
        rig.at(0, 20, 0);
        assert_eq!(rig.at(1, 114, 94), 92, "a burst has passed the limit");
        for (s, used) in (2..60).zip([114, 112, 113].into_iter().cycle()) {
            assert_eq!(rig.at(s, used, 90), 92);
        }
        assert_eq!(rig.at(60, 114, 0), 92, "the client has read its queue");
        assert_eq!(
            (rig.at(61, 130, 90), rig.at(64, 130, 90)),
            (92, 72),
            "near the mark"
        );
    }

    #[test]
    fn only_a_lasting_shortage_of_the_node_itself_cuts() {
        let mut rig = Rig::new(None);
        rig.at(0, 84, 64);
        assert_eq!((rig.at(1, 150, 64), rig.at(3, 150, 64)), (66, 66));
        assert_eq!(rig.at(4, 84, 64), 92);
        rig.reading.memory.as_mut().unwrap().obtainable = 85 << 20;
        assert_eq!((rig.at(5, 84, 64), rig.at(99, 84, 64)), (66, 66));
        assert_eq!((rig.at(100, 124, 64), rig.at(103, 124, 64)), (66, 52));
    }

    #[test]
    fn peaks_that_come_again_and_again_lower_the_limit_for_a_while() {
        let mut rig = Rig::new(None);
        rig.at(0, 110, 90);
        let limits = [(1, 130), (2, 110), (4, 130)].map(|(s, used)| rig.at(s, used, 90));
        assert_eq!(limits, [92, 92, 72]);
        assert_eq!((rig.at(34, 90, 70), rig.at(35, 90, 70)), (72, 92));
    }

    #[test]
    fn a_replicated_group_leaves_memory_for_its_snapshot() {
        let mut rig = Rig::new(None);
        rig.reading.memory.as_mut().unwrap().obtainable = 160 << 20;
        rig.reading.replicated_bytes = 40 << 20;
        assert_eq!(rig.at(0, 60, 40), 62);
    }

    #[test]
    fn a_set_limit_counts_whatever_the_memory_is() {
        let mut rig = Rig::new(Some(500));
        assert_eq!((rig.at(0, 400, 300), rig.at(99, 600, 300)), (500, 500));
    }

    #[test]
    fn what_was_loaded_stays_until_it_is_read() {
        for set in [None, Some(10)] {
            let mut rig = Rig::new(set);
            rig.at(0, 110, 8);
            rig.reading.loaded = Some(sum(56));
            assert_eq!((rig.at(1, 166, 64), rig.at(99, 166, 64)), (66, 66));
            assert_eq!(rig.at(100, 172, 70), 66, "it cannot grow");
            assert_eq!(rig.at(101, 104, 2), 10);
        }
    }

    #[test]
    fn a_reload_cuts_what_was_loaded_only_if_it_lowers_that_limit() {
        let mut rig = Rig::new(Some(10));
        rig.reading.loaded = Some(sum(64));
        rig.at(0, 90, 64);
        let mut limit_after = |mib: u64| {
            rig.budget.handle_set(SetLimits {
                memory_bytes: Some(mib << 20),
                disk_bytes: None,
            });
            rig.at(1, 90, 64)
        };
        assert_eq!((limit_after(20), limit_after(15)), (66, 15));
    }

    #[test]
    fn other_files_stop_the_backlogs_but_cut_nothing() {
        let mut rig = Rig::new(None);
        let mut limit = |s, fitting: u64, held| {
            rig.reading.disk_bytes = Some(fitting << 20);
            rig.at(s, 0, held);
            rig.budget.limits().disk_bytes >> 20
        };
        assert_eq!((limit(0, 100, 64), limit(1, 0, 64)), (100, 66));
        assert_eq!((limit(99, 0, 65), limit(100, 0, 1)), (66, 8));
    }

    #[test]
    fn a_full_disk_drops_messages_only_if_they_have_filled_it() {
        let mut rig = Rig::new(None);
        let mut limit = |fitting: u64, held, is_full| {
            (rig.reading.disk_bytes, rig.reading.is_disk_full) = (Some(fitting << 20), is_full);
            rig.at(0, 0, held);
            rig.budget.limits().disk_bytes
        };
        assert_eq!(
            (limit(50, 0, false), limit(50, 200, true)),
            (50 << 20, 50 << 20)
        );
        assert_eq!(limit(10, 50, true), u64::MAX);
    }
}
