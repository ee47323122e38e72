//! The API to publish a message. The message takes the way of a client's PUBLISH: it is retained, routed and enqueued, and only then
//! confirmed. Access rules do not apply, because the caller is an operator.

use std::sync::Arc;
use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bytes::Bytes;
use flotte_api::parse_errors::plain;
use flotte_api::publish::{Publish, Published};
use flotte_cluster::wire::RetainResult;
use flotte_config::Config;
use flotte_core::metrics::Count;
use flotte_core::router::{
    AckTarget, Completion, DiskVerdict, Outgoing, RetainRefusal, retain_command,
};
use flotte_core::session::flush_dirty;
use flotte_core::state::Shared;
use flotte_mqtt::QoS;
use flotte_mqtt::reason::ReasonCode;
use metrics::counter;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::publish_check::{self, Invalid};
use crate::context::Context;
use crate::erased;
use crate::problem::{ErrorKind, problem};
use crate::server::audit::Summary;
use crate::server::route::{Endpoint, uploaded};

/// The most messages on their way, including those whose requests have timed out.
const PENDING_MAX: usize = 128;
/// A byte of a payload takes up to six bytes in JSON, as in `\u0001`.
const ESCAPE_BYTES: usize = 6;
/// Space in a body for field names and white space.
const SYNTAX_BYTES: usize = 64 << 10;
/// How long a caller may take to send the body.
const UPLOAD_MAX: Duration = Duration::from_secs(60);

/// Why a publish is not confirmed.
#[derive(Debug)]
enum Failure {
    Invalid(Invalid),
    /// Holds the explanation.
    NoCapacity(&'static str),
    Busy,
    NotServing,
    /// The session group of a device topic does not answer.
    OwnerSilent,
    /// The node's incarnation ended while the message was on its way.
    Interrupted,
    TimedOut,
}

pub(crate) fn endpoint() -> Endpoint {
    let pending = Arc::new(Semaphore::new(PENDING_MAX));
    let handler = move |State(context): State<Context>, request: Request| {
        publish(context.shared, Arc::clone(&pending), request)
    };
    uploaded(handler)
}

async fn publish(shared: Arc<Shared>, pending: Arc<Semaphore>, request: Request) -> Response {
    let (summary, message) = match read(&shared, request).await {
        Ok(read) => read,
        Err(invalid) => return answer(Err(Failure::Invalid(invalid))),
    };
    let result = match message {
        Ok(message) => send(shared, pending, message).await,
        Err(invalid) => Err(Failure::Invalid(invalid)),
    };
    (Extension(summary), answer(result)).into_response()
}

/// What the audit log says about a request, and its message if that is valid.
type Read = (Summary, Result<Outgoing, Invalid>);

async fn read(shared: &Arc<Shared>, request: Request) -> Result<Read, Invalid> {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok()?.split(';').next());
    if !content_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json")) {
        let detail = "send `Content-Type: application/json`";
        return Err(Invalid::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail));
    }
    let max = shared.config.mqtt.max_packet_size.as_usize() * ESCAPE_BYTES + SYNTAX_BYTES;
    let Ok(body) = timeout(UPLOAD_MAX, to_bytes(request.into_body(), max)).await else {
        let detail = format!("the body did not arrive in {} s", UPLOAD_MAX.as_secs());
        return Err(Invalid::new(StatusCode::REQUEST_TIMEOUT, detail));
    };
    let body = body.map_err(|error| {
        let detail =
            format!("the body cannot be read, or is too large for `mqtt.max_packet_size`: {error}");
        Invalid::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
    })?;
    // A body may have hundreds of MiB, so do not block the runtime.
    let shared = Arc::clone(shared);
    let parsed = erased::spawn_blocking(move || parse(body, &shared.config)).await;
    parsed.map_err(|error| Invalid::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?
}

