//! `[[listener]]`: where clients connect.

use std::borrow::Cow;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use flotte_mqtt::topic::Mountpoint;
use flotte_mqtt::{QoS, Version};

pub use super::cert_files::CertFiles;
use crate::load::section::section;
use crate::network::Network;
use crate::sn;
use crate::values::address::Address;
use crate::values::size::Size;
use crate::values::types::{HostPort, ListenerName, ShortText};
use crate::values::value::{Invalid, Raw, Setting, TextSetting, choice, quoted};

choice! {
    /// The protocol of a listener.
    Protocol {
        /// MQTT over TCP.
        Mqtt = "mqtt",
        /// MQTT over TLS.
        Mqtts = "mqtts",
        /// MQTT over WebSocket.
        Ws = "ws",
        /// MQTT over WebSocket over TLS.
        Wss = "wss",
        /// MQTT over a unix socket.
        Unix = "unix",
        /// MQTT-SN 1.2 over UDP.
        MqttSn = "mqtt-sn",
    }
}

choice! {
    /// Whether a client must present a certificate.
    ClientCert {
        /// No certificate is requested.
        None = "none",
        /// A certificate is verified if the client presents one.
        Optional = "optional",
        /// A client without a certificate is rejected.
        Required = "required",
    }
}

choice! {
    /// How to treat a revocation list whose next update is overdue.
    CrlExpired {
        /// Keep using the list.
        Accept = "accept",
        /// Reject all clients of the list's CA.
        Refuse = "refuse",
    }
}

choice! {
    /// The field of a client certificate that identifies the client.
    CertIdentity {
        /// The common name of the subject.
        CommonName = "cn",
        /// The whole subject, as RFC 4514 writes it.
        DistinguishedName = "dn",
        /// The whole subject, as OpenSSL and Mosquitto write it.
        OpensslName = "dn-openssl",
        /// The first of the alternative names that is a DNS name, an e-mail address, a URI or an IP address.
        AlternativeName = "san",
    }
}

impl Protocol {
    fn default_port(self) -> u16 {
        match self {
            Protocol::Mqtt | Protocol::Unix => 1883,
            Protocol::Mqtts => 8883,
            Protocol::Ws => 8083,
            Protocol::Wss => 8084,
            Protocol::MqttSn => 1884,
        }
    }

    /// Whether the protocol uses TLS and so needs a certificate.
    pub fn is_tls(self) -> bool {
        matches!(self, Protocol::Mqtts | Protocol::Wss)
    }

    /// Whether the protocol uses WebSocket.
    pub fn is_ws(self) -> bool {
        matches!(self, Protocol::Ws | Protocol::Wss)
    }
}

/// Where a listener listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Bind {
    /// An address and a port. For MQTT-SN it is a UDP port.
    Tcp(Address),
    /// The file of a unix socket.
    Unix(PathBuf),
}

impl Bind {
    /// The socket address. `None` for a host name or a unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Bind::Tcp(Address::Ip(address)) => Some(*address),
            Bind::Tcp(Address::Name(_)) | Bind::Unix(_) => None,
        }
    }

    /// The port. `None` for a unix socket.
    pub fn port(&self) -> Option<u16> {
        match self {
            Bind::Tcp(address) => Some(address.port()),
            Bind::Unix(_) => None,
        }
    }

    /// Whether only this machine can reach the listener.
    pub fn is_local(&self) -> bool {
        match self {
            Bind::Tcp(address) => address.is_loopback(),
            Bind::Unix(_) => true,
        }
    }
}

impl From<Address> for Bind {
    fn from(address: Address) -> Bind {
        Bind::Tcp(address)
    }
}

impl fmt::Display for Bind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bind::Tcp(address) => address.fmt(out),
            Bind::Unix(path) => write!(out, "unix:{}", path.display()),
        }
    }
}

/// The text is neither an address nor a socket path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("neither an address with a port nor a socket path")]
pub struct NoBind;

impl FromStr for Bind {
    type Err = NoBind;

    fn from_str(text: &str) -> Result<Bind, NoBind> {
        let path = text.strip_prefix("unix:").unwrap_or(text);
        // Text without `unix:` and without a slash is treated as an address.
        let is_path = path.len() < text.len() || path.contains('/');
        if !is_path {
            return text.parse().map(Bind::Tcp).map_err(|_| NoBind);
        }
        if path.is_empty() || path.contains('\0') {
            return Err(NoBind);
        }
        Ok(Bind::Unix(path.into()))
    }
}

