//! Loads the certificate, key, CAs and revocation lists of a listener or the admin port, at startup and on reload. A reload is
//! atomic, and takes effect only if all files are valid.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use flotte_config::admin;
use flotte_config::listener::{self, CertFiles, CertIdentity, ClientCert, CrlExpired, Protocol};
use metrics::{describe_gauge, gauge};
use parking_lot::RwLock;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::CertificateDer;
use rustls::{CipherSuite, ServerConfig};
use tracing::warn;

use super::by_name::ByName;
use super::certificate::{self, Identity, Summary};
use super::pem::{PemReader, TlsError};
use super::session::Session;
use super::settings::{CurrentSettings, TlsSettings};
use super::trust::Lists;
use super::verifier::{ClientRules, Clients};

/// Gauges, in seconds since 1970.
const CERTIFICATE_END: &str = "flotte_tls_certificate_expiry_timestamp_seconds";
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
    /// Each certificate with its file.
    certificates: Vec<(PathBuf, Summary)>,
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
    chain: Option<PathBuf>,
    more: Vec<CertFiles>,
    record_bytes_max: Option<u16>,
    client_ca: Option<PathBuf>,
    takes_old: bool,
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
            chain: config.tls_chain.clone(),
            more: config.tls_more.clone(),
            record_bytes_max: config.tls_max_record_bytes,
            client_ca: config.tls_client_ca.clone(),
            takes_old: config.tls_old_certificates,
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
            chain: None,
            more: Vec::new(),
            record_bytes_max: None,
            client_ca: None,
            takes_old: false,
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

    /// The certificate that expires first.
    pub fn certificate(&self) -> Option<Summary> {
        let current = self.current.read();
        let all = current.certificates.iter().map(|(_, own)| own);
        all.min_by_key(|own| own.not_after).cloned()
    }

    /// The CAs of client certificates. Empty if the listener requests none.
    pub fn authorities(&self) -> Vec<Summary> {
        let clients = self.current.read().terms.clients.clone();
        clients.map_or(Vec::new(), |one| one.trust.summaries())
    }

    /// When the next update of the revocation lists in force is due.
    pub fn crl_end(&self) -> Option<SystemTime> {
        self.current.read().crl_end
    }

    /// Exports the expiry times of the certificate and revocation lists, and logs each file that is not valid at `now`.
    pub fn warn_of_expiry(&self, now: SystemTime) {
        let current = Arc::clone(&self.current.read());
        let Files { listener, .. } = &self.files;
        for (name, end) in [
            (CERTIFICATE_END, self.certificate().map(|own| own.not_after)),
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
        let mut warnings = Vec::new();
        for (file, own) in &current.certificates {
            if own.not_before > now {
                warnings.push(format!(
                    "{}: the certificate is not valid yet: clients refuse it",
                    file.display()
                ));
            }
            if own.not_after < now {
                warnings.push(format!(
                    "{}: the certificate has expired: clients refuse it",
                    file.display()
                ));
            }
        }
        if current.crl_end.is_some_and(|end| end < now) {
            let what_now = match self.files.crl_expired {
                CrlExpired::Accept => "certificates revoked since then are accepted",
                CrlExpired::Refuse => "clients of its authority are refused",
            };
            let text = "a revocation list has expired: replace it and reload";
            let file = self.files.crl.clone().unwrap_or_default();
            warnings.push(format!("{}: {text}; {what_now}", file.display()));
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
        let issuers: Vec<CertificateDer<'_>> = match &self.chain {
            Some(chain) => files.pem("chain", chain, "certificate")?,
            None => Vec::new(),
        };
        let (mut all, mut certificates) = (Vec::new(), Vec::new());
        let more = self
            .more
            .iter()
            .map(|one| (one.cert.as_path(), one.key.as_path()));
        for (cert, key) in [(cert, key)].into_iter().chain(more) {
            let mut certified = files.certified(cert, key, &provider)?;
            complete(&mut certified.cert, &issuers);
            certificates.extend(
                certified
                    .cert
                    .first()
                    .and_then(|own| Some((cert.to_owned(), Summary::of(own)?))),
            );
            all.push(certified);
        }
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|e| files.unusable("cert", cert, e.to_string()))?;
        let clients = self.clients(&mut files)?;
        let crl_end = clients.as_ref().and_then(|one| one.trust.next_update());
        let builder = match &clients {
            Some(clients) => builder.with_client_cert_verifier(Arc::clone(clients) as _),
            None => builder.with_no_client_auth(),
        };
        let mut config = builder.with_cert_resolver(Arc::new(ByName::new(all)));
        config.max_fragment_size = self.record_bytes_max.map(usize::from);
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
            certificates,
            crl_end,
        }))
    }

    /// Builds the verifier if client certificates are requested.
    fn clients(&self, files: &mut PemReader) -> Result<Option<Arc<Clients>>, TlsError> {
        if self.client_cert == ClientCert::None {
            return Ok(None);
        }
        let file = files.required("client_ca", &self.client_ca)?;
        let lists = self.crl.as_deref().map(|crl| {
            Lists::new(files.pem("crl", crl, "revocation list")?, self.crl_expired)
                .map_err(|error| files.unusable("crl", crl, error.to_string()))
        });
        let trust = files.trust("client_ca", file, lists.transpose()?)?;
        let rules = ClientRules {
            is_optional: self.client_cert == ClientCert::Optional,
            takes_old: self.takes_old,
        };
        Ok(Some(Arc::new(Clients::new(trust, rules))))
    }
}