fn parse(body: Bytes, config: &Config) -> Result<Read, Invalid> {
    let parsed = Json::<Publish>::from_bytes(&body);
    let Json(mut asked) =
        parsed.map_err(|why| Invalid::new(why.status(), plain(&why.body_text())))?;
    let payload = publish_check::take_payload(&mut asked)?;
    // The topic comes last, because a long line is cut.
    let summary = json!({ "bytes": payload.len(), "qos": asked.qos, "retain": asked.retain, "topic": asked.topic });
    let message = publish_check::message(&asked, payload, config);
    Ok((Summary(summary.to_string()), message))
}

/// Returns whether a subscription matched.
async fn send(
    shared: Arc<Shared>,
    pending: Arc<Semaphore>,
    message: Outgoing,
) -> Result<bool, Failure> {
    let cluster = shared.cluster().clone();
    let start = cluster.me().filter(|_| cluster.lease().held());
    let start = start.ok_or(Failure::NotServing)?;
    if cluster.retained().is_owner_silent(&message.topic) {
        return Err(Failure::OwnerSilent);
    }
    let permit = pending.try_acquire_owned().ok();
    let deletes = message.retain && message.payload.is_empty();
    let permit = permit.filter(|_| deletes || !shared.admission.is_short_of_memory());
    let permit = permit.ok_or(Failure::Busy)?;
    Count::received(message.qos).add(1);
    Count::PAYLOAD_IN.add(message.payload.len() as u64);
    let limit = Duration::from_millis(shared.config.mqtt.publish_timeout_ms.into());
    // The task outlives a timeout, because subscribers must also get a retained message that is committed late.
    let enqueued = erased::spawn(async move {
        let topic = message.topic.clone();
        let mut enqueued = std::pin::pin!(enqueue(&shared, message));
        // Further messages for a silent group are refused, so this one need not keep those for other topics out.
        while !shared.cluster().retained().is_owner_silent(&topic) {
            if let Ok(result) = timeout(limit, &mut enqueued).await {
                return result;
            }
        }
        drop(permit);
        enqueued.await
    });
    let confirmed = async {
        let matched = enqueued.await.map_err(|_| Failure::Interrupted)??;
        // Confirm nothing without the lease. The end of an incarnation also ends the wait for other nodes.
        cluster.up().await;
        match cluster.me() == Some(start) {
            true => Ok(matched),
            false => Err(Failure::Interrupted),
        }
    };
    let confirmed = timeout(limit, confirmed).await;
    confirmed.map_err(|_| Failure::TimedOut)?
}

async fn enqueue(shared: &Shared, mut message: Outgoing) -> Result<bool, Failure> {
    let (cluster, router) = (shared.cluster(), &shared.router);
    let is_reliable = message.qos > QoS::AtMostOnce;
    if cluster.has_full_disks() && is_reliable {
        check_disks(shared, &mut message).await?;
    }
    if shared.config.sparkplug.aware {
        let stored = flotte_core::sparkplug::store(shared, &mut message).await;
        stored.map_err(|_| Failure::Interrupted)?;
    }
    if message.retain {
        message.routing = cluster
            .order()
            .begin_routing(&message.publisher, message.qos);
        let (index, stored) = retain(shared, &message).await?;
        message.handle_retained(index, stored);
    }
    let (task, enqueued) = oneshot::channel();
    let completion = Completion::new(AckTarget::Task(Mutex::new(Some(task))));
    // Only the group of a device topic knows whether anybody subscribes.
    let is_awaited = is_reliable
        || message.is_ordered
        || cluster
            .device_topics()
            .owner_of(message.topic.as_str())
            .is_some();
    let outcome = router.publish_once(&message, is_awaited.then_some(&completion));
    flush_dirty(cluster.lease());
    completion.done();
    let qos = message.qos;
    // A group that will never answer drops its reference. That must end the wait.
    drop((completion, message));
    // Hold the caller back, as a client is not read while a destination is full.
    shared.router.capacity(outcome.full, qos).await;
    match enqueued.await.map_err(|_| Failure::Interrupted)? {
        ReasonCode::Success => Ok(outcome.matched),
        ReasonCode::NoMatchingSubscribers => Ok(false),
        _ => Err(Failure::NoCapacity(
            "a full queue has refused the message (`session.overflow`); other subscribers may have got it",
        )),
    }
}

