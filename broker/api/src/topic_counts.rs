//! The types of `GET /api/v1/topic-counts`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What was published to a filter of `metrics.topics`. It is the sum of all nodes, each since its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TopicCount {
    pub name: String,
    pub filter: String,
    pub messages: u64,
    /// The bytes of the payloads.
    pub bytes: u64,
}
