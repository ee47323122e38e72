//! The JSON types of the admin API for the events of a client, for traces and for the live view.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Something that happened to a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClientEvent {
    /// When it happened, RFC 3339, UTC. With a `count` above 1: the last time.
    pub at: String,
    /// The node at which it happened.
    pub node: String,
    /// "connected", "refused", "disconnected", "invalid_packet", "subscribed", "subscribe_refused", "unsubscribed",
    /// "publish_refused", "delivery_refused", "dropped", "will" or "skipped". Later versions may add kinds.
    pub kind: String,
    /// A short label, such as "keep_alive" or "queue_full".
    pub reason: Option<String>,
    /// A sentence for people.
    pub detail: Option<String>,
    /// The client's address and port, for the start and the end of a connection.
    pub address: Option<String>,
    /// Of "connected": whether the client has resumed a session. `None` from 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_present: Option<bool>,
    /// How often it happened. Refused and dropped messages are summed up for each minute.
    pub count: u64,
}

/// The body of `POST /api/v1/traces`. It names either a client or a topic filter.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewTrace {
    /// The identifier of the client to trace. The client need not be connected.
    pub client: Option<String>,
    /// The topic filter whose messages are traced; at most 1,024 bytes.
    pub topic: Option<String>,
    /// How long the trace records: 1 to 3,600 seconds, 60 by default.
    pub duration_s: Option<u32>,
    /// The trace ends after this many records: 1 to 50,000, 10,000 by default.
    pub max_records: Option<u32>,
    /// Whether the first 4 KiB of each payload are recorded. Default: no.
    pub payloads: Option<bool>,
}

/// A recording of one client or one topic filter at all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Trace {
    /// Identifies the trace at every node.
    pub id: String,
    /// The traced client.
    pub client: Option<String>,
    /// The traced topic filter.
    pub topic: Option<String>,
    /// When the trace began, RFC 3339, UTC.
    pub started_at: String,
    /// When the trace ends at the latest, RFC 3339, UTC.
    pub ends_at: String,
    /// Whether the trace still records.
    pub running: bool,
    /// The number of records so far.
    pub records: u64,
    /// The trace ends after this many records.
    pub max_records: u64,
    /// Whether payloads are recorded.
    pub payloads: bool,
    /// Whether the trace ended early, because it reached `max_records` or the memory limit of a node.
    pub full: bool,
}

/// The query of `GET /api/v1/traces/{id}/records`.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TraceRecordsQuery {
    /// The most items on a page: 100 by default, 1,000 at most.
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub cursor: Option<String>,
    /// If true, even the last page has a `next` while the trace runs. Ask again with it to get the new records.
    pub follow: Option<bool>,
}

/// One line of a trace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TraceRecord {
    /// When it happened, RFC 3339 with microseconds, UTC.
    pub at: String,
    /// The node at which it happened.
    pub node: String,
    /// The client that sent or got the packet or message. Cut at 256 bytes.
    pub client_id: String,
    /// A packet with its direction ("publish_in", "suback_out", ...), a step of a message ("received", "queued", "sent",
    /// "delivered", "dropped"), or the kind of a client event.
    pub event: String,
    /// The topic of the message. Cut at 1,024 bytes.
    pub topic: Option<String>,
    /// The QoS of the message.
    pub qos: Option<u8>,
    /// The size of the whole payload.
    pub bytes: Option<u64>,
    /// A short label that says why something was dropped, refused or closed.
    pub reason: Option<String>,
    /// More about it, for people.
    pub detail: Option<String>,
    /// The first 4 KiB of the payload, if the trace records payloads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
}

/// The query of the WebSocket `GET /api/v1/live`.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LiveQuery {
    /// The topic filter whose messages are shown; at most 1,024 bytes.
    pub filter: String,
}

/// A text frame of the WebSocket `GET /api/v1/live`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LiveFrame {
    /// The messages since the previous frame, oldest first.
    pub messages: Vec<LiveMessage>,
    /// How many matching messages since the previous frame are not in the sample.
    pub skipped: u64,
    /// One sentence for each node that did not answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<String>,
}

/// A published message in the live view.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LiveMessage {
    /// When the node routed it, RFC 3339 with microseconds, UTC.
    pub at: String,
    /// The node at which it was published.
    pub node: String,
    /// The publisher. Cut at 256 bytes.
    pub client_id: String,
    /// The topic. Cut at 1,024 bytes.
    pub topic: String,
    /// The QoS of the publisher.
    pub qos: u8,
    /// Whether the publisher set the retain flag.
    pub retain: bool,
    /// The size of the whole payload.
    pub bytes: u64,
    /// The first 4 KiB of the payload.
    pub payload_base64: String,
}
