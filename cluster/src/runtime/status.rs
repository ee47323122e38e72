//! A node's view of itself and of the cluster, for operators and dashboards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::draining::Successors;
use super::node::Node;
use super::problems::View;
use super::replicas::LAG_MAX;
use crate::disk_space::Usage;
use crate::id::{GroupId, NodeId};
use crate::leader::wall_ms;
use crate::level::FeatureLevel;
use crate::link::Queued;
use crate::proposer::Pending;
use crate::raft::{Joint, Role};

/// The state of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// The node serves clients.
    Up,
    /// The node has not come Up yet.
    Joining,
    /// The node came Up, but holds no lease.
    NoQuorum,
    /// The node has left its cluster permanently and is exiting.
    Left,
}

/// This node's view of one member.
#[derive(Debug, Clone)]
pub struct NodeStatus {
    /// The member's id.
    pub id: NodeId,
    /// The member's name.
    pub name: String,
    /// The member's advertised address.
    pub address: String,
    /// The member's latest incarnation.
    pub incarnation: u64,
    /// Up or Down.
    pub up: bool,
    /// When the member went Up or Down, in ms since the Unix epoch.
    pub since_ms: u64,
    /// The member is leaving the cluster.
    pub leaving: bool,
    /// The member is sending its clients to other nodes.
    pub draining: bool,
    /// The member leads the meta group.
    pub leader: bool,
    /// The member votes in the meta group.
    pub voter: bool,
    /// This node's control stream to the member is connected.
    pub connected: bool,
    /// The highest feature level that the member supports.
    pub feature_level: FeatureLevel,
    /// The member's T in ms, from its last Up. 0 if it has not reported one yet.
    pub down_after_ms: u32,
}

/// One group as this node's replica sees it.
#[derive(Debug, Clone)]
pub struct GroupStatus {
    /// The group's id.
    pub id: GroupId,
    /// This node's role in the group.
    pub role: Role,
    /// The current Raft term.
    pub term: u64,
    /// The current leader, if known.
    pub leader: Option<NodeId>,
    /// Last index known to be committed.
    pub committed: u64,
    /// Last index applied here.
    pub applied: u64,
    /// The voters. During a change, this includes both the old and the new voters.
    pub voters: Vec<NodeId>,
    /// The old and the new voters, while they change.
    pub joint: Option<Arc<Joint>>,
}

/// A node's view of itself and of the cluster.
#[derive(Debug, Clone)]
pub struct Status {
    /// The cluster's id, or 0 if the node has no cluster yet.
    pub cluster_id: u64,
    /// This node.
    pub node_id: NodeId,
    /// This node's name.
    pub node_name: String,
    /// This node's current incarnation, which may not be Up yet.
    pub incarnation: u64,
    /// How long this process has run.
    pub uptime: Duration,
    /// This node's state.
    pub state: State,
    /// The remaining time of the serve lease.
    pub lease_left: Duration,
    /// All members.
    pub nodes: Vec<NodeStatus>,
    /// All groups with a local replica.
    pub groups: Vec<GroupStatus>,
    /// The groups whose local replica has not caught up in this incarnation.
    pub behind: Vec<GroupId>,
    /// One sentence per problem. Empty if the cluster is healthy.
    pub problems: Vec<String>,
    /// The numbers of routes to nodes, to members of shared subscriptions, and to session groups.
    pub routes: (usize, usize, usize),
    /// The number and bytes of retained messages.
    pub retained: (usize, u64),
    /// The number of partly received retained messages, and the bytes that they will add.
    pub retained_coming: (usize, u64),
    /// The backlog of each link.
    pub links: Vec<(NodeId, Queued)>,
    /// The bytes of partly received large messages, by sending node.
    pub link_parts: Vec<(NodeId, usize)>,
    /// This node's unanswered proposals, by group.
    pub proposals: Vec<(GroupId, Pending)>,
    /// The feature level that all members support.
    pub feature_level: FeatureLevel,
    /// This node's disk usage.
    pub disk: Usage,
    /// The disk is full, so retained messages and new clients are rejected.
    pub disk_full: bool,
}

impl Node {
    pub(crate) fn status(self: &Arc<Self>) -> Status {
        let meta_status = self.meta_group.status();
        let life = self.life();
        let held = self.lease.held();
        let state = match &life {
            _ if self.left.load(Ordering::Acquire) => State::Left,
            None => State::Joining,
            Some(_) if held => State::Up,
            Some(_) => State::NoQuorum,
        };
        let (nodes, routes, retained, retained_coming, feature_level) = {
            let meta = self.meta.read();
            let node = |(id, member): (&NodeId, &flotte_proto::Member)| NodeStatus {
                id: *id,
                name: member.name.clone(),
                address: member.advertise.clone(),
                incarnation: member.incarnation,
                up: member.up,
                since_ms: member.since_ms,
                leaving: member.leaving,
                draining: member.draining,
                leader: meta_status.leader == Some(*id),
                voter: meta_status.voters.contains(id),
                connected: *id == self.id || self.network.connected(*id),
                feature_level: FeatureLevel::said(member.feature_level),
                down_after_ms: member.down_after_ms,
            };
            let mut nodes: Vec<NodeStatus> = meta.members().iter().map(node).collect();
            nodes.sort_by(|one, other| one.name.cmp(&other.name));
            (
                nodes,
                (
                    meta.routes().counts().0,
                    meta.routes().counts().1,
                    meta.routes().count_group(),
                ),
                (meta.retained().len(), meta.retained().bytes()),
                meta.assembling(),
                meta.feature_level(),
            )
        };
        let mut status = Status {
            cluster_id: self.identity.cluster_id(),
            node_id: self.id,
            node_name: self.config.node_name.clone(),
            incarnation: self.identity.incarnation(),
            uptime: Duration::from_millis(wall_ms().saturating_sub(self.started_ms())),
            state,
            lease_left: Duration::from_nanos(self.lease.left_ns()),
            problems: Vec::new(),
            nodes,
            groups: self.group_statuses(),
            behind: life
                .as_ref()
                .map(|life| self.behind(life))
                .unwrap_or_default(),
            routes,
            retained,
            retained_coming,
            feature_level,
            disk: self.disk.usage(),
            disk_full: self.disk.is_full(),
            links: life
                .as_ref()
                .map(|life| life.links.queued())
                .unwrap_or_default(),
            link_parts: life
                .as_ref()
                .map(|life| life.receiver.lock().held_in_parts())
                .unwrap_or_default(),
            proposals: life.map(|life| life.proposals()).unwrap_or_default(),
        };
        status.problems = self.problems(&status);
        status
    }

