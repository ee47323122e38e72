//! Loads the certificate, key, CAs and revocation lists of a listener or the admin port, at startup and on reload. A reload is
//! atomic, and takes effect only if all files are valid.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use metrics::{describe_gauge, gauge};
use parking_lot::RwLock;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::server::VerifierBuilderError;
use rustls::sign::SingleCertAndKey;
use rustls::{CipherSuite, ServerConfig};
use tracing::warn;

use super::certificate::{self, Identity, Summary};
use super::pem::{PemReader, TlsError};
use super::session::Session;
use super::settings::{CurrentSettings, TlsSettings};
use super::verifier::{Clients, Trust};
use crate::config::admin;
use crate::config::listener::{self, CertIdentity, ClientCert, CrlExpired, Protocol};

/// Gauges, in seconds since 1970.
const CERTIFICATE_END: &str = "flotte_tls_certificate_expiry_timestamp_seconds";
/// A hint about the most common defect of a revocation list that can be decoded.
const LIST_ADVICE: &str = ": the list must be version 2 and name its next update; use `openssl ca -gencrl` with `crlnumber` set";
const CRL_END: &str = "flotte_tls_crl_expiry_timestamp_seconds";

/// TLS of one listener, or of the admin port.
#[derive(Debug)]
pub struct Tls {
    files: Files,
    identity: Identity,
    in_force: Arc<CurrentSettings>,
    /// The lock guards only the pointer.
    current: RwLock<Arc<Current>>,
}

/// Validated TLS files, ready to be applied.
#[derive(Debug)]
pub struct Loaded(Arc<Current>);

/// The settings built from the files, with their validity dates.
#[derive(Debug)]
struct Current {
    terms: Arc<TlsSettings>,
    /// The digest of all files, to detect changes.
    digest: [u8; 32],
    certificate: Option<Summary>,
    /// The earliest `nextUpdate` of the revocation lists.
    crl_end: Option<SystemTime>,
}

/// The file paths and TLS options of a listener.
#[derive(Debug, Clone)]
struct Files {
    /// The name of the listener, for messages.
    listener: String,
    /// The table of the configuration, for errors.
    table: String,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
    client_ca: Option<PathBuf>,
    client_cert: ClientCert,
    crl: Option<PathBuf>,
    crl_expired: CrlExpired,
    protocols: Vec<Vec<u8>>,
}

impl Tls {
    /// Reads the files of a listener; blocks.
    pub fn new(config: &listener::Config) -> Result<Tls, TlsError> {
        // Clients built for AWS IoT offer "x-amzn-mqtt-ca".
        let protocols: &[&[u8]] = match config.protocol {
            Protocol::Ws | Protocol::Wss => &[b"http/1.1"],
            _ => &[b"mqtt", b"x-amzn-mqtt-ca"],
        };
        let files = Files {
            listener: config.name.to_string(),
            table: format!("listener.{}.tls", config.name),
            cert: config.tls_cert.clone(),
            key: config.tls_key.clone(),
            client_ca: config.tls_client_ca.clone(),
            client_cert: config.tls_client_cert,
            crl: config.tls_crl.clone(),
            crl_expired: config.tls_crl_expired,
            protocols: protocols.iter().map(|name| name.to_vec()).collect(),
        };
        Tls::of(files, Identity(config.tls_identity))
    }

    /// Reads the files of the admin port; blocks.
    pub fn for_admin(config: &admin::Config) -> Result<Tls, TlsError> {
        let files = Files {
            listener: "admin".into(),
            table: "admin.tls".into(),
            cert: config.tls_cert.clone(),
            key: config.tls_key.clone(),
            client_ca: None,
            client_cert: ClientCert::None,
            crl: None,
            crl_expired: CrlExpired::Accept,
            protocols: vec![b"http/1.1".into()],
        };
        Tls::of(files, Identity(CertIdentity::CommonName))
    }

    fn of(files: Files, identity: Identity) -> Result<Tls, TlsError> {
        let current = files.read()?;
        describe_gauge!(
            CERTIFICATE_END,
            "When the certificate of a listener expires, in seconds since 1970"
        );
        describe_gauge!(
            CRL_END,
            "When the next update of a listener's revocation lists is due, in seconds since 1970"
        );
        Ok(Tls {
            files,
            identity,
            in_force: Arc::new(CurrentSettings::new(Arc::clone(&current.terms))),
            current: RwLock::new(current),
        })
    }

    /// Reads the files again; blocks. Nothing changes before [`Tls::replace`].
    pub fn read(&self) -> Result<Loaded, TlsError> {
        self.files.read().map(Loaded)
    }

    /// Applies the loaded files to new connections. This invalidates existing session tickets, because their holders may no
    /// longer be trusted. Does nothing if the files are unchanged.
    pub fn replace(&self, Loaded(loaded): Loaded) {
        let mut current = self.current.write();
        if current.digest != loaded.digest {
            self.in_force.replace(Arc::clone(&loaded.terms));
            *current = loaded;
        }
    }

    /// A session for a connection that was accepted.
    pub fn accept(&self) -> Result<Session, rustls::Error> {
        Session::server(&self.in_force, self.identity)
    }

