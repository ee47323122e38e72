//! The live view of a topic filter, over a WebSocket. It is no subscription: each node samples the messages that are published at
//! it, and this node polls the samples. A node stops sampling when the polls stop.
//!
//! An upgraded connection gives back its slot at the admin port, so viewers never keep monitoring out. They have their own limit.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use axum::extract::{Query, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use flotte_api::activity::{LiveFrame, LiveMessage, LiveQuery};
use flotte_cluster::descriptors::share;
use flotte_core::activity::View;
use flotte_core::state::Shared;
use flotte_mqtt::topic::TopicFilter;
use flotte_text::visible;
use futures::{SinkExt as _, StreamExt as _};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use metrics::counter;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tokio_tungstenite::WebSocketStream;
use tungstenite::Message;
use tungstenite::handshake::derive_accept_key;
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};

use super::traces::parse_filter;
use crate::context::Context;
use crate::erased;
use crate::problem::{ErrorKind, problem};
use crate::queries::{self, Answers, Scope};
use crate::server::live_token::{Pass, items};
use crate::server::route::{Endpoint, buffered};

const PROTOCOL: &str = "flotte.v1";
/// The most viewers at the port, and again at the socket. It is reduced if the open file limit is low.
const VIEWERS_MAX: usize = 16;
const POLL_PAUSE: Duration = Duration::from_millis(330);
/// A node that needs longer is left out of a frame, so that it does not hold up the others.
const POLL_MAX: Duration = Duration::from_millis(1_500);
/// How long a node samples after the last poll.
const LEASE: Duration = Duration::from_secs(10);
/// A viewer is closed if it takes no frame for this long.
const STALL_MAX: Duration = Duration::from_secs(5);
/// A viewer gets a ping after this much silence, and is closed after twice as much.
const PING_AFTER: Duration = Duration::from_secs(15);
/// Viewers send only control frames.
const INPUT_BYTES_MAX: usize = 1 << 10;
/// More than the largest frame of a large cluster.
const OUTPUT_BYTES_MAX: usize = 16 << 20;

type Socket = WebSocketStream<TokioIo<Upgraded>>;

pub(crate) fn endpoint() -> Endpoint {
    let permits = Arc::new(Semaphore::new(share(1, VIEWERS_MAX)));
    let open = move |context, query, request| open(Arc::clone(&permits), context, query, request);
    buffered(open)
}

async fn open(
    permits: Arc<Semaphore>,
    State(context): State<Context>,
    Query(query): Query<LiveQuery>,
    mut request: Request,
) -> Response {
    if let Err(detail) = parse_filter("filter", &query.filter) {
        return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidRequest, &detail);
    }
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let Some((upgrade, accepted)) = upgrade.zip(accept(request.headers())) else {
        let detail =
            "this path is a WebSocket (RFC 6455, version 13): open it with a WebSocket client";
        let offer = [
            (header::UPGRADE, "websocket"),
            (header::SEC_WEBSOCKET_VERSION, "13"),
        ];
        let status = StatusCode::UPGRADE_REQUIRED;
        return (offer, problem(status, ErrorKind::NeedsWebSocket, detail)).into_response();
    };
    let Ok(permit) = permits.try_acquire_owned() else {
        counter!("flotte_live_views_refused_total").increment(1);
        let detail = "this node has too many live views: close one, or use another node";
        return problem(
            StatusCode::TOO_MANY_REQUESTS,
            ErrorKind::TooManyViewers,
            detail,
        );
    };
    let viewer = Viewer {
        context,
        poll: PollLive {
            id: rand::random(),
            filter: Some(query.filter),
        },
        pass: request.extensions_mut().remove(),
        _permit: permit,
    };
    // Poll before the answer, so that the viewer misses no message that is published after it.
    let first = viewer.frame().await;
    erased::detach(viewer.run(upgrade, first));
    (StatusCode::SWITCHING_PROTOCOLS, accepted).into_response()
}

/// The headers that accept an upgrade (RFC 6455, 4.2). `None` if the request does not ask for a WebSocket.
fn accept(asked: &HeaderMap) -> Option<HeaderMap> {
    let has = |name, item: &str| items(asked, name).any(|one| one.eq_ignore_ascii_case(item));
    let is_upgrade = has(header::CONNECTION, "upgrade")
        && has(header::UPGRADE, "websocket")
        && has(header::SEC_WEBSOCKET_VERSION, "13");
    let key = asked.get(header::SEC_WEBSOCKET_KEY)?;
    let key = derive_accept_key(key.as_bytes()).parse().ok()?;
    let mut headers = HeaderMap::new();
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, key);
    if has(header::SEC_WEBSOCKET_PROTOCOL, PROTOCOL) {
        let protocol = HeaderValue::from_static(PROTOCOL);
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    is_upgrade.then_some(headers)
}

/// One open WebSocket.
struct Viewer {
    context: Context,
    poll: PollLive,
    /// `None` if the port needs no token.
    pass: Option<Pass>,
    _permit: OwnedSemaphorePermit,
}

