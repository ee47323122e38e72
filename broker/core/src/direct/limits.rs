//! Holds a message without a connection to the limits of a client's PUBLISH.

use flotte_config::Config;
use flotte_mqtt::packet::PublishParts;
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{Version, codec};

/// The first limit that a message exceeds.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Excess {
    #[error("`{0}`: {1}")]
    Field(&'static str, &'static str),
    #[error("the {what} has {bytes} bytes, and `{key}` allows {max}")]
    Size {
        what: &'static str,
        bytes: usize,
        key: &'static str,
        max: usize,
    },
}

/// The caller decides about topics that begin with `$`.
pub fn check(message: &Message, config: &Config) -> Result<(), Excess> {
    if message.qos > config.mqtt.max_qos {
        return Err(Excess::Field("qos", "it is above `mqtt.max_qos`"));
    }
    if message.retain && !config.mqtt.retain_available {
        return Err(Excess::Field("retain", "`mqtt.retain_available` is off"));
    }
    check_topic("topic", &message.topic, config)?;
    let check = |what, bytes: usize, key, max: usize| {
        (bytes <= max).then_some(()).ok_or(Excess::Size {
            what,
            bytes,
            key,
            max,
        })
    };
    let max = config.mqtt.max_packet_size.as_usize();
    check("packet", packet_bytes(message), "mqtt.max_packet_size", max)?;
    let max = config.retained.max_payload.filter(|_| message.retain);
    let max = max.map_or(usize::MAX, |max| max.as_usize());
    check(
        "payload",
        message.payload.len(),
        "retained.max_payload",
        max,
    )
}

/// `field` is the name of the topic in an error.
pub fn check_topic(field: &'static str, topic: &TopicName, config: &Config) -> Result<(), Excess> {
    let why = if topic.level_count() > usize::from(config.mqtt.max_topic_levels) {
        "it has more levels than `mqtt.max_topic_levels`"
    } else if config.sparkplug.reserves(topic) {
        "only the broker writes to `$sparkplug/`: see `sparkplug.aware`"
    } else {
        return Ok(());
    };
    Err(Excess::Field(field, why))
}

/// The size of the smallest PUBLISH with which a client could send this message.
fn packet_bytes(message: &Message) -> usize {
    let parts = PublishParts {
        dup: false,
        qos: message.qos,
        retain: message.retain,
        topic: message.topic.as_str(),
        packet_id: None,
        properties: &message.properties,
        subscription_ids: &[],
        topic_alias: None,
        message_expiry_s: message.expires_at_ms.map(|_| 0),
        payload: &message.payload,
    };
    let is_plain = message.properties.is_empty() && message.expires_at_ms.is_none();
    codec::publish_len(&parts, if is_plain { Version::V4 } else { Version::V5 })
}
