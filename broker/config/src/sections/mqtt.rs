//! `[mqtt]`: what clients may do within the protocol.

use flotte_mqtt::QoS;
use flotte_mqtt::topic::TopicName;

use crate::load::section::section;
use crate::values::size::Size;
use crate::values::types::ShortText;
use crate::values::value::choice;

choice! {
    /// What a client may do with topics that begin with `$`.
    DollarTopics {
        /// A PUBLISH or will to such a topic is rejected (0x87).
        Refuse = "refuse",
        /// Only `$SYS` and `$share` topics are rejected.
        Allow = "allow",
    }
}

choice! {
    /// What happens to a 3.x client whose publish the ACL refuses.
    AclRefused {
        /// The publish is acknowledged as usual and dropped.
        Drop = "drop",
        /// The connection is closed.
        Disconnect = "disconnect",
    }
}

section! {
    /// What clients may do within the protocol.
    "mqtt" {
        /// The largest packet that a client may send.
        max_packet_size: Size = Size::mib(1), in 128..=268_435_460;
        /// The largest CONNECT, capped at `max_packet_size`. It has its own limit because the client is not authenticated yet.
        /// The default fits a 3.x CONNECT with all fields at maximum length.
        max_connect_size: Size = Size::kib(384), in 128..=268_435_460;
        /// The memory limit for the CONNECT packets of all unfinished handshakes together. Above the limit, a connecting client
        /// that has sent more than 4 KiB is disconnected.
        pending_connect_bytes: Size = Size::mib(64), in 65_536..=1_099_511_627_776;
        /// The maximum keep alive. A 5.0 client gets this value if it asks for more, or for no keep alive. Unset: no limit.
        max_keep_alive_s: Option<u16> = None, in 1..=65_535;
        /// The keep alive for every 5.0 client, whatever the client asks for. Unset: the client's own value.
        server_keep_alive_s: Option<u16> = None, in 1..=65_535;
        /// How many QoS 1 and 2 publishes a client may have in flight to the broker.
        receive_maximum: u16 = 1024, in 1..=65_535;
        /// How many topic aliases a client may use; 0: none. Unset: 64, but CONNACK offers them only with Clean Start and without a
        /// session expiry. Some libraries repeat a PUBLISH with the alias of their previous connection, and are then disconnected for ever.
        topic_alias_maximum: Option<u16> = None;
        /// The highest QoS.
        max_qos: QoS = QoS::ExactlyOnce;
        /// Whether messages are retained.
        retain_available: bool = true;
        /// Whether filters may hold wildcards.
        wildcard_available: bool = true;
        /// Whether there are shared subscriptions.
        shared_available: bool = true;
        /// Whether subscriptions may have identifiers.
        subscription_ids_available: bool = true;
        /// The timeout for receiving and answering the CONNECT of a new connection.
        connect_timeout_s: u32 = 10, in 1..=3_600;
        /// How many levels a topic or filter may have.
        max_topic_levels: u16 = 128, in 1..=65_535;
        /// How long a client identifier may be.
        max_client_id_bytes: u16 = 65_535, in 1..=65_535;
        /// Whether a client may connect with an empty identifier. The broker then assigns one.
        allow_empty_client_id: bool = true;
        /// The maximum session expiry of a 5.0 client. Unset: the client's own value.
        session_expiry_max_s: Option<u32> = None;
        /// How long a 3.x session with clean session 0 is kept without its client.
        session_expiry_3x_s: u32 = 604_800;
        /// If a publish has not reached all matching queues within this time, the connection is closed without acknowledging it.
        publish_timeout_ms: u32 = 10_000, in 100..=600_000;
        /// The will delay for a client that this node redirects because it stops, drains or rebalances. If the client reconnects
        /// within this time, the will is dropped.
        will_after_drain_s: u32 = 60;
        /// A client's own publish or will to `$...`: "refuse" (0x87), or "allow" for all but `$SYS` and `$share`.
        dollar_topics: DollarTopics = DollarTopics::Refuse;
        /// What happens when the ACL denies a publish of a 3.x client: "drop" (acknowledge as usual, then drop) or "disconnect".
        /// A 5.0 client gets 0x87 and stays connected; at QoS 0 the publish is only dropped.
        acl_refused: AclRefused = AclRefused::Drop;
        /// Whether payloads are validated: a payload that is marked as UTF-8 must be valid UTF-8 (0x99).
        strict: bool = true;
        /// Whether the node appends the user properties `flotte-clientid` and `flotte-username` to each publish and will. A client may
        /// send these names itself, so subscribers must read the last pair. Set it on all nodes.
        sender_properties: bool = false;
        /// The Response Information for 5.0 clients that request it, as the basis of their response topics. `%c` stands for the
        /// client identifier. Unset: none is sent.
        response_information: Option<ShortText> = None;
        /// The servers to which the broker redirects a 5.0 client (0x9C, 0x9D). The format follows the standard: "host" or
        /// "host:port", separated by spaces. Unset: a listener of another available node.
        server_reference: Option<ShortText> = None;
    }
}

impl Config {
    /// `topic_alias_maximum`, or its default.
    pub fn topic_alias_limit(&self) -> u16 {
        self.topic_alias_maximum.unwrap_or(64)
    }

    /// Whether a client's own publish or will to this topic is refused (0x87).
    pub fn refuses_topic(&self, topic: &TopicName) -> bool {
        if !topic.starts_with_dollar() || is_state_of_a_bridge(topic) {
            return false;
        }
        let first = topic.as_str().split('/').next();
        match self.dollar_topics {
            DollarTopics::Refuse => true,
            DollarTopics::Allow => matches!(first, Some("$SYS" | "$share")),
        }
    }
}

/// Mosquitto bridges report their state on this topic, retained and as a will. They cannot connect if it is rejected.
fn is_state_of_a_bridge(topic: &TopicName) -> bool {
    let below = topic.as_str().strip_prefix("$SYS/broker/connection/");
    let bridge = below.and_then(|below| below.strip_suffix("/state"));
    bridge.is_some_and(|name| !name.is_empty() && !name.contains('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dollar_topics_are_refused_unless_allowed() {
        let refused = |dollar_topics, topic: &str| {
            let config = Config {
                dollar_topics,
                ..Config::default()
            };
            config.refuses_topic(&TopicName::try_from(topic).unwrap())
        };
        use DollarTopics::{Allow, Refuse};
        for topic in [
            "$",
            "$x",
            "$x/y",
            "$SYS",
            "$SYS/broker/uptime",
            "$share/g/t",
            "$SYSTEM",
        ] {
            assert!(refused(Refuse, topic), "{topic}");
        }
        for topic in ["$SYS", "$SYS/broker/uptime", "$share", "$share/g/t"] {
            assert!(refused(Allow, topic), "{topic}");
        }
        for topic in ["$", "$x/y", "$SYSTEM", "$sys/x"] {
            assert!(!refused(Allow, topic), "{topic}");
        }
        for mode in [Refuse, Allow] {
            assert!(!refused(mode, "a/$SYS") && !refused(mode, "/$SYS"));
            assert!(!refused(mode, "$SYS/broker/connection/host.up/state"));
            for topic in ["state", "/state", "a", "a/b/state", "a/state/"] {
                let topic = format!("$SYS/broker/connection/{topic}");
                assert!(refused(mode, &topic), "{topic}");
            }
        }
    }
}
