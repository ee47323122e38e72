//! Tells whether a message is the answer to a request.

use std::cell::OnceCell;

use bytes::Bytes;
use flotte_mqtt::packet::Publish;
use flotte_text::json::repaired;
use serde_json::Value;

/// What distinguishes an answer from the other messages of its topic.
#[derive(Debug, Clone)]
pub enum Matcher {
    Correlation(Bytes),
    /// Its payload has this value at this JSON pointer.
    Pointer(String, Value),
    Any,
}

/// A message on a response topic. Its payload is parsed once, and only if a pointer asks.
pub(crate) struct Candidate<'a> {
    message: &'a Publish,
    json: OnceCell<Option<Value>>,
}

impl Matcher {
    /// Fails if the command has no value at the pointer.
    pub fn of_pointer(pointer: &str, command: &[u8]) -> Result<Self, String> {
        let json = serde_json::from_slice::<Value>(&repaired(command));
        let json = json.map_err(|why| format!("a pointer needs a payload in JSON: {why}"))?;
        let value = json.pointer(pointer).filter(|value| !value.is_null());
        let value = value.ok_or("the payload has no value at this pointer")?;
        Ok(Self::Pointer(pointer.into(), value.clone()))
    }

    /// Tells whether the answer to one request would also count for the other.
    pub(crate) fn conflicts_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Any, _) | (_, Self::Any) => true,
            (Self::Pointer(here, own), Self::Pointer(there, theirs)) => {
                here == there && are_equal(own, theirs)
            }
            _ => false,
        }
    }

    pub(crate) fn accepts(&self, candidate: &Candidate<'_>) -> bool {
        match self {
            Self::Any => true,
            Self::Correlation(data) => {
                candidate.message.properties.correlation_data() == Some(data)
            }
            Self::Pointer(pointer, wanted) => {
                let found = candidate.json().and_then(|json| json.pointer(pointer));
                found.is_some_and(|found| are_equal(found, wanted))
            }
        }
    }
}

impl<'a> Candidate<'a> {
    pub fn new(message: &'a Publish) -> Self {
        let json = OnceCell::new();
        Self { message, json }
    }

    fn json(&self) -> Option<&Value> {
        let parse = || serde_json::from_slice(&repaired(&self.message.payload)).ok();
        self.json.get_or_init(parse).as_ref()
    }
}

/// Many JSON libraries of devices know only floating-point numbers, so 41 may come back as 41.0.
fn are_equal(left: &Value, right: &Value) -> bool {
    left == right || (left.is_f64() || right.is_f64()) && left.as_f64() == right.as_f64()
}

#[cfg(test)]
pub(crate) fn message(topic: &str, payload: &str) -> Publish {
    Publish {
        dup: false,
        qos: flotte_mqtt::QoS::AtMostOnce,
        retain: false,
        topic: topic.try_into().expect("a valid text"),
        packet_id: None,
        properties: Default::default(),
        payload: payload.to_owned().into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pointer_finds_the_same_value_as_firmware_writes_it() {
        let matcher = Matcher::of_pointer("/a/id", br#"{"a": {"id": 41}}"#).expect("a value");
        for (payload, is_answer) in [
            (r#"{"ok": true, "a": {"id": 41}}"#, true),
            ("{\"a\": {\"id\": 41.0}}\0", true),
            (r#"{"a": {"id": "41"}}"#, false),
            (r#"{"a": {"id": 42}}"#, false),
            ("41", false),
            ("no JSON", false),
        ] {
            let message = message("r", payload);
            assert_eq!(
                matcher.accepts(&Candidate::new(&message)),
                is_answer,
                "{payload}"
            );
        }
        assert!(matcher.conflicts_with(&Matcher::Pointer("/a/id".into(), 41.0.into())));
        assert!(Matcher::of_pointer("/id", b"{}").is_err());
    }
}
