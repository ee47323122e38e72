//! What the templates of a sink can read of one record.

use std::cell::Cell;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flotte_api::sinks::SinkRecord;
use minijinja::Value;
use minijinja::value::{Object, Serde};

pub(super) const NAMES: [&str; 13] = [
    "id",
    "topic",
    "levels",
    "clientid",
    "username",
    "qos",
    "retain",
    "timestamp",
    "timestamp_us",
    "payload",
    "payload_base64",
    "json",
    "properties",
];
/// These variables hold the payload.
pub(super) const OF_PAYLOAD: [&str; 3] = ["payload", "payload_base64", "json"];
/// The variable for one value of `publish.each`.
pub(super) const ITEM: &str = "item";

/// A record for all templates of a sink. A value is made only when a template reads it.
pub(crate) struct Variables {
    fields: Arc<Fields>,
    item: Option<Value>,
    /// The steps that the templates have taken so far.
    pub(super) fuel_used: Cell<u64>,
}

#[derive(Debug)]
struct Fields {
    record: SinkRecord,
    payload: Bytes,
    json: OnceLock<Result<Value, String>>,
}

/// The variables during one rendering.
#[derive(Debug)]
struct Scope {
    fields: Arc<Fields>,
    item: Option<Value>,
    is_topic_safe: bool,
}

impl Variables {
    pub fn new(record: SinkRecord, payload: Bytes) -> Self {
        let json = OnceLock::new();
        Self {
            fields: Arc::new(Fields {
                record,
                payload,
                json,
            }),
            item: None,
            fuel_used: Cell::new(0),
        }
    }

    pub fn record(&self) -> &SinkRecord {
        &self.fields.record
    }

    pub fn set_item(&mut self, item: Value) {
        self.item = Some(item);
    }

    /// The size of the payload as a template would get it.
    pub(super) fn payload_bytes(&self) -> usize {
        let record = self.record();
        let text = record.payload.as_ref().or(record.payload_base64.as_ref());
        text.map_or(0, String::len)
    }

    /// Why the payload is no JSON, if a template has tried to read it.
    pub(super) fn json_error(&self) -> Option<&str> {
        self.fields.json.get()?.as_ref().err().map(String::as_str)
    }

    /// In the template of a topic, the variable `topic` is safe: it may have several levels.
    pub(super) fn scope(&self, escape: super::Escape) -> Value {
        Value::from_object(Scope {
            fields: Arc::clone(&self.fields),
            item: self.item.clone(),
            is_topic_safe: escape == super::Escape::Level,
        })
    }
}

impl Object for Scope {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let Fields {
            record,
            payload,
            json,
        } = &*self.fields;
        Some(match key.as_str()? {
            "id" => record.id.as_str().into(),
            "topic" if self.is_topic_safe => Value::from_safe_string(record.topic.clone()),
            "topic" => record.topic.as_str().into(),
            "levels" => record.topic.split('/').collect(),
            "clientid" => record.clientid.as_str().into(),
            "username" => record.username.as_deref().into(),
            "qos" => record.qos.into(),
            "retain" => record.retain.into(),
            "timestamp" => record.timestamp.into(),
            "timestamp_us" => record.timestamp_us.into(),
            "payload" => record.payload.as_deref()?.into(),
            "payload_base64" => record.payload_base64.as_deref()?.into(),
            "json" => json.get_or_init(|| parse(payload)).as_ref().ok()?.clone(),
            "properties" => Serde(record.properties.as_ref()?).into(),
            ITEM => self.item.clone()?,
            _ => return None,
        })
    }
}

fn parse(payload: &[u8]) -> Result<Value, String> {
    let json = flotte_text::json::without_padding(payload);
    let json = serde_json::from_slice::<serde_json::Value>(json);
    json.map(|json| Serde(&json).into())
        .map_err(|error| error.to_string())
}
