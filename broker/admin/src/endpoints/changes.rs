//! The errors of requests that change replicated state.

use std::fmt::Display;

use axum::http::StatusCode;
use axum::response::Response;
use flotte_cluster::handle::Refused;
use flotte_cluster::level::FeatureLevel;
use flotte_core::state::Shared;

use crate::problem::problem;

/// Tells why this node cannot change `things` now.
pub(super) fn obstacle(shared: &Shared, things: &str, needed: FeatureLevel) -> Option<Response> {
    if !shared.cluster().lease().held() {
        let detail = "this node has no lease, so nothing was changed: ask another node, and see `flotte ctl status`";
        let status = StatusCode::SERVICE_UNAVAILABLE;
        return Some(problem(status, "Not changed", detail));
    }
    let level = shared.cluster().feature_level();
    (level < needed).then(|| {
        let detail = format!(
            "{things} need feature level {needed}, but some members support only {level}: upgrade them; `flotte ctl nodes` shows which"
        );
        problem(StatusCode::CONFLICT, "Not yet", &detail)
    })
}

pub(super) fn unconfirmed(refused: Refused) -> Response {
    let status = match refused {
        Refused::TimedOut => StatusCode::GATEWAY_TIMEOUT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    unconfirmed_because(status, &refused)
}

pub(super) fn unconfirmed_because(status: StatusCode, why: &dyn Display) -> Response {
    let detail = format!("{why}, and the change may still take effect: repeat the request");
    problem(status, "Not confirmed", &detail)
}

pub(super) fn invalid(detail: &str) -> Response {
    problem(StatusCode::BAD_REQUEST, "Invalid request", detail)
}

pub(super) fn unknown(kind: &str, name: &str) -> Response {
    let detail = format!("there is no {kind} {name:?}: `flotte ctl {kind}s` lists all");
    problem(StatusCode::NOT_FOUND, &format!("Unknown {kind}"), &detail)
}
