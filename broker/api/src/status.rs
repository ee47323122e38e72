//! The state of the cluster, its nodes and its groups, as one node sees it.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backlogs::{BacklogRoom, FirstLimit};
use super::troubles::ProblemDetail;

/// `GET /readyz`: whether a node serves clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Ready {
    pub ready: bool,
    /// Why the node is not ready.
    pub reasons: Vec<String>,
}

/// `GET /api/v1/status`: the cluster as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    pub cluster_id: String,
    /// The node that answers.
    pub node: ThisNode,
    /// "up", "joining", "no_quorum", ...
    pub state: String,
    /// How long the node may still serve without a renewal; `None` without a lease.
    pub lease_ms_left: Option<u64>,
    pub nodes: Vec<Node>,
    /// The consensus groups of which this node has a replica.
    pub groups: Vec<Group>,
    /// The number of clients connected to this node.
    pub clients: u64,
    /// The feature level that all members support. 0 if the node's version has no feature levels.
    #[serde(default)]
    pub feature_level: u32,
    /// The data about other nodes may be stale: this node has no lease, and the cluster may have continued without it.
    #[serde(default)]
    pub may_be_old: bool,
    /// Problems that need an operator's attention.
    #[serde(default)]
    pub problems: Vec<String>,
    /// The same problems, each with its kind. Empty if the node's version does not report kinds.
    #[serde(default)]
    pub problem_details: Vec<ProblemDetail>,
    /// What is over, but has happened lately.
    #[serde(default)]
    pub recent_problems: Vec<ProblemDetail>,
    /// `None` while the node knows no cluster, or if its version does not report it.
    #[serde(default)]
    pub survives: Option<Survival>,
    /// `None` if no backlog of the cluster grows or is about to expire.
    #[serde(default)]
    pub first_limit: Option<FirstLimit>,
    /// The session groups that are moving. `/api/v1/cluster/shape` says how far they are.
    #[serde(default)]
    pub moving_groups: Vec<u32>,
    /// Work that the nodes do not share, although there are more of them than replicas.
    #[serde(default)]
    pub unspread: Vec<Unspread>,
}

impl Status {
    /// The problems with their kinds, also from an older node.
    pub fn all_problems(&self) -> Vec<ProblemDetail> {
        ProblemDetail::received(&self.problem_details, &self.problems)
    }
}

/// Work that more nodes do not make lighter.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Unspread {
    /// A sentence that names the work.
    pub what: String,
    /// The shell command that spreads it.
    pub command: String,
}

/// The failures after which every group would still have a majority. Nodes that are down, or that the answering node does not
/// reach, count as lost already.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Survival {
    /// What the cluster would survive, as in "the loss of any one zone, or of any one node".
    pub summary: String,
    /// How many further nodes may fail, whichever they are. `None` if a group has no majority now.
    pub nodes: Option<u32>,
    /// Whether every member names its zone, and any one zone may fail.
    pub any_zone: bool,
    /// The names of the nodes whose loss alone would cost a group its majority.
    pub critical_nodes: Vec<String>,
    /// The zones that the members name, by name.
    pub zones: Vec<Zone>,
    /// One sentence for each weakness, with its remedy.
    pub warnings: Vec<String>,
}

/// Nodes that can fail together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Zone {
    pub name: String,
    /// The number of its members.
    pub nodes: u32,
    /// How many of them are up and reached.
    pub up: u32,
    /// The groups that would have no majority without this zone. 0 is the meta group.
    pub needed_by: Vec<u32>,
}

/// The node that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ThisNode {
    pub name: String,
    pub id: String,
    pub incarnation: u64,
    pub version: String,
    pub uptime_s: u64,
    /// The node's `mqtt.max_packet_size`, in bytes. `None` if its version does not report it.
    #[serde(default)]
    pub max_packet_size: Option<u64>,
    /// `None` if its version does not report it.
    #[serde(default)]
    pub memory: Option<Memory>,
    /// The node's room for backlogs. `None` if its version does not report it.
    #[serde(default)]
    pub backlog_room: Option<BacklogRoom>,
}

/// The memory of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Memory {
    /// Resident memory of the process.
    pub used_bytes: u64,
    /// The memory of its cgroup or machine. `None` if it is unknown.
    pub limit_bytes: Option<u64>,
    /// The node's `limits.memory_high_water`, set or by default. `None` if the node does not guard its memory.
    pub high_water_bytes: Option<u64>,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Node {
    pub name: String,
    pub id: String,
    /// "up" or "down".
    pub state: String,
    pub incarnation: u64,
    /// The address at which other nodes reach this member.
    pub address: String,
    /// The member's `node.zone`. `None` if it names none, and until all members support zones.
    #[serde(default)]
    pub zone: Option<String>,
    /// Whether it leads the meta group.
    pub leader: bool,
    /// Whether it votes in the meta group.
    pub voter: bool,
    /// Whether the member was asked to leave.
    #[serde(default)]
    pub leaving: bool,
    /// Whether the member redirects its clients to other nodes.
    #[serde(default)]
    pub draining: bool,
    /// Whether the responding node can reach this member.
    #[serde(default = "yes")]
    pub reached: bool,
    /// The highest feature level that the member supports, as reported when it last came up.
    #[serde(default)]
    pub feature_level: u32,
    /// The member's `cluster.node_down_after_ms`, as reported when it last came up. 0 if not reported yet.
    #[serde(default)]
    pub down_after_ms: u32,
    /// When `state` last changed, RFC 3339, UTC.
    #[serde(default)]
    pub since: Option<String>,
}

/// A consensus group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Group {
    pub id: u64,
    /// "leader", "follower", "learner" or "candidate".
    pub role: String,
    pub term: u64,
    /// The name of the leading node, if one is known.
    pub leader: Option<String>,
    pub applied: u64,
    pub committed: u64,
    /// The names of the voters.
    #[serde(default)]
    pub voters: Vec<String>,
    /// The voters that the responding node cannot reach.
    #[serde(default)]
    pub missing: Vec<String>,
    /// Set while a change of voters is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<VoterChange>,
}

/// `GET /api/v1/groups`: a session group. The numbers come from its leader, and are `None` if no leader responds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SessionGroup {
    pub id: u32,
    pub leader: Option<String>,
    /// The names of the nodes that have a replica.
    pub replicas: Vec<String>,
    /// Log entries that the slowest replica lacks.
    pub lag: Option<u64>,
    /// Durable sessions.
    pub sessions: Option<u64>,
    /// The number of messages in all queues of the group.
    pub messages: Option<u64>,
    /// The approximate size of the group's data. A message counts once, however many queues hold it.
    pub bytes: Option<u64>,
}

/// An unfinished change of voters. Until it finishes, the group needs a majority of both the old and the new voters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VoterChange {
    /// The names of the old voters.
    pub from: Vec<String>,
    /// The names of the new voters.
    pub to: Vec<String>,
}

fn yes() -> bool {
    true
}
