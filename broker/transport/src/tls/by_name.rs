//! Selects one of the certificates of a listener by the server name that the client asks for (SNI).

use std::sync::Arc;

use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::{certificate, port_in_name};

/// Each certificate with its host names. The first one serves all other names.
#[derive(Debug)]
pub struct ByName(Vec<(Vec<String>, Arc<CertifiedKey>)>);

impl ByName {
    pub fn new(all: Vec<CertifiedKey>) -> Self {
        let named = |one: CertifiedKey| {
            (
                one.cert
                    .first()
                    .map_or(Vec::new(), |own| certificate::server_names(own)),
                Arc::new(one),
            )
        };
        ByName(all.into_iter().map(named).collect())
    }
}

impl ResolvesServerCert for ByName {
    /// An exact name wins over a wildcard. Among equals, the first with a key that the client can verify wins.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let asked = hello.server_name().unwrap_or_default();
        let is_known = self
            .0
            .iter()
            .flat_map(|(names, _)| names)
            .any(|name| certificate::is_match(name, asked));
        let asked = if is_known {
            asked
        } else {
            port_in_name::host(asked)
        };
        let asked = asked.strip_suffix('.').unwrap_or(asked);
        let rank = |(names, one): &&(Vec<String>, Arc<CertifiedKey>)| {
            let is_exact = names.iter().any(|name| name.eq_ignore_ascii_case(asked));
            let is_named = names.iter().any(|name| certificate::is_match(name, asked));
            (
                !is_named,
                one.key.choose_scheme(hello.signature_schemes()).is_none(),
                !is_exact,
            )
        };
        self.0
            .iter()
            .min_by_key(rank)
            .map(|(_, one)| Arc::clone(one))
    }
}