    fn group_statuses(&self) -> Vec<GroupStatus> {
        let status = |id, status: crate::raft::GroupStatus| GroupStatus {
            id,
            role: status.role,
            term: status.term,
            leader: status.leader,
            committed: status.committed,
            applied: status.applied,
            voters: status.voters.to_vec(),
            joint: status.joint,
        };
        let mut all = vec![status(GroupId::META, self.meta_group.status())];
        all.extend(
            self.groups
                .read()
                .iter()
                .map(|(id, replica)| status(*id, replica.group.status())),
        );
        all
    }

    fn problems(&self, status: &Status) -> Vec<String> {
        let mut replicas: BTreeMap<NodeId, usize> = BTreeMap::new();
        for placed in self.meta.read().placement().values() {
            for member in &placed.members {
                *replicas.entry(*member).or_default() += 1;
            }
        }
        let view = View {
            me: self.id,
            now_ms: wall_ms(),
            state: status.state,
            progress: self.progress.lock().clone(),
            trouble: self.discovery.trouble(),
            unleased_ms: self.lease.lost_for_ns().map(|ns| ns / 1_000_000),
            nodes: &status.nodes,
            groups: &status.groups,
            behind: &status.behind,
            lagging: &self.lagging(),
            replicas: &replicas,
            full: status.disk_full.then(|| {
                let needed = self.config.disk.enough(&status.disk);
                (status.disk.free, needed)
            }),
        };
        let fatal = self.host.fatal.reason().map(|death| death.to_string());
        fatal.into_iter().chain(view.problems()).collect()
    }

    /// Describes why this node has no lease.
    pub(super) fn why_unleased(self: &Arc<Self>) -> String {
        self.viewed(|view| view.why_unleased())
    }

    /// The groups with a local replica in which this node cannot reach a quorum.
    pub(super) fn without_quorum(self: &Arc<Self>) -> Vec<GroupId> {
        let is_reached = |id: &NodeId| *id == self.id || self.network.connected(*id);
        if self.meta.read().members().keys().all(is_reached) {
            return Vec::new();
        }
        self.viewed(|view| {
            let lacking = view.groups.iter().filter(|group| view.lacks_quorum(group));
            lacking.map(|group| group.id).collect()
        })
    }

    /// Describes which voters are missing in these groups.
    pub(super) fn why_without_quorum(self: &Arc<Self>, groups: &[GroupId]) -> Vec<String> {
        match groups.is_empty() {
            true => Vec::new(),
            false => self.viewed(|view| view.lost_quorums(|id| groups.contains(&id))),
        }
    }

    /// Calls `look` with a reduced view that holds only the nodes and groups.
    fn viewed<T>(self: &Arc<Self>, look: impl FnOnce(&View<'_>) -> T) -> T {
        let status = self.status();
        look(&View {
            me: self.id,
            now_ms: wall_ms(),
            state: status.state,
            progress: String::new(),
            trouble: None,
            unleased_ms: None,
            nodes: &status.nodes,
            groups: &status.groups,
            behind: &[],
            lagging: &[],
            replicas: &BTreeMap::new(),
            full: None,
        })
    }

    /// The replicas that lag far behind in the groups that this node leads.
    fn lagging(&self) -> Vec<(GroupId, NodeId, u64)> {
        let groups = self.all_groups();
        let lagging = groups.iter().flat_map(|group| {
            let lagging = group.lagging(LAG_MAX).into_iter();
            lagging.map(|(node, lag)| (group.id(), node, lag))
        });
        lagging.collect()
    }

    /// Shuts down gracefully, after the clients are gone. Returns whether this node has left the cluster permanently.
    pub(crate) async fn shutdown(self: &Arc<Self>) -> bool {
        self.leaving.cancel();
        if let Some(life) = self.life() {
            self.hand_over(self.all_groups(), Successors::Any).await;
            // Stop serving any remaining clients. Other nodes rely on this once the Down is committed.
            self.lease.retire();
            if self.leave_for_good().await {
                self.stop().await;
                return true;
            }
            let down = flotte_proto::Down {
                node_id: life.me.node.0,
                incarnation: life.me.incarnation,
                term: 0,
                cut: false,
            };
            let gone = life.propose_meta(flotte_proto::meta_command::Command::Down(down));
            // A committed Down saves the other nodes from waiting for T. A single node need not wait for the commit.
            if self.meta.read().members().len() > 1 {
                let _ = tokio::time::timeout(Duration::from_secs(1), gone).await;
            }
        }
        self.lease.retire();
        self.stop().await;
        false
    }

    async fn stop(&self) {
        self.shutdown.cancel();
        for replica in self.replicas() {
            replica.group.shutdown().await;
        }
        self.meta_group.shutdown().await;
        self.host.journal.shutdown();
    }

    fn replicas(&self) -> Vec<super::node::Replica> {
        self.groups.read().values().cloned().collect()
    }
}
