//! The paths for load balancers and Prometheus: health, readiness and metrics.

mod gauges;

use std::sync::atomic::Ordering;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use flotte_cluster::handle::State as NodeState;
use flotte_core::admission::Refusal;
use serde_json::json;

use crate::context::Context;

pub(crate) async fn healthz() -> &'static str {
    "alive\n"
}

/// 200 if the node is Up, holds its lease, accepts clients and is not leaving. Otherwise 503 with the reasons.
pub(crate) async fn readyz(State(context): State<Context>) -> Response {
    let status = context.shared.cluster().status();
    let mut reasons = Vec::new();
    if status.state != NodeState::Up {
        reasons.extend(status.problems.iter().map(ToString::to_string));
        if reasons.is_empty() {
            reasons.push("this node is not up".to_owned());
        }
    }
    if !context.open.is_cancelled() {
        reasons.push("the listeners are not open yet".to_owned());
    }
    if status.disk_full {
        reasons.push("the disk of this node is full: it refuses new clients".to_owned());
    }
    let connections = context.shared.connections.load(Ordering::Relaxed);
    if let Some(refusal) = context.shared.admission.refusal_of_all(connections) {
        let why = match refusal {
            Refusal::Memory => "its memory is above `limits.memory_high_water`",
            Refusal::Files => "it has no open files left",
            _ => "`limits.max_connections` is reached",
        };
        reasons.push(format!("this node refuses new clients: {why}"));
    }
    if !status.behind.is_empty() {
        let groups: Vec<String> = status.behind.iter().map(ToString::to_string).collect();
        reasons.push(format!(
            "the replicas of groups {} on this node have not caught up yet",
            groups.join(", ")
        ));
    }
    if !status.growing.is_empty() {
        let groups: Vec<String> = status.growing.iter().map(ToString::to_string).collect();
        reasons.push(format!(
            "groups {} do not have all their replicas yet",
            groups.join(", ")
        ));
    }
    if context.shared.departures.reason().is_some() {
        reasons.push("this node is draining: its clients move to other nodes".to_owned());
    }
    let code = if reasons.is_empty() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (
        code,
        axum::Json(json!({ "ready": reasons.is_empty(), "reasons": reasons })),
    )
        .into_response()
}

pub(crate) async fn metrics(State(context): State<Context>) -> Response {
    gauges::record(&context.shared);
    gauges::backlogs(&context);
    metrics::gauge!("flotte_requests_waiting").set(context.inbox.waiting() as f64);
    let lags = gauges::share_queues(&context.shared);
    let led = context.shared.cluster().led_sessions();
    let mut text = flotte_core::metrics::render(&context.recorder, &led);
    lags.render(&mut text);
    super::sinks::metrics::render(&context, &mut text);
    super::messages::topic_counts::render(&context.shared, &mut text);
    (
        [(
            header::CONTENT_TYPE,
            "text/plain; version=0.0.4; charset=utf-8",
        )],
        text,
    )
        .into_response()
}
