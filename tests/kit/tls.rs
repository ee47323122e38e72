//! Certificates for one test, and TLS clients that use them. rustls verifies the broker's side of the handshake.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams,
    SerialNumber,
};
use rustls::client::ResolvesClientCert;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, SignatureScheme, SupportedProtocolVersion};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::broker::fresh_dir;
use crate::client::Client;
use crate::wire::Version;

/// A certificate authority (CA) with a directory for its files.
pub struct Authority {
    dir: PathBuf,
    issuer: CertifiedIssuer<'static, KeyPair>,
    /// The chain to present after a certificate from this CA. Empty for a root CA.
    chain: Vec<CertificateDer<'static>>,
}

/// A certificate with its key.
pub struct Identity {
    pub cert: CertificateDer<'static>,
    /// The intermediate certificates between `cert` and the root CA.
    pub chain: Vec<CertificateDer<'static>>,
    pub cert_pem: String,
    pub key: PrivateKeyDer<'static>,
    pub key_pem: String,
}

impl Clone for Identity {
    fn clone(&self) -> Self {
        Self {
            cert: self.cert.clone(),
            chain: self.chain.clone(),
            cert_pem: self.cert_pem.clone(),
            key: self.key.clone_key(),
            key_pem: self.key_pem.clone(),
        }
    }
}

impl Authority {
    pub fn new() -> Self {
        let (params, key) = authority_params("the authority of a test");
        let issuer = CertifiedIssuer::self_signed(params, key).expect("a certificate");
        Self::with(issuer, Vec::new())
    }

    /// An intermediate CA signed by this CA, with its own directory.
    pub fn subordinate(&self, name: &str) -> Self {
        let (params, key) = authority_params(name);
        let issuer = CertifiedIssuer::signed_by(params, key, &self.issuer).expect("a certificate");
        let chain = vec![issuer.der().clone()];
        Self::with(issuer, chain)
    }

    fn with(
        issuer: CertifiedIssuer<'static, KeyPair>,
        chain: Vec<CertificateDer<'static>>,
    ) -> Self {
        let authority = Self {
            dir: fresh_dir("tls"),
            issuer,
            chain,
        };
        authority.write("ca.pem", &authority.issuer.pem());
        authority.renew_server();
        authority.revoke(&[]);
        authority
    }

