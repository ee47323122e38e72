//! `[[bridge]]`: connections to other brokers.

mod remote;
mod topic;

use std::borrow::Cow;
use std::fmt;
use std::path::PathBuf;

use flotte_mqtt::{QoS, Version};

pub use remote::{Remote, Remotes};
pub use topic::{Mapping, Topic};

use crate::load::section::section;
use crate::values::size::Size;
use crate::values::types::{ListenerName, ShortText};
use crate::values::value::{Invalid, Raw, Setting, choice};

choice! {
    /// Which way messages cross a bridge.
    Direction {
        /// From this cluster to the remote broker.
        Out = "out",
        /// From the remote broker to this cluster.
        In = "in",
        /// Both ways.
        Both = "both",
    }
}

choice! {
    /// What the full queue of a bridge does. It never refuses, because that would affect local publishers.
    Overflow {
        /// Drop the oldest message.
        DropOld = "drop-old",
        /// Drop the new message.
        DropNew = "drop-new",
    }
}

section! {
    /// A connection to another MQTT broker. There can be any number of bridges; the default is none. Give every node the same
    /// tables: one node holds each bridge, and another takes over when it fails.
    "bridge" {
        /// The name in metrics, in `$SYS/broker/connection/NAME/state` and in variables (FLOTTE_BRIDGE__NAME__KEY). Required.
        name: Option<ListenerName> = None;
        /// The remote broker, such as "mqtts://broker.example:8883". With a list, the bridge tries the addresses in turn; they
        /// must belong to one broker or cluster. Required.
        address: Option<Remotes> = None;
        /// Which way messages cross: "out" (to the remote broker), "in" or "both".
        direction: Direction = Direction::Out;
        /// The topics that cross: filters, or tables that also override `direction`, `qos` and the prefixes. The first entry that
        /// matches a message decides. Required.
        topics: Vec<Topic> = Vec::new();
        /// The highest QoS at which messages cross. QoS 0 does not wait while the remote broker is away.
        qos: QoS = QoS::AtLeastOnce;
        /// The text before the filters of `topics` in this cluster. It is removed from messages that go out, and added to those
        /// that come in.
        local_prefix: String = String::new();
        /// The same for the remote broker, such as "site/a/".
        remote_prefix: String = String::new();
        /// The MQTT version: 3 is 3.1, 4 is 3.1.1, 5 is 5.0. Unset: 5, and 4 if the remote broker refuses 5 or hangs up at it.
        version: Option<Version> = None;
        /// Whether a 3.x CONNECT has the bridge flag. Brokers that know it send no echoes and keep the retain flag. The bridge
        /// omits it if the remote broker refuses it or hangs up at it.
        bridge_flag: bool = true;
        /// Whether messages that go out keep the retain flag. Set false for a broker that has no retained messages, or forbids them.
        retain: bool = true;
        /// The client identifier at the remote broker. Unset: "flotte-", the id of this cluster, "-" and `name`.
        client_id: Option<ShortText> = None;
        /// The user name at the remote broker.
        username: Option<ShortText> = None;
        /// The password at the remote broker. It is never shown.
        password: Option<Password> = None;
        /// A file whose first line is the password. It is read for each connection.
        password_file: Option<PathBuf> = None;
        /// The CAs that sign the certificate of the remote broker, PEM. Unset: the CAs of the operating system. The TLS files are
        /// read for each connection.
        tls_ca ["tls.ca"]: Option<PathBuf> = None;
        /// Revocation lists, PEM. The CA that has issued the certificate of the remote broker needs one.
        tls_crl ["tls.crl"]: Option<PathBuf> = None;
        /// Whether the certificate of the remote broker may be X.509 version 1, and may name its host only in the common name.
        tls_old_certificates ["tls.old_certificates"]: bool = false;
        /// The client certificate of the bridge, followed by the certificates of its issuers, PEM.
        tls_cert ["tls.cert"]: Option<PathBuf> = None;
        /// The private key of that certificate, PEM.
        tls_key ["tls.key"]: Option<PathBuf> = None;
        /// The name that the certificate of the remote broker must have. Unset: the host of `address`.
        tls_server_name ["tls.server_name"]: Option<ShortText> = None;
        /// The protocol that the bridge asks for in the TLS handshake (ALPN). Unset: none.
        tls_alpn ["tls.alpn"]: Option<ShortText> = None;
        /// The bridge pings after this time without a packet, and reconnects after 1.5 times this time.
        keep_alive_s: u16 = 30, in 1..=65_535;
        /// The pause after the first failed connection. It doubles with each failure, and a random part of up to half is taken off.
        backoff_min_ms: u32 = 250, in 10..=3_600_000;
        /// The longest pause between two connections.
        backoff_max_ms: u32 = 10_000, in 10..=3_600_000;
        /// Whether the bridge asks for a new session with each connection. The remote broker then keeps nothing for the bridge,
        /// and QoS 2 messages may cross twice.
        clean_start: bool = false;
        /// How long a 5.0 broker keeps the session of the bridge.
        session_expiry_s: u32 = 604_800, in 1..=4_294_967_295;
        /// Whether the bridge also publishes `$SYS/broker/connection/NAME/state` at the remote broker. Some brokers close the
        /// connection for that.
        remote_state: bool = false;
        /// The name of the remote broker in the user property `flotte-via`. A ring needs it for each broker other than Flotte
        /// that several clusters bridge to. Unset: a name that only this cluster uses.
        remote_name: Option<ShortText> = None;
        /// The largest packet that the remote broker accepts, if it cannot say so itself (3.x). Larger messages are dropped and
        /// counted.
        max_packet_size: Option<Size> = None, in 64..=268_435_460;
        /// The maximum number of QoS 1 and 2 messages in flight to the remote broker. Unset: what a 5.0 broker allows, up to
        /// `session.inflight_max`; 20 with 3.x.
        inflight_max: Option<u16> = None, in 1..=65_535;
        /// The most messages a second that go to the remote broker, of any QoS. Unset: no limit, but the bridge slows down when that
        /// broker refuses or ignores messages.
        publish_rate: Option<u32> = None, in 1..=10_000_000;
        /// Whether messages wait while the remote broker is away. With false they are dropped, and so are those in flight when the
        /// connection breaks. The queue then has the limits of a clean session, and `clean_start` counts as true.
        queue_offline: bool = true;
        /// The maximum number of messages that wait for the remote broker. The default means no limit.
        queue_max_messages: u32 = u32::MAX, in 1..=4_294_967_295;
        /// The maximum size of those messages.
        queue_max_bytes: Size = Size::mib(1 << 20), in 1_024..=1_099_511_627_776;
        /// What the full queue does: "drop-old" or "drop-new". Dropped messages are counted.
        overflow: Overflow = Overflow::DropOld;
    }
}

