//! This node's limits on durable queues, as they are in force. A reload and each measurement change them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use flotte_cluster_raft::Group;
use flotte_cluster_state::group::{BacklogSum, QueueOwner, QueueRules};
use flotte_cluster_steps::clients::backlogs::{Limits, copies_max};
use flotte_cluster_steps::clients::budget::{Budget, Memory, Reading};
use flotte_cluster_steps::clients::outgrown::Sizes;
use flotte_cluster_steps::clients::spilling::{GroupMemory, Inflow, disk_bytes_max, spill_rule};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Measure, NodeSize, QueueLimits, QueueRule, SpillRule};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};

use super::clients::member_ends::MemberEnds;
use super::node::Node;
use crate::config::BacklogConfig;

/// Replaces "unlimited" as a queue's limit of messages below feature level 8, where nodes cannot limit all backlogs together.
const LEGACY_MESSAGES_MAX: u32 = 10_000;
const BORROWERS_MAX: usize = 64;

pub struct Backlogs {
    current: RwLock<Current>,
    /// The rules with their version, which begins at 1.
    rules: watch::Sender<(u64, Vec<QueueRule>)>,
    /// The last version of the rules that all groups have applied.
    pub spread: watch::Sender<u64>,
    /// For the groups that this node leads. Lock it after the state of a replica.
    pub member_ends: RwLock<BTreeMap<GroupId, MemberEnds>>,
    /// The memory and disk sizes of this node and of the other voters of its groups. Take no other lock under this one.
    pub sizes: Mutex<Sizes>,
    /// Set while replicas that this node must not cut exceed its memory limit. The node then counts as full in the groups that
    /// need it.
    pub lacks_memory: AtomicBool,
    /// Permits to ask a group for more messages while the process has no spare memory. A connection needs one of them then.
    pub borrowers: Arc<Semaphore>,
}

struct Current {
    rules: QueueRules,
    budget: Budget,
    spill_copies: u32,
    /// Each measurement computes this rule anew.
    spill_rule: SpillRule,
    inflow: Inflow,
    /// The local replicas at the last measurement.
    replicas: BTreeMap<GroupId, Measured>,
    /// Their sum.
    held: BacklogSum,
    /// The memory of the process at that time.
    memory: Option<Memory>,
}

#[derive(Clone, Copy, Default)]
struct Measured {
    held: BacklogSum,
    /// The replica votes, has caught up, and restores no backup. So only new messages make it grow.
    is_settled: bool,
}

impl Current {
    fn is_settled(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_some_and(|one| one.is_settled)
    }
}

impl Backlogs {
    pub fn new(config: &BacklogConfig) -> Self {
        Self {
            current: RwLock::new(Current {
                rules: QueueRules::new(&config.rules),
                budget: Budget::new(config.limits),
                spill_copies: config.spill_copies,
                spill_rule: spill_rule(
                    config.spill_copies,
                    Limits::ZERO,
                    BacklogSum::default(),
                    FeatureLevel::FIRST,
                ),
                inflow: Inflow::default(),
                replicas: BTreeMap::new(),
                held: BacklogSum::default(),
                memory: None,
            }),
            rules: watch::Sender::new((1, config.rules.clone())),
            member_ends: RwLock::default(),
            sizes: Mutex::default(),
            lacks_memory: false.into(),
            borrowers: Arc::new(Semaphore::new(BORROWERS_MAX)),
            spread: watch::Sender::new(0),
        }
    }

    /// Replaces the limits. Returns the version of the rules.
    pub fn set(&self, config: BacklogConfig) -> u64 {
        let mut current = self.current.write();
        current.budget.handle_set(config.limits);
        current.spill_copies = config.spill_copies;
        current.rules = QueueRules::new(&config.rules);
        // Unchanged rules get a new version too, because another node may have applied different rules in the meantime.
        self.rules
            .send_modify(|rules| *rules = (rules.0 + 1, config.rules));
        self.rules.borrow().0
    }

    pub fn watch_rules(&self) -> watch::Receiver<(u64, Vec<QueueRule>)> {
        self.rules.subscribe()
    }

    /// Marks all replicas as not settled. Call it when the node comes Up: the messages that they catch up on then count as
    /// loaded, and cause no cut.
    pub fn unsettle(&self) {
        let replicas = &mut self.current.write().replicas;
        replicas.values_mut().for_each(|one| one.is_settled = false);
    }

    /// Tells whether the local replica was settled at the last measurement: it voted, had caught up, and restored no backup.
    pub fn is_settled(&self, group: GroupId) -> bool {
        self.current.read().is_settled(group)
    }

