//! A node's view of itself and of the cluster, for operators and dashboards.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_state::comparisons::Outcome;
use flotte_cluster_steps::link::Queued;
use flotte_cluster_steps::proposer::Pending;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::problem::Problem;
use flotte_cluster_types::replica::{Joint, Role};

use crate::disk_space::Usage;

/// The state of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum State {
    /// The node serves clients.
    Up,
    /// The node has not come Up yet.
    #[default]
    Joining,
    /// The node came Up, but holds no lease.
    NoQuorum,
    /// The node has left its cluster permanently and is exiting.
    Left,
}

/// This node's view of one member.
#[derive(Debug, Clone)]
pub struct NodeStatus {
    pub id: NodeId,
    pub name: String,
    /// The member's advertised address.
    pub address: String,
    /// The zone that the member names, if the cluster has zones.
    pub zone: Option<String>,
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

impl NodeStatus {
    /// The end of the advice for a member that is Down. It is empty while the member may be restarting: a removal is final.
    pub fn offer_of_removal(&self, now_ms: u64) -> String {
        const RESTART_MS: u64 = 5 * 60_000;
        if now_ms.saturating_sub(self.since_ms) < RESTART_MS {
            return String::new();
        }
        let name = &self.name;
        format!("; if it is gone for good, remove it with `flotte ctl leave --force {name}`")
    }
}

/// One group as this node's replica sees it.
#[derive(Debug, Clone)]
pub struct GroupStatus {
    pub id: GroupId,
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
#[derive(Debug, Clone, Default)]
pub struct Status {
    /// The cluster's id, or 0 if the node has no cluster yet.
    pub cluster_id: u64,
    pub node_id: NodeId,
    pub node_name: String,
    /// This node's current incarnation, which may not be Up yet.
    pub incarnation: u64,
    /// How long this process has run.
    pub uptime: Duration,
    pub state: State,
    /// The remaining time of the serve lease.
    pub lease_left: Duration,
    pub nodes: Vec<NodeStatus>,
    /// All groups with a local replica.
    pub groups: Vec<GroupStatus>,
    /// The voters of every group. While they change, a group has two entries, and needs a majority of each.
    pub voters: Vec<(GroupId, Vec<NodeId>)>,
    /// The session groups that are moving.
    pub moving: Vec<GroupId>,
    /// The groups whose local replica has not caught up in this incarnation.
    pub behind: Vec<GroupId>,
    /// The replicas that have not caught up since their node came Up, on whichever node.
    pub lagging: Vec<(GroupId, NodeId)>,
    /// The members that take no new data, for lack of disk space or memory.
    pub full_members: Vec<NodeId>,
    /// The groups that have lacked a voter since this node came Up, and are getting one.
    pub growing: Vec<GroupId>,
    /// The session groups for which no node has confirmed a quorum for some seconds.
    pub without_quorum: Vec<GroupId>,
    /// The last comparison of each local replica with its leader.
    pub comparisons: Vec<(GroupId, Outcome)>,
    /// The most urgent comes first. Empty if the cluster is healthy.
    pub problems: Vec<Problem>,
    /// The wall-clock times of the last starts from this data directory, oldest first.
    pub starts_ms: Vec<u64>,
    /// The numbers of routes to nodes, to members of shared subscriptions, and to session groups.
    pub routes: (usize, usize, usize),
    /// The number and bytes of retained messages.
    pub retained: (usize, u64),
    /// The number of partly received retained messages, and the bytes that they will add.
    pub retained_coming: (usize, u64),
    /// The estimated memory of the retained messages.
    pub retained_memory: u64,
    /// The member that is nearest to its budget for retained messages: its name, the memory that counts, and the budget.
    pub retained_budget: Option<(String, u64, u64)>,
    /// The backlog of each link.
    pub links: Vec<(NodeId, Queued)>,
    /// The bytes of partly received large messages, by sending node.
    pub link_parts: Vec<(NodeId, usize)>,
    /// This node's unanswered proposals, by group.
    pub proposals: Vec<(GroupId, Pending)>,
    /// The feature level that all members support.
    pub feature_level: FeatureLevel,
    pub disk: Usage,
    /// The disk is full, so retained messages and new clients are rejected.
    pub disk_full: bool,
}
