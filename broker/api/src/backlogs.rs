//! The queues that the cluster stores, and the room that the nodes have for them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The queue of a durable session, a shared subscription or a sink.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Backlog {
    /// The client id, `$share/NAME/FILTER`, `$sink/NAME`, or `$sink/NAME/dead` for dead letters.
    pub name: String,
    /// The sink that the queue belongs to. Its lanes count together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sink: Option<String>,
    /// Whether the queue belongs to a shared subscription.
    pub shared: bool,
    /// Whether the client or a member is connected.
    pub connected: bool,
    /// Messages that wait or are in flight.
    pub messages: u64,
    /// Their size.
    pub bytes: u64,
    /// The queue's own limit. `None` if it has no limit of messages.
    pub messages_max: Option<u64>,
    /// The queue's own limit.
    pub bytes_max: u64,
    /// Messages that the full queue has dropped or refused.
    pub dropped: u64,
    /// Their present rate.
    pub dropped_per_s: f64,
    /// The time until the queue is full at its present growth. 0 if it has just overflowed, and `None` if it does not grow.
    pub full_in_s: Option<u64>,
    /// The limit that `full_in_s` refers to.
    pub limit: Option<BacklogLimit>,
}

/// A limit of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BacklogLimit {
    /// The queue's own limit of messages.
    Messages,
    /// The queue's own limit of bytes.
    Bytes,
    /// A node's memory for all backlogs.
    Memory,
    /// A node's disk space for all backlogs.
    Disk,
}

/// What all backlogs use on one node. The largest queues drop messages when either use reaches its limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BacklogRoom {
    /// The memory in use.
    pub memory_bytes: u64,
    /// `session.backlog_memory`. `None` means no limit.
    pub memory_max: Option<u64>,
    /// The disk space in use.
    pub disk_bytes: u64,
    /// `session.backlog_disk`. `None` means no limit.
    pub disk_max: Option<u64>,
    /// The time until a limit is reached at the present growth. `None` if the use does not grow.
    pub full_in_s: Option<u64>,
    /// For how long the disk would take the traffic of the last minute, if all durable subscribers were away. `None` without traffic.
    pub outage_s: Option<u64>,
}

/// The limit that will cost queued messages first: that of a queue or a node, or the expiry of a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FirstLimit {
    /// The time until it is reached at the present growth. 0 during an overflow.
    pub in_s: u64,
    /// Names the limit and its owner, for people.
    pub limit: String,
}
