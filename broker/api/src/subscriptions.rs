//! Subscriptions, shared subscriptions, and where the messages of a topic go.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The query of `GET /api/v1/subscriptions`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SubscriptionsQuery {
    /// The client id.
    pub client: Option<String>,
    /// The filter contains this text. Wildcards have no meaning here.
    pub filter: Option<String>,
    /// The name of the node that holds the session.
    pub node: Option<String>,
    /// The size of the page: 100 by default, at most 1,000.
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub cursor: Option<String>,
}

/// `GET /api/v1/subscriptions`: a subscription of a connected or offline client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Subscription {
    pub client_id: String,
    /// Includes `$share/NAME/` for a shared subscription.
    pub filter: String,
    pub qos: u8,
    pub no_local: bool,
    pub retain_as_published: bool,
    /// The node that holds the session. `None` for an offline durable session.
    #[serde(default)]
    pub node: Option<String>,
}

/// The query of `GET /api/v1/receivers`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReceiversQuery {
    /// A topic name, without wildcards.
    pub topic: String,
    /// The size of the page: 100 by default, at most 1,000.
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub cursor: Option<String>,
}

/// `GET /api/v1/receivers`: a subscription that matches a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Receiver {
    /// The client id, or `$sink/NAME`.
    pub client_id: String,
    /// The name, if this is a sink. It counts as connected unless it is paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sink: Option<String>,
    /// The node that holds the session. `None` for an offline durable session.
    pub node: Option<String>,
    /// Includes `$share/NAME/` for a shared subscription.
    pub filter: String,
    /// The granted QoS.
    pub qos: u8,
    /// Whether the client is connected.
    pub connected: bool,
    /// Whether the access rules let the client receive the topic. `None` if they decide only when the client is back.
    pub allowed: Option<bool>,
    /// Whether the subscription is shared. Only one of its members gets each message.
    pub shared: bool,
}

/// `GET /api/v1/shares`: a shared subscription, with its members and its lag.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Share {
    /// With `$share/NAME/`.
    pub filter: String,
    /// Members that are connected.
    pub connected: u64,
    /// Members that have a session but are offline.
    pub away: u64,
    /// Messages that no member has acknowledged. QoS 2 that was sent to a durable member counts in its `backlog` instead.
    pub messages: u64,
    /// How many of `messages` are not assigned to a member.
    pub waiting: u64,
    /// The size of the queue in the cluster. 0 unless `durable`.
    pub bytes: u64,
    /// The age of the oldest message. `None` if the queue is empty, or if not `durable`.
    pub oldest_s: Option<u64>,
    /// Messages that the full queue has dropped or refused, or that no member was allowed to receive. 0 unless `durable`.
    #[serde(default)]
    pub dropped: u64,
    /// The time until the queue is full at its present growth. 0 if it has just overflowed, and `None` if it does not grow.
    #[serde(default)]
    pub full_in_s: Option<u64>,
    /// Whether the messages wait in one queue in the cluster. Otherwise they wait at the members.
    #[serde(default)]
    pub durable: bool,
    /// The parts of the queue in the session groups, in the order of the groups. Empty if one group keeps the whole queue.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lanes: Vec<Lane>,
    /// About how many messages are left from before the queue got its lanes. They go first. `None` if there are none.
    #[serde(default)]
    pub old_jobs: Option<u64>,
    /// At most 100 members, those with the longest backlog first.
    #[serde(default)]
    pub members: Vec<Member>,
}

/// `POST /api/v1/shares/lanes`: the queue that is to get lanes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewLanes {
    /// With `$share/NAME/`.
    pub filter: String,
}

/// The part of a shared subscription's queue that one session group keeps.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Lane {
    /// The number of the session group.
    pub group: u32,
    /// Whether this group decides when the queue ends. It also counts the members.
    pub home: bool,
    /// Messages that no member has acknowledged.
    pub messages: u64,
    /// How many of `messages` are not assigned to a member.
    pub waiting: u64,
    /// The size of the lane.
    pub bytes: u64,
    /// The age of the oldest message.
    pub oldest_s: Option<u64>,
    /// Messages that the full lane has dropped or refused, or that no member was allowed to receive.
    pub dropped: u64,
}

/// A member of a shared subscription.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "GroupMember")]
pub struct Member {
    /// The client id.
    pub client_id: String,
    /// The node that holds the session. `None` for an offline durable session.
    pub node: Option<String>,
    /// Whether the client is connected.
    pub connected: bool,
    /// Messages that wait for the client or are in flight, from all its subscriptions.
    pub backlog: u64,
}

/// `GET /api/v1/routes?topic=T`: where a message to a topic goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Routes {
    pub topic: String,
    /// Nodes with ordinary subscribers.
    pub nodes: Vec<String>,
    /// Session groups that queue the message for durable sessions.
    #[serde(default)]
    pub groups: Vec<u32>,
    /// Matching shared subscriptions. One member of each receives the message.
    pub shares: Vec<ShareRoute>,
}

/// A shared subscription that a topic goes to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ShareRoute {
    pub group: String,
    pub filter: String,
    pub members: Vec<ShareMember>,
}

/// The members that a shared subscription has on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ShareMember {
    pub node: String,
    pub members: u32,
    /// Whether at least one of these members is connected.
    pub connected: bool,
}
