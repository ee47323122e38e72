//! Decides whether a node has the memory for a replica that a move would bring, and whether its limits allow the replica's queues.

use std::collections::BTreeMap;

use flotte_cluster_state::group::{BacklogSum, Usage};
use flotte_cluster_state::meta::ReplicaSet;
use flotte_cluster_types::id::NodeId;
use flotte_proto::{GroupSize, Member};

use super::backlogs::Limits;
use super::budget::Memory;

/// The memory of a durable session without messages.
const SESSION_BYTES: u64 = 1 << 10;
/// A group up to this size always fits. Otherwise a full node could not take part in a new cluster.
pub(super) const SMALL_BYTES: u64 = 256 << 10;
/// How long a member counts as new.
const NEWCOMER_MS: u64 = 30_000;

/// Why a group moves. That decides how much of its capacity a node gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The move only balances the replicas among the nodes or the zones.
    Evening,
    /// A node that holds a replica is Down. No operator has asked for the move, so it must not bring the receiving node near a
    /// limit.
    Repair,
    /// A node that holds a replica leaves or was removed, or the group has too few replicas.
    Order,
}

/// What a group needs on this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Need {
    /// The memory and the disk space of the group's queues.
    pub backlog: BacklogSum,
    /// Its sessions and wills.
    pub clients: Usage,
    /// The memory of the retained messages of its device topics.
    pub retained_bytes: u64,
}

/// What a node has for further replicas.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    pub limits: Limits,
    pub held: BacklogSum,
    /// The needs of the other groups that are moving to this node.
    pub promised: Need,
    pub memory: Option<Memory>,
    /// The sessions and wills that the node can take before the cluster refuses new ones.
    pub clients_budget: Usage,
    /// The memory that retained messages take at this node, and the budget at which the cluster refuses new ones.
    pub retained_bytes: u64,
    pub retained_budget: u64,
}

/// The bytes that a node lacks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lack {
    pub memory_bytes: u64,
    pub disk_bytes: u64,
}

impl Cause {
    /// Why the group moves, or why it would move next. It should have `size` replicas.
    pub fn of(assigned: &ReplicaSet, members: &BTreeMap<NodeId, Member>, size: usize) -> Self {
        let ids = if assigned.moving {
            &assigned.former
        } else {
            &assigned.members
        };
        let holders = || ids.iter().map(|id| members.get(id));
        if ids.len() < size || holders().any(|one| one.is_none_or(|one| one.leaving)) {
            Cause::Order
        } else if holders().flatten().all(|one| one.up) {
            Cause::Evening
        } else {
            Cause::Repair
        }
    }
}

/// Tells whether a member that has just arrived, later than `me`, could take the replica of a removed member. A node that
/// replaces itself removes its old member before its new member is Up. In that gap, the group must not move to a node that is
/// nearly full.
pub fn has_newcomer(
    me: NodeId,
    assigned: &ReplicaSet,
    members: &BTreeMap<NodeId, Member>,
    now_ms: u64,
) -> bool {
    let own_ms = members.get(&me).map_or(0, |one| one.since_ms);
    let after_ms = own_ms.max(now_ms.saturating_sub(NEWCOMER_MS));
    let mut holders = assigned.former.iter().chain(&assigned.members);
    let is_able = |one: &Member| (one.up || one.incarnation == 0) && !one.leaving && !one.draining;
    holders.any(|id| !members.contains_key(id))
        && members
            .iter()
            .any(|(id, one)| !assigned.names(*id) && is_able(one) && one.since_ms > after_ms)
}

impl Need {
    /// `payload_bytes` is how much memory this node gives the payloads of one group.
    pub fn of(size: &GroupSize, payload_bytes: u64) -> Self {
        let with_payloads = size.least_memory_bytes.saturating_add(payload_bytes);
        let backlog = BacklogSum {
            memory_bytes: size.memory_bytes.min(with_payloads),
            disk_bytes: size.backlog_bytes,
            ..BacklogSum::default()
        };
        Self {
            backlog,
            clients: size.usage.unwrap_or_default().into(),
            retained_bytes: size.retained_memory_bytes,
        }
    }

