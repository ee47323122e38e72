//! Operations on the cluster and on a node: join, leave, reshape, drain, rebalance, reload and the log level.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// `POST /api/v1/cluster/leave`: asks a member to leave.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Leave {
    /// The member's name. Unset: the node that receives the request.
    #[serde(default)]
    pub node: Option<String>,
    /// Remove the member immediately, up or down, even if it holds replicas.
    #[serde(default)]
    pub force: bool,
    /// Cancel an earlier request to leave.
    #[serde(default)]
    pub stay: bool,
}

/// `POST /api/v1/cluster/shape`: changes the number of voters or of replicas. An unset value stays as it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Reshape {
    /// The number of voters in the meta group: 3 or 5.
    #[serde(default)]
    pub voters: Option<u32>,
    /// The number of replicas of each session group: 1 to 7.
    #[serde(default)]
    pub replication_factor: Option<u32>,
}

/// `/api/v1/cluster/shape`: the number of voters and replicas that the cluster should have, and where they are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Shape {
    /// The most voters that the meta group has.
    pub voters: u32,
    /// The most replicas that a session group has.
    pub replication_factor: u32,
    /// The names of the meta group's voters.
    pub meta_voters: Vec<String>,
    /// The session groups.
    pub groups: Vec<PlacedGroup>,
    /// How many of them have the right number of replicas in the right zones, and do not move.
    pub groups_done: u64,
    /// All groups have the right number of voters in the right zones, and no move is pending.
    pub done: bool,
    /// Why nothing moves, although the cluster is not done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waits: Option<String>,
}

/// The nodes of a session group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PlacedGroup {
    /// The number of the group.
    pub group: u32,
    /// The names of the nodes that have its replicas, or are getting them.
    pub nodes: Vec<String>,
    /// Set while the group moves: its nodes before the move. Empty if an older version began the move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moves_from: Option<Vec<String>>,
    /// Set while the group is copied to a new node, if its leader has answered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copying: Option<Copying>,
}

/// How far a group has been copied to its new nodes. Both figures are estimates, and grow with the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Copying {
    /// The size of all new replicas.
    pub bytes: u64,
    /// What they still lack.
    pub left_bytes: u64,
}

/// `POST /api/v1/cluster/join`: asks a single node to join another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Join {
    /// host:port of a node of that cluster.
    pub address: String,
    /// Join even if the node loses retained messages and sessions.
    #[serde(default)]
    pub force: bool,
}

/// The response to a join request. The node then drains, restarts and joins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Joining {
    /// The id of the target cluster.
    pub cluster_id: String,
    /// The addresses of the target cluster's members.
    pub addresses: Vec<String>,
    /// How many retained messages the node loses.
    pub retained: u64,
    /// How many durable sessions the node loses.
    pub sessions: u64,
}

/// `POST /api/v1/drain`: the node disconnects its clients and rejects new ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// Exit after the drain.
    #[serde(default)]
    pub stop: bool,
    /// Cancel the drain. Omitted if false, because older versions do not know this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undo: bool,
    /// The name of the node. Unset: the node that receives the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// `/api/v1/rebalance`: how clients are spread over the nodes that serve.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rebalance {
    /// Clients are still being moved.
    pub running: bool,
    /// Whether no two nodes differ by 10% in their number of clients.
    pub even: bool,
    /// Each node that serves.
    pub nodes: Vec<NodeLoad>,
}

/// The number of clients on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NodeLoad {
    /// The node's name.
    pub name: String,
    /// The number of connected clients. `None` if the node does not respond.
    pub clients: Option<u64>,
}

/// `POST /api/v1/reload`: the result of a reload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Reload {
    pub parts: Vec<ReloadedPart>,
    /// Keys of the configuration that changed and need a restart.
    #[serde(default)]
    pub restart: Vec<String>,
}

/// The reload result of one part, such as the ACL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ReloadedPart {
    pub name: String,
    /// Whether the new version was applied. Otherwise the previous version stays active.
    pub ok: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Warnings about lines that are ignored or may not work as intended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// `POST /api/v1/log`: the new log level. The response repeats it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LogLevel {
    /// error, warn, info, debug or trace; or directives such as `warn,flotte=debug`.
    pub level: String,
    /// The name of the node. Unset: the node that receives the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}
