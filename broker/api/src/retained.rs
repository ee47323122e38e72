//! The types of `/api/v1/retained`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotte_mqtt::property::{Context, Properties};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::page::Page;
use crate::publish::UserProperty;

/// A retained message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Retained {
    pub topic: String,
    pub qos: u32,
    /// The size of the payload.
    pub bytes: u64,
    /// The client identifier of the publisher.
    pub publisher: String,
    /// RFC 3339, UTC.
    pub stored_at: String,
    /// RFC 3339, UTC. `None` if the message never expires.
    pub expires_at: Option<String>,
    /// Set only if the request names a single topic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    /// The first 100 bytes of the payload. Set only if the request asks for `previews`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preview_base64: Option<String>,
    /// Set if the message has any, and the request names a single topic. Set with `previews`, too, unless they exceed 1 KiB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub properties: Option<MessageProperties>,
}

/// The MQTT 5 properties of a message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MessageProperties {
    pub content_type: Option<String>,
    /// The publisher has declared the payload as UTF-8.
    pub is_utf8: bool,
    pub response_topic: Option<String>,
    /// In standard base64.
    pub correlation_data_base64: Option<String>,
    /// In their order.
    pub user_properties: Vec<UserProperty>,
}

impl MessageProperties {
    /// Reads the properties of a PUBLISH. Returns `None` if it has none of these.
    pub fn decode(encoded: &[u8]) -> Option<Self> {
        let all = Properties::decode(&mut encoded.to_vec().into(), Context::Publish).ok()?;
        Self::of(&all)
    }

    /// Returns `None` if a message has none of these.
    pub fn of(all: &Properties) -> Option<Self> {
        let pairs = all.user().map(|pair| UserProperty {
            name: pair.name.to_string(),
            value: pair.value.to_string(),
        });
        let shown = Self {
            content_type: all.content_type().map(ToString::to_string),
            is_utf8: all.payload_format() == Some(1),
            response_topic: all.response_topic().map(ToString::to_string),
            correlation_data_base64: all.correlation_data().map(|data| STANDARD.encode(data)),
            user_properties: pairs.collect(),
        };
        (shown != Self::default()).then_some(shown)
    }
}

/// One branch in the tree of retained messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RetainedLevel {
    /// The last level of `topic`. It may be empty.
    pub level: String,
    /// The topic up to this level. Pass it as `parent` to list the children.
    pub topic: String,
    /// A message is retained under `topic` itself.
    pub has_message: bool,
    /// Messages are retained below `topic`.
    pub has_children: bool,
    /// The number of messages at and below `topic`.
    pub messages: u64,
    /// Counting stopped at 1,000, and there are more messages.
    pub messages_capped: bool,
}

/// The query of `GET /api/v1/retained/levels`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RetainedLevelsQuery {
    /// The topic whose children are listed. The empty text is the empty first level. Without it, the first level is listed.
    pub parent: Option<String>,
    /// The page size: 100 by default, at most 1,000. A shorter page may still have a next page.
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub cursor: Option<String>,
}

/// The query of `GET /api/v1/retained`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RetainedQuery {
    /// Return only the message of this topic, with its payload.
    pub topic: Option<String>,
    /// List the messages that match this filter. The default is `#`, which excludes `$` topics.
    pub filter: Option<String>,
    /// Add the beginning of the payload, and the properties, to each item of the list.
    #[serde(default)]
    pub previews: bool,
    /// The size of the page: 100 by default, at most 1,000.
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub cursor: Option<String>,
}

/// The answer of `GET /api/v1/retained`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum RetainedAnswer {
    /// The query names a `topic`.
    One(Retained),
    /// The query names none.
    Many(Page<Retained>),
}

/// A query that names one topic.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
pub struct TopicQuery {
    /// A topic name, without wildcards.
    pub topic: String,
}

/// An item of `/device-topics`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceTopic {
    /// A topic filter in which one level is `{client}`, such as `fleet/{client}/cmd/#`.
    pub pattern: String,
    #[serde(default)]
    pub state: PatternState,
    /// How many retained messages have yet to move to the groups of their devices.
    #[serde(default)]
    pub left: u64,
}

/// How far a pattern of device topics is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PatternState {
    /// The cluster finishes the addition by itself.
    Adding,
    #[default]
    Active,
}

/// The request that adds a pattern, and an item of `/device-topics/suggestions`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NewDeviceTopic {
    /// A topic filter in which one level is `{client}`, such as `fleet/{client}/cmd/#`.
    pub pattern: String,
}
