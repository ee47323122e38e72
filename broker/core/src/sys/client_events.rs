//! Publishes `$SYS/brokers/NODE/clients/ID/connected` and `.../disconnected` with the fields of EMQX 5. Unlike the other `$SYS`
//! topics, they go to subscribers at all nodes, and to shared subscriptions. One task publishes them, so they keep their order.

use std::fmt::Write as _;
use std::sync::Arc;

use flotte_auth::shown_name;
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::TopicName;
use serde_json::json;
use sha2::{Digest as _, Sha256};

use crate::activity::{Change, Report};
use crate::session::{flush_dirty, wall_ms};
use crate::state::Shared;

/// A longer client identifier is replaced by its hash in the topic.
const ID_BYTES_MAX: usize = 1_024;

/// Publishes the reports of connections. Returns at once if `sys.client_events` is off.
pub async fn publish_client_events(shared: Arc<Shared>) {
    let Some(reports) = &shared.client_events else {
        return;
    };
    let node = shared.cluster().nodes().node_name();
    while let Some(report) = reports.next().await {
        if let Some(message) = message(&node, &report) {
            shared.router.publish_own(&message.into());
            flush_dirty(shared.cluster().lease());
        }
    }
}

fn message(node: &str, report: &Report) -> Option<Message> {
    let mut payload = json!({
        "clientid": report.client.as_str(),
        "username": report.username.as_deref().map(shown_name),
        "ipaddress": report.ip.map(|ip| ip.to_canonical()),
        "sockport": report.listener_port,
        "protocol": "mqtt",
        "proto_name": report.version.protocol_name(),
        "proto_ver": report.version.level(),
        "connected_at": report.connected_at_ms,
        "ts": wall_ms(),
    });
    let event = match report.change {
        Change::Connected {
            keep_alive_s,
            clean_start,
            expiry_s,
        } => {
            payload["keepalive"] = keep_alive_s.into();
            payload["clean_start"] = clean_start.into();
            payload["expiry_interval"] = expiry_s.into();
            "connected"
        }
        Change::Disconnected { reason, at_ms } => {
            payload["reason"] = reason.into();
            payload["disconnected_at"] = at_ms.into();
            "disconnected"
        }
    };
    let client = level_of(report.client.as_str());
    let topic = format!("$SYS/brokers/{node}/clients/{client}/{event}");
    let topic = TopicName::try_from(topic.as_str()).ok()?;
    Some(Message {
        retain: false,
        ..super::message(topic, payload.to_string().into())
    })
}

/// Makes one topic level of a client identifier. Different identifiers give different levels, because `%` is encoded, too.
pub(super) fn level_of(client: &str) -> String {
    let mut level = String::new();
    if client.len() > ID_BYTES_MAX {
        level.push_str("%sha256-");
        for byte in Sha256::digest(client) {
            let _ = write!(level, "{byte:02x}");
        }
        return level;
    }
    for char in client.chars() {
        // A subscriber may close its connection at a control character or noncharacter (MQTT 5.0, section 1.5.4). A durable
        // session would get that event again and again.
        let is_noncharacter =
            matches!(char, '\u{FDD0}'..='\u{FDEF}') || u32::from(char) & 0xFFFE == 0xFFFE;
        if matches!(char, '/' | '+' | '#' | '%') || char.is_control() || is_noncharacter {
            for byte in char.encode_utf8(&mut [0; 4]).bytes() {
                let _ = write!(level, "%{byte:02X}");
            }
        } else {
            level.push(char);
        }
    }
    level
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_has_no_character_that_a_subscriber_may_refuse() {
        assert_eq!(
            level_of("é /\n\u{85}\u{FDD0}\u{1FFFF}"),
            "é %2F%0A%C2%85%EF%B7%90%F0%9F%BF%BF"
        );
    }
}