    pub fn and(mut self, other: Self) -> Self {
        self.backlog = [self.backlog, other.backlog].into_iter().sum();
        self.clients += other.clients;
        self.retained_bytes += other.retained_bytes;
        self
    }

    /// The memory of the group's queues, clients and retained messages together.
    pub fn memory_bytes(&self) -> u64 {
        self.backlog.memory_bytes + memory_of(self.clients) + self.retained_bytes
    }

    /// An upper estimate of its snapshot.
    pub fn stored_bytes(&self) -> u64 {
        self.backlog.disk_bytes + memory_of(self.clients) + self.retained_bytes
    }
}

impl Capacity {
    /// The capacity that this node gives to a move of a group of this size.
    pub fn for_move(self, cause: Cause, size: &GroupSize) -> Self {
        let for_any_clients = Self {
            clients_budget: Usage::MAX,
            ..self
        };
        match cause {
            Cause::Evening => for_any_clients.for_evening(size),
            Cause::Repair => self.for_evening(size).for_repair(),
            Cause::Order => for_any_clients.for_order(size),
        }
    }

    /// The node with the least room decides when a queue drops messages, so a move must not fill a node. Memory stays free for a
    /// snapshot of the group. A node that is much smaller than the group's current holder fills only half of its limit.
    fn for_evening(mut self, size: &GroupSize) -> Self {
        if self.is_much_smaller(size) {
            self.limits.memory_bytes /= 2;
            self.retained_budget /= 2;
        }
        if let Some(memory) = &mut self.memory {
            memory.obtainable = (memory.obtainable / 10 * 9)
                .saturating_sub(size.least_memory_bytes + size.retained_memory_bytes);
        }
        self
    }

    /// A fifth of each limit stays free for the clients and their queues to grow.
    fn for_repair(mut self) -> Self {
        let lower = |limit: &mut u64| *limit -= *limit / 5;
        lower(&mut self.limits.memory_bytes);
        lower(&mut self.limits.disk_bytes);
        lower(&mut self.retained_budget);
        lower(&mut self.clients_budget.sessions);
        lower(&mut self.clients_budget.bytes);
        if let Some(memory) = &mut self.memory {
            lower(&mut memory.high_water);
        }
        self
    }

    /// The current holders may be above their backlog limits. So a node of similar size ignores its own limits, and only needs
    /// enough real memory for the queues. Retained messages do not drain as queues do, so the node may exceed their budget only
    /// as far as a holder does. The margin allows for measurements at different moments.
    fn for_order(mut self, size: &GroupSize) -> Self {
        if !self.is_much_smaller(size) {
            let of_holder = size
                .node_retained_bytes
                .saturating_add(size.node_retained_bytes / 64);
            self.limits = Limits::NONE;
            self.retained_budget = self.retained_budget.max(of_holder);
        }
        self
    }

    fn is_much_smaller(&self, size: &GroupSize) -> bool {
        self.limits.memory_bytes < size.memory_limit_bytes / 2
    }

    pub fn lack(&self, need: Need) -> Lack {
        if need.memory_bytes().max(need.stored_bytes()) <= SMALL_BYTES {
            return Lack::default();
        }
        let all @ Need {
            backlog, clients, ..
        } = need.and(self.promised);
        let for_queues = self.held.memory_bytes + backlog.memory_bytes;
        let above_high_water = self.memory.map_or(0, |memory| {
            let used = memory.used + all.memory_bytes();
            used.saturating_sub(memory.high_water.min(memory.obtainable))
        });
        let on_disk = self.held.disk_bytes + backlog.disk_bytes;
        let above_limit = for_queues.saturating_sub(self.limits.memory_bytes);
        let above_budget = memory_of(clients.without(self.clients_budget));
        let above_retained = (self.retained_bytes + all.retained_bytes)
            .saturating_sub(self.retained_budget)
            .min(need.retained_bytes);
        Lack {
            memory_bytes: above_high_water
                .max(above_retained)
                .max(above_limit)
                .max(above_budget),
            disk_bytes: on_disk.saturating_sub(self.limits.disk_bytes),
        }
    }
}

fn memory_of(clients: Usage) -> u64 {
    clients.sessions * SESSION_BYTES + clients.bytes
}

