//! The HTTP client of Flotte. A node calls services for logins, keys, traces and sinks with it, and the commands call a node or Kubernetes.
//! It follows no redirect and repeats no request that was sent. Callers limit the time of a request and the size of its answer.

pub mod blocking;
mod connector;
mod dialer;
mod headers;
mod proxies;
mod retry_after;

use std::error::Error;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{Either, Full};
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};

pub use connector::Connector;
pub use dialer::Proxied;
pub use headers::read_headers;
pub use hyper::body::Incoming;
pub use hyper_util::client::legacy::ResponseFuture;
pub use retry_after::retry_after;

/// The default of the header `User-Agent`.
pub const USER_AGENT: &str = concat!("flotte/", env!("CARGO_PKG_VERSION"));
/// A connection that is idle for this long is closed.
const IDLE: Duration = Duration::from_secs(30);

/// Why a request has failed. See [`root_cause`].
pub type Failure = Box<dyn Error + Send + Sync>;
type Body = Either<Full<Bytes>, blocking::Upload>;

/// Sends requests over connections that it reuses. Clones share them. It is not generic, so hyper's client is compiled once.
#[derive(Clone)]
pub struct Pool(legacy::Client<Connector, Body>);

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
        self.0
            .request(request.map(|bytes| Either::Left(Full::new(bytes))))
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
    causes(error).last().unwrap_or(error).to_string()
}

/// An error, and then the errors within it.
pub fn causes<'a>(
    error: &'a (dyn Error + 'static),
) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |cause| {
        // The `source` of an IO error skips the error that it wraps.
        match cause.downcast_ref().and_then(io::Error::get_ref) {
            Some(wrapped) => Some(wrapped),
            None => (*cause).source(),
        }
    })
}
