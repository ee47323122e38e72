//! The connector of `hyper-rustls`, with a time limit that includes the TLS handshake.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use flotte_transport::ClientTls;
use http::{HeaderValue, Uri};
use hyper_rustls::HttpsConnector;
use rustls::RootCertStore;
use tower_service::Service;

use crate::dialer::{Dialer, Proxied};

/// The pool finishes a connection in the background if the request got another one first. This limits that work.
const CONNECT_MAX: Duration = Duration::from_secs(60);

type Inner = HttpsConnector<Dialer>;

/// Opens TCP connections, with TLS for an `https` address.
#[derive(Clone)]
pub struct Connector {
    inner: Inner,
    dialer: Dialer,
    limit: Duration,
}

impl Connector {
    /// Without `tls`, the connector trusts no server, so only `http` addresses work.
    pub fn new(tls: Option<ClientTls>, proxied: Proxied) -> Self {
        let tls = tls.unwrap_or_else(|| ClientTls::with_roots(RootCertStore::empty()));
        let dialer = Dialer::new(proxied);
        let inner = (dialer.clone(), tls.build()).into();
        Self {
            inner,
            dialer,
            limit: CONNECT_MAX,
        }
    }

    pub(crate) fn within(self, limit: Duration) -> Self {
        Self { limit, ..self }
    }

    /// The header `Proxy-Authorization` that a request to this address needs.
    pub fn proxy_authorization(&self, uri: &Uri) -> Option<HeaderValue> {
        self.dialer.authorization(uri)
    }
}

impl Service<Uri> for Connector {
    type Response = <Inner as Service<Uri>>::Response;
    type Error = <Inner as Service<Uri>>::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = tokio::time::timeout(self.limit, self.inner.call(uri));
        Box::pin(async { connecting.await? })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::error::Elapsed;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_server_that_never_answers_the_handshake_is_given_up() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let uri = format!("https://{}/", server.local_addr().expect("it is bound"));
        let connected =
            Connector::new(None, Proxied::WithTls).call(uri.parse().expect("a valid address"));
        assert!(connected.await.is_err_and(|error| error.is::<Elapsed>()));
    }
}