impl Config {
    /// The name; empty only in a configuration that is refused.
    pub fn name(&self) -> &str {
        self.name.as_ref().map_or("", ListenerName::as_str)
    }

    /// The addresses of the remote broker; empty only in a configuration that is refused.
    pub fn remotes(&self) -> &[Remote] {
        self.address.as_ref().map_or(&[], Remotes::as_slice)
    }

    /// Whether each connection has a new session at the remote broker. Packet ids pass through, so both sessions must end together.
    pub fn starts_clean(&self) -> bool {
        self.clean_start || !self.queue_offline
    }

    /// The entries of `topics` with the defaults of the bridge. The error says which entry is invalid, and why.
    pub fn mappings(&self) -> Result<Vec<Mapping>, String> {
        self.topics
            .iter()
            .map(|topic| topic.mapping(self))
            .collect()
    }
}

/// A password that is never printed.
#[derive(Clone, PartialEq, Eq)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("...")
    }
}

impl Setting for Password {
    fn allowed() -> Cow<'static, str> {
        "a string of at most 65535 bytes".into()
    }
    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        let text = raw
            .text()
            .filter(|text| text.len() <= usize::from(u16::MAX));
        text.map(|text| Self(text.to_owned())).ok_or(Invalid)
    }
    fn to_toml(&self) -> Option<String> {
        Some("\"...\"".into())
    }
    fn show_refused(_: &Raw) -> String {
        "...".into()
    }
}

#[cfg(test)]
mod tests;
