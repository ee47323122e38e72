//! The durable queues and clients in the local replicas, with their limits and quotas. Operators read them here, without a copy of
//! what they do not need.

use std::ops::ControlFlow;
use std::sync::Arc;

use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_state::group::{
    Backlog, Client, Counts, EndedBacklog, GroupState, QueueOwner, Usage, Users,
};
use flotte_cluster_state::state_time::StateTime;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{QueueLimits, QueueSummary, StorageLimit};
use futures::future::BoxFuture;

use super::Cluster;
use crate::config::BacklogConfig;
use crate::runtime::of_cluster;

/// How many queues are read under one lock. The replica cannot apply entries meanwhile.
const QUEUES_BATCH: usize = 1_024;
/// An estimate from few clients may be wrong by this much.
const SLACK: Usage = Usage {
    sessions: 1_000,
    bytes: 1 << 20,
};
/// How many clients are read under one lock. The replica cannot apply entries meanwhile.
const CLIENTS_BATCH: usize = 256;

/// The durable queues in the local replicas.
#[derive(Clone, Copy)]
pub struct Queues<'a> {
    pub(super) cluster: &'a Cluster,
}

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

/// The use of one quota in the whole cluster.
#[derive(Debug, Clone)]
pub struct QuotaUse {
    pub limit: StorageLimit,
    /// For a limit of each user, the one that takes the most. `None` stands for the clients without a user name.
    pub user: Option<Arc<str>>,
    pub used: u64,
    pub max: u64,
}

type Measure = fn(Usage) -> u64;

/// A session group's record of a client. The replica is locked while this exists.
pub struct StoredClient<'a> {
    state: &'a GroupState,
    group: GroupId,
    id: &'a [u8],
    client: &'a Client,
    time: &'a StateTime,
}

