//! Posts each batch to an HTTP service: whole, by address, or record by record. It follows no redirect.

mod path;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use flotte_api::sinks::{HttpFormat, HttpTarget};
use flotte_config::Url;
use flotte_http::{Connector, Pool, Proxied, USER_AGENT, read_headers, retry_after, root_cause};
use futures::future::BoxFuture;
use http::response::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use http_body_util::BodyExt as _;
use path::PathTemplate;
use percent_encoding::percent_decode_str;
use tokio::time::Instant;

use super::{Connecting, Connection, Failure, Target, Tested};
use crate::batch::{Item, Progress, array_of, lines_of};
use crate::course::Answer;
use crate::pool::Sharing;
use crate::secrets::{Secrets, Verify};
use crate::template::{Variables, is_template};

/// The status decides. The body is read only within these limits, for an error text and to keep the connection.
const ANSWER_BYTES_MAX: usize = 64 << 10;
const ANSWER_WITHIN: Duration = Duration::from_millis(200);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);
/// A word of a header, or a value of a query, that is this long may be a secret.
const SECRET_BYTES_MIN: usize = 6;

pub(super) struct Service {
    settings: HttpTarget,
    /// With a template, only up to the first slash.
    url: Url,
    path: Option<PathTemplate>,
    content_type: HeaderValue,
}

struct Client {
    service: Arc<Service>,
    pool: Pool,
    headers: HeaderMap,
    has_failed: bool,
}

impl Service {
    pub fn new(settings: &HttpTarget) -> Result<Self, String> {
        let (mut start, mut path) = (settings.url.trim(), None);
        if is_template(start) {
            let split = PathTemplate::split(start)?;
            (start, path) = (split.0, Some(split.1));
        }
        let url: Url = start
            .parse()
            .map_err(|()| "`http.url`: use an address that begins with http:// or https://")?;
        if url.has_credentials() {
            return Err("`http.url` must have no user or password: put an `Authorization` header into `headers_file`".into());
        }
        if settings.tls.is_some() && !url.is_https() {
            return Err("`http.tls` needs a `url` that begins with https://".into());
        }
        let usual = match (settings.format, &settings.template) {
            (Some(HttpFormat::Lines), None) => "application/x-ndjson",
            (Some(HttpFormat::Lines), Some(_)) => "text/plain; charset=utf-8",
            (Some(HttpFormat::Payload), _) => "application/octet-stream",
            _ => "application/json",
        };
        let content_type = Some(settings.content_type.as_deref().unwrap_or(usual).trim())
            .filter(|text| text.contains('/'))
            .and_then(|text| HeaderValue::from_str(text).ok())
            .ok_or("`http.content_type`: use a type like `text/plain`")?;
        Ok(Self {
            settings: settings.clone(),
            url,
            path,
            content_type,
        })
    }

    fn has_objects(&self) -> bool {
        matches!(
            self.settings.format,
            Some(HttpFormat::Object | HttpFormat::Payload)
        )
    }

    /// The indexes of the items of each request, in their order. An item joins the last request for its address, unless that would
    /// pass an earlier item of its publisher.
    fn requests(&self, items: &[Item]) -> Vec<Vec<usize>> {
        if self.has_objects() {
            return (0..items.len()).map(|at| vec![at]).collect();
        }
        if self.path.is_none() {
            return vec![(0..items.len()).collect()];
        }
        let mut requests = Vec::<Vec<usize>>::new();
        let (mut of_place, mut of_client) = (HashMap::new(), HashMap::new());
        for (at, item) in items.iter().enumerate() {
            let earliest = of_client.entry(&item.stamped.stamp.client).or_insert(0);
            let request = of_place.entry(&item.place).or_insert(requests.len());
            if *request < *earliest {
                *request = requests.len();
            }
            *earliest = *request;
            requests.resize_with(requests.len().max(*request + 1), Vec::new);
            requests[*request].push(at);
        }
        requests
    }

    fn body_of<'a>(&self, mut items: impl Iterator<Item = &'a Item> + Clone) -> Bytes {
        match self.settings.format {
            Some(HttpFormat::Object | HttpFormat::Payload) => items
                .next()
                .map(|item| item.encoded.clone())
                .unwrap_or_default(),
            Some(HttpFormat::Lines) => lines_of(items).into(),
            _ => array_of(items).into(),
        }
    }

    fn url_of(&self, item: &Item) -> Result<Url, Failure> {
        if self.path.is_none() {
            return Ok(self.url.clone());
        }
        let url = format!(
            "{}{}",
            self.url.to_string().trim_end_matches('/'),
            item.place
        );
        (url.parse())
            .map_err(|()| Failure::new(Answer::Unsendable, "`http.url` gives no valid address"))
    }
}

impl Target for Service {
    fn load(self: Arc<Self>, secrets: &Secrets) -> Result<Connecting, String> {
        const FIELD: &str = "http.headers_file";
        let tls = self
            .url
            .is_https()
            .then(|| {
                secrets.tls(
                    &self.settings.tls.clone().unwrap_or_default(),
                    Verify::ChainAndName,
                )
            })
            .transpose()?;
        let mut headers = match &self.settings.headers_file {
            Some(name) => read_headers(FIELD, &secrets.path(FIELD, name)?)
                .map_err(|error| error.to_string())?,
            None => HeaderMap::new(),
        };
        headers.insert(header::CONTENT_TYPE, self.content_type.clone());
        headers
            .entry(header::USER_AGENT)
            .or_insert(HeaderValue::from_static(USER_AGENT));
        let pool = Pool::http1(Connector::new(tls, Proxied::WithTls), 1);
        Ok(Box::pin(async {
            Ok(Box::new(Client {
                service: self,
                pool,
                headers,
                has_failed: false,
            }) as _)
        }))
    }