    /// Tells whether the operator has set the limit of this resource.
    pub fn is_set(&self, measure: Measure) -> bool {
        self.current.read().budget.is_set(measure)
    }

    /// See [`Budget::keep`].
    pub fn keep(&self, measure: Measure, held: u64) {
        self.current.write().budget.keep(measure, held);
    }

    /// The limits that the operator has set, or that are derived from the machine. Loaded messages do not raise them.
    pub fn budget(&self) -> Limits {
        self.current.read().budget.available()
    }

    pub fn spill_rule(&self) -> SpillRule {
        self.current.read().spill_rule
    }

    /// Tells whether the process is well below its high-water mark.
    pub fn has_spare_memory(&self) -> bool {
        let memory = self.current.read().memory;
        memory.is_none_or(|memory| memory.used < memory.high_water / 16 * 13)
    }

    /// The last measurement, as a group sees it.
    pub fn memory_of(&self, group: GroupId) -> GroupMemory {
        let current = self.current.read();
        GroupMemory {
            limits: current.budget.available(),
            held: current.held,
            own: current
                .replicas
                .get(&group)
                .copied()
                .unwrap_or_default()
                .held,
            groups: current.replicas.len(),
        }
    }

    /// For how many seconds the disk could store the present traffic if no client read it. `None` without traffic, without a disk
    /// limit, or with chunks turned off.
    pub fn outage_s(&self, held: BacklogSum) -> Option<u64> {
        let current = self.current.read();
        let max = Some(current.budget.available().disk_bytes)
            .filter(|max| *max < u64::MAX && current.spill_copies > 0)?;
        current.inflow.lasts_s(max.saturating_sub(held.disk_bytes))
    }

    /// The limits beyond which queues drop messages.
    pub fn limits(&self) -> Limits {
        self.current.read().budget.limits()
    }
}

impl Node {
    /// What the local replicas hold together.
    pub fn backlog(&self) -> BacklogSum {
        let groups = self.groups.read();
        groups.values().map(|one| one.machine.backlog()).sum()
    }

    /// The rule for the next entry of a group that this node leads.
    pub fn spill_rule_of(&self, group: GroupId) -> SpillRule {
        let machine = self.machine_of(group);
        let now = machine.map(|one| one.backlog()).unwrap_or_default();
        SpillRule {
            packs: Some(self.backlogs.memory_of(group).pack_rule(now)),
            ..self.backlogs.spill_rule()
        }
    }

    /// Measures the backlogs, the memory and the disk, and derives the limits. Returns what the replicas hold together, without the
    /// memory that evictions can free.
    pub fn measure_backlogs(&self, caught_up: &BTreeSet<GroupId>) -> BacklogSum {
        let level = self.meta.read().feature_level();
        let (mut replicas, mut replicated_bytes) = (BTreeMap::new(), 0);
        let groups = self.groups.read().clone();
        for (&id, replica) in &groups {
            // Read the backlog after the voters. If the replica counts as settled, the backlog then includes all that it has
            // loaded.
            let voters = replica.group.status().voters;
            let held = replica.machine.backlog();
            let is_settled =
                voters.contains(&self.id) && caught_up.contains(&id) && !held.is_restoring;
            replicas.insert(id, Measured { held, is_settled });
            if voters.len() > 1 {
                replicated_bytes = held.memory_bytes.max(replicated_bytes);
            }
        }
        let held: BacklogSum = replicas.values().map(|one| one.held).sum();
        let memory = self.local.memory();
        let size = self.measure_size(held, memory);
        self.backlogs.sizes.lock().0.insert(self.id, Some(size));
        let mut current = self.backlogs.current.write();
        let grown = replicas.iter().filter_map(|(id, now)| {
            let before = current.replicas.get(id).copied().unwrap_or_default();
            let is_loading = !before.is_settled || !now.is_settled;
            is_loading.then(|| now.held.beyond(before.held))
        });
        let reading = Reading {
            held,
            loaded: grown.reduce(|all, one| [all, one].into_iter().sum()),
            replicated_bytes,
            memory,
            disk_bytes: Some(size.disk_bytes).filter(|bytes| *bytes < u64::MAX),
            is_disk_full: self.disk.is_full(),
        };
        current.budget.handle_reading(&reading, Instant::now());
        let settled = current
            .replicas
            .iter()
            .filter(|(_, before)| before.is_settled);
        let inflow = settled
            .filter_map(|(id, before)| {
                Some(replicas.get(id)?.held.beyond(before.held).inflow_bytes)
            })
            .sum();
        current.inflow.handle(inflow, Instant::now());
        current.spill_rule = spill_rule(
            current.spill_copies,
            current.budget.available(),
            held,
            level,
        );
        (current.replicas, current.held, current.memory) = (replicas, held, memory);
        current
            .replicas
            .values()
            .map(|one| one.held.evicted())
            .sum()
    }

