//! Turns the body of `POST /publish` into a message, by the rules for the PUBLISH of a client. It publishes nothing.

use std::fmt::Display;

use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flotte_api::publish::Publish;
use flotte_cluster::wire::Origin;
use flotte_config::Config;
use flotte_core::direct::limits::{self, Excess};
use flotte_core::direct::sender;
use flotte_core::router::Outgoing;
use flotte_core::session::now_ms;
use flotte_mqtt::property::{Properties, Property};
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::{Mountpoint, TopicName};
use flotte_mqtt::{ByteStr, ClientId, QoS};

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

    pub(crate) fn field(name: &str, why: impl Display) -> Invalid {
        Invalid::new(StatusCode::BAD_REQUEST, format!("`{name}`: {why}"))
    }
}

impl From<Excess> for Invalid {
    fn from(excess: Excess) -> Self {
        let status = match excess {
            Excess::Field(..) => StatusCode::BAD_REQUEST,
            Excess::Size { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        };
        Invalid::new(status, excess.to_string())
    }
}

/// Takes the fields `payload` and `payload_base64` of a request.
pub(crate) fn payload(text: Option<String>, encoded: Option<String>) -> Result<Bytes, Invalid> {
    match (text, encoded) {
        (Some(_), Some(_)) => Err(Invalid::field(
            "payload",
            "leave out it or `payload_base64`",
        )),
        (None, Some(encoded)) => decoded("payload_base64", &encoded),
        (text, None) => Ok(text.unwrap_or_default().into()),
    }
}

/// Checks a request against the standard and the configuration.
pub(super) fn message(
    asked: &Publish,
    payload: Bytes,
    config: &Config,
) -> Result<Outgoing, Invalid> {
    message_to(
        topic("topic", &asked.topic, None, config)?,
        asked,
        payload,
        config,
    )
}

/// Like [`message`], with a topic that is checked already.
pub(super) fn message_to(
    topic: TopicName,
    asked: &Publish,
    payload: Bytes,
    config: &Config,
) -> Result<Outgoing, Invalid> {
    let end = |seconds| now_ms() + u64::from(seconds) * 1_000;
    let mut content = Message {
        topic,
        payload,
        properties: properties(asked)?,
        qos: QoS::try_from(asked.qos).map_err(|_| Invalid::field("qos", "expected 0, 1 or 2"))?,
        retain: asked.retain,
        // No client has the empty id. So No Local excludes nobody, and no fence applies.
        publisher: ClientId::default(),
        expires_at_ms: asked.expiry_s.map(end),
        is_ordered: false,
    };
    limits::check(&content, config)?;
    if config.mqtt.sender_properties {
        sender::append(&mut content.properties, "", None);
    }
    Ok(Outgoing {
        // Without an origin it would count as a `$SYS` message, which durable sessions never queue.
        origin: Some(Origin::default()),
        ..content.into()
    })
}

/// Checks a topic as that of a client's PUBLISH, and puts the mountpoint before it.
pub(super) fn topic(
    field: &'static str,
    text: &str,
    mountpoint: Option<&Mountpoint>,
    config: &Config,
) -> Result<TopicName, Invalid> {
    let topic = TopicName::try_from(text).map_err(|why| Invalid::field(field, why))?;
    limits::check_topic(field, &topic, config)?;
    if config.mqtt.refuses_topic(&topic) {
        return Err(Invalid::field(
            field,
            "topics that begin with `$` are reserved: see `mqtt.dollar_topics`",
        ));
    }
    let whole = mountpoint.map_or(Ok(topic.clone()), |mountpoint| mountpoint.name(&topic));
    whole.map_err(|why| Invalid::field(field, why))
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

fn decoded(name: &str, encoded: &str) -> Result<Bytes, Invalid> {
    let bytes = STANDARD.decode(encoded).map(Bytes::from);
    bytes.map_err(|_| Invalid::field(name, "expected standard base64, with padding"))
}