    /// The settings in force, for a caller that runs the session itself.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.read().terms.config)
    }

    /// The certificate in force.
    pub fn certificate(&self) -> Option<Summary> {
        self.current.read().certificate.clone()
    }

    /// When the next update of the revocation lists in force is due.
    pub fn crl_end(&self) -> Option<SystemTime> {
        self.current.read().crl_end
    }

    /// Exports the expiry times of the certificate and revocation lists, and logs each file that is not valid at `now`.
    pub fn warn_of_expiry(&self, now: SystemTime) {
        let current = Arc::clone(&self.current.read());
        let Files { listener, .. } = &self.files;
        let certificate = current.certificate.as_ref();
        for (name, end) in [
            (CERTIFICATE_END, certificate.map(|own| own.not_after)),
            (CRL_END, current.crl_end),
        ] {
            let since_1970 = end.and_then(|end| end.duration_since(SystemTime::UNIX_EPOCH).ok());
            if let Some(seconds) = since_1970 {
                gauge!(name, "listener" => listener.clone()).set(seconds.as_secs_f64());
            }
        }
        for warning in self.warnings(now) {
            warn!(%listener, "{warning}");
        }
    }

    /// Warnings about files that are expired or not yet valid at `now`, with the consequences.
    pub fn warnings(&self, now: SystemTime) -> Vec<String> {
        let current = Arc::clone(&self.current.read());
        let Files { cert, crl, .. } = &self.files;
        let name = |file: &Option<PathBuf>| file.clone().unwrap_or_default().display().to_string();
        let mut warnings = Vec::new();
        let certificate = current.certificate.as_ref();
        if certificate.is_some_and(|own| own.not_before > now) {
            let text = "the certificate is not valid yet: clients refuse it";
            warnings.push(format!("{}: {text}", name(cert)));
        }
        if certificate.is_some_and(|own| own.not_after < now) {
            let text = "the certificate has expired: clients refuse it";
            warnings.push(format!("{}: {text}", name(cert)));
        }
        if current.crl_end.is_some_and(|end| end < now) {
            let what_now = match self.files.crl_expired {
                CrlExpired::Accept => "certificates revoked since then are accepted",
                CrlExpired::Refuse => "clients of its authority are refused",
            };
            let text = "a revocation list has expired: replace it and reload";
            warnings.push(format!("{}: {text}; {what_now}", name(crl)));
        }
        warnings
    }
}

impl Files {
    fn read(&self) -> Result<Arc<Current>, TlsError> {
        let mut files = PemReader::new(self.table.clone());
        let cert = files.required("cert", &self.cert)?;
        let key = files.required("key", &self.key)?;
        let provider = Arc::new(provider());
        let certified = files.certified(cert, key, &provider)?;
        let certificate = certified.cert.first().and_then(|own| Summary::of(own));
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|e| files.unusable("cert", cert, e.to_string()))?;
        let (clients, crl_end) = self.clients(&provider, &mut files)?;
        let builder = match &clients {
            Some(clients) => builder.with_client_cert_verifier(Arc::clone(clients) as _),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        // Use the cipher suite order of the provider.
        config.ignore_client_order = true;
        config.alpn_protocols = self.protocols.clone();
        config.ticketer = aws_lc_rs::Ticketer::new()
            .map_err(|e| files.unusable("key", key, format!("cannot create ticket keys: {e}")))?;
        // One ticket is enough, because a device has one connection at a time.
        config.send_tls13_tickets = 1;
        Ok(Arc::new(Current {
            terms: Arc::new(TlsSettings::new(config, clients)),
            digest: files.digest(),
            certificate,
            crl_end,
        }))
    }

    /// Builds the verifier if client certificates are requested. Also returns when the first revocation list expires.
    fn clients(
        &self,
        provider: &Arc<CryptoProvider>,
        files: &mut PemReader,
    ) -> Result<(Option<Arc<Clients>>, Option<SystemTime>), TlsError> {
        if self.client_cert == ClientCert::None {
            return Ok((None, None));
        }
        let file = files.required("client_ca", &self.client_ca)?;
        let authorities = files.authorities("client_ca", file)?;
        let lists: Option<Vec<CertificateRevocationListDer<'_>>> = match &self.crl {
            Some(crl) => Some(files.pem("crl", crl, "revocation list")?),
            None => None,
        };
        let ends = lists.iter().flatten();
        let crl_end = ends
            .filter_map(|list| certificate::list_ends_at(list))
            .min();
        let trust = Trust {
            authorities,
            client_cert: self.client_cert,
            lists,
            crl_expired: self.crl_expired,
        };
        let clients = Clients::new(trust, provider).map_err(|e| match (&self.crl, e) {
            (Some(crl), VerifierBuilderError::InvalidCrl(e)) => {
                let error = rustls::Error::from(e);
                files.unusable("crl", crl, format!("{error}{LIST_ADVICE}"))
            }
            (_, e) => files.unusable("client_ca", file, e.to_string()),
        })?;
        Ok((Some(Arc::new(clients)), crl_end))
    }
}

/// Prefers ChaCha20-Poly1305 regardless of the client's order, because its keys outlast any connection. AES-GCM keys are limited
/// to 2^24 records, or 4.7 hours at 1,000 messages a second. At that limit TLS 1.2 closes the connection. TLS 1.3 requests a key
/// update, which some small clients do not support.
fn provider() -> CryptoProvider {
    const CHACHA20: [CipherSuite; 3] = [
        CipherSuite::TLS13_CHACHA20_POLY1305_SHA256,
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ];
    let mut provider = aws_lc_rs::default_provider();
    let suites = &mut provider.cipher_suites;
    suites.sort_by_key(|suite| !CHACHA20.contains(&suite.suite()));
    provider
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