impl TextSetting for Bind {
    const ALLOWED: &str = "an IP address or a name of this machine, and a port, like 127.0.0.1:1883, [::1]:1883 or localhost:1883, or the path of a unix socket, like unix:/run/flotte.sock";
}

impl TextSetting for Network {
    const ALLOWED: &str = "an IP address, or a network like 10.0.0.0/8 or fd00::/8";
}

impl Setting for Mountpoint {
    fn allowed() -> Cow<'static, str> {
        "a topic name that has no wildcards and does not begin with `$`".into()
    }
    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        raw.text()
            .and_then(|text| Mountpoint::parse(text).ok())
            .ok_or(Invalid)
    }
    fn to_toml(&self) -> Option<String> {
        Some(quoted(&self.to_string()))
    }
}

/// Where clients connect when nothing is configured.
pub const DEFAULT_BIND: Bind = Bind::Tcp(Address::loopback(1883));

impl Config {
    /// The default bind address for the listener's protocol.
    pub fn default_bind(&self) -> Bind {
        Address::loopback(self.protocol.default_port()).into()
    }

    /// Whether this is an MQTT-SN gateway, on a UDP port.
    pub fn is_sn(&self) -> bool {
        self.protocol == Protocol::MqttSn
    }

    /// Whether MQTT-SN clients can be users here.
    pub fn has_sn_users(&self) -> bool {
        !self.sn_users.is_empty() || self.sn_psk_file.is_some()
    }

    /// Whether clients come through a proxy.
    pub fn is_behind_proxy(&self) -> bool {
        !self.proxies.is_empty()
    }

    /// Whether all clients are on this machine. A proxy on this machine may serve anybody.
    pub fn is_local(&self) -> bool {
        self.bind.is_local() && !self.is_behind_proxy()
    }

    /// Whether `ip` is one of the listener's proxies.
    pub fn is_proxy(&self, ip: IpAddr) -> bool {
        self.proxies.iter().any(|network| network.contains(ip))
    }
}

