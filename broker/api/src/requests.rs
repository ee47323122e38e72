//! The types of `POST /api/v1/requests`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::publish::{Payload, UserProperty};
use crate::retained::MessageProperties;
use crate::sinks::at_least_once;

pub const TIMEOUT_MS_MAX: u32 = 300_000;
pub const ANSWER_BYTES_MAX: usize = 1 << 20;

/// A command for a device, and how to find its answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DeviceRequest {
    /// The topic of the command, without wildcards.
    pub topic: String,
    /// The payload as text. Without this field and `payload_base64`, the payload is empty.
    pub payload: Option<String>,
    /// The payload in standard base64, in place of `payload`.
    pub payload_base64: Option<String>,
    /// The topic on which the device answers. It must differ from `topic`.
    pub response_topic: String,
    /// Which message is the answer. `correlation` (the default): the one with the Correlation Data of the command. A JSON pointer
    /// such as `/id`: the one whose payload has the same value there. `any`: the first.
    #[serde(rename = "match")]
    pub matching: Option<String>,
    /// From 1 to 300,000. The command expires after this time.
    #[serde(default = "ten_seconds")]
    pub timeout_ms: u32,
    /// 0, 1 or 2.
    #[serde(default = "at_least_once")]
    pub qos: u8,
    /// The MQTT 5 content type.
    pub content_type: Option<String>,
    /// The MQTT 5 user properties, in their order.
    #[serde(default)]
    pub user_properties: Vec<UserProperty>,
    /// The mountpoint of the device's listener. It goes before both topics, and the device does not see it.
    pub mountpoint: Option<String>,
}

fn ten_seconds() -> u32 {
    10_000
}

/// The answer of a device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeviceAnswer {
    /// With any mountpoint.
    pub topic: String,
    #[serde(flatten)]
    pub payload: Payload,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub properties: Option<MessageProperties>,
    /// The time from the arrival of the request to that of the answer.
    pub elapsed_ms: u64,
}