/// Appends the intermediate CAs among `issuers` that lead from the end of a chain to its root.
fn complete(chain: &mut Vec<CertificateDer<'static>>, issuers: &[CertificateDer<'static>]) {
    while let Some(last) = chain.last()
        && let Some(issuer) = issuers
            .iter()
            .find(|one| certificate::is_issued_by(last, one))
        && !certificate::is_self_issued(issuer)
        && !chain.contains(issuer)
    {
        chain.push(issuer.clone());
    }
}

/// Prefers ChaCha20-Poly1305 regardless of the client's order, because its keys outlast any connection. AES-GCM keys are limited
/// to 2^24 records, or 4.7 hours at 1,000 messages a second. At that limit TLS 1.2 closes the connection. TLS 1.3 requests a key
/// update, which some small clients do not support.
pub(super) fn provider() -> CryptoProvider {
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
mod tests {
    use std::path::Path;

    use rcgen::{
        BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
        DnType, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SerialNumber,
    };
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, UnixTime};
    use rustls::server::danger::ClientCertVerifier as _;
    use tempfile::TempDir;

    use super::*;
    use crate::tls::session::SessionError;

    type Authority = CertifiedIssuer<'static, KeyPair>;

    struct Fixture {
        dir: TempDir,
        authority: Authority,
        config: listener::Config,
    }

    /// A certificate and its key, made by OpenSSL 3.0 for a request of "localhost" with `openssl x509 -req -CA ca.crt -CAkey ca.key`.
    const OF_OPENSSL: (&str, &str) = (
        "-----BEGIN CERTIFICATE-----\n\
     MIIBKDCBzgIUfqK8nsvnD+Fqo4x6kaHt/MvrYHkwCgYIKoZIzj0EAwIwFzEVMBMG\n\
     A1UEAwwMQW4gYXV0aG9yaXR5MCAXDTI2MTIxODA0MzAzMFoYDzIxMjYxMTI0MDQz\n\
     MDMwWjAUMRIwEAYDVQQDDAlsb2NhbGhvc3QwWTATBgcqhkjOPQIBBggqhkjOPQMB\n\
     BwNCAARCeqG8eIopehDt1RZbvT+him608voxT89hxGZfN3pS3eQIYmkJA0eLVSt7\n\
     xKFuTU0xoIUAbs0CapPWdvSsTPrlMAoGCCqGSM49BAMCA0kAMEYCIQCuP9n6JobJ\n\
     buQqaHczd5NaAxX5zDuIATLz0s65+mqdtwIhANRqjAas4TJ52Zvx2TxUgv1XWgMT\n\
     jTSN3WkRkXVNL+bG\n\
     -----END CERTIFICATE-----\n",
        "-----BEGIN PRIVATE KEY-----\n\
     MIGHAgEAMBMGByqGSM49AgEGCCqGSM49AwEHBG0wawIBAQQgsfI+dButvO+zrexe\n\
     cmLLCZYsoE9l5bp831/gBloqX0ahRANCAARCeqG8eIopehDt1RZbvT+him608vox\n\
     T89hxGZfN3pS3eQIYmkJA0eLVSt7xKFuTU0xoIUAbs0CapPWdvSsTPrl\n\
     -----END PRIVATE KEY-----\n",
    );

    fn authority() -> Authority {
        let params = authority_params("root", 1);
        CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap()
    }

    fn authority_params(name: &str, serial: u64) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(SerialNumber::from(serial));
        params
    }

    /// A listener with a certificate for "localhost" that requires client certificates.
    fn fixture() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let authority = authority();
        let path = |name: &str| Some(dir.path().join(name));
        let config = listener::Config {
            protocol: Protocol::Mqtts,
            tls_cert: path("cert.pem"),
            tls_key: path("key.pem"),
            tls_client_ca: path("ca.pem"),
            tls_client_cert: ClientCert::Required,
            tls_crl: path("crl.pem"),
            ..Default::default()
        };
        std::fs::write(dir.path().join("ca.pem"), authority.pem()).unwrap();
        std::fs::write(dir.path().join("crl.pem"), crl(&authority, 7, 2120)).unwrap();
        let (cert, key) = certificate(&authority);
        std::fs::write(dir.path().join("cert.pem"), cert).unwrap();
        std::fs::write(dir.path().join("key.pem"), key).unwrap();
        Fixture {
            dir,
            authority,
            config,
        }
    }

    fn certificate(authority: &Authority) -> (String, String) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        let cert = params.signed_by(&key, authority).unwrap();
        (cert.pem(), key.serialize_pem())
    }

    /// A list that revokes `serial` and expires at the start of the year `until`.
    fn crl(authority: &Authority, serial: u64, until: i32) -> String {
        let revoked = RevokedCertParams {
            serial_number: SerialNumber::from(serial),
            revocation_time: rcgen::date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2020, 1, 1),
            next_update: rcgen::date_time_ymd(until, 1, 1),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(authority).unwrap().pem().unwrap()
    }

    impl Fixture {
        fn write(&self, name: &str, text: &str) {
            std::fs::write(self.dir.path().join(name), text).unwrap();
        }

        fn refused(&self) -> String {
            let error = Tls::new(&self.config).unwrap_err().to_string();
            error.replace(&*self.dir.path().to_string_lossy(), "")
        }
    }

    #[test]
    fn matching_files_are_accepted() {
        Tls::new(&fixture().config).unwrap();
    }

    /// Byte order marks and other line endings must not hide a certificate.
    #[test]
    fn files_are_accepted_however_they_were_saved() {
        let fixture = fixture();
        let good = |name: &str| std::fs::read_to_string(fixture.dir.path().join(name)).unwrap();
        let (cert, ca) = (good("cert.pem"), good("ca.pem"));
        for same in [
            format!("\u{feff}{cert}{ca}"),
            format!("\u{feff}{cert}\u{feff}{ca}"),
            format!("{}{}", cert.trim_end(), ca),
            format!("{cert}{ca}").replace('\n', "\r\n  "),
        ] {
            fixture.write("cert.pem", &same);
            Tls::new(&fixture.config).unwrap();
            let chain = PemReader::new("tls".into()).pem::<CertificateDer<'_>>(
                "cert",
                &fixture.dir.path().join("cert.pem"),
                "certificate",
            );
            assert_eq!(chain.unwrap().len(), 2, "{same:?}");
        }
    }

    #[test]
    fn a_file_error_names_the_key_and_path() {
        let fixture = fixture();
        let (other_cert, other_key) = certificate(&fixture.authority);
        let good = |name: &str| std::fs::read_to_string(fixture.dir.path().join(name)).unwrap();
        let (cert, key, ca, crl) = (
            good("cert.pem"),
            good("key.pem"),
            good("ca.pem"),
            good("crl.pem"),
        );
        for (file, content, expected) in [
            (
                "cert.pem",
                "",
                r#"listener.mqtt.tls.cert = "/cert.pem": the file has no certificate in PEM format"#,
            ),
            (
                "cert.pem",
                &key,
                r#"listener.mqtt.tls.cert = "/cert.pem": the file has no certificate in PEM format"#,
            ),
            (
                "cert.pem",
                &other_cert,
                r#"listener.mqtt.tls.key = "/key.pem": not the key of the certificate "/cert.pem"; the server certificate must be first in that file"#,
            ),
            (
                "key.pem",
                &other_key,
                r#"listener.mqtt.tls.key = "/key.pem": not the key of the certificate "/cert.pem"; the server certificate must be first in that file"#,
            ),
            (
                "key.pem",
                &cert,
                r#"listener.mqtt.tls.key = "/key.pem": the file has no private key in PEM format"#,
            ),
            (
                "ca.pem",
                "nothing",
                r#"listener.mqtt.tls.client_ca = "/ca.pem": the file has no certificate in PEM format"#,
            ),
            (
                "crl.pem",
                &ca,
                r#"listener.mqtt.tls.crl = "/crl.pem": the file has no revocation list in PEM format"#,
            ),
        ] {
            fixture.write(file, content);
            assert_eq!(fixture.refused(), expected, "{file}");
            for (file, content) in [
                ("cert.pem", &cert),
                ("key.pem", &key),
                ("ca.pem", &ca),
                ("crl.pem", &crl),
            ] {
                fixture.write(file, content);
            }
        }
        fixture.write(
            "key.pem",
            "-----BEGIN PRIVATE KEY-----\n%%%\n-----END PRIVATE KEY-----\n",
        );
        assert!(fixture.refused().starts_with(
            r#"listener.mqtt.tls.key = "/key.pem" cannot be read: line 2: invalid PEM"#
        ));
        for kind in ["ENCRYPTED PRIVATE KEY", "RSA PRIVATE KEY"] {
            let key = format!(
                "-----BEGIN {kind}-----\nProc-Type: 4,ENCRYPTED\n\nQUJD\n-----END {kind}-----\n"
            );
            fixture.write("key.pem", &key);
            let refused = fixture.refused();
            assert!(refused.contains("has a passphrase"), "{refused}");
        }
        std::fs::remove_file(fixture.dir.path().join("key.pem")).unwrap();
        assert!(
            fixture
                .refused()
                .starts_with(r#"listener.mqtt.tls.key = "/key.pem" cannot be read: "#)
        );
    }

    #[test]
    fn a_reload_changes_all_or_nothing() {
        let fixture = fixture();
        let tls = Tls::new(&fixture.config).unwrap();
        let before = Arc::clone(&tls.current.read());
        let (cert, key) = certificate(&fixture.authority);
        fixture.write("cert.pem", &cert);
        tls.read().unwrap_err();
        assert!(Arc::ptr_eq(&before, &tls.current.read()));
        fixture.write("key.pem", &key);
        let loaded = tls.read().unwrap();
        assert!(Arc::ptr_eq(&before, &tls.current.read()), "not yet");
        tls.replace(loaded);
        assert!(!Arc::ptr_eq(&before, &tls.current.read()));
    }

    #[test]
    fn a_listener_without_a_file_that_it_needs_is_refused() {
        let mut fixture = fixture();
        fixture.config.tls_client_ca = None;
        assert_eq!(fixture.refused(), "listener.mqtt.tls.client_ca is not set");
        assert!(Path::new(&fixture.dir.path().join("key.pem")).exists());
    }

    #[test]
    fn a_v1_certificate_is_accepted_with_its_own_key() {
        let fixture = fixture();
        fixture.write("cert.pem", OF_OPENSSL.0);
        assert!(fixture.refused().contains("not the key of the certificate"));
        fixture.write("key.pem", OF_OPENSSL.1);
        Tls::new(&fixture.config).unwrap();
    }

    #[test]
    fn a_byte_order_mark_is_ignored() {
        let fixture = fixture();
        for name in ["cert.pem", "key.pem", "crl.pem"] {
            let text = std::fs::read_to_string(fixture.dir.path().join(name)).unwrap();
            fixture.write(name, &format!("\u{feff}{text}"));
        }
        let other = CertifiedIssuer::self_signed(
            authority_params("other", 2),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        let both = format!(
            "\u{feff}{}{}",
            fixture.authority.pem(),
            other.unwrap().pem()
        );
        fixture.write("ca.pem", &both);
        let tls = Tls::new(&fixture.config).unwrap();
        let current = Arc::clone(&tls.current.read());
        let clients = current.terms.clients.as_ref().unwrap();
        assert_eq!(clients.root_hint_subjects().len(), 2);
    }

    /// Otherwise a reload that only adds a user would invalidate all session tickets and verify all certificates again.
    #[test]
    fn reloading_unchanged_files_changes_nothing() {
        let fixture = fixture();
        let tls = Tls::new(&fixture.config).unwrap();
        let number = || tls.in_force.terms().0;
        let before = number();
        tls.replace(tls.read().unwrap());
        assert_eq!(number(), before);
        fixture.write("crl.pem", &crl(&fixture.authority, 7, 2121));
        tls.replace(tls.read().unwrap());
        assert_ne!(number(), before);
    }

    #[test]
    fn ciphers_without_a_record_limit_are_preferred_in_both_versions() {
        let tls = Tls::new(&fixture().config).unwrap();
        let config = Arc::clone(&tls.current.read().terms.config);
        assert!(config.ignore_client_order);
        let names: Vec<String> = config
            .crypto_provider()
            .cipher_suites
            .iter()
            .map(|suite| format!("{:?}", suite.suite()))
            .collect();
        let (first, others) = names.split_at(3);
        assert!(first.iter().all(|name| name.contains("CHACHA20")));
        assert!(others.iter().all(|name| name.contains("AES")) && others.len() == 6);
    }

    /// Verifies a chain: the client's certificate first, then its issuers.
    fn verify(fixture: &Fixture, chain: &[&CertificateDer<'static>]) -> Result<(), String> {
        let tls = Tls::new(&fixture.config).unwrap();
        let current = Arc::clone(&tls.current.read());
        let others: Vec<CertificateDer<'_>> = chain[1..].iter().map(|&one| one.clone()).collect();
        let clients = current.terms.clients.as_ref().unwrap();
        let verified = clients.verify_client_cert(chain[0], &others, UnixTime::now());
        let describe = |error| SessionError::from(error).to_string();
        verified.map(|_| ()).map_err(describe)
    }

    fn device(authority: &Authority, serial: u64) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.serial_number = Some(SerialNumber::from(serial));
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        params.signed_by(&key, authority).unwrap().der().clone()
    }

    #[test]
    fn an_expired_crl_is_used_or_refuses_clients_as_configured() {
        let mut fixture = fixture();
        fixture.write("crl.pem", &crl(&fixture.authority, 7, 2021));
        let (good, revoked) = (device(&fixture.authority, 8), device(&fixture.authority, 7));
        assert_eq!(verify(&fixture, &[&good]), Ok(()));
        assert!(verify(&fixture, &[&revoked]).is_err());
        let tls = Tls::new(&fixture.config).unwrap();
        let end = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1_609_459_200);
        assert_eq!(tls.current.read().crl_end, Some(end));
        fixture.config.tls_crl_expired = CrlExpired::Refuse;
        let refused = verify(&fixture, &[&good]).unwrap_err();
        assert!(refused.contains("past its next update"), "{refused}");
    }

    #[test]
    fn a_list_that_a_newer_one_replaces_is_not_overdue() {
        let fixture = fixture();
        let newer = CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2021, 1, 1),
            next_update: rcgen::date_time_ymd(2120, 1, 1),
            crl_number: SerialNumber::from(2),
            issuing_distribution_point: None,
            revoked_certs: Vec::new(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        for (signer, warnings) in [(&fixture.authority, 0), (&authority(), 1)] {
            let newer = newer.signed_by(signer).unwrap().pem().unwrap();
            fixture.write("crl.pem", &(crl(&fixture.authority, 7, 2021) + &newer));
            let tls = Tls::new(&fixture.config).unwrap();
            assert_eq!(tls.warnings(SystemTime::now()).len(), warnings);
        }
    }

    #[test]
    fn a_client_stays_trusted_if_its_ca_is_renewed_after_its_connect() {
        let fixture = fixture();
        let mut renewed = authority_params("root", 2);
        renewed.not_before = rcgen::date_time_ymd(2021, 1, 1);
        fixture.write(
            "ca.pem",
            &renewed.self_signed(fixture.authority.key()).unwrap().pem(),
        );
        let tls = Tls::new(&fixture.config).unwrap();
        let clients = tls.in_force.terms().1.clients.clone().unwrap();
        let in_2020 = UnixTime::since_unix_epoch(std::time::Duration::from_secs(1_600_000_000));
        assert!(clients.still_take(&[device(&fixture.authority, 8)], in_2020));
    }

    #[test]
    fn each_issuer_of_client_certificates_needs_a_crl() {
        let fixture = fixture();
        let root = &fixture.authority;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let plant = CertifiedIssuer::signed_by(authority_params("plant", 13), key, root).unwrap();
        let (good, revoked) = (device(&plant, 8), device(&plant, 7));
        let refused = verify(&fixture, &[&good, plant.der()]).unwrap_err();
        assert!(
            refused.contains("no revocation list of the authority"),
            "{refused}"
        );
        // The list of the issuing CA is enough. The list of the root can revoke the issuing CA itself.
        let of_plant = crl(&plant, 7, 2120);
        for (lists, is_taken) in [
            (of_plant.clone(), true),
            (crl(root, 7, 2120) + &of_plant, true),
            (crl(root, 13, 2120) + &of_plant, false),
        ] {
            fixture.write("crl.pem", &lists);
            let result = verify(&fixture, &[&good, plant.der()]);
            assert_eq!(result.is_ok(), is_taken, "{result:?}");
            assert!(verify(&fixture, &[&revoked, plant.der()]).is_err());
        }
    }

    #[test]
    fn the_error_for_a_v1_client_certificate_explains_the_fix() {
        let certificate = CertificateDer::from_pem_slice(OF_OPENSSL.0.as_bytes()).unwrap();
        let refused = verify(&fixture(), &[&certificate]).unwrap_err();
        assert!(refused.contains("-extfile"), "{refused}");
    }
}
