//! The types of `/api/v1/sinks`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::publish::Payload;
use crate::retained::MessageProperties;

/// The settings of a sink. In a change, omitted fields stay. A sink has exactly one target, which is replaced whole.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SinkSettings {
    /// Required: 1 to 64 letters, digits, `.`, `-` or `_`.
    pub name: String,
    /// Up to 100 topic filters. A message that matches several is sent once.
    pub topics: Vec<String>,
    /// A Jinja expression, such as `json.t > 80`. A message for which it is false is skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub when: Option<String>,
    /// A paused sink queues its messages.
    pub paused: bool,
    /// Whether the sink takes QoS 0 messages too.
    pub qos0: bool,
    /// The number of queues, from 1 to 64. Each has one batch in flight. It cannot be changed. The default is 8, or 1 for a sink
    /// that retains its outputs.
    pub lanes: u32,
    /// From 1 to 5,000.
    pub batch_max_messages: u32,
    /// At most 64 MiB. A larger record is sent alone.
    pub batch_max_bytes: u32,
    /// How long a message waits for others: at most 60,000.
    pub batch_wait_ms: u32,
    /// The time for one batch: at most 600,000.
    pub timeout_ms: u32,
    /// The limit of each lane. `None` means no limit.
    pub queue_max_messages: Option<u32>,
    /// The limit of each lane, and of the dead letters.
    pub queue_max_bytes: u64,
    pub overflow: SinkOverflow,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpTarget>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub postgres: Option<PostgresTarget>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kafka: Option<KafkaTarget>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publish: Option<PublishTarget>,
}

impl Default for SinkSettings {
    fn default() -> Self {
        Self {
            name: String::new(),
            topics: Vec::new(),
            when: None,
            paused: false,
            qos0: false,
            lanes: 8,
            batch_max_messages: 500,
            batch_max_bytes: 1 << 20,
            batch_wait_ms: 20,
            timeout_ms: 30_000,
            queue_max_messages: None,
            queue_max_bytes: 1 << 40,
            overflow: SinkOverflow::DropOld,
            http: None,
            postgres: None,
            kafka: None,
            publish: None,
        }
    }
}

/// What a full lane does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum SinkOverflow {
    DropOld,
    DropNew,
    /// Like `drop-new`, but an MQTT 5 publisher gets the reason code 0x97.
    Refuse,
}

/// A service that gets records by POST.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpTarget {
    /// Its path and query may be a template.
    pub url: String,
    /// The default is `json`, or `lines` with a template.
    pub format: Option<HttpFormat>,
    /// The default follows from the format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    /// A file in `sinks.secrets_dir` with `Name: value` lines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub headers_file: Option<String>,
    /// A Jinja template that replaces the JSON of each record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<SinkTls>,
}

impl HttpTarget {
    pub fn format_or_default(&self) -> HttpFormat {
        self.format.unwrap_or(match self.template {
            Some(_) => HttpFormat::Lines,
            None => HttpFormat::Json,
        })
    }
}

/// The body of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HttpFormat {
    /// An array of records.
    Json,
    /// A record on each line.
    Lines,
    /// One record in each request.
    Object,
    /// The bytes that the client has published, one message in each request.
    Payload,
}

/// A PostgreSQL database. Set either `table` or `statement`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PostgresTarget {
    /// `postgres://USER@HOST:PORT/DATABASE`, without a password.
    pub url: String,
    /// A file in `sinks.secrets_dir`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_file: Option<String>,
    /// `TABLE` or `SCHEMA.TABLE`. It is created if it is missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<String>,
    /// One SQL statement that gets the array of records as `$1::jsonb`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub statement: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<SinkTls>,
}

/// A Kafka cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KafkaTarget {
    /// Each is `HOST:PORT`.
    pub brokers: Vec<String>,
    /// A name, or a template.
    pub topic: String,
    /// A template. The default is the client id. An empty output gives no key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The default is `none`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compression: Option<KafkaCompression>,
    /// The default is `record`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<KafkaValue>,
    /// A Jinja template for the value. It writes JSON, or text if `value` is `payload`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sasl: Option<KafkaSasl>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls: Option<SinkTls>,
}

/// The value of a Kafka message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum KafkaValue {
    /// The record as JSON.
    Record,
    /// The bytes that the client has published.
    Payload,
}

/// How record batches are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum KafkaCompression {
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

/// The login at Kafka.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KafkaSasl {
    /// `PLAIN`, `SCRAM-SHA-256` or `SCRAM-SHA-512`.
    pub mechanism: String,
    pub username: String,
    /// A file in `sinks.secrets_dir`.
    pub password_file: String,
}

