//! Loads a listener's certificate, key, CAs and revocation lists, at startup and on reload. A reload is atomic, and takes effect
//! only if all files are valid.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use metrics::{describe_gauge, gauge};
use parking_lot::RwLock;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::server::VerifierBuilderError;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CipherSuite, InconsistentKeys, RootCertStore, ServerConfig};
use sha2::{Digest as _, Sha256};
use tracing::warn;

use super::certificate::{self, Identity};
use super::session::Session;
use super::settings::{CurrentSettings, TlsSettings};
use super::verifier::{Clients, Trust};
use crate::config::listener::{self, ClientCert, CrlExpired, Protocol};
use crate::text_file::{self, TextError};

/// Gauges, in seconds since 1970.
const CERTIFICATE_END: &str = "flotte_tls_certificate_expiry_timestamp_seconds";
/// A hint about the most common defect of a revocation list that can be decoded.
const LIST_ADVICE: &str = ": the list must be version 2 and name its next update; use `openssl ca -gencrl` with `crlnumber` set";
const CRL_END: &str = "flotte_tls_crl_expiry_timestamp_seconds";

/// Why the files of a listener cannot be used; the message names key and file.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{key} = {path:?} cannot be read: {source}")]
    Unreadable {
        key: String,
        path: PathBuf,
        source: TextError,
    },
    #[error("{key} = {path:?}: {problem}")]
    Unusable {
        key: String,
        path: PathBuf,
        problem: String,
    },
    #[error("{key} is not set")]
    Missing { key: String },
}

/// TLS of one listener.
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
    /// The validity period of the certificate.
    certificate_begin: Option<SystemTime>,
    certificate_end: Option<SystemTime>,
    /// The earliest `nextUpdate` of the revocation lists.
    crl_end: Option<SystemTime>,
}

