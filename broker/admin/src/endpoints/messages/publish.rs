//! The API to publish a message. Access rules do not apply, because the caller is an operator or a backend.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use flotte_api::publish::{Publish, Published};
use flotte_core::router::Outgoing;
use flotte_core::state::Shared;
use metrics::counter;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::sending::{self, Failure};
use super::{publish_check, upload};
use crate::context::Context;
use crate::problem::problem;
use crate::server::audit::Summary;
use crate::server::route::{Endpoint, uploaded};
use crate::server::slots::Slot;

/// The most calls that wait for their messages. Further ones wait for a turn.
const TURNS: usize = 64;
/// The most messages on their way, including those whose calls have timed out.
const PENDING_MAX: usize = 2 * TURNS;

struct Limits {
    turns: Semaphore,
    pending: Arc<Semaphore>,
}

pub(crate) fn endpoint() -> Endpoint {
    let limits = Arc::new(Limits {
        turns: Semaphore::new(TURNS),
        pending: Arc::new(Semaphore::new(PENDING_MAX)),
    });
    let handler = move |State(context): State<Context>,
                        Extension(slot): Extension<Arc<Slot>>,
                        request: Request| {
        publish(context.shared, Arc::clone(&limits), slot, request)
    };
    uploaded(handler)
}

async fn publish(
    shared: Arc<Shared>,
    limits: Arc<Limits>,
    slot: Arc<Slot>,
    request: Request,
) -> Response {
    let Some(_place) = slot.admit_publish().await else {
        return answer(Err(Failure::Busy));
    };
    let node = Arc::clone(&shared);
    let check = move |mut asked: Publish| {
        let payload = publish_check::payload(asked.payload.take(), asked.payload_base64.take())?;
        // The topic comes last, because a long line is cut.
        let summary = json!({ "bytes": payload.len(), "qos": asked.qos, "retain": asked.retain, "topic": asked.topic });
        let message = publish_check::message(&asked, payload, &node.config);
        Ok((Summary(summary.to_string()), message))
    };
    let ((summary, message), _turn) = match upload::read(request, &shared.config, check).await {
        Ok(read) => read,
        Err(invalid) => return answer(Err(Failure::Invalid(invalid))),
    };
    let result = match message {
        Ok(message) => send(shared, &limits, message).await,
        Err(invalid) => Err(Failure::Invalid(invalid)),
    };
    (Extension(summary), answer(result)).into_response()
}

/// Returns whether a subscription matched.
async fn send(shared: Arc<Shared>, limits: &Limits, message: Outgoing) -> Result<bool, Failure> {
    let limit = sending::time_limit(&shared);
    sending::check_node(&shared, &message)?;
    let turn = timeout(limit, limits.turns.acquire()).await;
    let _turn = turn.map_err(|_| Failure::Busy)?;
    sending::check_node(&shared, &message)?;
    let permit = Arc::clone(&limits.pending).try_acquire_owned();
    let sent = sending::send(shared, permit.map_err(|_| Failure::Busy)?, message);
    timeout(limit, sent).await.map_err(|_| Failure::TimedOut)?
}

/// Counts a result and turns it into a response.
fn answer(result: Result<bool, Failure>) -> Response {
    let label = result.as_ref().map_or_else(Failure::label, |_| "placed");
    counter!("flotte_admin_publishes_total", "result" => label).increment(1);
    match result.map_err(Failure::report) {
        Ok(matched) => Json(Published { matched }).into_response(),
        Err(report) => problem(report.status, report.kind, &report.detail),
    }
}
