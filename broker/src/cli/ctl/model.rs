//! What the admin API answers, as `ctl` reads it and the node writes it. Unknown fields are skipped, so that an older `ctl` can
//! ask a newer node.

use serde::{Deserialize, Serialize};

/// `GET /readyz`: whether a node serves clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ready {
    pub ready: bool,
    /// Why it does not.
    pub reasons: Vec<String>,
}

/// `GET /api/v1/status`: the cluster as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Connected to this node.
    pub clients: u64,
    /// What all members understand; 0 = the node is of a version before these levels.
    #[serde(default)]
    pub feature_level: u32,
    /// What is said of other nodes is what this one heard last: it has no lease, and they may have gone on without it.
    #[serde(default)]
    pub may_be_old: bool,
    /// What a person should look at.
    #[serde(default)]
    pub problems: Vec<String>,
}

/// The node that answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ThisNode {
    pub name: String,
    pub id: String,
    pub incarnation: u64,
    pub version: String,
    pub uptime_s: u64,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub name: String,
    pub id: String,
    /// "up" or "down".
    pub state: String,
    pub incarnation: u64,
    /// Where the other nodes reach it.
    pub address: String,
    /// Whether it leads the meta group.
    pub leader: bool,
    /// Whether it votes in the meta group.
    pub voter: bool,
    /// Whether it is to leave.
    #[serde(default)]
    pub leaving: bool,
    /// Whether it sends its clients to others.
    #[serde(default)]
    pub draining: bool,
    /// Whether the node that answers reaches it.
    #[serde(default = "yes")]
    pub reached: bool,
    /// The highest feature level that its version knows, as it said when it last came up.
    #[serde(default)]
    pub feature_level: u32,
    /// Its `cluster.node_down_after_ms`, as it said when it last came up; 0 = not yet.
    #[serde(default)]
    pub down_after_ms: u32,
    /// Since when it is up or down, RFC 3339, UTC.
    #[serde(default)]
    pub since: Option<String>,
}

/// `POST /api/v1/cluster/leave`: a member is to leave.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Leave {
    /// Its name; unset: the node that is asked.
    #[serde(default)]
    pub node: Option<String>,
    /// At once, up or down, whatever it holds.
    #[serde(default)]
    pub force: bool,
    /// It stays after all.
    #[serde(default)]
    pub stay: bool,
}

/// `POST /api/v1/cluster/join`: the node, alone so far, goes into another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Join {
    /// host:port of a node of that cluster.
    pub address: String,
    /// Also where retained messages and sessions are given up.
    #[serde(default)]
    pub force: bool,
}

/// The answer: it drains, starts again, and joins.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joining {
    /// Of the cluster that it joins.
    pub cluster_id: String,
    /// Where its members are.
    pub addresses: Vec<String>,
    /// Given up: how many retained messages.
    pub retained: u64,
    /// Given up: how many sessions that outlive their connections.
    pub sessions: u64,
}

/// `POST /api/v1/drain`: the node sends its clients away and takes no new ones.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    /// Its process ends then.
    #[serde(default)]
    pub stop: bool,
    /// It takes clients again instead. Left out where false, as earlier versions do not know it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undo: bool,
}

/// `/api/v1/rebalance`: how clients are spread over the nodes that serve.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebalance {
    /// Clients are still being moved.
    pub running: bool,
    /// No two nodes differ by a tenth.
    pub even: bool,
    /// Each node that serves.
    pub nodes: Vec<NodeLoad>,
}

/// One of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoad {
    /// Its name.
    pub name: String,
    /// Connected; none where it does not answer.
    pub clients: Option<u64>,
}

/// What waits for a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    /// Its subscriptions.
    pub subscriptions: u64,
    pub messages: u64,
    /// Of them those that were sent and not acknowledged. After the loss of its node: all that may have been sent.
    #[serde(default)]
    pub in_flight: u64,
    pub bytes: u64,
    /// When the oldest message came.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_since: Option<String>,
}

/// `GET /api/v1/sessions`: what the cluster keeps of a client, connected or not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub client_id: String,
    /// Whose it is; none = nobody's.
    pub user: Option<String>,
    /// Where it is connected; none while it is away.
    pub node: Option<String>,
    pub connected: bool,
    /// RFC 3339, UTC; none while it is connected.
    pub away_since: Option<String>,
    /// How long it outlives its connection; none = for ever, 0 = it does not.
    pub expiry_s: Option<u32>,
    /// 0 = it has no will.
    pub will_bytes: u64,
    /// What waits for the client, where the cluster keeps that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue: Option<Queue>,
    /// The nodes that keep all this, by name.
    #[serde(default)]
    pub replicas: Vec<String>,
}

/// `GET /api/v1/why?client=C&topic=T`: whether a client gets the messages of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Why {
    pub client_id: String,
    pub topic: String,
    /// At once, or when it comes back.
    pub gets: bool,
    /// In words.
    pub reasons: Vec<String>,
}

