//! Settings with rules of their own: host names with a port, names of nodes and listeners, texts for clients.

use std::borrow::Cow;
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use super::value::{Invalid, Raw, Setting, TextSetting, quoted};

/// A host name or IP address with a port, resolved when it is used and not before.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostPort {
    host: String,
    port: u16,
}

impl HostPort {
    /// The host. An IPv6 address has no brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port, never 0.
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(out, "[{}]:{}", self.host, self.port)
        } else {
            write!(out, "{}:{}", self.host, self.port)
        }
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self {
            host: address.ip().to_string(),
            port: address.port(),
        }
    }
}

/// The text is not a valid host and port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a host and a port")]
pub struct NoHostPort;

impl FromStr for HostPort {
    type Err = NoHostPort;

    fn from_str(text: &str) -> Result<Self, NoHostPort> {
        let text = text.trim();
        if let Ok(address) = text.parse::<SocketAddr>() {
            return if address.port() == 0 {
                Err(NoHostPort)
            } else {
                Ok(address.into())
            };
        }
        let (host, port) = text.rsplit_once(':').ok_or(NoHostPort)?;
        let port = port
            .parse()
            .ok()
            .filter(|port| *port != 0)
            .ok_or(NoHostPort)?;
        // RFC 1123 names, and the underscores that container networks use.
        let label = |label: &str| {
            !label.is_empty()
                && label.len() <= 63
                && label
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        let labels = host.strip_suffix('.').unwrap_or(host);
        if host.len() > 253 || !labels.split('.').all(label) {
            return Err(NoHostPort);
        }
        Ok(Self {
            host: host.to_owned(),
            port,
        })
    }
}

impl TextSetting for HostPort {
    const ALLOWED: &str = "a host name or IP address and a port, such as node1.example:7883";
}

/// The name of a node. It appears in metrics and `$SYS` topics, so it is limited to 1 to 64 letters, digits, `.`, `_` and `-`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeName(String);

impl NodeName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The host name of this machine, with invalid characters replaced by `-`.
    pub fn of_this_host() -> Self {
        let host = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned();
        let allowed = |char: char| char.is_ascii_alphanumeric() || ".-_".contains(char);
        let name: String = host
            .chars()
            .map(|char| if allowed(char) { char } else { '-' })
            .take(64)
            .collect();
        Self(if name.is_empty() {
            "flotte".to_owned()
        } else {
            name
        })
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl Setting for NodeName {
    fn allowed() -> Cow<'static, str> {
        "1 to 64 letters, digits, `.`, `_` and `-`".into()
    }
    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        match raw.text() {
            Some(text)
                if (1..=64).contains(&text.len())
                    && text
                        .bytes()
                        .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte)) =>
            {
                Ok(Self(text.to_owned()))
            }
            _ => Err(Invalid),
        }
    }
    fn to_toml(&self) -> Option<String> {
        Some(quoted(&self.0))
    }
}

/// The name of a zone. It follows the rules of a node's name, but may be empty, which means no zone: a template can then always
/// set the key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZoneName(String);

impl ZoneName {
    /// Stands for the zone of a node whose look-up has failed.
    pub const UNKNOWN: &str = "?";

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Setting for ZoneName {
    fn allowed() -> Cow<'static, str> {
        "at most 64 letters, digits, `.`, `_` and `-`, or `?`".into()
    }
    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        match raw.text() {
            Some(text @ ("" | Self::UNKNOWN)) => Ok(Self(text.to_owned())),
            _ => NodeName::parse(raw).map(|name| Self(name.as_str().to_owned())),
        }
    }
    fn to_toml(&self) -> Option<String> {
        Some(quoted(self.as_str()))
    }
}

/// The name of a listener or bridge. It appears in metrics, so it is limited to 1 to 32 lower-case letters, digits, `_` and `-`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ListenerName(String);

