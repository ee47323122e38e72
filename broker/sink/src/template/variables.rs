//! What the templates of a sink can read of one record.

use std::cell::Cell;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flotte_api::sinks::SinkRecord;
use flotte_text::json::{repaired, without_padding};
use minijinja::Value;
use minijinja::value::{Object, Serde};

use super::{Dialect, Escape};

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
    /// As lenient templates read it, and as strict ones do.
    json: [OnceLock<Result<Value, String>>; 2],
}

/// The variables during one rendering.
#[derive(Debug)]
struct Scope {
    fields: Arc<Fields>,
    item: Option<Value>,
    escape: Escape,
    dialect: Dialect,
}

impl Variables {
    pub fn new(record: SinkRecord, payload: Bytes) -> Self {
        let json = Default::default();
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

    /// Why the payload may have been missing for a template that reads it.
    pub(super) fn flaw_of_payload(&self) -> Option<String> {
        match self.fields.json.iter().find_map(OnceLock::get) {
            Some(Err(why)) => Some(format!("the payload is not JSON: {why}")),
            Some(Ok(_)) => None,
            None => (self.record().payload.is_none()).then(|| "the payload is not text".into()),
        }
    }

    pub(super) fn scope(&self, escape: Escape, dialect: Dialect) -> Value {
        Value::from_object(Scope {
            fields: Arc::clone(&self.fields),
            item: self.item.clone(),
            escape,
            dialect,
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
            // It may have several levels.
            "topic" if self.escape == Escape::Level => {
                Value::from_safe_string(record.topic.clone())
            }
            "topic" => record.topic.as_str().into(),
            "levels" => record.topic.split('/').collect(),
            "clientid" => record.clientid.as_str().into(),
            "username" => record.username.as_deref().into(),
            "qos" => record.qos.into(),
            "retain" => record.retain.into(),
            "timestamp" => record.timestamp.into(),
            "timestamp_us" => record.timestamp_us.into(),
            "payload" if self.dialect == Dialect::Lenient => record.payload.as_deref()?.into(),
            "payload" => text_of(payload)?.into(),
            "payload_base64" => record.payload_base64.as_deref()?.into(),
            "json" => {
                let parsed = match self.dialect {
                    Dialect::Lenient => json[0].get_or_init(|| parse(without_padding(payload))),
                    _ => json[1].get_or_init(|| parse(&repaired(payload))),
                };
                parsed.as_ref().ok()?.clone()
            }
            "properties" => Serde(serde_json::to_value(record.properties.as_ref()?).ok()?).into(),
            ITEM => self.item.clone()?,
            _ => return None,
        })
    }
}

/// Null bytes count as padding only behind a printable text. Binary data must stay as it is.
fn text_of(payload: &[u8]) -> Option<&str> {
    let text = str::from_utf8(without_padding(payload)).ok()?;
    let is_printable = !text.is_empty()
        && text
            .chars()
            .all(|one| !one.is_control() || one.is_whitespace());
    (is_printable || !payload.contains(&0)).then_some(text)
}

fn parse(payload: &[u8]) -> Result<Value, String> {
    let json = serde_json::from_slice::<serde_json::Value>(payload);
    json.map(|json| Serde(&json).into())
        .map_err(|error| error.to_string())
}