    /// Measures the memory and the disk of this node's machine. A size that cannot be measured is `u64::MAX`.
    pub fn measure_size(&self, held: BacklogSum, memory: Option<Memory>) -> NodeSize {
        let usage = self.disk.usage();
        let payload_files = self
            .machines()
            .iter()
            .map(|one| one.payload_file_bytes())
            .sum();
        let fitting = self
            .config
            .disk
            .backlog_bytes_max(&usage, held, payload_files);
        let fitting = memory.map_or(fitting, |memory| {
            fitting.min(disk_bytes_max(held, memory.high_water))
        });
        let if_measured = |bytes: u64| if usage.total > 0 { bytes } else { u64::MAX };
        NodeSize {
            memory_bytes: memory
                .map_or(u64::MAX, |memory| memory.high_water.min(memory.obtainable)),
            disk_bytes: if_measured(fitting),
            space_bytes: if_measured(self.config.disk.space(&usage, payload_files)),
        }
    }

    /// The memory and the disk of this node's machine at the last measurement.
    pub fn size(&self) -> NodeSize {
        self.backlogs
            .sizes
            .lock()
            .0
            .get(&self.id)
            .copied()
            .flatten()
            .unwrap_or_default()
    }

    /// Tells whether a majority of `voters` has over twice as much of a resource as this node.
    pub fn is_small_among(&self, voters: &[NodeId], measure: Measure) -> bool {
        let sizes = self.backlogs.sizes.lock();
        sizes.outvoting(self.id, voters, measure).is_some()
    }

    /// Tells whether this node must not cut a group for a resource, because a majority of the voters has much more of it. A limit
    /// that the operator has set always applies.
    pub fn is_outvoted(&self, group: &Group, measure: Measure) -> bool {
        let voters = group.status().voters;
        let is_for =
            |measure| !self.backlogs.is_set(measure) && self.is_small_among(&voters, measure);
        // A full disk keeps payloads in memory. So a node that is outvoted for its full disk must not cut for memory either.
        is_for(measure) || self.disk.is_full() && is_for(Measure::Whole)
    }

    /// How many copies a group that this node leads may hold now; 0 for no limit.
    pub fn copies_max(&self, group: GroupId) -> u64 {
        let (groups, current) = (self.groups.read(), self.backlogs.current.read());
        let mut burst_bytes = current.budget.burst_bytes();
        if let Some(replica) = groups
            .get(&group)
            .filter(|_| !current.budget.is_set(Measure::Resident))
        {
            // A leader with little memory must not stop queues that a majority of larger voters can hold.
            let voters = replica.group.status().voters;
            let larger = self
                .backlogs
                .sizes
                .lock()
                .outvoting(self.id, &voters, Measure::Resident);
            burst_bytes =
                burst_bytes.max(larger.filter(|bytes| *bytes < u64::MAX).unwrap_or(0) / 3);
        }
        let Some(replica) = groups
            .get(&group)
            .filter(|_| current.is_settled(group) && burst_bytes < u64::MAX)
        else {
            return 0;
        };
        // A replica that is still loading counts with its size at the last measurement, because its growth is no burst of new
        // messages.
        let held = current.replicas.iter().map(|(id, before)| {
            let now = groups.get(id).filter(|_| before.is_settled);
            now.map_or(before.held, |now| now.machine.backlog())
        });
        copies_max(
            burst_bytes,
            replica.machine.backlog(),
            held.sum(),
            groups.len(),
        )
    }

    /// Returns `limits` with the sizes and the policy that this node's rules give to a queue.
    pub fn queue_limits(&self, owner: QueueOwner<'_>, limits: QueueLimits) -> QueueLimits {
        let mut limits = self.backlogs.current.read().rules.limit(owner, limits);
        if limits.messages == u32::MAX
            && self.meta.read().feature_level() < FeatureLevel::EXACT_QUEUES
        {
            limits.messages = LEGACY_MESSAGES_MAX;
        }
        // The window is at most half of the queue. Copies in the window are never dropped, and a full queue needs some that it
        // can drop.
        limits.window = limits.window.min(limits.messages / 2).max(1);
        limits
    }
}
