//! The types of `POST /api/v1/publish`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A message to publish.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Publish {
    /// A topic name without wildcards. No mountpoint is added.
    pub topic: String,
    /// The payload as text. Without this field and `payload_base64`, the payload is empty.
    pub payload: Option<String>,
    /// The payload in standard base64, in place of `payload`.
    pub payload_base64: Option<String>,
    /// 0 (the default), 1 or 2.
    #[serde(default)]
    pub qos: u8,
    /// Retain the message. An empty payload then deletes the retained message of the topic.
    #[serde(default)]
    pub retain: bool,
    /// The MQTT 5 content type.
    pub content_type: Option<String>,
    /// The MQTT 5 response topic, without wildcards.
    pub response_topic: Option<String>,
    /// The MQTT 5 correlation data in standard base64.
    pub correlation_data_base64: Option<String>,
    /// After how many seconds the message expires. Without it the message does not expire.
    pub expiry_s: Option<u32>,
    /// The MQTT 5 user properties, in their order.
    #[serde(default)]
    pub user_properties: Vec<UserProperty>,
}

/// An MQTT 5 user property.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UserProperty {
    /// The name. Several properties may have the same name.
    pub name: String,
    /// The value.
    pub value: String,
}

/// The result of a publish.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Published {
    /// At least one subscription in the cluster matches the topic.
    pub matched: bool,
}

/// A payload in an answer. It has one of the two fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Payload {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// Replaces a payload with a null byte or invalid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
}

impl Payload {
    pub fn new(bytes: &[u8]) -> Self {
        // PostgreSQL allows no null character in a text.
        let text = str::from_utf8(bytes)
            .ok()
            .filter(|text| !text.contains('\0'));
        Self {
            payload: text.map(Into::into),
            payload_base64: text.is_none().then(|| STANDARD.encode(bytes)),
        }
    }

    pub fn into_bytes(self) -> Vec<u8> {
        let decoded = || STANDARD.decode(self.payload_base64?).ok();
        let text = self.payload.map(String::into_bytes);
        text.or_else(decoded).unwrap_or_default()
    }
}
