//! Collects the status of this node and of the cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotte_cluster_process::clock::wall_ms;
use flotte_cluster_raft::Group;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::problem::{Kind, Problem};

use super::comparisons::outcomes;
use super::model::{GroupStatus, NodeStatus, State, Status};
use super::problems::{View, groups_named};
use crate::runtime::members::catching_up::{behind, growing};
use crate::runtime::members::probes::Membership;
use crate::runtime::members::voter_change::LAG_MAX;
use crate::runtime::node::Node;
use crate::runtime::{devices, quarantine};

/// Publishers give up after this time by default.
const SILENCE_MAX: Duration = Duration::from_secs(10);

pub struct Reporter {
    pub node: Arc<Node>,
    pub membership: Arc<Membership>,
    /// The wall-clock times of the last starts. The last is that of this process.
    pub starts_ms: Vec<u64>,
}

impl Reporter {
    pub fn status(&self) -> Status {
        let (node, incarnation) = (&self.node, self.node.incarnation());
        let (nodes, groups) = (self.node_statuses(), self.group_statuses());
        let (devices, devices_memory) = devices::usage(node);
        let voters = self.voters();
        let meta = node.meta.read();
        let retained_budget = node
            .devices
            .usages
            .lock()
            .fullest(&meta, node.meta.time().now_ms());
        let (to_nodes, to_members) = meta.routes().counts();
        let moving = meta.placement().iter().filter(|(_, one)| one.moving);
        let mut status = Status {
            cluster_id: node.identity.cluster_id(),
            node_id: node.id,
            node_name: node.config.node_name.clone(),
            incarnation: node.identity.incarnation(),
            uptime: Duration::from_millis(
                self.starts_ms
                    .last()
                    .map_or(0, |start| wall_ms().saturating_sub(*start)),
            ),
            state: match &incarnation {
                _ if self.membership.left.load(Ordering::Acquire) => State::Left,
                None => State::Joining,
                Some(_) if node.lease.held() => State::Up,
                Some(_) => State::NoQuorum,
            },
            lease_left: Duration::from_nanos(node.lease.left_ns()),
            nodes,
            groups,
            voters,
            moving: moving.map(|(id, _)| *id).collect(),
            routes: (to_nodes, to_members, meta.routes().count_group()),
            retained: (
                meta.retained().len() + devices.messages as usize,
                meta.retained().bytes() + devices.bytes,
            ),
            retained_coming: meta.assembling(),
            retained_memory: meta.retained().memory() + devices_memory,
            retained_budget,
            feature_level: meta.feature_level(),
            disk: node.disk.usage(),
            disk_full: node.disk.is_full(),
            starts_ms: self.starts_ms.clone(),
            ..Status::default()
        };
        drop(meta);
        status.comparisons = outcomes(node);
        if let Some(incarnation) = incarnation {
            status.growing = growing(node, &incarnation);
            status.without_quorum = node.without_quorum.lock().clone();
            status.behind = behind(node, &incarnation);
            status.full_members = node.full_members.lock().clone();
            status.lagging.extend(
                node.lagging
                    .lock()
                    .iter()
                    .map(|one| (GroupId(one.group), NodeId(one.node_id))),
            );
            status.links = incarnation.links.queued();
            status.link_parts = incarnation.inbox.lock().receiver.held_in_parts();
            status.proposals = incarnation.proposers.pending();
        }
        status.problems = self.problems(&status);
        status
    }

    fn node_statuses(&self) -> Vec<NodeStatus> {
        let (meta_status, meta) = (self.node.meta_group.status(), self.node.meta.read());
        let node = |(id, member): (&NodeId, &flotte_proto::Member)| NodeStatus {
            id: *id,
            name: member.name.clone(),
            address: member.advertise.clone(),
            zone: meta.zone_of(*id).map(str::to_owned),
            incarnation: member.incarnation,
            up: member.up,
            since_ms: self.node.meta.time().date_ms(member.since_ms),
            leaving: member.leaving,
            draining: member.draining,
            leader: meta_status.leader == Some(*id),
            voter: meta_status.voters.contains(id),
            connected: *id == self.node.id || self.node.network.connected(*id),
            feature_level: FeatureLevel::from_wire(member.feature_level),
            down_after_ms: member.down_after_ms,
        };
        let mut nodes: Vec<NodeStatus> = meta.members().iter().map(node).collect();
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        nodes
    }

