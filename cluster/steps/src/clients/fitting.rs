//! Decides whether a node has the memory for a replica that a move would bring, and whether its limits allow the replica's queues.

use flotte_cluster_state::group::BacklogSum;
use flotte_proto::GroupSize;

use super::backlogs::Limits;
use super::budget::Memory;

/// The memory of a durable session without messages.
const SESSION_BYTES: u64 = 1 << 10;
/// A group of this size always fits. Otherwise a full node could not take part in a new cluster.
const SMALL_BYTES: u64 = 256 << 10;

/// What a group needs on this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Need {
    /// For its queues.
    pub backlog: BacklogSum,
    /// The memory for its sessions and wills.
    pub clients_bytes: u64,
}

/// What a node has for further replicas.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    pub limits: Limits,
    pub held: BacklogSum,
    /// The needs of the other groups that are on their way.
    pub promised: Need,
    pub memory: Option<Memory>,
}

/// The bytes that a node lacks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lack {
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}

impl Need {
    /// `payload_bytes` is how much memory this node gives the payloads of one group.
    pub fn of(size: &GroupSize, payload_bytes: u64) -> Self {
        let usage = size.usage.unwrap_or_default();
        let with_payloads = size.least_memory_bytes.saturating_add(payload_bytes);
        let backlog = BacklogSum {
            memory_bytes: size.memory_bytes.min(with_payloads),
            disk_bytes: size.backlog_bytes,
            ..BacklogSum::default()
        };
        Self {
            backlog,
            clients_bytes: usage.sessions * SESSION_BYTES + usage.bytes,
        }
    }

    pub fn and(self, other: Self) -> Self {
        Self {
            backlog: [self.backlog, other.backlog].into_iter().sum(),
            clients_bytes: self.clients_bytes + other.clients_bytes,
        }
    }
}

impl Capacity {
    /// For a move that only evens out the nodes. The fullest replica decides when a queue drops messages. So memory stays free for a
    /// snapshot of the group, and a much smaller node than the one that has the group fills only half of its limit.
    pub fn for_evening(mut self, size: &GroupSize) -> Self {
        if self.is_much_smaller(size) {
            self.limits.memory_bytes /= 2;
        }
        if let Some(memory) = &mut self.memory {
            memory.obtainable =
                (memory.obtainable / 10 * 9).saturating_sub(size.least_memory_bytes);
        }
        self
    }

    /// For a repair, or a node that leaves. The holders may be above their limits, so a similar node needs only the memory itself.
    pub fn for_replacing(mut self, size: &GroupSize) -> Self {
        if !self.is_much_smaller(size) {
            self.limits = Limits::NONE;
        }
        self
    }

    fn is_much_smaller(&self, size: &GroupSize) -> bool {
        self.limits.memory_bytes < size.memory_limit_bytes / 2
    }

    pub fn lack(&self, need: Need) -> Lack {
        let own = need.backlog;
        if own.memory_bytes.max(own.disk_bytes) + need.clients_bytes <= SMALL_BYTES {
            return Lack::default();
        }
        let Need {
            backlog,
            clients_bytes,
        } = need.and(self.promised);
        let for_queues = self.held.memory_bytes + backlog.memory_bytes;
        let above_mark = self.memory.map_or(0, |memory| {
            let used = memory.used + backlog.memory_bytes + clients_bytes;
            used.saturating_sub(memory.high_water.min(memory.obtainable))
        });
        let on_disk = self.held.disk_bytes + backlog.disk_bytes;
        Lack {
            memory_bytes: above_mark.max(for_queues.saturating_sub(self.limits.memory_bytes)),
            disk_bytes: on_disk.saturating_sub(self.limits.disk_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use flotte_proto::Usage;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn size(memory: u64, least: u64) -> GroupSize {
        GroupSize {
            memory_bytes: memory * MIB,
            least_memory_bytes: least * MIB,
            memory_limit_bytes: 1_000 * MIB,
            ..GroupSize::default()
        }
    }

    fn capacity(held: u64) -> Capacity {
        Capacity {
            limits: Limits {
                memory_bytes: 60 * MIB,
                disk_bytes: 100 * MIB,
            },
            held: Need::of(&size(held, held), 0).backlog,
            promised: Need::default(),
            memory: Some(Memory {
                used: (24 + held) * MIB,
                high_water: 96 * MIB,
                obtainable: 128 * MIB,
            }),
        }
    }

    fn lacking(capacity: Capacity, size: GroupSize) -> u64 {
        capacity.lack(Need::of(&size, MIB)).memory_bytes / MIB
    }

    #[test]
    fn a_group_must_fit_beside_those_that_are_here_or_on_their_way() {
        assert_eq!(lacking(capacity(30), size(30, 30)), 0);
        assert_eq!(
            lacking(capacity(30), size(500, 29)),
            0,
            "payloads go into files"
        );
        let mut promising = capacity(30);
        promising.promised = Need::of(&size(20, 20), 0);
        assert_eq!(lacking(promising, size(30, 30)), 20);
        assert_eq!(lacking(capacity(99), size(0, 0)), 0);
    }

    #[test]
    fn sessions_and_the_disk_count_too() {
        let large = GroupSize {
            backlog_bytes: 101 * MIB,
            usage: Some(Usage {
                sessions: 80 << 10,
                bytes: 0,
            }),
            ..size(0, 0)
        };
        let lack = capacity(0).lack(Need::of(&large, 0));
        assert_eq!((lack.memory_bytes, lack.disk_bytes), (8 * MIB, MIB));
    }

    #[test]
    fn a_move_that_only_evens_out_leaves_room_for_growth() {
        let mut group = size(40, 40);
        assert_eq!(lacking(capacity(0).for_evening(&group), group), 10);
        group.memory_limit_bytes = 100 * MIB;
        assert_eq!(lacking(capacity(0).for_evening(&group), group), 0);
        assert_eq!(lacking(capacity(20).for_evening(&group), group), 8);
    }

    #[test]
    fn a_similar_node_replaces_one_that_is_above_its_limit() {
        let mut group = size(70, 70);
        assert_eq!(lacking(capacity(0).for_replacing(&group), group), 10);
        group.memory_limit_bytes = 60 * MIB;
        assert_eq!(lacking(capacity(0).for_replacing(&group), group), 0);
    }
}