/// The file paths and TLS options of a listener.
#[derive(Debug, Clone)]
struct Files {
    /// The name of the listener, for messages.
    listener: String,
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
            Protocol::Mqtt | Protocol::Mqtts | Protocol::Unix => &[b"mqtt", b"x-amzn-mqtt-ca"],
        };
        let files = Files {
            listener: config.name.to_string(),
            cert: config.tls_cert.clone(),
            key: config.tls_key.clone(),
            client_ca: config.tls_client_ca.clone(),
            client_cert: config.tls_client_cert,
            crl: config.tls_crl.clone(),
            crl_expired: config.tls_crl_expired,
            protocols: protocols.iter().map(|name| name.to_vec()).collect(),
        };
        let current = files.read()?;
        let identity = Identity(config.tls_identity);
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

    /// Exports the expiry times of the certificate and revocation lists, and logs each file that is not valid at `now`.
    pub fn warn_of_expiry(&self, now: SystemTime) {
        let current = Arc::clone(&self.current.read());
        let Files { listener, .. } = &self.files;
        for (name, end) in [
            (CERTIFICATE_END, current.certificate_end),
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
        if current.certificate_begin.is_some_and(|begin| begin > now) {
            let text = "the certificate is not valid yet: clients refuse it";
            warnings.push(format!("{}: {text}", name(cert)));
        }
        if current.certificate_end.is_some_and(|end| end < now) {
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
        let (cert, key) = (
            required(&self.cert, self, "cert")?,
            required(&self.key, self, "key")?,
        );
        let mut seen = Sha256::new();
        let chain: Vec<CertificateDer<'_>> = self.pem("cert", cert, "certificate", &mut seen)?;
        let holds = chain.first().and_then(|first| certificate::holds(first));
        let (certificate_begin, certificate_end) = holds.unzip();
        let bytes = self.bytes("key", key, &mut seen)?;
        let private = private_key(&bytes).map_err(|why| self.unusable("key", key, why))?;
        let provider = Arc::new(provider());
        let certified = certified(chain, private, &provider).map_err(|e| match e {
            rustls::Error::InconsistentKeys(_) => self.unusable(
                "key",
                key,
                format!("not the key of the certificate {cert:?}; the server certificate must be first in that file"),
            ),
            rustls::Error::General(problem) => {
                let taken = "supported keys are RSA with at least 2,048 bits, ECDSA with P-256, P-384 or P-521, and Ed25519";
                self.unusable("key", key, format!("{problem}: {taken}"))
            }
            e => self.unusable("cert", cert, e.to_string()),
        })?;
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|e| self.unusable("cert", cert, e.to_string()))?;
        let (clients, crl_end) = self.clients(&provider, &mut seen)?;
        let builder = match &clients {
            Some(clients) => builder.with_client_cert_verifier(Arc::clone(clients) as _),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
        // Use the cipher suite order of the provider.
        config.ignore_client_order = true;
        config.alpn_protocols = self.protocols.clone();
        config.ticketer = aws_lc_rs::Ticketer::new()
            .map_err(|e| self.unusable("key", key, format!("cannot create ticket keys: {e}")))?;
        // One ticket is enough, because a device has one connection at a time.
        config.send_tls13_tickets = 1;
        Ok(Arc::new(Current {
            terms: Arc::new(TlsSettings::new(config, clients)),
            digest: seen.finalize().into(),
            certificate_begin,
            certificate_end,
            crl_end,
        }))
    }

    /// Builds the verifier if client certificates are requested. Also returns when the first revocation list expires.
    fn clients(
        &self,
        provider: &Arc<CryptoProvider>,
        seen: &mut Sha256,
    ) -> Result<(Option<Arc<Clients>>, Option<SystemTime>), TlsError> {
        if self.client_cert == ClientCert::None {
            return Ok((None, None));
        }
        let file = required(&self.client_ca, self, "client_ca")?;
        let mut authorities = RootCertStore::empty();
        let trusted: Vec<CertificateDer<'_>> = self.pem("client_ca", file, "certificate", seen)?;
        for certificate in trusted {
            authorities
                .add(certificate)
                .map_err(|e| self.unusable("client_ca", file, e.to_string()))?;
        }
        let lists: Option<Vec<CertificateRevocationListDer<'_>>> = match &self.crl {
            Some(crl) => Some(self.pem("crl", crl, "revocation list", seen)?),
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
                self.unusable("crl", crl, format!("{error}{LIST_ADVICE}"))
            }
            (_, e) => self.unusable("client_ca", file, e.to_string()),
        })?;
        Ok((Some(Arc::new(clients)), crl_end))
    }

    /// Reads all items of one type from a PEM file. Fails if there is none.
    fn pem<T: PemObject>(
        &self,
        key: &str,
        path: &Path,
        what: &str,
        seen: &mut Sha256,
    ) -> Result<Vec<T>, TlsError> {
        let bytes = self.bytes(key, path, seen)?;
        let items: Result<Vec<T>, pem::Error> = T::pem_slice_iter(&bytes).collect();
        match items {
            Ok(items) if items.is_empty() => {
                Err(self.unusable(key, path, no_pem(what, &pem::Error::NoItemsFound)))
            }
            Ok(items) => Ok(items),
            Err(e) => Err(self.unusable(key, path, no_pem(what, &e))),
        }
    }

    fn bytes(&self, key: &str, path: &Path, seen: &mut Sha256) -> Result<Vec<u8>, TlsError> {
        let read = text_file::read_pem(path).map(String::into_bytes);
        let bytes = read.map_err(|source| TlsError::Unreadable {
            key: self.key(key),
            path: path.to_owned(),
            source,
        })?;
        // Hash each file separately, so that the boundaries between files are unambiguous.
        seen.update(Sha256::digest(&bytes));
        Ok(bytes)
    }

    fn unusable(&self, key: &str, path: &Path, problem: String) -> TlsError {
        TlsError::Unusable {
            key: self.key(key),
            path: path.to_owned(),
            problem,
        }
    }

    fn key(&self, key: &str) -> String {
        format!("listener.{}.tls.{key}", self.listener)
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

/// Pairs a certificate with its key. Also allows X.509 v1, which rustls cannot parse: clients decide whether to trust it.
fn certified(
    chain: Vec<CertificateDer<'static>>,
    private: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, rustls::Error> {
    let Some(first) = chain
        .first()
        .filter(|first| certificate::is_version_1(first))
    else {
        return CertifiedKey::from_der(chain, private, provider);
    };
    let key = provider.key_provider.load_private_key(private)?;
    let of_key = key.public_key().map(|key| key.to_vec());
    if of_key != certificate::public_key(first) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(CertifiedKey::new(chain, key))
}

/// Parses the private key in a PEM file. The error is a message for the operator.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|error| {
        let is_encrypted = pem.windows(9).any(|word| word == b"ENCRYPTED");
        match is_encrypted {
            true => {
                "the private key has a passphrase: remove it with `openssl pkey -in OLD -out NEW`"
                    .to_owned()
            }
            false => no_pem("private key", &error),
        }
    })
}

fn no_pem(what: &str, error: &pem::Error) -> String {
    match error {
        pem::Error::NoItemsFound => format!("the file has no {what} in PEM format"),
        error => format!("no {what} in PEM format: {error}"),
    }
}

fn required<'a>(path: &'a Option<PathBuf>, files: &Files, key: &str) -> Result<&'a Path, TlsError> {
    path.as_deref().ok_or_else(|| TlsError::Missing {
        key: files.key(key),
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;