/// Fails if a durable session would have to store the message on a full disk.
async fn check_disks(shared: &Shared, message: &mut Outgoing) -> Result<(), Failure> {
    let cluster = shared.cluster();
    let budget = shared
        .router
        .matched(&message.topic, &message.publisher)
        .disk_verdict(message, |group| cluster.is_full_for(group));
    if let DiskVerdict::OwnerFull(group) = budget {
        message.skips_owner = cluster
            .retained()
            .lacks_subscribers(group, &message.topic)
            .await;
    }
    if budget == DiskVerdict::Enough || message.skips_owner {
        return Ok(());
    }
    Err(Failure::NoCapacity(if cluster.is_full() {
        "the disk of this node is full, so nothing was published: ask another node"
    } else {
        "the disks that would store the message are full, so nothing was published"
    }))
}

/// Commits a retained message, and returns its index and result.
async fn retain(shared: &Shared, message: &Outgoing) -> Result<(u64, RetainResult), Failure> {
    let command = retain_command(message, RetainRefusal::Reported);
    match shared.cluster().retained().retain(command, None).await {
        Ok((_, RetainResult::Quota)) => {
            counter!("flotte_retained_refused_total", "reason" => "quota").increment(1);
            Err(Failure::NoCapacity(
                "nothing was published: `retained.max_messages` or `retained.max_bytes` is reached, or the memory or the disk is full",
            ))
        }
        Ok((_, RetainResult::Overtaken | RetainResult::Moved)) | Err(_) => {
            Err(Failure::Interrupted)
        }
        Ok(stored) => Ok(stored),
    }
}

/// Counts a result and turns it into a response.
fn answer(result: Result<bool, Failure>) -> Response {
    let unavailable = |detail| {
        problem(
            StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::NotPublished,
            detail,
        )
    };
    let (label, response) = match result {
        Ok(matched) => ("placed", Json(Published { matched }).into_response()),
        Err(Failure::Invalid(Invalid { status, detail })) => (
            "invalid",
            problem(status, ErrorKind::InvalidMessage, &detail),
        ),
        Err(Failure::NoCapacity(detail)) => {
            let status = StatusCode::INSUFFICIENT_STORAGE;
            ("no_room", problem(status, ErrorKind::NoRoom, detail))
        }
        Err(Failure::Busy) => {
            let detail = "this node is short of memory, or too many messages are on their way: try again later";
            ("busy", unavailable(detail))
        }
        Err(Failure::NotServing) => {
            let detail = "this node has no lease or no quorum: ask another node, and see `flotte ctl status`";
            ("not_serving", unavailable(detail))
        }
        Err(Failure::OwnerSilent) => {
            let detail =
                "the session group of this device topic does not answer: see `flotte ctl status`";
            ("not_serving", unavailable(detail))
        }
        Err(Failure::Interrupted) => {
            let detail =
                "this node stopped serving meanwhile, and the message may have been delivered";
            let status = StatusCode::SERVICE_UNAVAILABLE;
            (
                "unconfirmed",
                problem(status, ErrorKind::NotConfirmed, detail),
            )
        }
        Err(Failure::TimedOut) => {
            let detail = "the cluster did not confirm the message within `mqtt.publish_timeout_ms`, but it may have been \
                          delivered: see `flotte ctl status`";
            let status = StatusCode::GATEWAY_TIMEOUT;
            (
                "unconfirmed",
                problem(status, ErrorKind::NotConfirmed, detail),
            )
        }
    };
    counter!("flotte_admin_publishes_total", "result" => label).increment(1);
    response
}
