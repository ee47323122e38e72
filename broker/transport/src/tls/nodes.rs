//! Loads `[cluster.tls]`, at startup and on reload. A node refuses files with which it would not accept itself.

use std::sync::Arc;
use std::time::SystemTime;

use flotte_cluster_process::tls::{Credentials, Tls};
use flotte_config::cluster::Config;
use metrics::gauge;
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::UnixTime;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use tokio::sync::watch;

use super::certificate::Summary;
use super::client::ClientTls;
use super::node_verifier::NodeVerifier;
use super::pem::{PemReader, TlsError};

/// This node's credentials towards other nodes. Clones share them.
#[derive(Clone)]
pub struct NodeTls {
    config: Config,
    current: watch::Sender<Credentials>,
    /// Describes the certificates in `current`.
    summaries: Arc<Mutex<Summaries>>,
}

struct Summaries {
    own: Option<Summary>,
    authorities: Vec<Summary>,
}

impl NodeTls {
    /// Reads the files; blocks.
    pub fn new(config: &Config) -> Result<NodeTls, TlsError> {
        let (credentials, summaries) = load(config)?;
        Ok(NodeTls {
            current: watch::Sender::new(credentials),
            summaries: Arc::new(Mutex::new(summaries)),
            config: config.clone(),
        })
    }

    /// Reads the files again; blocks. After an error, the previous credentials stay in use.
    pub fn reload(&self) -> Result<(), TlsError> {
        let (credentials, summaries) = load(&self.config)?;
        self.current.send_replace(credentials);
        *self.summaries.lock() = summaries;
        Ok(())
    }

    pub fn certificate(&self) -> Option<Summary> {
        self.summaries.lock().own.clone()
    }

    /// The CAs of the nodes.
    pub fn authorities(&self) -> Vec<Summary> {
        self.summaries.lock().authorities.clone()
    }

    pub fn for_cluster(&self) -> Tls {
        Tls {
            credentials: self.current.subscribe(),
            allows_plain: self.config.insecure,
        }
    }
}

fn load(config: &Config) -> Result<(Credentials, Summaries), TlsError> {
    let mut files = PemReader::new("cluster.tls".into());
    let [cert, key, ca] = config
        .tls_files()
        .map(|(key, path)| files.required(key, path));
    let (cert, key, ca) = (cert?, key?, ca?);
    // Every node sends a share for X25519. If the server knew other groups, it would ask for a second hello.
    let provider = Arc::new(CryptoProvider {
        kx_groups: vec![aws_lc_rs::kx_group::X25519],
        ..aws_lc_rs::default_provider()
    });
    let certified = files.certified(cert, key, &provider)?;
    let verifier = NodeVerifier::new(files.trust("ca", ca, None)?, config.tls_names.clone());
    let (own, issuers) = certified.cert.split_first().expect("the reader found one");
    let checked = verifier.check(own, issuers, UnixTime::now());
    checked.map_err(|why| files.unusable("cert", cert, format!("the certificate {why}")))?;
    let summaries = Summaries {
        own: Summary::of(own),
        authorities: verifier.trust.summaries(),
    };
    let end = summaries.own.as_ref().map(|own| own.not_after);
    let end = end.and_then(|end| end.duration_since(SystemTime::UNIX_EPOCH).ok());
    let credentials = credentials(certified, Arc::new(verifier), provider)
        .map_err(|error| files.unusable("cert", cert, error.to_string()))?;
    if let Some(end) = end {
        gauge!("flotte_tls_node_certificate_expiry_timestamp_seconds").set(end);
    }
    Ok((credentials, summaries))
}

/// Only TLS 1.3, which renews the keys of a long connection. Sessions are not resumed, so every connection checks the certificate.
fn credentials(
    certified: CertifiedKey,
    verifier: Arc<NodeVerifier>,
    provider: Arc<CryptoProvider>,
) -> Result<Credentials, rustls::Error> {
    let own = Arc::new(SingleCertAndKey::from(certified));
    let mut server = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier.clone())
        .with_cert_resolver(own.clone());
    let client = ClientTls::with_verifier(verifier.clone()).identity(own);
    let mut client = client.version(&TLS13).alpn("h2").build();
    (server.send_tls13_tickets, client.resumption) = (0, Resumption::disabled());
    server.alpn_protocols = vec![b"h2".into()];
    Ok(Credentials {
        server: Arc::new(server),
        client: Arc::new(client),
        verifier,
    })
}
