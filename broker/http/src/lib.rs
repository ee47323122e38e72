//! The HTTP client with which a node calls outside services: those for logins and keys, and the collector of traces. It follows
//! no redirect and repeats no request that was sent. Callers limit the time of a request and the size of its answer.

mod connector;
mod dialer;
mod headers;
mod proxies;

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};

pub use connector::Connector;
pub use dialer::Proxied;
pub use headers::read_headers;
pub use hyper::body::Incoming;
pub use hyper_util::client::legacy::ResponseFuture;

/// The default of the header `User-Agent`.
pub const USER_AGENT: &str = concat!("flotte/", env!("CARGO_PKG_VERSION"));
/// A connection that is idle for this long is closed.
const IDLE: Duration = Duration::from_secs(30);

/// Sends requests over connections that it reuses. Clones share them. It is not generic, so hyper's client is compiled once.
#[derive(Clone)]
pub struct Pool(legacy::Client<Connector, Full<Bytes>>);

impl Pool {
    /// Speaks HTTP/1.1, and keeps at most `idle_max` idle connections to each host.
    pub fn http1(connector: Connector, idle_max: usize) -> Pool {
        Pool(builder().pool_max_idle_per_host(idle_max).build(connector))
    }

    /// Speaks only HTTP/2, also without TLS.
    pub fn http2(connector: Connector) -> Pool {
        Pool(builder().http2_only(true).build(connector))
    }

    pub fn request(&self, request: Request<Bytes>) -> ResponseFuture {
        self.0.request(request.map(Full::new))
    }
}

fn builder() -> legacy::Builder {
    let mut builder = legacy::Client::builder(TokioExecutor::new());
    builder
        .pool_timer(TokioTimer::new())
        .pool_idle_timeout(IDLE);
    builder
}

/// The innermost error, because the outer ones say little.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |cause| (*cause).source());
    causes.last().unwrap_or(error).to_string()
}