    /// Writes a file into the CA's directory, for use in a broker's configuration.
    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.path(name), text).expect("the directory is ours");
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Writes another certificate for localhost: `server.pem`, `server.key`.
    pub fn renew_server(&self) -> Identity {
        let mut params = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()])
            .expect("names that are well formed");
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let identity = self.sign(params);
        self.write("server.pem", &identity.cert_pem);
        self.write("server.key", &identity.key_pem);
        identity
    }

    /// A certificate for a client with this common name.
    pub fn client(&self, name: &str, serial: u64) -> Identity {
        self.sign(client_params(name, serial))
    }

    /// A client certificate that is valid only in `year`.
    pub fn client_of(&self, year: i32, name: &str, serial: u64) -> Identity {
        let mut params = client_params(name, serial);
        params.not_before = rcgen::date_time_ymd(year, 1, 1);
        params.not_after = rcgen::date_time_ymd(year + 1, 1, 1);
        self.sign(params)
    }

    /// A client certificate that expires at `end`.
    pub fn client_until(&self, name: &str, serial: u64, end: SystemTime) -> Identity {
        let mut params = client_params(name, serial);
        let since_1970 = end.duration_since(SystemTime::UNIX_EPOCH);
        let since_1970 = since_1970.expect("a time of today");
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + since_1970;
        self.sign(params)
    }

    /// A client certificate that is valid from the start of `from_year` to the start of `to_year`.
    pub fn client_between(&self, name: &str, from_year: i32, to_year: i32) -> Identity {
        let mut params = CertificateParams::new([format!("{name}.example")]).expect("a name");
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.not_before = rcgen::date_time_ymd(from_year, 1, 1);
        params.not_after = rcgen::date_time_ymd(to_year, 1, 1);
        self.sign(params)
    }

    /// A certificate with this DNS name for both server and client authentication, valid until the start of `year`.
    pub fn node(&self, name: &str, year: i32) -> Identity {
        let mut params = CertificateParams::new([name.to_owned()]).expect("a name");
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        self.sign(params)
    }

    /// The certificate of this CA.
    pub fn pem(&self) -> String {
        self.issuer.pem()
    }

    fn sign(&self, params: CertificateParams) -> Identity {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        let cert = params.signed_by(&key, &self.issuer).expect("a certificate");
        Identity {
            cert: cert.der().clone(),
            chain: self.chain.clone(),
            cert_pem: cert.pem(),
            key: PrivateKeyDer::try_from(key.serialize_der()).expect("a key in PKCS 8"),
            key_pem: key.serialize_pem(),
        }
    }

    /// Writes `crl.pem`, which revokes the certificates with these serial numbers.
    pub fn revoke(&self, serials: &[u64]) {
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: rcgen::date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2020, 1, 1),
            next_update: rcgen::date_time_ymd(2120, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = params.signed_by(&self.issuer).expect("a list");
        self.write("crl.pem", &list.pem().expect("a list"));
    }

    /// A client configuration that trusts this CA and presents `identity`, if given.
    pub fn client_config(&self, identity: Option<&Identity>) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).expect("an authority");
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("versions of the provider")
            .with_root_certificates(roots);
        match identity {
            None => builder.with_no_client_auth(),
            Some(identity) => {
                let certs = [&[identity.cert.clone()][..], &identity.chain].concat();
                builder
                    .with_client_auth_cert(certs, identity.key.clone_key())
                    .expect("the key fits the cert")
            }
        }
    }

    /// A client configuration whose certificate can be replaced while earlier TLS sessions stay resumable.
    pub fn client_with(
        &self,
        wallet: &Arc<Wallet>,
        version: &'static SupportedProtocolVersion,
    ) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(self.issuer.der().clone()).expect("an authority");
        ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_protocol_versions(&[version])
            .expect("a version of the provider")
            .with_root_certificates(roots)
            .with_client_cert_resolver(Arc::clone(wallet) as _)
    }

    /// A TLS connection; the error is that of the handshake.
    pub async fn dial(
        &self,
        address: SocketAddr,
        identity: Option<&Identity>,
    ) -> io::Result<TlsStream<TcpStream>> {
        dial(address, self.client_config(identity).into()).await
    }

    /// A client on a TLS connection that has sent nothing.
    pub async fn client_at(
        &self,
        address: SocketAddr,
        identity: Option<&Identity>,
        version: Version,
    ) -> Client {
        let stream = self.dial(address, identity).await;
        Client::over(stream.expect("a handshake"), version)
    }
}

/// Holds a client certificate that the test can replace.
#[derive(Debug)]
pub struct Wallet(Mutex<Arc<CertifiedKey>>);

impl Wallet {
    pub fn new(identity: &Identity) -> Self {
        Self(Mutex::new(certified(identity)))
    }

    pub fn put(&self, identity: &Identity) {
        *self.0.lock().expect("nobody panicked") = certified(identity);
    }
}

impl ResolvesClientCert for Wallet {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0.lock().expect("nobody panicked")))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn certified(identity: &Identity) -> Arc<CertifiedKey> {
    let certs = [&[identity.cert.clone()][..], &identity.chain].concat();
    let provider = aws_lc_rs::default_provider();
    let certified = CertifiedKey::from_der(certs, identity.key.clone_key(), &provider);
    Arc::new(certified.expect("the key fits the cert"))
}

impl Default for Authority {
    fn default() -> Self {
        Self::new()
    }
}

fn authority_params(name: &str) -> (CertificateParams, KeyPair) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.distinguished_name.push(DnType::CommonName, name);
    (
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key"),
    )
}

fn client_params(name: &str, serial: u64) -> CertificateParams {
    let mut params = CertificateParams::new([format!("{name}.example")]).expect("a name");
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.serial_number = Some(SerialNumber::from(serial));
    params
}

/// A TLS connection to localhost.
pub async fn dial(
    address: SocketAddr,
    config: Arc<ClientConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let name = "localhost".try_into().expect("a name");
    TlsConnector::from(config).connect(name, stream).await
}