impl Viewer {
    async fn run(mut self, upgrade: OnUpgrade, first: LiveFrame) {
        if let Ok(Ok(upgraded)) = timeout(STALL_MAX, upgrade).await {
            let config = WebSocketConfig::default()
                .read_buffer_size(INPUT_BYTES_MAX)
                .max_write_buffer_size(OUTPUT_BYTES_MAX)
                .max_frame_size(Some(INPUT_BYTES_MAX))
                .max_message_size(Some(INPUT_BYTES_MAX));
            let stream = TokioIo::new(upgraded);
            let mut socket = Socket::from_raw_socket(stream, Role::Server, Some(config)).await;
            let close = self.serve(&mut socket, first).await;
            let close = close.map(|(code, reason)| CloseFrame {
                code,
                reason: reason.into(),
            });
            let closed = async {
                let _ = socket.close(close).await;
                socket.flush().await
            };
            let _ = timeout(STALL_MAX, closed).await;
        }
        self.poll.filter = None;
        self.frame().await;
    }

    /// Sends frames until the view ends. Returns the reason, if the viewer is still there to get it.
    async fn serve(
        &self,
        socket: &mut Socket,
        first: LiveFrame,
    ) -> Option<(CloseCode, &'static str)> {
        send(socket, text_of(&first)?).await?;
        let mut due = Instant::now() + POLL_PAUSE;
        let (mut heard, mut is_pinged) = (Instant::now(), false);
        loop {
            tokio::select! {
                biased;
                () = self.context.controls.stop.cancelled() => {
                    return Some((CloseCode::Away, "the node stops"));
                }
                () = tokio::time::sleep_until(due) => {}
                input = socket.next() => match input?.ok()? {
                    Message::Close(_) => return None,
                    _ => {
                        (heard, is_pinged) = (Instant::now(), false);
                        continue;
                    }
                },
            }
            let frame = self.frame().await;
            if let Some(Pass { file, token }) = &self.pass
                && file.current().check(token, SystemTime::now()).is_err()
            {
                return Some((CloseCode::Policy, "the token is revoked or has expired"));
            }
            send(socket, text_of(&frame)?).await?;
            if heard.elapsed() >= 2 * PING_AFTER {
                return Some((CloseCode::Policy, "no answer to a ping"));
            }
            if heard.elapsed() >= PING_AFTER && !std::mem::replace(&mut is_pinged, true) {
                send(socket, Message::Ping(Default::default())).await?;
            }
            due = Instant::now() + POLL_PAUSE;
        }
    }

    /// Polls all nodes.
    async fn frame(&self) -> LiveFrame {
        let shared = &self.context.shared;
        let timeout = Some((POLL_MAX, "did not answer in time"));
        let scope = Scope {
            node: None,
            timeout,
        };
        let replies = queries::send_all(shared, queries::encode(&self.poll), scope).await;
        let answers = Answers::read(replies, |reply| {
            let sample: Option<LiveFrame> = queries::decode(reply)?;
            sample.ok_or_else(|| "has too many live views".to_owned())
        });
        let mut frame = LiveFrame {
            missing: answers.missing,
            ..LiveFrame::default()
        };
        for (node, sample) in answers.given {
            frame.skipped += sample.skipped;
            let named = sample.messages.into_iter().map(|message| LiveMessage {
                node: node.clone(),
                ..message
            });
            frame.messages.extend(named);
        }
        erased::sort_by(&mut frame.messages, |one, other| one.at.cmp(&other.at));
        frame
    }
}

fn text_of(frame: &LiveFrame) -> Option<Message> {
    let json = serde_json::to_string(frame).ok()?;
    Some(Message::text(visible::json(&json).into_owned()))
}

/// Returns `None` if the viewer is gone or does not read.
async fn send(socket: &mut Socket, message: Message) -> Option<()> {
    timeout(STALL_MAX, socket.send(message)).await.ok()?.ok()
}

/// Takes the sample of a view. It also starts the view, or renews its lease. The answer is `None` if the node has no capacity for it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PollLive {
    id: u64,
    /// `None` ends the view.
    filter: Option<String>,
}

impl queries::Query for PollLive {
    const NAME: &'static str = "live_poll";
    type Answer = Option<LiveFrame>;

    async fn answer(self, context: Context) -> Option<LiveFrame> {
        let taps = context.shared.router.taps();
        let Some(filter) = self.filter else {
            taps.remove_view(self.id);
            return None;
        };
        let Some(view) = taps.view(self.id) else {
            let view = taps.add_view(self.id, TopicFilter::try_from(filter.as_str()).ok()?)?;
            let shared = Arc::clone(&context.shared);
            erased::detach(end_unpolled(shared, self.id, Arc::downgrade(&view)));
            return Some(LiveFrame::default());
        };
        let (messages, skipped) = view.take();
        Some(LiveFrame {
            messages,
            skipped,
            missing: Vec::new(),
        })
    }
}

/// Removes a view when its lease is over.
async fn end_unpolled(shared: Arc<Shared>, id: u64, view: Weak<View>) {
    while let Some(polled_at) = view.upgrade().map(|view| view.polled_at()) {
        if polled_at.elapsed() >= LEASE {
            return shared.router.taps().remove_view(id);
        }
        tokio::time::sleep_until((polled_at + LEASE).into()).await;
    }
}
