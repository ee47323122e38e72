//! Serves HTTP on the admin port and socket, with a small connection limit. New connections evict idle connections, so that
//! monitoring always gets through. A request is handled only after it has been received completely, except for
//! the upload of a backup, a message to publish and a request to a device.

pub(crate) mod audit;
pub(crate) mod escape;
pub(crate) mod gate;
pub(crate) mod https;
pub(crate) mod live_token;
pub(crate) mod openapi;
pub(crate) mod origin_guard;
pub(crate) mod page;
pub(crate) mod route;
pub(crate) mod routing;
pub(crate) mod slots;

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use axum::serve::Listener;
use flotte_cluster::eviction::Place;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use metrics::counter;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower_service::Service as _;

use crate::erased;
use crate::problem::{ErrorKind, problem};
use route::Transfer;
use routing::Routes;
use slots::{Slot, Slots};

/// Connection limit, enough for a few monitoring systems and operators. It is reduced if the open file limit is low.
pub(crate) const CONNECTIONS_MAX: usize = 64;
/// Timeout from accepting a connection to the end of its first request.
const FIRST_REQUEST_MAX: Duration = Duration::from_secs(10);
/// The same for a connection that has found no slot, and waits in the annex.
const PARKED_MAX: Duration = Duration::from_secs(3);
/// Timeout from the start of a response to the end of the next request. Monitoring reuses its connection once a minute.
const NEXT_REQUEST_MAX: Duration = Duration::from_secs(90);
/// Size limit of a request body. The body is read before any check, so that a rejected caller receives the reason.
const BODY_KIB_MAX: usize = 64;
/// Size limit of the headers. A burst may bring many connections that have not shown a token yet.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// A stream of any kind, so that the HTTP server is compiled once.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// A connection that is ready for its first request.
pub(crate) struct Opened {
    pub(crate) stream: Box<dyn Stream>,
    /// Each request has it among its extensions. `None` at the unix socket.
    pub(crate) peer: Option<SocketAddr>,
    pub(crate) routes: Routes,
}

/// Serves until shutdown, then finishes the pending requests. A connection is never evicted while its request is processed. It
/// can be evicted while the response is sent. Otherwise a client that never reads would keep its slot.
///
/// `open` prepares an accepted stream and chooses its routes. Meanwhile the connection counts as idle, so a slow TLS handshake
/// times out or is evicted.
pub(crate) async fn serve<L, F>(
    mut listener: L,
    open: impl Fn(L::Io, L::Addr) -> F,
    slots: Slots,
    shutdown: CancellationToken,
) where
    L: Listener,
    F: Future<Output = Option<Opened>> + Send + 'static,
{
    let tasks = TaskTracker::new();
    let accepting = async {
        loop {
            // `accept` logs errors itself, and pauses if there are too many open files.
            let (stream, peer) = listener.accept().await;
            let state = IdleState::new(slots.take().await);
            let (opening, shutdown) = (Box::pin(open(stream, peer)), shutdown.clone());
            erased::detach(tasks.track_future(async move {
                run(opening, &state, shutdown).await;
                state.slot.close();
            }));
        }
    };
    shutdown.run_until_cancelled(accepting).await;
    tasks.close();
    tasks.wait().await;
}

fn ended(reason: &'static str) {
    counter!("flotte_admin_connections_ended_total", "reason" => reason).increment(1);
}

/// Opens one connection and serves it until it closes.
async fn run(
    opening: BoxFuture<'static, Option<Opened>>,
    state: &Arc<IdleState>,
    shutdown: CancellationToken,
) {
    // A request that has already arrived takes precedence over an eviction.
    let opened = tokio::select! {
        biased;
        opened = opening => opened,
        () = poll_fn(|cx| state.poll_over(cx)) => None,
        () = shutdown.cancelled() => None,
    };
    let Some(Opened {
        stream,
        peer,
        routes,
    }) = opened
    else {
        return;
    };
    let service = service_fn(|mut request: hyper::Request<Incoming>| {
        if let Some(peer) = peer {
            request.extensions_mut().insert(peer);
        }
        let (routes, state) = (routes.clone(), Arc::clone(state));
        async move { Ok::<_, Infallible>(answer(request.map(Body::new), routes, &state).await) }
    });
    let connection = http1::Builder::new()
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    let connection = connection.with_upgrades();
    tokio::pin!(connection);
    let mut stopping = Box::pin(shutdown.cancelled());
    let mut closing = false;
    poll_fn(|cx| {
        if !closing && stopping.as_mut().poll(cx).is_ready() {
            closing = true;
            connection.as_mut().graceful_shutdown();
        }
        // A connection error needs no handling here.
        if connection.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        state.poll_over(cx)
    })
    .await;
}