    /// The voters of a session group come from the placement, because this node may have no replica of it.
    fn voters(&self) -> Vec<(GroupId, Vec<NodeId>)> {
        let status = self.node.meta_group.status();
        let mut all: Vec<(GroupId, Vec<NodeId>)> = match &status.joint {
            Some(joint) => [&joint.old, &joint.new]
                .map(|ids| (GroupId::META, ids.iter().copied().collect()))
                .into(),
            None => vec![(GroupId::META, status.voters.to_vec())],
        };
        for (group, assigned) in self.node.meta.read().placement() {
            all.extend([&assigned.members, &assigned.former].map(|ids| (*group, ids.clone())));
        }
        all.retain(|(_, ids)| !ids.is_empty());
        all
    }

    fn group_statuses(&self) -> Vec<GroupStatus> {
        let status = |group: &Group| {
            let status = group.status();
            // That status is some milliseconds old. A report must include each entry whose effect a client has seen here.
            let applied = status.applied.max(group.applied());
            GroupStatus {
                id: group.id(),
                role: status.role,
                term: status.term,
                leader: status.leader,
                committed: status.committed.max(applied),
                applied,
                voters: status.voters.to_vec(),
                joint: status.joint,
            }
        };
        let mut all = vec![status(&self.node.meta_group)];
        all.extend(self.node.session_groups().iter().map(status));
        all
    }

    fn problems(&self, status: &Status) -> Vec<Problem> {
        let placement = self.node.meta.read().placement().clone();
        let view = View {
            held_back: &self.membership.held_back(),
            me: self.node.id,
            now_ms: wall_ms(),
            state: status.state,
            progress: self.node.progress.lock().clone(),
            trouble: self.membership.discovery.trouble(),
            unleased_ms: self.node.lease.lost_for_ns().map(|ns| ns / 1_000_000),
            nodes: &status.nodes,
            groups: &status.groups,
            behind: &status.behind,
            lagging: &self.lagging(),
            growing: &status.growing,
            without_quorum: &status.without_quorum,
            placement: &placement,
            full_groups: &self.node.disk.full_groups(),
            full: status.disk_full.then(|| {
                let needed = self.node.config.disk.enough(&status.disk);
                (status.disk.free, needed)
            }),
        };
        let fatal = self.node.host.fatal.reason();
        let fatal =
            fatal.map(|death| format!("{death}; this node exits, so see the end of its log"));
        let failure = self.node.recovery.failure.as_ref();
        let failure =
            failure.map(|why| format!("{why}; mend that, then repeat `flotte ctl recover`"));
        let of = |kind: Kind| move |text: String| kind.says(text);
        let mut problems = Vec::from_iter(fatal.map(of(Kind::Fatal)));
        problems.extend(failure.map(of(Kind::RecoveryFailed)));
        problems.extend(self.membership.rival().map(of(Kind::RivalCluster)));
        let quarantined = quarantine::probes::problems(&self.node).into_iter();
        problems.extend(quarantined.map(of(Kind::Quarantine)));
        problems.extend(self.own_disk().chain(view.problems()));
        problems.extend(self.silent_groups(status).map(of(Kind::GroupSilent)));
        problems.extend(self.unfit_groups().into_iter().map(of(Kind::ReplicaUnfit)));
        problems
    }

