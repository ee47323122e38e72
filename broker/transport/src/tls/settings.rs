//! The TLS settings and the client verifier of a listener. They are replaced together when the files change.

use std::sync::Arc;

use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::crypto::CryptoProvider;
use rustls::server::{NoServerSessionStorage, ProducesTickets};

use super::verifier::Clients;

/// The settings for new TLS sessions.
#[derive(Debug)]
pub struct TlsSettings {
    pub config: Arc<ServerConfig>,
    /// Like `config`, but without resumption. Used if the certificate of a resumed session is no longer valid.
    pub anew: Arc<ServerConfig>,
    /// The verifier, if the listener requests client certificates.
    pub clients: Option<Arc<Clients>>,
}

impl TlsSettings {
    /// `clients` must be the verifier that `config` uses.
    pub fn new(config: ServerConfig, clients: Option<Arc<Clients>>) -> TlsSettings {
        let mut anew = config.clone();
        anew.ticketer = Arc::new(OnlyNew(Arc::clone(&config.ticketer)));
        anew.session_storage = Arc::new(NoServerSessionStorage {});
        TlsSettings {
            config: Arc::new(config),
            anew: Arc::new(anew),
            clients,
        }
    }

    /// These settings with other cipher suites or key exchange groups.
    pub fn with_provider(
        &self,
        provider: Arc<CryptoProvider>,
    ) -> Result<TlsSettings, rustls::Error> {
        let usual = &self.config;
        let builder =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let builder = match &self.clients {
            Some(clients) => builder.with_client_cert_verifier(Arc::clone(clients) as _),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::clone(&usual.cert_resolver));
        config.ignore_client_order = usual.ignore_client_order;
        config.alpn_protocols.clone_from(&usual.alpn_protocols);
        config.ticketer = Arc::clone(&usual.ticketer);
        config.session_storage = Arc::clone(&usual.session_storage);
        config.send_tls13_tickets = usual.send_tls13_tickets;
        config.max_fragment_size = usual.max_fragment_size;
        Ok(TlsSettings::new(config, self.clients.clone()))
    }

    /// These settings for a client that takes only small records.
    pub fn with_records_up_to(&self, bytes: usize) -> TlsSettings {
        let mut config = ServerConfig::clone(&self.config);
        config.max_fragment_size =
            Some(config.max_fragment_size.map_or(bytes, |own| own.min(bytes)));
        TlsSettings::new(config, self.clients.clone())
    }
}

/// The current settings of a listener. Sessions keep a reference to detect changes.
#[derive(Debug)]
pub struct CurrentSettings(RwLock<(u32, Arc<TlsSettings>)>);

impl CurrentSettings {
    pub fn new(terms: Arc<TlsSettings>) -> CurrentSettings {
        CurrentSettings(RwLock::new((0, terms)))
    }

    /// Returns the generation number and the settings.
    pub fn terms(&self) -> (u32, Arc<TlsSettings>) {
        self.0.read().clone()
    }

    /// Replaces the settings and increments the generation number.
    pub fn replace(&self, terms: Arc<TlsSettings>) {
        let mut in_force = self.0.write();
        *in_force = (in_force.0.wrapping_add(1), terms);
    }
}

/// Issues session tickets but accepts none.
#[derive(Debug)]
struct OnlyNew(Arc<dyn ProducesTickets>);

impl ProducesTickets for OnlyNew {
    fn enabled(&self) -> bool {
        self.0.enabled()
    }

    fn lifetime(&self) -> u32 {
        self.0.lifetime()
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.0.encrypt(plain)
    }

    fn decrypt(&self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }
}
