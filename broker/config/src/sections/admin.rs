//! `[admin]`: the HTTP port for operators and monitoring.

use std::borrow::Cow;
use std::path::PathBuf;

use crate::host::Host;
use crate::load::section::section;
use crate::values::address::Address;
use crate::values::size::Size;
use crate::values::value::{Invalid, Raw, Setting, quoted};

/// The default address of the admin port.
pub const DEFAULT_BIND: Address = Address::loopback(8080);

/// Which endpoints the admin port serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exposure {
    /// All endpoints, because the API needs a token, or only this machine can reach the port.
    Full,
    /// Only /healthz, /readyz and /metrics: the port is open to the network, and has no tokens.
    MonitoringOnly,
}

section! {
    /// The HTTP port for operators and monitoring.
    /// On a non-loopback address it serves only /healthz, /readyz and /metrics until `tokens_file` is set.
    "admin" {
        /// The address and port.
        bind: Address = DEFAULT_BIND;
        /// The memory for the recent events of this node's clients (`flotte ctl clients events`). It is taken as events come.
        /// When it is full, new events displace the oldest. 0: no events are kept.
        events_max_bytes: Size = Size::mib(32), in 0..=1_073_741_824;
        /// Additional host names of this port, such as the name of a reverse proxy: `["flotte.example"]`. The API always accepts
        /// `localhost`, IP addresses, node names and the names in `cluster.advertise`. It rejects other names (403), so that a
        /// third-party web page cannot use the API. A request with a valid token may use any name.
        hosts: Vec<Host> = Vec::new();
        /// A file of hashed tokens, made with `flotte token new`. With it, the API is served on any address, and every request to
        /// it needs a token, also from loopback. /healthz, /readyz, /metrics and the socket in the data directory need none.
        tokens_file: Option<PathBuf> = None, reload Content;
        /// The certificate of this port, followed by the certificates of its issuers, PEM. With it, the port serves only HTTPS.
        tls_cert ["tls.cert"]: Option<PathBuf> = None, reload Content;
        /// The private key of the certificate, PEM.
        tls_key ["tls.key"]: Option<PathBuf> = None, reload Content;
        /// Allows `tokens_file` on a non-loopback address without `tls`. Set it only if a proxy or a service mesh encrypts the
        /// traffic: whoever reads a request can use its token.
        insecure: bool = false;
        /// Whether `/` serves the web page. The page is served only where the API is.
        dashboard: bool = true;
        /// The most calls of `POST /api/v1/requests` that wait for a device at this node. Each holds an open file, so fewer may wait if
        /// the process may have less than 20,000 of those.
        requests_max: u32 = 1_000, in 1..=2_000;
    }
}

impl Setting for Host {
    fn allowed() -> Cow<'static, str> {
        "the name of a host, without `http://` and without a port, such as flotte.example".into()
    }
    fn parse(raw: &Raw) -> Result<Self, Invalid> {
        raw.text()
            .and_then(|text| Host::parse(text.trim()))
            .ok_or(Invalid)
    }
    fn to_toml(&self) -> Option<String> {
        Some(quoted(&self.to_string()))
    }
}

impl Config {
    /// What the admin port answers.
    pub fn exposure(&self) -> Exposure {
        if self.bind.is_loopback() || self.tokens_file.is_some() {
            Exposure::Full
        } else {
            Exposure::MonitoringOnly
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_must_be_a_bare_name() {
        let read = |text: &str| {
            let host = <Host as Setting>::parse(&Raw::Word(text.to_owned()))?;
            Ok(host.to_toml())
        };
        let found = read("Flotte.Example.");
        assert_eq!(found, Ok(Some("\"flotte.example\"".to_owned())));
        for bad in ["https://flotte.example", "flotte.example:8080", "*", ""] {
            assert_eq!(read(bad), Err(Invalid), "{bad}");
        }
    }
}