    /// A group may have a quorum and a leader, and still commit nothing.
    fn silent_groups(&self, status: &Status) -> Option<String> {
        let incarnation = self.node.incarnation();
        let incarnation = incarnation.filter(|_| status.state == State::Up)?;
        let mut groups = incarnation.proposers.silent_for(SILENCE_MAX);
        groups.retain(|id| !status.without_quorum.contains(id));
        (!groups.is_empty()).then(|| {
            format!(
                "no answer from {} for {} s or more, so clients and messages wait: `flotte ctl groups` names the nodes. Check the \
                 round trips between them, and their disks with `flotte ctl doctor`",
                groups_named(&groups),
                SILENCE_MAX.as_secs()
            )
        })
    }

    fn own_disk(&self) -> impl Iterator<Item = Problem> {
        let damaged = "a file of this node is damaged, and is being replaced: do not restart the node meanwhile, and check its disk";
        let unchecked = "`cluster.accept_old_disk` is set, so this node could start with outdated data: remove the key, and restart the node";
        let (disk, config) = (&self.node.disk, &self.node.config);
        let all = [
            disk.is_damaged
                .load(Ordering::Relaxed)
                .then(|| Kind::DiskDamaged.says(damaged)),
            config
                .accept_old_disk
                .then(|| Kind::DiskUnchecked.says(unchecked)),
        ];
        all.into_iter().flatten()
    }

    /// One sentence for each member that has refused a replica.
    fn unfit_groups(&self) -> Vec<String> {
        let meta = self.node.meta.read();
        let members = meta.members().values();
        let short = members.filter(|one| one.up && !one.unfit_groups.is_empty());
        let sentence = |one: &flotte_proto::Member| {
            let groups: Vec<GroupId> = one.unfit_groups.iter().copied().map(GroupId).collect();
            format!(
                "node {} has too little memory or disk for a replica of {}: give it more, or shorten the queues; its log says what it lacks",
                one.name,
                groups_named(&groups)
            )
        };
        short.map(sentence).collect()
    }

    /// Describes why this node has no lease.
    pub fn why_unleased(&self) -> String {
        self.viewed(|view| view.why_unleased())
    }

    /// The groups in which this node cannot reach a quorum.
    pub fn without_quorum(&self) -> Vec<GroupId> {
        let mut groups = self.node.without_quorum.lock().clone();
        let is_reached = |id: &NodeId| *id == self.node.id || self.node.network.connected(*id);
        if self.node.meta.read().members().keys().all(is_reached) {
            return groups;
        }
        self.viewed(|view| {
            let lacking = view.groups.iter().filter(|group| view.lacks_quorum(group));
            groups.extend(lacking.map(|group| group.id));
        });
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Describes which voters are missing in these groups.
    pub fn why_without_quorum(&self, groups: &[GroupId]) -> Vec<String> {
        match groups.is_empty() {
            true => Vec::new(),
            false => self.viewed(|view| view.lost_quorums(|id| groups.contains(&id))),
        }
    }

    /// Calls `look` with a reduced view that holds only the nodes and groups.
    fn viewed<T>(&self, look: impl FnOnce(&View<'_>) -> T) -> T {
        let status = self.status();
        let placement = self.node.meta.read().placement().clone();
        look(&View {
            held_back: &[],
            me: self.node.id,
            now_ms: wall_ms(),
            state: status.state,
            progress: String::new(),
            trouble: None,
            unleased_ms: None,
            nodes: &status.nodes,
            groups: &status.groups,
            behind: &[],
            lagging: &[],
            growing: &[],
            without_quorum: &status.without_quorum,
            placement: &placement,
            full: None,
            full_groups: &[],
        })
    }

    /// The replicas that lag far behind in the groups that this node leads.
    fn lagging(&self) -> Vec<(GroupId, NodeId, u64)> {
        let groups = self.node.all_groups();
        let lagging = groups.iter().flat_map(|group| {
            let lagging = group.lagging(LAG_MAX).into_iter();
            lagging.map(|(node, lag)| (group.id(), node, lag))
        });
        lagging.collect()
    }
}
