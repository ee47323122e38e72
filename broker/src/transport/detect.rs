//! Detects a client's protocol from its first bytes. Clients often use the wrong port, and the log explains that mistake.

/// The protocol directly on top of a socket, or on top of TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WireProtocol {
    Mqtt,
    Tls,
    /// Includes WebSocket, which starts with an HTTP request.
    Http,
}

impl WireProtocol {
    /// Detects the protocol. Returns `None` if it is unknown.
    pub fn of(first: &[u8]) -> Option<WireProtocol> {
        match first {
            // A handshake record of any TLS version.
            [0x16, 3, ..] => Some(WireProtocol::Tls),
            // CONNECT.
            [0x10, ..] => Some(WireProtocol::Mqtt),
            _ => {
                let is_http = |method: &&[u8]| first.starts_with(method);
                let methods: [&[u8]; 6] =
                    [b"GET ", b"POST ", b"PUT ", b"HEAD ", b"OPTIONS ", b"PRI "];
                methods.iter().any(is_http).then_some(WireProtocol::Http)
            }
        }
    }

    /// Explains the mismatch if a port for `self` receives `first`. Returns `None` if the protocol is right or unknown.
    pub fn mistaken(self, first: &[u8]) -> Option<&'static str> {
        match (self, WireProtocol::of(first)?) {
            (WireProtocol::Mqtt, WireProtocol::Tls) => {
                Some("it speaks TLS, and this port is without: \"mqtts\" is the protocol for it")
            }
            (WireProtocol::Mqtt, WireProtocol::Http) => Some(
                "it speaks HTTP or WebSocket, and this port MQTT: \"ws\" is the protocol for it, \"wss\" over TLS",
            ),
            (WireProtocol::Tls, WireProtocol::Mqtt) => {
                Some("it speaks plain MQTT, and this port wants TLS")
            }
            (WireProtocol::Tls, WireProtocol::Http) => {
                Some("it speaks plain HTTP or WebSocket, and this port wants TLS")
            }
            (WireProtocol::Http, WireProtocol::Tls) => {
                Some("it speaks TLS, and this port is without: \"wss\" is the protocol for it")
            }
            (WireProtocol::Http, WireProtocol::Mqtt) => Some(
                "it speaks MQTT without WebSocket: \"mqtt\" is the protocol for it, \"mqtts\" over TLS",
            ),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_protocol_is_known_by_its_first_bytes() {
        let begins: [(&[u8], WireProtocol); 4] = [
            (&[0x16, 3, 1, 2, 0, 1], WireProtocol::Tls),
            (&[0x10, 12, 0, 4], WireProtocol::Mqtt),
            (b"GET /mqtt HTTP/1.1\r\n", WireProtocol::Http),
            (b"PRI * HTTP/2.0\r\n", WireProtocol::Http),
        ];
        for (first, speech) in begins {
            assert_eq!(WireProtocol::of(first), Some(speech));
            for wanted in [WireProtocol::Mqtt, WireProtocol::Tls, WireProtocol::Http] {
                assert_eq!(wanted.mistaken(first).is_none(), wanted == speech);
            }
        }
        for other in [&b""[..], b"G", b"SSH-2.0", &[0x16], &[0x30, 1]] {
            assert_eq!(WireProtocol::of(other), None, "{other:?}");
        }
    }
}