#[cfg(test)]
mod tests {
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
            retained_bytes: 0,
            retained_budget: 24 * MIB,
            clients_budget: Usage::MAX,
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
            usage: Some(flotte_proto::Usage {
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
    fn a_similar_node_goes_above_its_limit_only_for_an_order() {
        let mut group = size(70, 70);
        let lacks = |cause, group| lacking(capacity(0).for_move(cause, &group), group);
        assert_eq!(lacks(Cause::Order, group), 10);
        group.memory_limit_bytes = 60 * MIB;
        assert_eq!(lacks(Cause::Order, group), 0);
        assert_eq!(lacks(Cause::Repair, group), 48, "it must fit twice");
    }

    #[test]
    fn a_repair_leaves_a_fifth_of_the_limits_free() {
        let mut group = size(30, 30);
        group.memory_limit_bytes = 60 * MIB;
        let lacks = |cause| lacking(capacity(20).for_move(cause, &group), group);
        assert_eq!([Cause::Evening, Cause::Repair].map(lacks), [0, 2]);

        let sessions = |sessions| Usage { sessions, bytes: 0 };
        let (mut capacity, mut group) = (capacity(0), size(0, 0));
        capacity.clients_budget = sessions(5 << 10);
        group.usage = Some(sessions(7 << 10).into());
        let lacks = |cause| lacking(capacity.for_move(cause, &group), group);
        assert_eq!(
            [Cause::Evening, Cause::Repair, Cause::Order].map(lacks),
            [0, 3, 0]
        );
    }

    #[test]
    fn the_holders_of_a_group_tell_why_it_moves() {
        let member = |up, leaving| Member {
            up,
            leaving,
            ..Member::default()
        };
        let (up, down, leaving) = (
            member(true, false),
            member(false, false),
            member(true, true),
        );
        let members = (1..).map(NodeId).zip([up.clone(), up, down, leaving]);
        let members: BTreeMap<_, _> = members.collect();
        for (former, cause) in [
            (&[1, 2][..], Cause::Evening),
            (&[1, 3], Cause::Repair),
            (&[3, 4], Cause::Order),
            (&[1, 9], Cause::Order),
            (&[1], Cause::Order),
        ] {
            let assigned = ReplicaSet {
                former: former.iter().copied().map(NodeId).collect(),
                members: vec![NodeId(1), NodeId(5)],
                moving: true,
                ..ReplicaSet::default()
            };
            assert_eq!(Cause::of(&assigned, &members, 2), cause, "{former:?}");
        }
    }

    #[test]
    fn only_a_recent_member_outside_the_group_is_a_newcomer() {
        let member = |since_ms| {
            (
                NodeId(since_ms),
                Member {
                    since_ms,
                    ..Member::default()
                },
            )
        };
        let members = [1, 2, 3].map(member).into();
        let assigned = ReplicaSet {
            members: vec![NodeId(3), NodeId(9)],
            ..ReplicaSet::default()
        };
        let has = |me, now_ms| has_newcomer(NodeId(me), &assigned, &members, now_ms);
        assert!(has(1, 3) && !has(2, 3) && !has(1, 2 + NEWCOMER_MS));
    }

    #[test]
    fn device_topics_count_against_the_memory_and_the_retained_limit() {
        let devices = |mib: u64| GroupSize {
            retained_memory_bytes: mib * MIB,
            ..GroupSize::default()
        };
        let holding = Capacity {
            retained_bytes: 19 * MIB,
            ..capacity(0)
        };
        let lacks = |cause, mib| lacking(holding.for_move(cause, &devices(mib)), devices(mib));
        assert_eq!([3, 7].map(|mib| lacks(Cause::Evening, mib)), [0, 2]);
        assert_eq!(lacks(Cause::Repair, 3), 2);
        assert_eq!([3, 7].map(|mib| lacks(Cause::Order, mib)), [0, 2]);

        let of_full_holder = |mib| GroupSize {
            node_retained_bytes: (19 + mib) * MIB,
            ..devices(mib)
        };
        let lacks = |size| lacking(holding.for_move(Cause::Order, &size), size);
        assert_eq!([7, 80].map(of_full_holder).map(lacks), [0, 8]);
    }
}
