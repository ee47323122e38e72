//! Requests to an outside service: the address of a key set, or the service for logins and rules. Each request has a time limit
//! and a size limit. Connections are reused, and redirects are not followed. Log, metrics and status report failures.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_process::log_limit::LogLimit;
use flotte_config::{SetupError, Size, Url};
use flotte_http::{Connector, Pool, Proxied, USER_AGENT, root_cause};
use flotte_transport::ClientTls;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use metrics::{counter, gauge, histogram};
use parking_lot::Mutex;
use tracing::{info, warn};

/// Sends requests over a pool of connections. Cheap to clone.
#[derive(Clone)]
pub(super) struct Client {
    pool: Pool,
    headers: HeaderMap,
}

/// What a call sends. The default is a GET of the service's address.
#[derive(Default)]
pub(super) struct Message {
    pub uri: Option<Uri>,
    /// The media type and the body of a POST.
    pub body: Option<(&'static str, Bytes)>,
}

/// One address, and how its latest request went.
pub(super) struct Service {
    /// The label in metrics.
    name: &'static str,
    url: Url,
    timeout: Duration,
    answer_max: Size,
    /// What the node does while the service fails, for operators.
    consequence: &'static str,
    health: Mutex<Health>,
}

#[derive(Default)]
struct Health {
    failure: Option<Failure>,
    /// Whether the log has the current failure. Only then does it get the recovery.
    is_logged: bool,
    limit: LogLimit<()>,
}

/// Why a request gave no usable answer. It quotes no value of the request or the answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("no answer within {} ms", .0.as_millis())]
    Timeout(Duration),
    /// The connection failed, or the service said that it cannot work.
    #[error("{0}")]
    Away(String),
    /// The service failed at this request. The request itself may be the cause.
    #[error("status {0}")]
    Error(StatusCode),
    /// The service works, but this answer is invalid.
    #[error("{0}")]
    BadAnswer(String),
}

impl Client {
    /// Reads the CAs if one of the addresses needs them; blocks. `ca_key` is the configuration key of `ca`.
    pub fn new<'a>(
        urls: impl IntoIterator<Item = &'a Url>,
        ca_key: &'static str,
        ca: Option<&Path>,
        mut headers: HeaderMap,
        idle_max: usize,
        proxied: Proxied,
    ) -> Result<Self, SetupError> {
        let urls = Vec::from_iter(urls);
        let has_tls = urls.iter().any(|url| url.is_https());
        let tls = has_tls.then(|| ClientTls::trusting(ca_key, ca));
        let connector = Connector::new(tls.transpose()?, proxied);
        let for_proxy = urls
            .first()
            .and_then(|url| connector.proxy_authorization(url.uri()));
        headers.extend(for_proxy.map(|value| (header::PROXY_AUTHORIZATION, value)));
        let pool = Pool::http1(connector, idle_max);
        for (name, value) in [
            (header::USER_AGENT, USER_AGENT),
            (header::ACCEPT, "application/json"),
        ] {
            headers
                .entry(name)
                .or_insert(HeaderValue::from_static(value));
        }
        Ok(Client { pool, headers })
    }
}

impl Service {
    pub fn new(
        name: &'static str,
        url: &Url,
        timeout_ms: u32,
        answer_max: Size,
        consequence: &'static str,
    ) -> Self {
        gauge!("flotte_auth_service_up", "service" => name, "auth_service" => name).set(1);
        Service {
            name,
            url: url.clone(),
            timeout: Duration::from_millis(timeout_ms.into()),
            answer_max,
            consequence,
            health: Mutex::default(),
        }
    }

    pub fn name(&self) -> &'static str {
        self.name
    }

    pub fn url(&self) -> &Url {
        &self.url
    }

    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Sends a request, and gives the answer to `read`.
    pub async fn call<T>(
        &self,
        client: &Client,
        message: &Message,
        read: impl FnOnce(StatusCode, Bytes) -> Result<T, String>,
    ) -> Result<T, Failure> {
        let began = Instant::now();
        let answer = tokio::time::timeout(self.timeout, self.exchange(client, message)).await;
        histogram!("flotte_auth_request_seconds", "service" => self.name, "auth_service" => self.name).record(began.elapsed());
        let result = answer
            .unwrap_or(Err(Failure::Timeout(self.timeout)))
            .and_then(|(status, body)| read(status, body).map_err(Failure::BadAnswer));
        self.record(result.as_ref().err());
        result
    }

    /// Counts a request, or one that was not sent.
    pub fn count(&self, result: &'static str) {
        counter!("flotte_auth_requests_total", "service" => self.name, "auth_service" => self.name, "result" => result)
            .increment(1);
    }

    /// Whether the latest request failed.
    pub fn is_failing(&self) -> bool {
        self.health.lock().failure.is_some()
    }

    /// A sentence for `flotte ctl status`, if the latest request failed.
    pub fn outage(&self) -> Option<String> {
        let failure = self.health.lock().failure.clone()?;
        let (name, url) = (self.name, &self.url);
        Some(format!(
            "{name} service: the latest request to {url} failed ({failure}); {}; check that the service runs and that \
             this node reaches it",
            self.consequence
        ))
    }

    async fn exchange(
        &self,
        client: &Client,
        message: &Message,
    ) -> Result<(StatusCode, Bytes), Failure> {
        let send = || client.pool.request(self.request(client, message));
        let response = match send().await {
            // The service may have closed an idle connection just now. The requests change nothing, so they can be repeated.
            Err(error) if !error.is_connect() => send().await,
            response => response,
        };
        let response = response.map_err(|error| Failure::Away(root_cause(&error)))?;
        let status = response.status();
        match status.as_u16() {
            502..=504 => return Err(Failure::Away(format!("status {status}"))),
            429 | 500..=599 => return Err(Failure::Error(status)),
            _ => {}
        }
        let body = Limited::new(response.into_body(), self.answer_max.as_usize());
        match body.collect().await {
            Ok(body) => Ok((status, body.to_bytes())),
            Err(error) if error.is::<LengthLimitError>() => Err(Failure::BadAnswer(format!(
                "the answer is larger than {}",
                self.answer_max
            ))),
            Err(error) => Err(Failure::Away(root_cause(&*error))),
        }
    }

    fn request(&self, client: &Client, message: &Message) -> Request<Bytes> {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = message.uri.as_ref().unwrap_or(self.url.uri()).clone();
        *request.headers_mut() = client.headers.clone();
        if let Some((kind, body)) = &message.body {
            *request.body_mut() = body.clone();
            *request.method_mut() = Method::POST;
            let kind = HeaderValue::from_static(kind);
            request.headers_mut().insert(header::CONTENT_TYPE, kind);
        }
        request
    }

    fn record(&self, failure: Option<&Failure>) {
        self.count(match failure {
            None => "ok",
            Some(Failure::Timeout(_)) => "timeout",
            Some(Failure::Away(_) | Failure::Error(_)) => "failed",
            Some(Failure::BadAnswer(_)) => "bad_answer",
        });
        let (service, url) = (self.name, &self.url);
        let mut health = self.health.lock();
        gauge!("flotte_auth_service_up", "service" => service, "auth_service" => service)
            .set(u8::from(failure.is_none()));
        health.failure = failure.cloned();
        let Some(error) = failure else {
            if std::mem::take(&mut health.is_logged) {
                drop(health);
                info!(service, %url, "the service answers again");
            }
            return;
        };
        if let Some(times) = health.limit.handle((), Instant::now()) {
            health.is_logged = true;
            drop(health);
            warn!(service, %url, %error, times, "a request failed; {}", self.consequence);
        }
    }
}
