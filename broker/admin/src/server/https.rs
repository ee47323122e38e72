//! TLS on the admin port. A client that speaks plain HTTP to it gets an explanation and nothing else. The health checks
//! of some load balancers begin with a PROXY header, which is skipped. Such a check may ask for `/readyz` without TLS, so that one
//! configuration of the load balancer works before, while and after the nodes get TLS.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::Router;
use axum::http::StatusCode;
use axum::response::Response;
use axum::routing::get_service;
use flotte_transport::{Tls, skip_proxy_header};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tracing::debug;

use super::routing::Routes;
use super::{Opened, Stream};
use crate::problem::{ErrorKind, problem};

/// The first byte of a TLS handshake record.
const HANDSHAKE: u8 = 0x16;
const WARN_EVERY: Duration = Duration::from_secs(3_600);

/// What the admin port serves, and how.
#[derive(Clone)]
pub(crate) struct Site {
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) direct: Routes,
    /// The routes for a connection with a PROXY header.
    pub(crate) proxied: Routes,
}

/// Runs the handshake if the port has TLS, and chooses the routes. `None` if the handshake fails.
pub(crate) async fn open(stream: TcpStream, peer: SocketAddr, site: Site) -> Option<Opened> {
    let is_proxied = skip_proxy_header(&stream).await?;
    let routes = if is_proxied {
        site.proxied
    } else {
        site.direct
    };
    let opened = |stream: Box<dyn Stream>, routes| {
        Some(Opened {
            stream,
            peer: Some(peer),
            routes,
        })
    };
    let Some(tls) = site.tls else {
        return opened(Box::new(stream), routes);
    };
    let mut first = [0];
    stream.peek(&mut first).await.ok()?;
    if first != [HANDSHAKE] {
        let mut plain = Router::new().fallback(needs_tls);
        if is_proxied {
            plain = plain.route("/readyz", get_service(routes.router));
        }
        return opened(Box::new(stream), plain.into());
    }
    // The handshake has several small writes. The connection still works if this option fails.
    let _ = stream.set_nodelay(true);
    let accepted = TlsAcceptor::from(tls.server_config()).accept(stream).await;
    let accepted = accepted.inspect_err(|error| debug!(%error, "TLS failed at the admin port"));
    opened(Box::new(accepted.ok()?), routes)
}

async fn needs_tls() -> Response {
    let detail = "this port expects TLS: use https://";
    problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidRequest, detail)
}

/// Exports when the certificate expires, and warns periodically once it has.
pub(crate) async fn warn_of_expiry(tls: Option<&Tls>) {
    let Some(tls) = tls else { return };
    loop {
        tls.warn_of_expiry(SystemTime::now());
        tokio::time::sleep(WARN_EVERY).await;
    }
}
