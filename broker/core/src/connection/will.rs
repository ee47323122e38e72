//! Checks a client's will against the configuration, and gives it the form in which the cluster stores it.

use std::net::IpAddr;

use bytes::{Bytes, BytesMut};
use flotte_auth::acl::Subject;
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::{MessageAuthor, OutboxMessage};
use flotte_config::listener::Config as Listener;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{QoS, packet};

use super::handshake::admit::Denied;
use super::publish;
use crate::admission::Refusal;
use crate::direct::sender::sign_will;
use crate::router::qos_from;
use crate::state::Shared;

/// Validates a will and returns it with its full topic.
pub(super) fn checked(
    shared: &Shared,
    listener: &Listener,
    will: &packet::Will,
) -> Result<(TopicName, OutboxMessage), Denied> {
    // [MQTT-4.7.0-1], [MQTT-4.7.3-1]: every error in the topic gives the same reason code.
    let topic = TopicName::parse(will.topic.clone()).map_err(|_| ReasonCode::TopicNameInvalid)?;
    if will.qos > shared.config.max_qos(listener) {
        // [MQTT-3.2.2-12]
        return Err(ReasonCode::QoSNotSupported.into());
    }
    if will.retain && !shared.config.mqtt.retain_available {
        // [MQTT-3.2.2-13]
        return Err(ReasonCode::RetainNotSupported.into());
    }
    if topic.level_count() > usize::from(shared.config.mqtt.max_topic_levels) {
        return Err(ReasonCode::TopicNameInvalid.into());
    }
    if shared.config.mqtt.strict
        && publish::is_no_text(will.properties.payload_format(), &will.payload)
    {
        return Err(ReasonCode::PayloadFormatInvalid.into());
    }
    // The ACL, the retained store and routing all use the topic with the mountpoint.
    let topic = match &listener.mountpoint {
        None => topic.compact(),
        Some(mountpoint) => {
            let whole = mountpoint.name(&topic);
            whole.map_err(|_| ReasonCode::TopicNameInvalid)?
        }
    };
    let mut properties = BytesMut::new();
    will.properties
        .forwardable()
        .encode(&mut properties)
        .map_err(|_| ReasonCode::MalformedPacket)?;
    let will = OutboxMessage {
        topic: topic.text().as_bytes().clone(),
        qos: u32::from(will.qos as u8),
        retain: will.retain,
        properties: properties.freeze(),
        payload: Bytes::copy_from_slice(&will.payload),
        delay_s: will.properties.will_delay().unwrap_or(0),
        author: None,
        ended_index: 0,
        ended_ms: 0,
        epoch: 0,
        publish_epoch: 0,
        user: None,
    };
    let bytes = will.topic.len() + will.properties.len() + will.payload.len();
    if bytes > shared.config.session.will_max_bytes.as_usize() {
        return Err(Refusal::Will.into());
    }
    Ok((topic, will))
}

/// Completes a checked will, once its client has logged in.
pub(super) fn of_sender(
    shared: &Shared,
    will: OutboxMessage,
    topic: &TopicName,
    subject: &Subject,
) -> OutboxMessage {
    with_author(shared, sign_will(shared, will, subject), topic, subject)
}

/// Adds the author to a will, because the ACL checks the will again when it is published.
pub(super) fn with_author(
    shared: &Shared,
    will: OutboxMessage,
    topic: &TopicName,
    subject: &Subject,
) -> OutboxMessage {
    let qos = qos_from(will.qos).unwrap_or(QoS::AtMostOnce);
    let own_rules = subject.own_rules.as_ref();
    // The client's own rules come first, and a renewal judges the will again. So only a revoked user could stop such a will.
    let is_allowed =
        own_rules.is_some_and(|own| own.allow_publish(subject, topic, qos, will.retain));
    OutboxMessage {
        author: if is_allowed {
            author_of_allowed(shared, subject)
        } else {
            Some(author_of(subject))
        },
        ..will
    }
}

/// The author of a will that no rule can stop. It is needed where users can be revoked, and gives sinks the user name.
pub(super) fn author_of_allowed(shared: &Shared, subject: &Subject) -> Option<MessageAuthor> {
    let is_needed = shared.auth.has_cluster_users() || subject.username.is_some();
    (is_needed && shared.cluster().feature_level() >= FeatureLevel::USERS).then(|| MessageAuthor {
        is_allowed: true,
        ..author_of(subject)
    })
}

pub(super) fn author_of(subject: &Subject) -> MessageAuthor {
    MessageAuthor {
        user: subject.username.as_deref().map(Into::into),
        address: subject.ip.map(address_bytes).unwrap_or_default(),
        has_own_rules: subject.denies_by_default(),
        user_epoch: subject.user_epoch(),
        is_allowed: false,
    }
}

fn address_bytes(ip: IpAddr) -> Bytes {
    match ip {
        IpAddr::V4(ip) => Bytes::copy_from_slice(&ip.octets()),
        IpAddr::V6(ip) => Bytes::copy_from_slice(&ip.octets()),
    }
}