/// The cluster itself: the sink publishes new messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PublishTarget {
    /// A Jinja template. Its first level is plain text, and each value is one level.
    pub topic: String,
    /// A Jinja template. Without it, the bytes stay as they are. An empty output skips the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    #[serde(default)]
    pub format: PayloadFormat,
    /// An expression that gives up to 100 values. Each makes one message, and is the variable `item`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub each: Option<String>,
    /// 0 or 1.
    #[serde(default = "at_least_once")]
    pub qos: u8,
    #[serde(default)]
    pub retain: Retaining,
}

pub(crate) fn at_least_once() -> u8 {
    1
}

/// How the template of a payload writes a value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum PayloadFormat {
    /// A text as it is, and any other value as JSON.
    #[default]
    Text,
    /// Each value as JSON. The whole output must be JSON.
    Json,
}

/// Whether the new message is retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected true, false or \"same\"")]
pub enum Retaining {
    Fixed(bool),
    Following(Original),
}

impl Default for Retaining {
    fn default() -> Self {
        Self::Fixed(false)
    }
}

/// As the original message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Original {
    Same,
}

/// Requires TLS, and verifies the server. Each field names a PEM file in `sinks.secrets_dir`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SinkTls {
    /// The default is the CAs of the system.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// The client certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cert: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// A sink with its state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Sink {
    #[serde(flatten)]
    pub settings: SinkSettings,
    pub state: SinkState,
    /// Why the sink is down.
    pub error: Option<String>,
    pub queue: SinkQueue,
    /// The messages that the target has taken or the sink has skipped, since the sink was created or restored.
    pub delivered: u64,
    /// The dead letters that the sink holds.
    pub dead: u64,
}

/// The state of a sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SinkState {
    Up,
    /// At least one lane cannot deliver.
    Down,
    Paused,
}

/// The sum of the lanes of a sink, without its dead letters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SinkQueue {
    /// Messages that wait or are in flight.
    pub messages: u64,
    pub bytes: u64,
    /// The limit of `messages`, if there is one.
    pub messages_max: Option<u64>,
    /// The age of the oldest message.
    pub lag_ms: u64,
    /// Messages that full lanes have dropped or refused.
    pub overflowed: u64,
}

/// The answer of `POST /api/v1/sinks/{name}/test`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SinkTest {
    pub ok: bool,
    pub error: Option<String>,
    /// What a test that has passed could not check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchecked: Option<String>,
}

/// The body of `POST /api/v1/sinks/{name}/render`: a message to try.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SampleMessage {
    pub topic: String,
    /// The payload as text.
    pub payload: Option<String>,
    /// The payload in standard base64, in place of `payload`.
    pub payload_base64: Option<String>,
    pub clientid: Option<String>,
    pub username: Option<String>,
    #[serde(default)]
    pub retain: bool,
}

/// What a sink would do with a message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rendered {
    /// The condition is false, or the template writes nothing.
    pub skipped: bool,
    /// Why the message would become a dead letter.
    pub error: Option<String>,
    pub outputs: Vec<RenderedOutput>,
    /// Whether a filter in `topics` matches. If none does, the sink would not get the message at all.
    pub matched: bool,
}

/// One record or message that a sink would send.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RenderedOutput {
    /// The MQTT or Kafka topic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    #[serde(flatten)]
    pub payload: Payload,
}

/// A message as a sink sends it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SinkRecord {
    /// 32 hexadecimal digits. A repeat has the same id.
    pub id: String,
    pub topic: String,
    pub clientid: String,
    pub username: Option<String>,
    pub qos: u32,
    pub retain: bool,
    /// When the broker routed the message, in ms since 1970.
    pub timestamp: u64,
    /// The same in microseconds. It rises strictly with each message of a publisher.
    #[serde(default)]
    pub timestamp_us: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    /// Replaces a payload with a null byte or invalid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub properties: Option<MessageProperties>,
}

/// A record that the target or the template has refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DeadLetter {
    #[serde(flatten)]
    pub record: SinkRecord,
    pub reason: String,
    /// The size of the payload. The list shows only its first 64 KiB.
    pub bytes: u64,
}

/// The answer of `POST /api/v1/sinks/{name}/dead`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Resending {
    /// The dead letters wait until the sink is resumed.
    pub paused: bool,
}

/// The query of `POST /api/v1/sinks/{name}/skip`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SkipQuery {
    /// Each record that waits behind a skipped one follows it if it fails too, until the target takes one.
    pub run: Option<bool>,
}

/// The answer of `POST /api/v1/sinks/{name}/skip`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Skipping {
    /// The records that become dead letters, unless an attempt in flight succeeds. Empty if none has failed alone.
    pub ids: Vec<String>,
}
