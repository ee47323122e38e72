//! The settings for mutual TLS between nodes. The broker reads the certificates and decides whom to trust.

use std::sync::Arc;

use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, ServerConfig};
use tokio::sync::watch;

/// The TLS configuration of the cluster port, and of the connections to other nodes.
#[derive(Debug, Clone)]
pub struct Tls {
    /// After a change, open connections end if their peer is no longer trusted.
    pub credentials: watch::Receiver<Credentials>,
    /// Also communicate with nodes that have no TLS, while a cluster changes over.
    pub allows_plain: bool,
}

/// This node's certificate and its trust in other nodes.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// For accepted connections.
    pub server: Arc<ServerConfig>,
    /// For outgoing connections. Its verifier must ignore the server name: nodes are found under any address.
    pub client: Arc<ClientConfig>,
    /// Decides whether a certificate belongs to a node.
    pub verifier: Arc<dyn ClientCertVerifier>,
}
