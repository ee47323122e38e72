//! Opens the TCP connection to a service, or to the proxy that the environment names for it.

use std::error::Error;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::{Arc, Once};
use std::task::{Context, Poll};
use std::time::Duration;

use flotte_transport::ClientTls;
use http::uri::Scheme;
use http::{HeaderValue, Uri};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::TokioIo;
use rustls::RootCertStore;
use tokio::net::TcpStream;
use tower_service::Service;
use tracing::warn;

use crate::proxies::Proxies;
use crate::{Failure, root_cause};

/// If a tunnel is not open after this time, a direct connection is tried beside it.
const HEAD_START: Duration = Duration::from_millis(500);

type Pending<T, E> = Pin<Box<dyn Future<Output = Result<T, E>> + Send>>;

/// Which requests go through the proxies of `HTTPS_PROXY`, `HTTP_PROXY` and `ALL_PROXY`. `NO_PROXY` lists exceptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proxied {
    None,
    /// Only those with TLS, because the proxy could read the secrets in all others.
    WithTls,
    /// Also those without TLS, unless they go to this machine.
    All,
}

#[derive(Clone)]
pub struct Dialer {
    tcp: HttpConnector<Resolver>,
    /// Adds TLS for a proxy with an `https` address.
    to_proxy: HttpsConnector<HttpConnector<Resolver>>,
    /// Logs the first connection that has gone around its proxy.
    bypassed: Arc<Once>,
    proxies: Arc<Matcher>,
    proxied: Proxied,
}

/// A TCP connection, with TLS if it leads to an `https` proxy.
pub struct Stream {
    io: MaybeHttpsStream<TokioIo<TcpStream>>,
    /// The other end is a proxy that reads the requests. So they must have the whole address.
    is_proxy: bool,
}

#[derive(Clone)]
struct Resolver;

impl Dialer {
    pub(crate) fn new(proxied: Proxied) -> Self {
        let mut tcp = HttpConnector::new_with_resolver(Resolver);
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let proxies = Proxies::read(|name| {
            std::env::var(name)
                .ok()
                .filter(|_| proxied != Proxied::None)
        });
        // Without CAs of the system, each connection to the proxy reports an unknown issuer.
        let tls = proxies
            .has_tls
            .then(|| ClientTls::trusting("SSL_CERT_FILE", None))
            .and_then(Result::ok);
        let tls = tls.unwrap_or_else(|| ClientTls::with_roots(RootCertStore::empty()));
        Self {
            to_proxy: (tcp.clone(), tls.build()).into(),
            bypassed: Arc::new(Once::new()),
            tcp,
            proxies: Arc::new(proxies.matcher),
            proxied,
        }
    }

    /// The value of `Proxy-Authorization` for a request without TLS.
    pub(crate) fn authorization(&self, uri: &Uri) -> Option<HeaderValue> {
        let proxy = self.proxy_for(uri).filter(|_| !has_tls(uri))?;
        proxy.basic_auth().cloned()
    }

    fn proxy_for(&self, uri: &Uri) -> Option<Intercept> {
        let host = uri.host()?.trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        let is_proxied = has_tls(uri) || self.proxied == Proxied::All && !is_local;
        self.proxies.intercept(uri).filter(|_| is_proxied)
    }

    async fn dial(mut self, uri: Uri) -> Result<Stream, Failure> {
        let opened = |io, is_proxy| Stream { io, is_proxy };
        let Some(proxy) = self.proxy_for(&uri) else {
            return Ok(opened(self.tcp.call(uri).await?.into(), false));
        };
        if !has_tls(&uri) {
            let io = self.to_proxy.call(proxy.uri().clone()).await;
            return Ok(opened(io.map_err(|error| of_proxy(&proxy, &*error))?, true));
        }
        let mut tunnel = Tunnel::new(proxy.uri().clone(), self.to_proxy.clone());
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        let mut through = tunnel.call(uri.clone());
        let early = tokio::time::timeout(HEAD_START, &mut through).await;
        if let Ok(Ok(io)) = early {
            return Ok(opened(io, false));
        }
        // A service in the node's own network is often missing in `NO_PROXY`.
        let through = async {
            let result = match early {
                Ok(result) => result,
                Err(_) => through.await,
            };
            result.map_err(|error| of_proxy(&proxy, &error))
        };
        let direct = async { self.tcp.call(uri).await.map_err(|error| root_cause(&error)) };
        let (mut through, mut direct) = (pin!(through), pin!(direct));
        let both = |proxy: &str, direct: &str| format!("{proxy}; without it: {direct}");
        let bypassing = |io: TokioIo<TcpStream>, why: &str| {
            self.bypassed.call_once(|| warn!(why, "a service is reached without the proxy: mend the proxy, or add the host to NO_PROXY"));
            io.into()
        };
        let io = tokio::select! {
            first = &mut through => match first {
                Ok(io) => io,
                Err(refusal) => bypassing(direct.await.map_err(|error| both(&refusal, &error))?, &refusal),
            },
            first = &mut direct => match first {
                Ok(io) => bypassing(io, "the proxy is slow"),
                Err(error) => through.await.map_err(|refusal| both(&refusal, &error))?,
            },
        };
        Ok(opened(io, false))
    }
}

fn has_tls(uri: &Uri) -> bool {
    uri.scheme() == Some(&Scheme::HTTPS)
}

/// The address of a proxy has no credentials: the matcher has taken them out.
fn of_proxy(proxy: &Intercept, error: &(dyn Error + 'static)) -> String {
    format!("proxy {}: {}", proxy.uri(), root_cause(error))
}

impl Service<Uri> for Dialer {
    type Response = Stream;
    type Error = Failure;
    type Future = Pending<Stream, Failure>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().dial(uri))
    }
}

impl Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = Pending<Self::Response, io::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        Box::pin(async move { Ok(flotte_hosts::lookup(name.as_str(), 0).await?.into_iter()) })
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        self.io.connected().proxy(self.is_proxy)
    }
}

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
