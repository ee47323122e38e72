//! Turns the body of `POST /publish` into a message, by the rules for the PUBLISH of a client. It publishes nothing.

use std::fmt::Display;

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flotte_api::publish::Publish;
use flotte_cluster::wire::Origin;
use flotte_config::Config;
use flotte_core::router::Outgoing;
use flotte_core::session::now_ms;
use flotte_mqtt::packet::PublishParts;
use flotte_mqtt::property::{Properties, Property};
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ByteStr, ClientId, QoS, Version, codec};

/// Why a request cannot be published, now or later.
#[derive(Debug)]
pub(crate) struct Invalid {
    pub(crate) status: StatusCode,
    pub(crate) detail: String,
}

impl Invalid {
    pub(crate) fn new(status: StatusCode, detail: impl Into<String>) -> Invalid {
        let detail = detail.into();
        Invalid { status, detail }
    }

    fn field(name: &str, why: impl Display) -> Invalid {
        Invalid::new(StatusCode::BAD_REQUEST, format!("`{name}`: {why}"))
    }
}

/// Takes the payload out of a request.
pub(crate) fn take_payload(asked: &mut Publish) -> Result<Bytes, Invalid> {
    match (asked.payload.take(), asked.payload_base64.take()) {
        (Some(_), Some(_)) => Err(Invalid::field(
            "payload",
            "leave out it or `payload_base64`",
        )),
        (None, Some(encoded)) => decoded("payload_base64", &encoded),
        (text, None) => Ok(text.unwrap_or_default().into()),
    }
}

/// Checks a request against the standard and the configuration.
pub(crate) fn message(
    asked: &Publish,
    payload: Bytes,
    config: &Config,
) -> Result<Outgoing, Invalid> {
    let qos = QoS::try_from(asked.qos).map_err(|_| Invalid::field("qos", "expected 0, 1 or 2"))?;
    if qos > config.mqtt.max_qos {
        return Err(Invalid::field("qos", "it is above `mqtt.max_qos`"));
    }
    if asked.retain && !config.mqtt.retain_available {
        return Err(Invalid::field("retain", "`mqtt.retain_available` is off"));
    }
    let end = |seconds| now_ms() + u64::from(seconds) * 1_000;
    let content = Message {
        topic: topic(&asked.topic, config)?,
        payload,
        properties: properties(asked)?,
        qos,
        retain: asked.retain,
        // No client has the empty id. So No Local excludes nobody, and no fence applies.
        publisher: ClientId::default(),
        expires_at_ms: asked.expiry_s.map(end),
        is_ordered: false,
    };
    check_size(&content, asked.expiry_s, config)?;
    Ok(Outgoing {
        // Without an origin it would count as a `$SYS` message, which durable sessions never queue.
        origin: Some(Origin::default()),
        ..content.into()
    })
}

fn topic(text: &str, config: &Config) -> Result<TopicName, Invalid> {
    let topic = TopicName::try_from(text).map_err(|why| Invalid::field("topic", why))?;
    let why = if topic.level_count() > usize::from(config.mqtt.max_topic_levels) {
        "it has more levels than `mqtt.max_topic_levels`"
    } else if config.sparkplug.reserves(&topic) {
        "only the broker writes to `$sparkplug/`: see `sparkplug.aware`"
    } else if config.mqtt.refuses_topic(&topic) {
        "topics that begin with `$` are reserved: see `mqtt.dollar_topics`"
    } else {
        return Ok(topic);
    };
    Err(Invalid::field("topic", why))
}

fn properties(asked: &Publish) -> Result<Properties, Invalid> {
    let text = |name, text: &str| ByteStr::try_from(text).map_err(|why| Invalid::field(name, why));
    let mut all = Properties::new();
    if let Some(content_type) = &asked.content_type {
        all.push(Property::ContentType(text("content_type", content_type)?));
    }
    if let Some(topic) = asked.response_topic.as_deref() {
        // [MQTT-3.3.2-14]
        let topic = TopicName::try_from(topic).map_err(|e| Invalid::field("response_topic", e))?;
        all.push(Property::ResponseTopic(topic.text().clone()));
    }
    if let Some(encoded) = &asked.correlation_data_base64 {
        let name = "correlation_data_base64";
        let data = decoded(name, encoded)?;
        if data.len() > usize::from(u16::MAX) {
            return Err(Invalid::field(name, "the data is longer than 65535 bytes"));
        }
        all.push(Property::CorrelationData(data));
    }
    for pair in &asked.user_properties {
        let [name, value] = [&pair.name, &pair.value].map(|one| text("user_properties", one));
        all.push(Property::user(name?, value?));
    }
    Ok(all)
}

/// Applies the limits to the smallest PUBLISH with which a client could send this message.
fn check_size(message: &Message, expiry_s: Option<u32>, config: &Config) -> Result<(), Invalid> {
    let parts = PublishParts {
        dup: false,
        qos: message.qos,
        retain: message.retain,
        topic: message.topic.as_str(),
        packet_id: None,
        properties: &message.properties,
        subscription_ids: &[],
        topic_alias: None,
        message_expiry_s: expiry_s,
        payload: &message.payload,
    };
    let version = match message.properties.is_empty() && expiry_s.is_none() {
        true => Version::V4,
        false => Version::V5,
    };
    let check = |what, bytes: usize, key, max: usize| match bytes > max {
        true => Err(Invalid::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the {what} has {bytes} bytes, and `{key}` allows {max}"),
        )),
        false => Ok(()),
    };
    let (bytes, max) = (
        codec::publish_len(&parts, version),
        config.mqtt.max_packet_size,
    );
    check("packet", bytes, "mqtt.max_packet_size", max.as_usize())?;
    match config.retained.max_payload.filter(|_| message.retain) {
        Some(max) => check(
            "payload",
            message.payload.len(),
            "retained.max_payload",
            max.as_usize(),
        ),
        None => Ok(()),
    }
}

fn decoded(name: &str, encoded: &str) -> Result<Bytes, Invalid> {
    let bytes = STANDARD.decode(encoded).map(Bytes::from);
    bytes.map_err(|_| Invalid::field(name, "expected standard base64, with padding"))
}
