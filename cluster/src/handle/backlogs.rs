//! Lets operators read the queues in the local replicas, and the budget that this node has for all of them.

use flotte_cluster_state::group::{Backlog, Counts, EndedBacklog};
use flotte_cluster_types::id::GroupId;

use super::Cluster;

/// How many queues are read under one lock. The replica cannot apply entries meanwhile.
const BATCH: usize = 1_024;

/// What all backlogs use on this node, and their limits. The largest queues drop messages when either use reaches its limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BacklogBudget {
    pub memory_bytes: u64,
    /// The part of `memory_bytes` that cannot go to the disk. Only that can cause drops. The summaries of chunks are left out,
    /// because `disk_max` bounds them.
    pub pinned_memory_bytes: u64,
    pub memory_max: u64,
    pub disk_bytes: u64,
    pub disk_max: u64,
}

/// The copies in a local replica of a session group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupCopies {
    pub group: GroupId,
    /// This node leads the group, so it reports the group's queues.
    pub is_led: bool,
    pub copies: Counts,
    /// The sessions whose clients are offline.
    pub offline: u64,
    /// Rises when more is known about the offline members of shared queues.
    pub members_version: u64,
}

impl Cluster {
    /// This node's budget for backlogs. Cheap.
    pub fn backlog_budget(&self) -> BacklogBudget {
        let (held, budget) = (self.node.backlog(), self.node.backlogs.budget());
        BacklogBudget {
            memory_bytes: held.memory_bytes,
            pinned_memory_bytes: (held.evicted().memory_bytes)
                .saturating_sub(held.chunks.memory_bytes),
            memory_max: budget.memory_bytes,
            disk_bytes: held.disk_bytes,
            disk_max: budget.disk_bytes,
        }
    }

    /// For how many seconds this node's disk would take the present traffic, if all durable subscribers were away.
    pub fn backlog_outage_s(&self) -> Option<u64> {
        self.node.backlogs.outage_s(self.node.backlog())
    }

    /// The counts of each local replica. Visits no session.
    pub fn group_copies(&self) -> Vec<GroupCopies> {
        let node = &self.node;
        let groups = node.groups.read().clone();
        let all = groups.into_values().map(|replica| {
            let is_led = replica.group.status().leader == Some(node.id) && node.lease.held();
            let state = replica.machine.read();
            let ends = node.backlogs.member_ends.read();
            GroupCopies {
                group: replica.machine.group(),
                is_led,
                copies: *state.sessions().counts(),
                offline: state.sessions().sums().away,
                members_version: ends
                    .get(&replica.machine.group())
                    .map_or(0, |ends| ends.version),
            }
        });
        all.collect()
    }

    /// The state time of a local replica, or 0.
    pub fn state_time_ms(&self, group: GroupId) -> u64 {
        let machine = self.node.machine_of(group);
        machine.map_or(0, |machine| machine.time().now_ms())
    }

    /// Takes the queues of a local replica that ended with messages since the last call.
    pub fn take_ended_backlogs(&self, group: GroupId) -> Vec<EndedBacklog> {
        let machine = self.node.machine_of(group);
        machine.map_or(Vec::new(), |machine| machine.take_ended_backlogs())
    }

    /// Visits the queues of a local replica that hold messages or have dropped some. It takes time in proportion to the number of
    /// sessions. `visit` must be quick, and must not call the cluster.
    pub fn visit_backlogs(&self, group: GroupId, visit: &mut dyn FnMut(Backlog<'_>)) {
        let Some(machine) = self.node.machine_of(group) else {
            return;
        };
        let is_used = |one: &Backlog<'_>| one.messages > 0 || one.overflowed > 0;
        let end = machine.read().sessions().slots_end();
        for first in (0..end).step_by(BATCH) {
            let state = machine.read();
            let batch = state.backlogs(first..first + BATCH);
            batch.filter(is_used).for_each(&mut *visit);
        }
        let mut next = Some(String::new());
        while let Some(from) = next {
            let state = machine.read();
            let mut shares = state.sessions().shares().backlogs(&from);
            let ends = self.node.backlogs.member_ends.read();
            for one in shares.by_ref().take(BATCH).filter(is_used) {
                let ends = ends
                    .get(&group)
                    .filter(|_| !one.is_connected && one.messages > 0);
                let expiry =
                    ends.and_then(|ends| ends.of_share(state.sessions().shares(), one.name));
                visit(Backlog { expiry, ..one });
            }
            next = shares
                .next()
                .map(|one| String::from_utf8_lossy(one.name).into_owned());
        }
    }
}
