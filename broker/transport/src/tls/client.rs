//! Builds the TLS settings of every client: whom it trusts, which certificate it shows, and what it offers. Each `key` is the
//! configuration key or the flag that names a file, and appears in errors. The functions that read files block.

use std::path::Path;
use std::sync::Arc;

use flotte_config::listener::CrlExpired;
use flotte_config::{SetupError, bridge};
use flotte_text::text_file;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::{
    ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    SupportedProtocolVersion,
};

use super::key_exchange;
use super::pem;
use super::server_verifier::Servers;
use super::signatures::Signatures;
use super::trust::{Lists, Trust};

/// A builder of client settings. Unless told otherwise, it offers TLS 1.2 and 1.3, no certificate and no ALPN.
pub struct ClientTls {
    verification: Verification,
    identity: Option<Arc<SingleCertAndKey>>,
    versions: Vec<&'static SupportedProtocolVersion>,
    alpn: Vec<Vec<u8>>,
}

enum Verification {
    Roots(RootCertStore),
    Verifier(Arc<dyn ServerCertVerifier>),
}

impl ClientTls {
    /// Trusts the CAs in the file `ca`, or else those of the system.
    pub fn trusting(key: &'static str, ca: Option<&Path>) -> Result<Self, SetupError> {
        Ok(Self::with_verifier(Arc::new(servers(key, ca, None)?)))
    }

    /// Accepts each certificate of the CAs in the file `ca`, whichever host it names. Old kinds of certificate pass too.
    pub fn trusting_any_name(key: &'static str, ca: &Path) -> Result<Self, SetupError> {
        let mut verifier = servers(key, Some(ca), None)?;
        (verifier.takes_any_name, verifier.takes_old) = (true, true);
        Ok(Self::with_verifier(Arc::new(verifier)))
    }

    /// The settings of a bridge, without its own certificate.
    pub fn of_bridge(config: &bridge::Config) -> Result<Self, SetupError> {
        let parse = |text: &[u8]| {
            Lists::new(pem::items(text, "revocation list")?, CrlExpired::Accept)
                .map_err(|error| error.to_string())
        };
        let lists = config
            .tls_crl
            .as_deref()
            .map(|path| read("bridge.tls.crl", path, parse));
        let mut verifier = servers(
            "bridge.tls.ca",
            config.tls_ca.as_deref(),
            lists.transpose()?,
        )?;
        verifier.takes_old = config.tls_old_certificates;
        Ok(Self::with_verifier(Arc::new(verifier)))
    }

    pub fn with_roots(roots: RootCertStore) -> Self {
        Self::new(Verification::Roots(roots))
    }

    /// Accepts every certificate.
    pub fn insecure() -> Self {
        Self::with_verifier(Arc::new(AcceptAnyCertificate(Signatures::default())))
    }

    pub(super) fn with_verifier(verifier: Arc<dyn ServerCertVerifier>) -> Self {
        Self::new(Verification::Verifier(verifier))
    }

    fn new(verification: Verification) -> Self {
        ClientTls {
            verification,
            identity: None,
            versions: rustls::DEFAULT_VERSIONS.to_vec(),
            alpn: Vec::new(),
        }
    }

    /// Shows the certificate chain in the file `chain`, whose private key is in the file `private`.
    pub fn identity_from(
        self,
        chain_key: &'static str,
        chain: &Path,
        private_key: &'static str,
        private: &Path,
    ) -> Result<Self, SetupError> {
        let certificates = certificates(chain_key, chain)?;
        let private = read(private_key, private, pem::private_key)?;
        let certified = pem::certified(certificates, private, &default_provider())
            .map_err(|error| SetupError::file(chain_key, chain, error))?;
        Ok(self.identity(Arc::new(certified.into())))
    }

    pub(super) fn identity(mut self, identity: Arc<SingleCertAndKey>) -> Self {
        self.identity = Some(identity);
        self
    }

    /// Offers only this version.
    pub fn version(mut self, version: &'static SupportedProtocolVersion) -> Self {
        self.versions = vec![version];
        self
    }