impl ListenerName {
    /// The name of the default listener.
    pub fn mqtt() -> Self {
        Self("mqtt".to_owned())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ListenerName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl Setting for ListenerName {
    fn allowed() -> Cow<'static, str> {
        "1 to 32 lowercase letters, digits, `_` and `-`".into()
    }
    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        match raw.text() {
            Some(text)
                if (1..=32).contains(&text.len())
                    && text.bytes().all(|byte| {
                        byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_".contains(&byte)
                    }) =>
            {
                Ok(Self(text.to_owned()))
            }
            _ => Err(Invalid),
        }
    }
    fn to_toml(&self) -> Option<String> {
        Some(quoted(&self.0))
    }
}

/// A text that is sent to clients: 1 to 1,024 bytes, without control characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShortText(String);

impl ShortText {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Setting for ShortText {
    fn allowed() -> Cow<'static, str> {
        "a text of 1 to 1024 bytes without control characters".into()
    }
    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        match raw.text() {
            Some(text) if (1..=1_024).contains(&text.len()) && !text.contains(char::is_control) => {
                Ok(Self(text.to_owned()))
            }
            _ => Err(Invalid),
        }
    }
    fn to_toml(&self) -> Option<String> {
        Some(quoted(&self.0))
    }
}

/// A table without keys. Its presence turns a feature on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Present;

impl Setting for Present {
    fn kind() -> Cow<'static, str> {
        "table".into()
    }
    fn allowed() -> Cow<'static, str> {
        "a table without keys".into()
    }
    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        match raw {
            Raw::Table => Ok(Self),
            // The environment has no tables.
            Raw::Word(word) if word == "{}" => Ok(Self),
            _ => Err(Invalid),
        }
    }
    fn to_toml(&self) -> Option<String> {
        Some("{}".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_text_makes_the_parser_panic(text in ".*") {
            let _ = text.parse::<HostPort>();
        }
    }

    #[test]
    fn hosts_are_names_or_addresses() {
        for text in [
            "node1:7883",
            "flotte-0.flotte-headless:7883",
            "10.0.0.1:1",
            "[::1]:7883",
            "my_node.example.:7883",
        ] {
            assert_eq!(text.parse::<HostPort>().unwrap().to_string(), text);
        }
        for text in [
            "node1",
            "node1:0",
            ":7883",
            "a..b:1",
            "::1:7883",
            "node 1:7883",
            "node1:70000",
            "http://node1:1",
        ] {
            assert_eq!(text.parse::<HostPort>(), Err(NoHostPort), "{text}");
        }
    }

    #[test]
    fn texts_for_clients_are_short_and_printable() {
        let read = |text: &str| ShortText::parse(&Raw::Text(text.to_owned()));
        for text in ["a", "one.example:1883 \u{e9}", &"x".repeat(1_024)] {
            assert_eq!(read(text).unwrap().as_str(), text);
        }
        for bad in ["", "a\nb", "a\0", &"x".repeat(1_025)] {
            assert_eq!(read(bad), Err(Invalid), "{bad:?}");
        }
    }

    #[test]
    fn names_must_be_valid_in_metrics_and_topics() {
        let word = |text: &str| Raw::Word(text.to_owned());
        assert!(NodeName::parse(&word("flotte-0.eu_1")).is_ok());
        for bad in ["", "a/b", "a+b", "a b", &"x".repeat(65)] {
            assert_eq!(NodeName::parse(&word(bad)), Err(Invalid), "{bad}");
        }
        assert!(ListenerName::parse(&word("mqtt-2")).is_ok());
        assert_eq!(ListenerName::parse(&word("MQTT")), Err(Invalid));
        assert_eq!(ZoneName::parse(&word("")).unwrap().as_str(), "");
        assert_eq!(ZoneName::parse(&word("eu-1a")).unwrap().as_str(), "eu-1a");
        assert_eq!(ZoneName::parse(&word("?")).unwrap().as_str(), "?");
        assert_eq!(ZoneName::parse(&word("eu 1")), Err(Invalid));
        assert!(!NodeName::of_this_host().as_str().is_empty());
    }
}