section! {
    /// Where clients connect. There can be any number of listeners; the default is one, mqtt on 127.0.0.1:1883.
    /// A listener on a non-loopback address or behind a proxy needs authentication, or an explicit `allow_anonymous = true`.
    "listener" {
        /// The name in metrics, in the ready line and in variables (FLOTTE_LISTENER__NAME__KEY). Unset: the protocol's name.
        name: ListenerName = ListenerName::mqtt();
        /// The protocol: "mqtt", "mqtts" (over TLS), "ws" (over WebSocket), "wss" (both), "unix" or "mqtt-sn" (over UDP).
        protocol: Protocol = Protocol::Mqtt;
        /// An address or name of this machine, and a port; port 0 selects a free port. For "unix", `unix:PATH`. Unset:
        /// 127.0.0.1 and the protocol's port (1883, 8883, 8083, 8084 or 1884). `0.0.0.0` means all IPv4 addresses. `[::]` means
        /// all IPv4 and IPv6 addresses, or only IPv6 if this node also binds the same port on an IPv4 address.
        bind: Bind = DEFAULT_BIND;
        /// The maximum number of clients on this listener. Unset: only `limits.max_connections` applies.
        max_connections: Option<u32> = None, in 1..=100_000_000;
        /// The accepted MQTT versions: 3 is 3.1, 4 is 3.1.1, 5 is 5.0.
        versions: Vec<Version> = vec![Version::V3, Version::V4, Version::V5];
        /// Whether this listener accepts clients without a user name. Unset: `auth.allow_anonymous` decides.
        allow_anonymous: Option<bool> = None;
        /// Whether the rules of `acl.file` for topics apply to the clients of this listener. With false they may use all topics,
        /// unless their login brings rules of its own.
        acl: bool = true;
        /// The highest QoS here; unset: `mqtt.max_qos`.
        max_qos: Option<QoS> = None;
        /// How many topic aliases a client may use here; unset: `mqtt.topic_alias_maximum`.
        topic_alias_maximum: Option<u16> = None;
        /// A topic prefix for all clients of this listener, such as `site/a`. The broker adds it to the topics and filters that
        /// they send, and removes it from messages to them. ACL rules see the full topic.
        mountpoint: Option<Mountpoint> = None;
        /// The address that other nodes give to clients when they redirect them to this listener. Unset: the address of `bind`,
        /// with the host of `cluster.advertise` in place of a wildcard address; none for a listener with `proxies`.
        advertise: Option<HostPort> = None;
        /// The servers to which the broker redirects a 5.0 client of this listener (0x9C, 0x9D). The format follows the standard:
        /// "host" or "host:port", separated by spaces. Unset: `mqtt.server_reference`, or if that is also unset, a listener of
        /// another available node.
        server_reference: Option<ShortText> = None;
        /// The web origins that may connect, such as `https://app.example`. `*` allows any origin. So does an empty list, unless
        /// the listener accepts anonymous clients only because it is on loopback: then only local pages such as
        /// `http://localhost:3000` may connect. List the origins if browsers present client certificates, or any page could use
        /// those certificates.
        ws_origins: Vec<String> = Vec::new();
        /// The accepted WebSocket paths, such as `/mqtt`. Empty: any path.
        ws_paths: Vec<String> = Vec::new();
        /// The certificate of this listener, followed by the certificates of its issuers, PEM.
        tls_cert ["tls.cert"]: Option<PathBuf> = None, reload Content;
        /// The private key of the certificate, PEM.
        tls_key ["tls.key"]: Option<PathBuf> = None, reload Content;
        /// Certificates of CAs, PEM. The intermediate CAs among them that have issued `tls.cert` are sent after it.
        tls_chain ["tls.chain"]: Option<PathBuf> = None, reload Content;
        /// Further certificates, such as `[{ cert = "b.pem", key = "b.key" }]`. A client gets the one with the server name that it
        /// asks for (SNI), and `tls.cert` if none has that name.
        tls_more ["tls.more"]: Vec<CertFiles> = Vec::new(), reload Content;
        /// The most data in one TLS record that is sent, for devices with small buffers. A client that asks for small records gets
        /// them without this key. Unset: 16384.
        tls_max_record_bytes ["tls.max_record_bytes"]: Option<u16> = None, in 256..=16_384;
        /// The CAs that sign client certificates, PEM.
        tls_client_ca ["tls.client_ca"]: Option<PathBuf> = None, reload Content;
        /// Whether a client must present a certificate: "none", "optional" or "required".
        tls_client_cert ["tls.client_cert"]: ClientCert = ClientCert::None;
        /// Whether client certificates of X.509 version 1 are accepted. They name no purpose, so every such certificate of the CA
        /// counts as that of a client.
        tls_old_certificates ["tls.old_certificates"]: bool = false;
        /// Certificate revocation lists, PEM. The file needs a list for every CA that issues client certificates, including
        /// intermediate CAs below `tls.client_ca`. A client whose CA has no list is rejected.
        tls_crl ["tls.crl"]: Option<PathBuf> = None, reload Content;
        /// What happens when a list in `tls.crl` is past its next update: "accept" (keep using the list; the log and a metric
        /// report this) or "refuse" (reject all clients of the list's CA).
        tls_crl_expired ["tls.crl_expired"]: CrlExpired = CrlExpired::Accept;
        /// The certificate field that becomes the user name if `auth.chain` has "certificate": "cn" (common name), "dn" (the
        /// whole subject, in RFC 4514 format), "dn-openssl" (the same as OpenSSL and Mosquitto spell it) or "san" (the first alternative name).
        tls_identity ["tls.identity"]: CertIdentity = CertIdentity::CommonName;
        /// Whether every connection begins with a PROXY protocol header, version 1 or 2, that has the client's address.
        /// Connections that do not come from `proxies` are closed.
        proxy_protocol: bool = false;
        /// The addresses or networks of the load balancers in front of this listener, such as `["10.0.0.0/8"]`. They are trusted
        /// to tell the client's address: in the PROXY header, or for "ws" and "wss" without `proxy_protocol`, in the header
        /// `X-Forwarded-For`.
        proxies: Vec<Network> = Vec::new();
        /// Whether the client certificate that the proxy has verified counts as the client's certificate. The user name is the
        /// common name in the PROXY version 2 header. It needs `proxy_protocol`, and "certificate" in `auth.chain`.
        proxy_identity: bool = false;
        /// A file of `identity:key` lines, with keys in hexadecimal. If it is set, MQTT-SN clients must use DTLS 1.2 with one of these
        /// keys, and the identity is their user name.
        sn_psk_file ["sn.psk_file"]: Option<PathBuf> = None, reload Content;
        /// The users of MQTT-SN clients without DTLS: `[{ network = "10.1.0.0/16", client = "meter-*", user =
        /// "meters" }]`. The first entry that matches address and client identifier counts. Other clients are anonymous.
        sn_users ["sn.users"]: Vec<sn::User> = Vec::new();
        /// The predefined topic ids of MQTT-SN: `[{ id = 1, topic = "site/time" }]`.
        sn_topics ["sn.topics"]: Vec<sn::Topic> = Vec::new();
        /// The addresses or networks that may publish at QoS -1, without connecting. Users and rules apply to them, too.
        sn_qos_minus_one ["sn.qos_minus_one"]: Vec<Network> = Vec::new();
        /// The number of this gateway in ADVERTISE and GWINFO. Give each node of one network its own.
        sn_gateway_id ["sn.gateway_id"]: u8 = 1;
        /// Where ADVERTISE is sent: a broadcast or multicast address, and the port of the clients. Unset: nothing is broadcast.
        sn_broadcast ["sn.broadcast"]: Option<SocketAddr> = None;
        /// The only network interface of an MQTT-SN listener, such as `eth1`. Unset: any, and the routes decide where broadcasts go.
        sn_interface ["sn.interface"]: Option<String> = None;
        /// The time between two ADVERTISE messages.
        sn_advertise_interval_s ["sn.advertise_interval_s"]: u16 = 900, in 1..=65_535;
        /// How long the gateway waits for the answer of an MQTT-SN client before it sends a message again.
        sn_retry_interval_ms ["sn.retry_interval_ms"]: u32 = 10_000, in 10..=3_600_000;
        /// How often a message is sent again before its MQTT-SN client counts as lost.
        sn_retries ["sn.retries"]: u8 = 3;
        /// How many topic ids an MQTT-SN client may ask for. The gateway keeps as many again for messages to the client.
        sn_max_topics ["sn.max_topics"]: u16 = 128, in 1..=4_096;
        /// How many MQTT-SN clients may be connecting, silent since their CONNACK, or senders of QoS -1. Above this, a new one
        /// takes the place of one that is older than `mqtt.connect_timeout_s`, or is refused. It also limits unfinished DTLS handshakes.
        sn_max_pending ["sn.max_pending"]: u32 = 1_024, in 1..=1_000_000;
        /// The largest message to an MQTT-SN client, as an MQTT 5 packet with its topic and properties. Larger ones are dropped.
        /// With DTLS it is at most 16 KiB.
        sn_max_packet_size ["sn.max_packet_size"]: Size = Size::kib(60), in 128..=sn::DATAGRAM_BYTES_MAX as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config as Whole, Sources};

    fn load(toml: &str) -> Result<Vec<Config>, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("flotte.toml");
        std::fs::write(&path, toml).unwrap();
        let sources = Sources {
            file: Some(path),
            ..Sources::default()
        };
        match Whole::load(&sources) {
            Ok(loaded) => Ok(loaded.config.listeners),
            Err(errors) => Err(errors[0].to_string()),
        }
    }

    #[test]
    fn every_protocol_has_its_name_and_port() {
        let listeners = load(
            "[[listener]]\n[[listener]]\nprotocol = \"ws\"\n\
             [[listener]]\nprotocol = \"mqtts\"\ntls = { cert = \"c\", key = \"k\" }\n\
             [[listener]]\nprotocol = \"wss\"\ntls = { cert = \"c\", key = \"k\" }\n\
             [[listener]]\nprotocol = \"unix\"\nbind = \"/run/flotte.sock\"\n",
        )
        .unwrap();
        let found: Vec<(String, String)> = listeners
            .iter()
            .map(|one| (one.name.to_string(), one.bind.to_string()))
            .collect();
        let expected = [
            ("mqtt", "127.0.0.1:1883"),
            ("ws", "127.0.0.1:8083"),
            ("mqtts", "127.0.0.1:8883"),
            ("wss", "127.0.0.1:8084"),
            ("unix", "unix:/run/flotte.sock"),
        ];
        assert_eq!(
            found,
            expected.map(|(name, bind)| (name.to_owned(), bind.to_owned()))
        );
    }

    #[test]
    fn conflicting_settings_are_refused_by_key() {
        let tls = "tls = { cert = \"c\", key = \"k\", client_ca = \"a\" }\n";
        let proxies = "allow_anonymous = true\nproxies = [\"10.0.0.0/8\"]\n";
        let proxied = format!("{proxies}proxy_protocol = true\n");
        for (toml, key) in [
            ("protocol = \"mqtts\"\n".to_owned(), "tls.cert"),
            ("protocol = \"wss\"\ntls.cert = \"c\"\n".to_owned(), "tls.key"),
            (format!("protocol = \"ws\"\n{tls}"), "tls.cert"),
            ("tls.client_cert = \"required\"\n".to_owned(), "tls.client_cert"),
            (
                "protocol = \"mqtts\"\ntls = { cert = \"c\", key = \"k\", client_cert = \"optional\" }\n"
                    .to_owned(),
                "tls.client_ca",
            ),
            (
                "protocol = \"mqtts\"\ntls = { cert = \"c\", key = \"k\", crl = \"l\" }\n".to_owned(),
                "tls.crl",
            ),
            ("ws_origins = [\"https://a\"]\n".to_owned(), "ws_origins"),
            ("ws_paths = [\"/mqtt\"]\n".to_owned(), "ws_paths"),
            ("protocol = \"ws\"\nws_paths = [\"mqtt\"]\n".to_owned(), "ws_paths"),
            ("protocol = \"unix\"\n".to_owned(), "bind"),
            ("proxy_protocol = true\n".to_owned(), "proxies"),
            ("proxy_identity = true\n".to_owned(), "proxy_identity"),
            (proxies.to_owned(), "proxies"),
            (format!("{proxied}protocol = \"unix\"\nbind = \"/a\"\n"), "proxy_protocol"),
            (format!("{proxied}proxy_identity = true\ntls.identity = \"dn\"\n"), "tls.identity"),
            ("bind = \"/run/flotte.sock\"\n".to_owned(), "bind"),
        ] {
            let error = load(&format!("[[listener]]\nname = \"x\"\n{toml}")).unwrap_err();
            assert!(
                error.contains(&format!("`listener.x.{key}")) && error.contains("is refused"),
                "{toml}: {error}"
            );
        }
    }

    #[test]
    fn a_listener_behind_a_proxy_is_not_open_by_default() {
        for how in ["proxy_protocol = true", "protocol = \"ws\""] {
            let toml = format!("[[listener]]\nproxies = [\"127.0.0.1\"]\n{how}\n");
            let error = load(&toml).unwrap_err();
            assert!(
                error.contains("behind a proxy needs authentication"),
                "{error}"
            );
            let listeners = load(&format!("{toml}allow_anonymous = true")).unwrap();
            let unset = Config {
                allow_anonymous: None,
                ..listeners[0].clone()
            };
            assert!(!Whole::default().auth.takes_anonymous(&unset));
        }
    }

    #[test]
    fn two_listeners_cannot_have_one_socket() {
        let one = "[[listener]]\nprotocol = \"unix\"\nbind = \"unix:/run/flotte.sock\"\n";
        let two = format!(
            "{one}{}",
            one.replace("[[listener]]", "[[listener]]\nname = \"b\"")
        );
        assert!(
            load(&two)
                .unwrap_err()
                .contains("already uses this address")
        );
    }

    #[test]
    fn a_path_is_distinguished_from_an_address() {
        let unix = |path: &str| Ok(Bind::Unix(path.into()));
        assert_eq!("unix:/run/a.sock".parse(), unix("/run/a.sock"));
        assert_eq!("./a.sock".parse(), unix("./a.sock"));
        assert_eq!("unix:a.sock".parse(), unix("a.sock"));
        assert!("[::1]:0".parse::<Bind>().unwrap().is_local());
        assert!("localhost:1883".parse::<Bind>().unwrap().is_local());
        assert!(!"0.0.0.0:1".parse::<Bind>().unwrap().is_local());
        for bad in ["", "unix:", "here", "localhost", "127.0.0.1", "/a\0b"] {
            assert_eq!(bad.parse::<Bind>(), Err(NoBind), "{bad}");
        }
    }
}