async fn answer(request: Request, routes: Routes, state: &Arc<IdleState>) -> Response {
    let Routes { router, rules } = routes;
    match rules.transfer(request.method(), request.uri().path()) {
        Transfer::Buffered => answer_buffered(request, router, state).await,
        Transfer::Uploaded => answer_uploaded(request, router, state).await,
        Transfer::Streamed => answer_streamed(request, router, Arc::clone(state)).await,
    }
}

async fn answer_buffered(request: Request, mut routes: Router, state: &IdleState) -> Response {
    let (head, body) = request.into_parts();
    let body = match to_bytes(body, BODY_KIB_MAX << 10).await {
        Ok(body) => body,
        Err(error) => {
            let detail = format!(
                "the body of the request cannot be read, or is larger than {BODY_KIB_MAX} KiB: {error}"
            );
            return problem(
                StatusCode::PAYLOAD_TOO_LARGE,
                ErrorKind::InvalidRequest,
                &detail,
            );
        }
    };
    state.set_busy();
    let request = Request::from_parts(head, Body::from(body));
    let answered = routes.call(request).await;
    state.set_idle(NEXT_REQUEST_MAX);
    match answered {
        Ok(answer) => answer,
        Err(never) => match never {},
    }
}

/// The handler reads the request itself. Each piece of the response restarts the timeout.
async fn answer_streamed(request: Request, mut routes: Router, state: Arc<IdleState>) -> Response {
    state.set_busy();
    let Ok(answer) = routes.call(request).await;
    state.set_idle(NEXT_REQUEST_MAX);
    let restart = move |_: &_| state.set_idle(NEXT_REQUEST_MAX);
    answer.map(|body| Body::from_stream(body.into_data_stream().inspect(restart)))
}

/// Discards the part of the body that the handler has not read, so that a rejected caller receives the reason and not a reset.
/// The connection counts as idle meanwhile.
async fn answer_uploaded(request: Request, mut routes: Router, state: &IdleState) -> Response {
    let (mut head, body) = request.into_parts();
    head.extensions.insert(Arc::clone(&state.slot));
    let body = Arc::new(Mutex::new(body.into_data_stream().fuse()));
    let reader = || {
        let body = Arc::clone(&body);
        stream::poll_fn(move |cx| body.lock().poll_next_unpin(cx))
    };
    state.set_busy();
    let request = Request::from_parts(head, Body::from_stream(reader()));
    let Ok(answer) = routes.call(request).await;
    state.set_idle(FIRST_REQUEST_MAX);
    let mut rest = reader();
    while let Some(Ok(_)) = rest.next().await {}
    state.set_idle(NEXT_REQUEST_MAX);
    answer
}

/// The idle state of a connection. Unless a request is being processed, the connection can time out or be evicted.
struct IdleState {
    slot: Arc<Slot>,
    idle: Mutex<Option<Idle>>,
}

struct Idle {
    place: Place,
    deadline: Pin<Box<Sleep>>,
    /// What the end of the deadline counts as.
    reason: &'static str,
}

impl IdleState {
    fn new(slot: Arc<Slot>) -> Arc<Self> {
        let state = Self {
            slot,
            idle: Mutex::new(None),
        };
        if state.slot.is_in_annex() {
            state.wait(PARKED_MAX, "room");
        } else {
            state.set_idle(FIRST_REQUEST_MAX);
        }
        Arc::new(state)
    }

    fn set_busy(&self) {
        *self.idle.lock() = None;
    }

    fn set_idle(&self, max: Duration) {
        self.wait(max, "silent");
    }

    fn wait(&self, max: Duration, reason: &'static str) {
        *self.idle.lock() = Some(Idle {
            place: self.slot.queue().enter(),
            deadline: Box::pin(sleep(max)),
            reason,
        });
    }

    /// Ready when the connection has timed out or was evicted.
    fn poll_over(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut idle = self.idle.lock();
        let Some(idle) = &mut *idle else {
            return Poll::Pending;
        };
        if idle.place.poll_sent_away(cx).is_ready() {
            return Poll::Ready(());
        }
        let over = idle.deadline.as_mut().poll(cx);
        if over.is_ready() {
            ended(idle.reason);
        }
        over
    }
}
