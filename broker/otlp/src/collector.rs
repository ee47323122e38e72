//! One request to the collector, by OTLP/HTTP or OTLP/gRPC. A failure quotes no header and no text of the answer, because both
//! may hold secrets.

use std::time::{Duration, SystemTime};

use bytes::{BufMut, Bytes};
use flotte_config::otlp::{Config, Protocol};
use flotte_config::{SetupError, Url};
use flotte_http::{
    Connector, Incoming, Pool, Proxied, ResponseFuture, USER_AGENT, read_headers, root_cause,
};
use flotte_transport::ClientTls;
use http::response::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Uri, header};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;

use super::{retry_delay, wire};

const HTTP_PATH: &str = "/v1/traces";
const GRPC_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
/// A gRPC message begins with a flag for compression and its length.
const GRPC_PREFIX_BYTES: usize = 5;
/// The rest of a longer answer is not read.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// The address that takes the spans.
pub struct Collector {
    config: Config,
    url: Url,
    /// Replaced by a reload.
    client: Mutex<Client>,
}

struct Client {
    connector: Connector,
    headers: HeaderMap,
    /// `None` after a failure, so that a connection that hangs is not used again.
    pool: Option<Pool>,
}

/// Why the collector did not take a request.
#[derive(Debug)]
pub(super) struct Failure {
    pub why: String,
    pub retry: Retry,
}

/// Whether OTLP allows the request to be sent again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    Never,
    After(Duration),
}

impl Collector {
    /// Reads the headers and the CAs; blocks. Returns `None` if no endpoint is configured.
    pub fn new(config: &Config) -> Result<Option<Self>, SetupError> {
        let Some(url) = &config.endpoint else {
            return Ok(None);
        };
        Ok(Some(Collector {
            client: Mutex::new(Client::read(config, url)?),
            config: config.clone(),
            url: url.clone(),
        }))
    }

    pub(super) fn url(&self) -> &Url {
        &self.url
    }

    pub(super) fn reload(&self) -> Result<(), SetupError> {
        let client = Client::read(&self.config, &self.url)?;
        *self.client.lock() = client;
        Ok(())
    }

    /// Sends an encoded request. Returns how many of its spans the collector rejected.
    pub(super) async fn export(&self, message: Bytes) -> Result<usize, Failure> {
        let limit_ms = self.config.timeout_ms;
        let limit = Duration::from_millis(limit_ms.into());
        let result = tokio::time::timeout(limit, self.exchange(message)).await;
        let late = |_| Err(Failure::passing(format!("no answer within {limit_ms} ms")));
        let result = result.unwrap_or_else(late);
        if result.is_err() {
            self.client.lock().pool = None;
        }
        result
    }

    async fn exchange(&self, message: Bytes) -> Result<usize, Failure> {
        let response = self.send(message).await;
        let response = response.map_err(|error| Failure::passing(root_cause(&error)))?;
        let (mut head, body) = response.into_parts();
        check_http(&head)?;
        let body = read_body(body, &mut head.headers).await?;
        let answer = match self.config.protocol {
            Protocol::Http => &body[..],
            Protocol::Grpc => {
                check_grpc(&head.headers)?;
                body.get(GRPC_PREFIX_BYTES..).unwrap_or_default()
            }
        };
        Ok(wire::rejected_spans(answer))
    }

    fn send(&self, message: Bytes) -> ResponseFuture {
        let protocol = self.config.protocol;
        let mut request = Request::new(match protocol {
            Protocol::Grpc => grpc_frame(&message),
            Protocol::Http => message,
        });
        *request.method_mut() = Method::POST;
        *request.uri_mut() = target(self.url.uri(), self.config.protocol);
        let mut client = self.client.lock();
        *request.headers_mut() = client.headers.clone();
        let connector = client.connector.clone();
        let pool = client.pool.get_or_insert_with(|| match protocol {
            Protocol::Grpc => Pool::http2(connector),
            Protocol::Http => Pool::http1(connector, usize::MAX),
        });
        pool.request(request)
    }
}

impl Client {
    fn read(config: &Config, url: &Url) -> Result<Self, SetupError> {
        let trusting = || ClientTls::trusting("otlp.ca", config.ca.as_deref());
        let mut tls = url.is_https().then(trusting).transpose()?;
        let mut headers = match &config.headers_file {
            Some(path) => read_headers("otlp.headers_file", path)?,
            None => HeaderMap::new(),
        };
        let text = HeaderValue::from_static;
        headers
            .entry(header::USER_AGENT)
            .or_insert(text(USER_AGENT));
        let content_type = match config.protocol {
            Protocol::Http => "application/x-protobuf",
            Protocol::Grpc => {
                // gRPC servers require that the handshake asks for HTTP/2.
                tls = tls.map(|tls| tls.alpn("h2"));
                headers.insert(header::TE, text("trailers"));
                "application/grpc"
            }
        };
        headers.insert(header::CONTENT_TYPE, text(content_type));
        Ok(Client {
            connector: Connector::new(tls, Proxied::WithTls),
            headers,
            pool: None,
        })
    }
}

