//! Posts each batch to an HTTP service. It follows no redirect.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use flotte_api::sinks::{HttpFormat, HttpTarget};
use flotte_config::Url;
use flotte_http::{Connector, Pool, Proxied, USER_AGENT, read_headers, retry_after, root_cause};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use http_body_util::BodyExt as _;

use super::{Connecting, Connection, Failure, Target};
use crate::batch::{Item, array_of, lines_of};
use crate::course::Answer;
use crate::secrets::Secrets;

/// The status decides. The body is read only within these limits, for an error text and to keep the connection.
const ANSWER_BYTES_MAX: usize = 64 << 10;
const ANSWER_WITHIN: Duration = Duration::from_millis(200);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
/// A word of a header value that is this long may be a secret.
const SECRET_BYTES_MIN: usize = 6;

pub(super) struct Service {
    settings: HttpTarget,
    url: Url,
}

struct Client {
    service: Arc<Service>,
    pool: Pool,
    headers: HeaderMap,
}

impl Service {
    pub fn new(settings: &HttpTarget) -> Result<Self, String> {
        let url: Url = settings
            .url
            .parse()
            .map_err(|()| "`http.url`: use an address that begins with http:// or https://")?;
        if url.has_credentials() {
            return Err("`http.url` must have no user or password: put an `Authorization` header into `headers_file`".into());
        }
        if settings.tls.is_some() && !url.is_https() {
            return Err("`http.tls` needs a `url` that begins with https://".into());
        }
        Ok(Self {
            settings: settings.clone(),
            url,
        })
    }

    fn has_lines(&self) -> bool {
        self.settings.format == Some(HttpFormat::Lines)
    }
}

impl Target for Service {
    fn load(self: Arc<Self>, secrets: &Secrets) -> Result<Connecting, String> {
        const FIELD: &str = "http.headers_file";
        let tls = self
            .url
            .is_https()
            .then(|| secrets.tls(&self.settings.tls.clone().unwrap_or_default()))
            .transpose()?;
        let mut headers = match &self.settings.headers_file {
            Some(name) => read_headers(FIELD, &secrets.path(FIELD, name)?)
                .map_err(|error| error.to_string())?,
            None => HeaderMap::new(),
        };
        let content_type = match (self.has_lines(), &self.settings.template) {
            (false, _) => "application/json",
            (true, None) => "application/x-ndjson",
            (true, Some(_)) => "text/plain; charset=utf-8",
        };
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        headers
            .entry(header::USER_AGENT)
            .or_insert(HeaderValue::from_static(USER_AGENT));
        let pool = Pool::http1(Connector::new(tls, Proxied::WithTls), 1);
        Ok(Box::pin(async {
            Ok(Box::new(Client {
                service: self,
                pool,
                headers,
            }) as _)
        }))
    }
}

impl Connection for Client {
    fn send<'a>(&'a mut self, items: &'a [Item]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(self.post(items))
    }
}

impl Client {
    async fn post(&self, items: &[Item]) -> Result<(), Failure> {
        let (service, is_test) = (&self.service, items.is_empty());
        let body = if service.has_lines() {
            lines_of(items)
        } else {
            array_of(items)
        };
        let (length, mut request) = (body.len(), Request::new(body.into()));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = service.url.uri().clone();
        *request.headers_mut() = self.headers.clone();
        request
            .headers_mut()
            .insert(header::CONTENT_LENGTH, length.into());
        let answer = self.pool.request(request).await;
        let (head, mut body) = answer
            .map_err(|error| {
                let answer = if error.is_connect() {
                    Answer::Away
                } else {
                    Answer::Failed
                };
                Failure::new(answer, format!("{}: {}", service.url, root_cause(&error)))
            })?
            .into_parts();

        let mut text = Vec::new();
        let read = async {
            while text.len() < ANSWER_BYTES_MAX
                && let Some(Ok(frame)) = body.frame().await
            {
                text.extend_from_slice(&frame.into_data().unwrap_or_default());
            }
        };
        let _ = tokio::time::timeout(ANSWER_WITHIN, read).await;
        let is_refusal = matches!(head.status.as_u16(), 400 | 413 | 422);
        // InfluxDB 2 refuses an empty body, but only after it has checked the token and the bucket.
        if head.status.is_success() || is_refusal && is_test && service.settings.template.is_some()
        {
            return Ok(());
        }
        let detail = if head.status.is_redirection() {
            "a sink follows no redirect".into()
        } else {
            self.without_secrets(&text)
        };
        let why = format!("{} answers {}: {detail}", service.url, head.status);
        let answer = match retry_after(&head.headers, SystemTime::now()) {
            _ if is_refusal => Answer::Refused,
            Some(pause) => Answer::Throttled(pause.min(RETRY_AFTER_MAX)),
            None if head.status == StatusCode::TOO_MANY_REQUESTS => {
                Answer::Throttled(Duration::ZERO)
            }
            None => Answer::Failed,
        };
        Err(Failure::new(answer, why.trim_end_matches(": ")))
    }

    /// A service may quote the headers of the request, and viewers can read errors.
    fn without_secrets(&self, answer: &[u8]) -> String {
        let values = self
            .headers
            .values()
            .filter(|value| value.is_sensitive())
            .flat_map(HeaderValue::to_str);
        let words = values
            .flat_map(|value| value.split([' ', '/', '=', '"', ';']))
            .filter(|word| word.len() >= SECRET_BYTES_MIN);
        words.fold(
            String::from_utf8_lossy(answer).into(),
            |text: String, word| text.replace(word, "..."),
        )
    }
}