    /// Offers this application protocol.
    pub fn alpn(mut self, protocol: &str) -> Self {
        self.alpn.push(protocol.into());
        self
    }

    pub fn build(self) -> ClientConfig {
        let builder =
            ClientConfig::builder_with_provider(Arc::new(key_exchange::client_provider()))
                .with_protocol_versions(&self.versions)
                .expect("the default provider supports every version");
        let builder = match self.verification {
            Verification::Roots(roots) => builder.with_root_certificates(roots),
            Verification::Verifier(verifier) => builder
                .dangerous()
                .with_custom_certificate_verifier(verifier),
        };
        let mut config = match self.identity {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        };
        config.kx_selector = &key_exchange::OneShare;
        config.alpn_protocols = self.alpn;
        config
    }
}

/// The CAs in the file `ca`, or else those of the system: at least one. For libraries that build their own settings.
pub fn authorities(
    key: &'static str,
    ca: Option<&Path>,
) -> Result<Vec<CertificateDer<'static>>, SetupError> {
    match ca {
        Some(path) => certificates(key, path),
        None => Some(rustls_native_certs::load_native_certs().certs)
            .filter(|certificates| !certificates.is_empty())
            .ok_or(SetupError::NoAuthorities { key }),
    }
}

fn servers(
    key: &'static str,
    ca: Option<&Path>,
    lists: Option<Lists>,
) -> Result<Servers, SetupError> {
    let mut all = authorities(key, ca)?;
    // One bad certificate of the system must not hide the others.
    all.retain(|der| ca.is_some() || webpki::anchor_from_trusted_cert(der).is_ok());
    match (Trust::new(&all, lists), ca) {
        (Ok(trust), _) if !all.is_empty() => Ok(Servers::new(trust)),
        (Err(error), Some(path)) => Err(SetupError::file(key, path, error)),
        _ => Err(SetupError::NoAuthorities { key }),
    }
}

fn certificates(
    key: &'static str,
    path: &Path,
) -> Result<Vec<CertificateDer<'static>>, SetupError> {
    read(key, path, |text| pem::items(text, "certificate"))
}

fn read<T>(
    key: &'static str,
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, String>,
) -> Result<T, SetupError> {
    let text = text_file::read_pem(path).map_err(|error| SetupError::file(key, path, error))?;
    parse(text.as_bytes()).map_err(|problem| SetupError::file(key, path, problem))
}

/// Accepts every server certificate.
#[derive(Debug)]
struct AcceptAnyCertificate(Signatures);

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.of_tls_12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.of_tls_13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.0.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_key_and_the_file_at_fault() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = |name: &str, text: String| {
            std::fs::write(dir.path().join(name), text).expect("a file");
            dir.path().join(name)
        };
        let new = || rcgen::generate_simple_self_signed(["a".to_owned()]).expect("a certificate");
        let (own, other) = (new(), new());
        let cert = file("cert", own.cert.pem());
        let key = file("key", own.signing_key.serialize_pem());
        let other = file("other", other.signing_key.serialize_pem());
        let error = |ca: &Path, cert: &Path, key: &Path| {
            let tls = ClientTls::trusting("CA", Some(ca));
            let tls = tls.and_then(|tls| tls.identity_from("CERT", cert, "KEY", key));
            tls.err().map(|error| error.to_string())
        };
        let lacks = |name, path: &Path, what| {
            Some(format!(
                "{name} = {path:?}: the file has no {what} in PEM format"
            ))
        };
        assert_eq!(error(&cert, &cert, &key), None);
        assert_eq!(error(&key, &cert, &key), lacks("CA", &key, "certificate"));
        assert_eq!(error(&cert, &key, &key), lacks("CERT", &key, "certificate"));
        assert_eq!(
            error(&cert, &cert, &cert),
            lacks("KEY", &cert, "private key")
        );
        assert!(error(&cert, &cert, &other).is_some_and(|error| error.starts_with("CERT = ")));
    }
}
