//! The JSON types for what nodes report about themselves: their processes, samples, listeners, certificates and checks.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backlogs::BacklogRoom;
use super::status::Node;
use super::troubles::ProblemDetail;

/// `GET /api/v1/nodes`: a member of the cluster, with what its process reports. Those fields are null if the member is down or
/// does not answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Member {
    /// What the cluster knows about the member.
    #[serde(flatten)]
    pub node: Node,
    /// When the process started, by its own clock. RFC 3339, UTC.
    pub started_at: Option<String>,
    /// The version of Flotte.
    pub version: Option<String>,
    /// The number of connections of clients.
    pub clients: Option<u64>,
    /// The log level in force.
    pub log_level: Option<String>,
}

/// The query of `GET /api/v1/overview`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OverviewQuery {
    /// Return only samples after this time, in ms since 1970. Unset: all of the last ten minutes.
    pub since_ms: Option<u64>,
}

/// `GET /api/v1/overview`: the recent load and the problems of all nodes that are up.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Overview {
    /// The time between two samples of a node.
    pub interval_ms: u64,
    /// The clock of the node that answers, in ms since 1970.
    pub now_ms: u64,
    /// The nodes that answered, by name.
    pub nodes: Vec<NodeSamples>,
    /// What `flotte ctl status` reports at these nodes.
    pub problems: Vec<Trouble>,
    /// What is over, but has happened lately.
    #[serde(default)]
    pub recent_problems: Vec<Trouble>,
    /// One sentence for each node that is up and did not answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
}

/// The samples of one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeSamples {
    /// The node's name.
    pub node: String,
    /// Oldest first. They begin with the start of the process.
    pub samples: Vec<Sample>,
    /// The node's room for backlogs. `None` if its version does not report it.
    #[serde(default)]
    pub backlog_room: Option<BacklogRoom>,
}

/// One interval at one node. Rates and percentiles are of the interval, other values of its end. Sums over all nodes count
/// everything once. A percentile is null if nothing was observed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Sample {
    /// The end of the interval, in ms since 1970. It is a multiple of `interval_ms`.
    pub at_ms: u64,
    /// PUBLISH packets from clients.
    pub received_per_s: f64,
    /// PUBLISH packets to clients, including retransmissions.
    pub sent_per_s: f64,
    /// Bytes from clients.
    pub bytes_in_per_s: f64,
    /// Bytes to clients.
    pub bytes_out_per_s: f64,
    /// Connections of clients.
    pub connections: u64,
    /// Subscriptions of the sessions on this node, and of the offline sessions in the groups that it leads.
    pub subscriptions: u64,
    /// Copies of messages that are queued or in flight, on this node and in the session groups that it leads.
    pub queued: u64,
    /// Dropped copies by reason. Reasons without a drop are left out, and so is `share_moved`, which is no loss.
    pub dropped_per_s: BTreeMap<String, f64>,
    /// The median time from a publish to its PUBACK or PUBREC. One publish in 64 is timed.
    pub ack_p50_ms: Option<f64>,
    /// The 99th percentile of that time.
    pub ack_p99_ms: Option<f64>,
    /// The median time from a publish until it is written to the subscribers on this node. One publish in 64 is timed.
    pub deliver_p50_ms: Option<f64>,
    /// The 99th percentile of that time.
    pub deliver_p99_ms: Option<f64>,
    /// The 99th percentile of the time to commit and apply an entry, in the groups that this node leads.
    pub commit_p99_ms: Option<f64>,
    /// The 99th percentile of the time to sync the journal.
    pub fsync_p99_ms: Option<f64>,
    /// Batches of commands proposed to the leaders on this node.
    pub proposals_per_s: f64,
    /// Consensus groups that this node leads, including the meta group.
    pub groups_led: u64,
    /// Committed entries that are not applied yet, in the replica that is furthest behind.
    pub apply_lag: u64,
    /// Available space on the volume of the data directory.
    pub disk_free_bytes: u64,
    /// The size of that volume.
    pub disk_total_bytes: u64,
    /// CPU time of the process for each second. 1 is one busy core.
    pub cpu_cores: f64,
    /// Resident memory of the process.
    pub memory_bytes: u64,
}

/// A problem that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Trouble {
    #[serde(flatten)]
    pub problem: ProblemDetail,
    /// The names of the nodes that report it. "This node" in the text means each of them.
    pub nodes: Vec<String>,
}

/// `GET /api/v1/listeners`: a port or socket for clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Listener {
    /// The node's name.
    pub node: String,
    /// The listener's name in the configuration.
    pub name: String,
    /// "mqtt", "mqtts", "ws", "wss", "unix" or "mqtt-sn".
    pub protocol: String,
    /// The bound address, or the path of the socket.
    pub address: String,
    /// Open connections.
    pub connections: u64,
    /// The listener's own limit, if it has one.
    pub max_connections: Option<u32>,
    /// Whether connections begin with a PROXY header.
    pub proxy_protocol: bool,
}

/// `GET /api/v1/certificates`: a certificate that a node presents now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Certificate {
    /// The node's name.
    pub node: String,
    /// The name of a listener, "admin" or "cluster".
    pub used_by: String,
    /// The distinguished name, or the alternative names if that is empty.
    pub subject: String,
    /// The end of the validity period. RFC 3339, UTC.
    pub not_after: String,
    /// Whole days until then. Negative once the certificate has expired.
    pub days_left: i64,
}

/// `GET /api/v1/doctor`: a result of one check at one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    /// The node's name.
    pub node: String,
    /// The name of the check, such as "clock" or "disk_space". The reference of `flotte ctl doctor` lists them. Later versions may add some.
    pub check: String,
    /// How bad it is.
    pub verdict: Verdict,
    /// What the check found.
    pub finding: String,
    /// How to mend it. Null if the verdict is "ok".
    pub advice: Option<String>,
}

/// The verdict of a check.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "FindingVerdict")]
pub enum Verdict {
    /// Nothing needs to be done.
    Ok,
    /// The node works, but something should be mended.
    Warn,
    /// Something does not work.
    Fail,
}
