//! The audit log: one line for each request that needs an operator or a publisher, and rate-limited lines for refused requests. A line says who
//! asked, from where, for what, and with which result. It never contains a token or the payload of a message.

use std::future::ready;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody as _, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::uri::PathAndQuery;
use axum::middleware::Next;
use axum::response::Response;
use flotte_cluster::log_limit::LogLimit;
use flotte_log::AUDIT;
use flotte_text::visible::cut;
use futures::{StreamExt as _, stream};
use metrics::counter;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::route;
use crate::erased;
use crate::problem::{ErrorKind, problem};

/// The name of a caller that has not proved who it is.
pub(crate) const STRANGER: &str = "unknown";
/// Maximum characters of a path or body in a line.
const SHOWN_CHARS_MAX: usize = 1_024;
/// The interval between checks for refusals that were held back.
const POLL_EVERY: Duration = Duration::from_secs(5);

/// The sender of a request. Handlers of requests that need an operator find it in the extensions.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Caller {
    /// `token:NAME`, `socket`, `loopback` or [`STRANGER`].
    pub who: String,
    /// `None` at the socket.
    pub from: Option<SocketAddr>,
}

/// An extension of a response. The line shows it in place of a body that must not be logged.
#[derive(Clone)]
pub(crate) struct Summary(pub String);

/// Limits the lines about refused requests.
#[derive(Default)]
pub(crate) struct Audit(Mutex<LogLimit<Refused>>);

/// Refusals that share a line.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Refused {
    who: String,
    from: Option<IpAddr>,
    /// `None` for a stranger, who could otherwise get a line for every path that it invents.
    what: Option<String>,
    reason: &'static str,
}

/// The line of a request that is being handled. It is written on drop, so it also appears if the node stops meanwhile.
struct Pending {
    caller: Caller,
    what: String,
    body: Option<String>,
    status: Option<StatusCode>,
}

/// Handles a request and writes its line. The request runs to its end even if the caller disconnects, so the line has the result.
pub(crate) async fn recorded(
    caller: Caller,
    shown: route::Audit,
    mut request: Request,
    next: Next,
) -> Response {
    request.extensions_mut().insert(caller.clone());
    let target = request
        .uri()
        .path_and_query()
        .map_or("", PathAndQuery::as_str);
    let mut line = Pending {
        caller,
        what: cut(&format!("{} {target}", request.method()), SHOWN_CHARS_MAX),
        body: None,
        status: None,
    };
    let handled = erased::spawn(async move {
        if shown == route::Audit::Body {
            // The server has already read the body, within its limit.
            let body = std::mem::take(request.body_mut());
            let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
            line.body = Some(cut(&String::from_utf8_lossy(&body), SHOWN_CHARS_MAX));
            *request.body_mut() = Body::from(body);
        }
        let response = next.run(request).await;
        if let Some(Summary(summary)) = response.extensions().get() {
            line.body = Some(cut(summary, SHOWN_CHARS_MAX));
        }
        line.follow(response)
    });
    handled.await.unwrap_or_else(|error| {
        let detail = error.to_string();
        problem(
            StatusCode::INTERNAL_SERVER_ERROR,
            ErrorKind::Failed,
            &detail,
        )
    })
}

/// Writes the line of a request that the node `via` has received and passed on to this node.
pub(crate) fn relayed(caller: &Caller, via: &str, what: &str, body: &str, status: u16) {
    info!(
        target: AUDIT,
        who = caller.who,
        from = caller.from.map(display),
        via,
        what,
        body = %cut(body, SHOWN_CHARS_MAX),
        result = status,
        "admin request"
    );
}

impl Pending {
    /// Writes the line now, or for a streamed response, such as a backup, when the stream ends or is dropped.
    fn follow(self, response: Response) -> Response {
        let status = response.status();
        if response.body().size_hint().exact().is_some() {
            self.finish(status);
            return response;
        }
        let end = stream::once(async move { self.finish(status) }).filter_map(|()| ready(None));
        response.map(|body| Body::from_stream(body.into_data_stream().chain(end)))
    }

    fn finish(mut self, status: StatusCode) {
        self.status = Some(status);
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let result = self
            .status
            .as_ref()
            .map_or("interrupted", StatusCode::as_str);
        info!(
            target: AUDIT,
            who = self.caller.who,
            from = self.caller.from.map(display),
            what = self.what,
            body = self.body.as_ref().map(display),
            result = %result,
            "admin request"
        );
    }
}

impl Audit {
    /// Counts a refused request, and logs it unless a line for the same caller and reason was written in the last minute.
    pub(crate) fn refused(&self, caller: Caller, request: &Request, reason: &'static str) {
        counter!("flotte_admin_requests_refused_total", "reason" => reason).increment(1);
        // Leave out the query: a client may have put its token there.
        let what = format!("{} {}", request.method(), request.uri().path());
        let what = cut(&what, SHOWN_CHARS_MAX);
        let refused = Refused {
            what: (caller.who != STRANGER).then(|| what.clone()),
            who: caller.who,
            from: caller.from.map(|from| from.ip().to_canonical()),
            reason,
        };
        let times = self.0.lock().handle(refused.clone(), Instant::now());
        if let Some(times) = times {
            let what = Some(what);
            Refused { what, ..refused }.log(times);
        }
    }

    /// Periodically logs how many refusals were held back. Never returns.
    pub(crate) async fn keep_up(&self) {
        let due = || self.0.lock().poll(Instant::now());
        loop {
            tokio::time::sleep(POLL_EVERY).await;
            std::iter::from_fn(due).for_each(|(refused, times)| refused.log(times));
        }
    }
}

impl Refused {
    fn log(&self, times: u64) {
        warn!(
            target: AUDIT,
            who = self.who,
            from = self.from.map(display),
            what = self.what,
            result = %self.reason,
            times,
            "admin request refused"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[tokio::test]
    async fn a_stream_gets_its_status_only_if_it_is_read_to_its_end() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt()
            .with_ansi(false)
            .with_writer(file.reopen().unwrap());
        let _default = tracing::subscriber::set_default(log.finish());
        let streamed = |piece: io::Result<&'static str>| {
            let (who, what) = ("socket".into(), "GET /api/v1/backup".into());
            let line = Pending {
                caller: Caller { who, from: None },
                what,
                body: None,
                status: None,
            };
            line.follow(Response::new(Body::from_stream(stream::iter([piece]))))
                .into_body()
        };
        assert_eq!(to_bytes(streamed(Ok("all")), 9).await.unwrap(), "all");
        assert!(
            to_bytes(streamed(Err(io::Error::other("broken"))), 9)
                .await
                .is_err()
        );
        drop(streamed(Ok("unread")));
        let text = std::fs::read_to_string(&file).unwrap();
        let results: Vec<&str> = text
            .lines()
            .filter_map(|line| line.rsplit('=').next())
            .collect();
        assert_eq!(results, ["200", "interrupted", "interrupted"]);
    }
}