/// A subscription of a session at the node that is asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    pub client_id: String,
    /// With `$share/NAME/` where it is shared.
    pub filter: String,
    pub qos: u8,
    pub no_local: bool,
    pub retain_as_published: bool,
}

/// A shared subscription whose messages wait in the cluster until a member has room for them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// With `$share/NAME/`.
    pub filter: String,
    /// Members that are connected.
    pub connected: u64,
    /// Members whose sessions wait for their clients.
    pub away: u64,
    /// Messages that no member has acknowledged.
    pub messages: u64,
    /// Of them those that no member has.
    pub waiting: u64,
    pub bytes: u64,
    /// Since when the first of them is there; none where there is none.
    pub oldest_s: Option<u64>,
}

/// `GET /api/v1/routes?topic=T`: where a message to a topic goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routes {
    pub topic: String,
    /// Nodes with ordinary subscribers.
    pub nodes: Vec<String>,
    /// Session groups that keep it for durable sessions.
    #[serde(default)]
    pub groups: Vec<u32>,
    /// Shared subscriptions, of which one member each gets it.
    pub shares: Vec<ShareRoute>,
}

/// A shared subscription that a topic goes to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareRoute {
    pub group: String,
    pub filter: String,
    pub members: Vec<ShareMember>,
}

/// The members that a shared subscription has on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareMember {
    pub node: String,
    pub members: u32,
    /// False: none of them is connected.
    pub connected: bool,
}

/// A retained message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retained {
    pub topic: String,
    pub qos: u32,
    /// Of the payload.
    pub bytes: u64,
    /// Client id of who published it.
    pub publisher: String,
    /// RFC 3339, UTC.
    pub stored_at: String,
    /// RFC 3339, UTC; none: it stays.
    pub expires_at: Option<String>,
    /// In the answer for one topic only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
}

/// A consensus group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub id: u64,
    /// "leader", "follower", "learner" or "candidate".
    pub role: String,
    pub term: u64,
    /// The name of the leading node, if one is known.
    pub leader: Option<String>,
    pub applied: u64,
    pub committed: u64,
    /// The names of those that vote in it.
    #[serde(default)]
    pub voters: Vec<String>,
    /// Those of them that the node that answers does not reach.
    #[serde(default)]
    pub missing: Vec<String>,
    /// While the voters change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<VoterChange>,
}

/// `GET /api/v1/groups`: a session group. The numbers are those of its leader; none where no leader answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionGroup {
    pub id: u32,
    pub leader: Option<String>,
    /// The nodes that keep it, by name.
    pub replicas: Vec<String>,
    /// Log entries that the slowest replica lacks.
    pub lag: Option<u64>,
    /// Durable sessions.
    pub sessions: Option<u64>,
    /// In all its queues.
    pub messages: Option<u64>,
    /// About what it keeps; a message counts in each queue that holds it.
    pub bytes: Option<u64>,
}

/// A change of the voters of a group that is not finished: a majority of both has to be there until then.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterChange {
    /// The names of the old voters.
    pub from: Vec<String>,
    /// The names of the new ones.
    pub to: Vec<String>,
}

/// A client and its session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    pub client_id: String,
    pub username: Option<String>,
    /// Where it is connected, or its session is kept.
    pub node: String,
    /// "3.1", "3.1.1" or "5.0".
    pub version: Option<String>,
    /// Where it comes from: address and port, or "unix".
    pub address: Option<String>,
    /// RFC 3339, UTC.
    pub connected_at: Option<String>,
    pub keep_alive_s: Option<u16>,
    pub clean_start: Option<bool>,
    /// "live" or "durable".
    pub session: String,
    pub connected: bool,
    pub subscriptions: u64,
    pub queued: u64,
    pub inflight: u64,
}

/// A page of a list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<T> {
    pub items: Vec<T>,
    /// Asks for the next page; `None` on the last.
    #[serde(default = "Option::default")]
    pub next: Option<String>,
    /// What is not in it: a sentence for each node that did not answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
}

impl<T> Page<T> {
    /// One of this node's own.
    pub fn of_one_node(items: Vec<T>, next: Option<String>) -> Self {
        Self {
            items,
            next,
            missing: Vec::new(),
        }
    }
}

/// `POST /api/v1/reload`: what was read again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reload {
    pub parts: Vec<ReloadedPart>,
    /// Keys of the configuration that changed and need a restart.
    #[serde(default)]
    pub restart: Vec<String>,
}

/// Something that was to be read again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReloadedPart {
    pub name: String,
    /// Whether it is in force; else it stays as it was.
    pub ok: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Lines of its file that do not count, or may not mean what they say.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// `POST /api/v1/log`: what is logged from now on; the answer repeats it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLevel {
    pub level: String,
}

/// A problem document (RFC 9457).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    #[serde(rename = "type", default = "about_blank")]
    pub kind: String,
    pub title: String,
    pub status: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

fn yes() -> bool {
    true
}

fn about_blank() -> String {
    "about:blank".to_owned()
}