impl Queues<'_> {
    /// This node's budget for backlogs. Cheap.
    pub fn backlog_budget(self) -> BacklogBudget {
        let (held, budget) = (
            self.cluster.node.backlog(),
            self.cluster.node.backlogs.budget(),
        );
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
    pub fn backlog_outage_s(self) -> Option<u64> {
        self.cluster
            .node
            .backlogs
            .outage_s(self.cluster.node.backlog())
    }

    /// The counts of each local replica. Visits no session.
    pub fn group_copies(self) -> Vec<GroupCopies> {
        let node = &self.cluster.node;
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
    pub fn state_time_ms(self, group: GroupId) -> u64 {
        let machine = self.cluster.node.machine_of(group);
        machine.map_or(0, |machine| machine.time().now_ms())
    }

    /// Takes the queues of a local replica that ended with messages since the last call.
    pub fn take_ended_backlogs(self, group: GroupId) -> Vec<EndedBacklog> {
        let machine = self.cluster.node.machine_of(group);
        machine.map_or(Vec::new(), |machine| machine.take_ended_backlogs())
    }

    /// Visits the queues of a local replica that hold messages or have dropped some. It takes time in proportion to the number of
    /// sessions. `visit` must be quick, and must not call the cluster.
    pub fn visit_backlogs(self, group: GroupId, visit: &mut dyn FnMut(Backlog<'_>)) {
        let Some(machine) = self.cluster.node.machine_of(group) else {
            return;
        };
        let is_used = |one: &Backlog<'_>| one.messages > 0 || one.overflowed > 0;
        let end = machine.read().sessions().slots_end();
        for first in (0..end).step_by(QUEUES_BATCH) {
            let state = machine.read();
            let batch = state.backlogs(first..first + QUEUES_BATCH);
            batch.filter(is_used).for_each(&mut *visit);
        }
        let mut next = Some(String::new());
        while let Some(from) = next {
            let state = machine.read();
            let mut shares = state.sessions().shares().backlogs(&from);
            let ends = self.cluster.node.backlogs.member_ends.read();
            for one in shares.by_ref().take(QUEUES_BATCH).filter(is_used) {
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

    /// Returns `limits` with the sizes and the policy that this node's rules give to a queue.
    pub fn queue_limits(self, owner: QueueOwner<'_>, limits: QueueLimits) -> QueueLimits {
        self.cluster.node.queue_limits(owner, limits)
    }

    /// Replaces the limits. Resolves to whether all existing queues have got theirs. If not, they get them as soon as they can.
    pub fn set_backlog_limits(self, config: BacklogConfig) -> BoxFuture<'static, bool> {
        let version = self.cluster.node.backlogs.set(config);
        let mut spread = self.cluster.node.backlogs.spread.subscribe();
        let is_possible = self.cluster.node.incarnation().is_some()
            && self.cluster.feature_level() >= FeatureLevel::EXACT_QUEUES;
        let patience = self.cluster.node.config.barrier_max();
        Box::pin(async move {
            let spread = spread.wait_for(|spread| *spread >= version);
            is_possible && matches!(tokio::time::timeout(patience, spread).await, Ok(Ok(_)))
        })
    }

    /// Clients spread evenly over the groups, so the local replicas give an estimate. The other groups are asked only if that comes
    /// near a limit. Empty if this node has no replica that has caught up.
    pub async fn quota_uses(self) -> Vec<QuotaUse> {
        let Some(incarnation) = self.cluster.node.incarnation() else {
            return Vec::new();
        };
        let (mut local, mut far) = (Vec::<Arc<Users>>::new(), Vec::<GroupId>::new());
        for group in incarnation.groups() {
            match self.cluster.node.machine_of(group) {
                Some(machine) if incarnation.has_caught_up(group) => local.push(machine.users()),
                _ => far.push(group),
            }
        }
        let (limits, mut uses) = (of_cluster(&self.cluster.node), Vec::new());
        let measures: [(Measure, _, _); 2] = [
            (
                |usage| usage.sessions,
                StorageLimit::Sessions,
                StorageLimit::SessionsOfUser,
            ),
            (
                |usage| usage.bytes,
                StorageLimit::Bytes,
                StorageLimit::BytesOfUser,
            ),
        ];
        for (measure, limit, limit_of_user) in measures {
            let by =
                |user: Option<&str>| local.iter().map(|one| measure(one.of(user))).sum::<u64>();
            let candidates = local.iter().flat_map(|one| one.largest());
            let Some(user) = candidates.max_by_key(|user| by(user.as_deref())) else {
                break;
            };
            let here = [
                local.iter().map(|one| measure(one.all())).sum(),
                by(user.as_deref()),
            ];
            let max = [measure(limits.all), measure(limits.user)];
            let of_all =
                |sum: u64, known: usize| sum * (local.len() + far.len()) as u64 / known as u64;
            let mut used = here.map(|here| of_all(here, local.len()));
            let is_near = |at: usize| used[at] > 0 && used[at] + measure(SLACK) >= max[at] / 4 * 3;
            if is_near(0) || is_near(1) {
                let (answers, mut sums) = (
                    self.cluster
                        .clients()
                        .ask_usage(far.clone(), user.as_deref())
                        .await,
                    here,
                );
                for answer in answers.values() {
                    sums[0] += measure(answer.all.unwrap_or_default().into());
                    sums[1] += measure(answer.user.unwrap_or_default().into());
                }
                used = sums.map(|sum| of_all(sum, local.len() + answers.len()));
            }
            for (at, limit, user) in [(0, limit, None), (1, limit_of_user, user)] {
                let (used, max) = (used[at], max[at]);
                uses.push(QuotaUse {
                    limit,
                    user,
                    used,
                    max,
                });
            }
        }
        uses
    }

    /// Reads the record of a client, if a local replica has one.
    pub fn read_stored<T>(self, id: &str, read: impl FnOnce(&StoredClient<'_>) -> T) -> Option<T> {
        let id = id.as_bytes();
        for machine in self.cluster.node.machines() {
            let (group, state) = (machine.group(), &*machine.read());
            if let Some(client) = state.client(id).filter(|client| !client.is_trace()) {
                return Some(read(&StoredClient {
                    state,
                    group,
                    id,
                    client,
                    time: machine.time(),
                }));
            }
        }
        None
    }

    /// Visits the offline durable sessions from the client id `from` on. The sessions of each group come sorted by client id.
    /// `Break` ends only the visit of the current group. `visit` must be quick, and must not call the cluster.
    pub fn visit_offline(
        self,
        from: &str,
        mut visit: impl FnMut(&StoredClient<'_>) -> ControlFlow<()>,
    ) {
        for machine in self.cluster.node.machines() {
            let (group, mut next) = (machine.group(), Some(from.as_bytes().to_vec()));
            while let Some(start) = next.take() {
                let state = &*machine.read();
                if state.sessions().sums().away == 0 {
                    break;
                }
                let mut clients = state.clients_from(&start);
                let flow = (clients.by_ref().take(CLIENTS_BATCH))
                    .filter(|(id, one)| {
                        one.offline_since_ms.is_some() && one.session.is_some() && !LaneId::fits(id)
                    })
                    .try_for_each(|(id, client)| {
                        visit(&StoredClient {
                            state,
                            group,
                            id,
                            client,
                            time: machine.time(),
                        })
                    });
                let following = clients.next().filter(|_| flow.is_continue());
                next = following.map(|(id, _)| id.to_vec());
            }
        }
    }

    /// The ids of up to `max` offline members of `$share/NAME/FILTER`, if a local replica has its queue.
    pub fn absent_members(self, share: &str, max: usize) -> Vec<String> {
        let mut ids = Vec::new();
        for machine in self.cluster.node.machines() {
            let state = machine.read();
            let absent = state.sessions().shares().absent_from(share).take(max);
            ids.extend(absent.map(|id| String::from_utf8_lossy(id).into_owned()));
        }
        ids
    }
}

impl StoredClient<'_> {
    pub fn id(&self) -> &str {
        std::str::from_utf8(self.id).unwrap_or_default()
    }

    /// The session group that has this record.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The user who owns the client.
    pub fn user(&self) -> Option<&str> {
        self.client.user.as_deref()
    }

    /// The node of the latest connection.
    pub fn last_node(&self) -> NodeId {
        self.client.opened_by
    }

    /// The date at which the connection ended. `None` while the client is connected.
    pub fn offline_since_ms(&self) -> Option<u64> {
        Some(self.time.date_ms(self.client.offline_since_ms?))
    }

    /// The state time of the group, as a date.
    pub fn now_ms(&self) -> u64 {
        self.time.date_ms(self.time.now_ms())
    }

    /// The queue. `None` unless the group stores the session.
    pub fn queue(&self) -> Option<QueueSummary> {
        let mut queue = self.state.sessions().holds(self.client.session?)?;
        queue.oldest_ms = self.time.date_ms(queue.oldest_ms);
        Some(queue)
    }

    pub fn limits(&self) -> Option<QueueLimits> {
        self.state.sessions().limits(self.client.session?)
    }

    /// How many messages the full queue has dropped.
    pub fn overflowed(&self) -> u64 {
        let session = self.client.session;
        session.map_or(0, |number| self.state.sessions().overflowed(number))
    }

    /// The filters in their order, each with its options as in an MQTT 5 SUBSCRIBE.
    pub fn filters(&self) -> impl Iterator<Item = (&str, u8)> {
        let session = self.client.session.into_iter();
        session.flat_map(|number| self.state.sessions().filters_of(number))
    }
}
