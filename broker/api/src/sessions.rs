//! The sessions that the cluster stores.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The query of `GET /api/v1/sessions`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SessionsQuery {
    /// The client id begins with this text.
    pub prefix: Option<String>,
    /// The user name. Empty selects the clients without one.
    pub user: Option<String>,
    /// Only connected clients, or only offline ones.
    pub connected: Option<bool>,
    /// The size of the page: 100 by default, at most 1,000.
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub cursor: Option<String>,
}

/// `GET /api/v1/sessions`: the session of a connected or offline client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Session {
    pub client_id: String,
    /// The user who owns the session, if any.
    pub user: Option<String>,
    /// The node that the client is connected to. `None` while the client is offline.
    pub node: Option<String>,
    pub connected: bool,
    /// The number of the latest connection, as in presence events. Each connection of a client has a higher one.
    #[serde(default)]
    pub epoch: Option<u64>,
    /// RFC 3339, UTC. `None` while the client is offline, or if it has connected below feature level 10.
    #[serde(default)]
    pub connected_since: Option<String>,
    /// RFC 3339, UTC. `None` while the client is connected.
    pub away_since: Option<String>,
    /// How long the session outlives its connection. `None` means forever, and 0 means not at all.
    pub expiry_s: Option<u32>,
    /// The time until the session ends with its messages. `None` while the client is connected, or if it never ends.
    #[serde(default)]
    pub expires_in_s: Option<u64>,
    /// 0 if the session has no will.
    pub will_bytes: u64,
    /// The session's queue, if the cluster stores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<Queue>,
    /// The names of the nodes that store the session.
    #[serde(default)]
    pub replicas: Vec<String>,
}

/// The message queue of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Queue {
    /// The number of the session's subscriptions.
    pub subscriptions: u64,
    pub messages: u64,
    /// How many of `messages` are sent but unacknowledged. After the client's node is lost: all that may have been sent.
    #[serde(default)]
    pub in_flight: u64,
    pub bytes: u64,
    /// When the oldest message was queued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_since: Option<String>,
    /// Messages that the full queue has dropped or refused, and those of `denied`.
    #[serde(default)]
    pub dropped: u64,
    /// Messages that were dropped because the rules did not let the client receive them.
    #[serde(default)]
    pub denied: u64,
    /// The time until the queue is full at its present growth. 0 if it has just overflowed, and `None` if it does not grow.
    #[serde(default)]
    pub full_in_s: Option<u64>,
}

/// The query of `DELETE /api/v1/sessions/{id}`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PurgeQuery {
    /// Purge the session only if its client is offline.
    #[serde(default)]
    pub away: bool,
}