    fn sharing(&self) -> Sharing {
        Sharing::Freely
    }

    fn has_templates(&self) -> bool {
        self.path.is_some()
    }

    fn address(&self, item: &mut Item, variables: &Variables) -> Result<(), String> {
        if let Some(path) = &self.path {
            item.place = path.render(variables)?;
        }
        Ok(())
    }

    fn is_new(&self) -> bool {
        self.has_objects() || self.settings.content_type.is_some()
    }
}

impl Connection for Client {
    fn send<'a>(
        &'a mut self,
        items: &'a mut [Item],
        until: Instant,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let result = self.post_all(items, until).await;
            self.has_failed = result.as_ref().is_err_and(|failure| !failure.is_refusal());
            result
        })
    }

    fn test(&mut self) -> BoxFuture<'_, Result<Tested, Failure>> {
        Box::pin(self.check())
    }

    fn is_open(&self) -> bool {
        !self.has_failed
    }
}

impl Client {
    async fn post_all(&self, items: &mut [Item], until: Instant) -> Result<(), Failure> {
        for request in self.service.requests(items) {
            (request.iter()).for_each(|at| items[*at].progress = Progress::Sent);
            let url = self.service.url_of(&items[request[0]])?;
            let body = self.service.body_of(request.iter().map(|at| &items[*at]));
            let (head, text) = self.ask(Method::POST, &url, body).await?;
            self.judge(&url, &head, &text)?;
            (request.iter()).for_each(|at| items[*at].progress = Progress::Stored);
            if Instant::now() >= until {
                break;
            }
        }
        Ok(())
    }

    /// Posts an empty batch, if there is such a thing.
    async fn check(&self) -> Result<Tested, Failure> {
        let (service, url) = (&self.service, &self.service.url);
        if service.has_objects() || service.path.is_some() {
            self.ask(Method::OPTIONS, url, Bytes::new()).await?;
            return Ok(Tested::except(
                "the path, the login and the body, because each request would hold a record",
            ));
        }
        let (head, text) = self
            .ask(Method::POST, url, service.body_of([].iter()))
            .await?;
        // InfluxDB 2 refuses an empty body, but only after it has checked the token and the bucket. InfluxDB 1 takes one.
        let version = head.headers.get("x-influxdb-version");
        let takes_empty = version.is_some_and(|version| version.as_bytes().starts_with(b"1."));
        match self.judge(url, &head, &text) {
            Err(failure)
                if failure.is_refusal() && service.settings.template.is_some() && !takes_empty =>
            {
                Ok(Tested::except(format!(
                    "whether it refuses only an empty batch: {}",
                    failure.why
                )))
            }
            judged => judged.map(|()| Tested::default()),
        }
    }

    async fn ask(
        &self,
        method: Method,
        url: &Url,
        body: Bytes,
    ) -> Result<(Parts, Vec<u8>), Failure> {
        let (length, mut request) = (body.len(), Request::new(body));
        *request.method_mut() = method;
        *request.uri_mut() = url.uri().clone();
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
                Failure::new(answer, format!("{url}: {}", root_cause(&error)))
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
        Ok((head, text))
    }

    fn judge(&self, url: &Url, head: &Parts, text: &[u8]) -> Result<(), Failure> {
        if head.status.is_success() {
            return Ok(());
        }
        let is_refusal = matches!(head.status.as_u16(), 400 | 413 | 422);
        let detail = if head.status.is_redirection() {
            "a sink follows no redirect".into()
        } else {
            self.without_secrets(url, text)
        };
        let why = format!("{url} answers {}: {detail}", head.status);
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

    /// A service may quote the headers and the query of the request, and errors go to the log.
    fn without_secrets(&self, url: &Url, answer: &[u8]) -> String {
        let headers = (self.headers.values())
            .filter(|value| value.is_sensitive())
            .flat_map(HeaderValue::to_str)
            .flat_map(|value| value.split([' ', '/', '=', '"', ';']));
        let pairs = url.uri().query().into_iter().flat_map(|all| all.split('&'));
        let query = pairs
            .map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value))
            .flat_map(|value| [value.into(), percent_decode_str(value).decode_utf8_lossy()]);
        let words =
            (headers.map(Cow::from).chain(query)).filter(|word| word.len() >= SECRET_BYTES_MIN);
        words.fold(
            String::from_utf8_lossy(answer).into(),
            |text: String, word| text.replace(&*word, "..."),
        )
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn requests_by_address_keep_the_order_of_each_publisher() {
        let settings = serde_json::json!({ "url": "http://h/{{ topic }}" });
        let service = Service::new(&serde_json::from_value(settings).unwrap()).unwrap();
        let items = ["1a", "1b", "2a", "1a", "3b", "2b", "3a"].map(|both| {
            let mut item = Item::default();
            (item.stamped.stamp.client, item.place) = (both[..1].into(), both[1..].into());
            item
        });
        assert_eq!(service.requests(&items), [&[0, 2][..], &[1, 4, 5], &[3, 6]]);
    }
}