impl Failure {
    fn passing(why: String) -> Self {
        let retry = Retry::After(Duration::ZERO);
        Failure { why, retry }
    }

    fn lasting(why: String) -> Self {
        let retry = Retry::Never;
        Failure { why, retry }
    }
}

/// The endpoint, with the standard path if it has none.
fn target(endpoint: &Uri, protocol: Protocol) -> Uri {
    let path = match (protocol, endpoint.path()) {
        (Protocol::Grpc, _) => GRPC_PATH,
        (Protocol::Http, "/") => HTTP_PATH,
        (Protocol::Http, path) => path,
    };
    let query = endpoint.query().map(|query| format!("?{query}"));
    let mut parts = endpoint.clone().into_parts();
    parts.path_and_query = format!("{path}{}", query.unwrap_or_default()).parse().ok();
    Uri::from_parts(parts).expect("the parts come from a valid address")
}

fn grpc_frame(message: &[u8]) -> Bytes {
    let mut frame = Vec::with_capacity(GRPC_PREFIX_BYTES + message.len());
    frame.put_u8(0);
    frame.put_u32(message.len() as u32);
    frame.put_slice(message);
    frame.into()
}

/// Returns the beginning of the body, and adds its trailers to `headers`.
async fn read_body(mut body: Incoming, headers: &mut HeaderMap) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    while bytes.len() < ANSWER_BYTES_MAX
        && let Some(frame) = body.frame().await
    {
        let frame = frame.map_err(|error| Failure::passing(root_cause(&error)))?;
        match frame.into_data() {
            Ok(data) => bytes.extend_from_slice(&data),
            Err(frame) => headers.extend(frame.into_trailers().unwrap_or_default()),
        }
    }
    Ok(bytes)
}

fn check_http(head: &Parts) -> Result<(), Failure> {
    let why = format!("status {}", head.status);
    let content_type = head.headers.get(header::CONTENT_TYPE);
    let is_page = content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
    match head.status.as_u16() {
        // The page of a tracing tool answers 200 at any path.
        200..=299 if is_page => Err(Failure::lasting("the answer is a web page".into())),
        200..=299 => Ok(()),
        429 | 502..=504 => {
            let asked = flotte_http::retry_after(&head.headers, SystemTime::now());
            let retry = Retry::After(asked.unwrap_or_default());
            Err(Failure { why, retry })
        }
        _ => Err(Failure::lasting(why)),
    }
}

fn check_grpc(headers: &HeaderMap) -> Result<(), Failure> {
    let status = headers.get("grpc-status");
    let Some(code) = status.and_then(|code| code.to_str().ok()?.parse::<u64>().ok()) else {
        return Err(Failure::lasting("the answer is not gRPC".into()));
    };
    let name = match code {
        3 => " INVALID_ARGUMENT",
        7 => " PERMISSION_DENIED",
        8 => " RESOURCE_EXHAUSTED",
        12 => " UNIMPLEMENTED",
        14 => " UNAVAILABLE",
        16 => " UNAUTHENTICATED",
        _ => "",
    };
    let why = format!("gRPC status {code}{name}");
    let retry = match (code, retry_delay::of_grpc(headers)) {
        (0, _) => return Ok(()),
        // CANCELLED, DEADLINE_EXCEEDED, ABORTED, OUT_OF_RANGE, UNAVAILABLE and DATA_LOSS.
        (1 | 4 | 10 | 11 | 14 | 15, asked) => Retry::After(asked.unwrap_or_default()),
        // RESOURCE_EXHAUSTED passes only if the collector says so.
        (8, Some(asked)) => Retry::After(asked),
        _ => Retry::Never,
    };
    Err(Failure { why, retry })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_without_a_path_gets_the_standard_one() {
        let http = |endpoint| target(&Uri::from_static(endpoint), Protocol::Http);
        assert_eq!(http("http://c:4318"), "http://c:4318/v1/traces");
        assert_eq!(http("http://c/?key=1"), "http://c/v1/traces?key=1");
        assert_eq!(http("https://c/otlp/traces"), "https://c/otlp/traces");
    }
}
