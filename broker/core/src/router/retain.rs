//! Builds the command that retains a message, and decides what happens if the retained store is full.

use flotte_cluster::wire::{Retain, RetainedMessage};
use flotte_mqtt::Version;
use flotte_mqtt::session::Ticket;

use super::{Outgoing, encode_properties};
use crate::session::now_ms;

/// What happens to a message that exceeds the limits of the retained store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetainRefusal {
    /// The publish is rejected with a reason code and has no effect.
    Reported,
    /// The message is delivered to subscribers. The topic's previous retained message is now stale and is deleted.
    Silent,
}

/// Chooses what happens if a message cannot be retained. Only an MQTT 5 acknowledgement can report the failure. In all other
/// cases the message is delivered to subscribers without being retained.
pub(crate) fn refusal_of_retain(version: Version, ticket: Option<Ticket>) -> RetainRefusal {
    if version == Version::V5 && ticket.is_some() {
        RetainRefusal::Reported
    } else {
        RetainRefusal::Silent
    }
}

/// Builds the command that stores a message as the retained message of its topic.
pub fn retain_command(message: &Outgoing, refusal: RetainRefusal) -> Retain {
    let left = |at: u64| at.saturating_sub(now_ms());
    Retain {
        message: Some(RetainedMessage {
            topic: message.topic.text().as_bytes().clone(),
            qos: u32::from(message.qos as u8),
            properties: encode_properties(&message.properties),
            payload: message.payload.clone(),
            publisher: message.publisher.as_bytes().clone(),
            expires_at_ms: 0,
            held_will: false,
            ordered: message.route_qos() > message.qos,
        }),
        expiry_ms: message.expires_at_ms.map(left),
        outbox_key: message.dedup_key,
        origin: message.origin,
        evict: refusal == RetainRefusal::Silent,
        ..Retain::default()
    }
}
