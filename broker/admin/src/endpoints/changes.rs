//! The errors of requests that change replicated state.

use std::fmt::Display;

use axum::http::StatusCode;
use axum::response::Response;
use flotte_cluster::handle::Refused;
use flotte_cluster::level::FeatureLevel;
use flotte_core::state::Shared;

use crate::problem::{ErrorKind, problem};

/// Tells why this node cannot change `things` now.
pub(super) fn obstacle(shared: &Shared, things: &str, needed: FeatureLevel) -> Option<Response> {
    if !shared.cluster().lease().held() {
        let detail = "this node has no lease, so nothing was changed: ask another node, and see `flotte ctl status`";
        let status = StatusCode::SERVICE_UNAVAILABLE;
        return Some(problem(status, ErrorKind::NoLease, detail));
    }
    let level = shared.cluster().feature_level();
    (level < needed).then(|| {
        let detail = format!(
            "{things} need feature level {needed}, but some members support only {level}: upgrade them; `flotte ctl nodes` shows which"
        );
        problem(StatusCode::CONFLICT, ErrorKind::NeedsUpgrade, &detail)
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
    problem(status, ErrorKind::NotConfirmed, &detail)
}

pub(super) fn invalid(detail: &str) -> Response {
    problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidRequest, detail)
}

/// What the cluster stores under a name.
#[derive(Clone, Copy)]
pub(super) enum Object {
    User,
    Role,
    Sink,
}

impl Object {
    pub(super) fn noun(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Role => "role",
            Self::Sink => "sink",
        }
    }
}

pub(super) fn unknown(object: Object, name: &str) -> Response {
    let kind = match object {
        Object::User => ErrorKind::UnknownUser,
        Object::Role => ErrorKind::UnknownRole,
        Object::Sink => ErrorKind::UnknownSink,
    };
    let noun = object.noun();
    let detail = format!("there is no {noun} {name:?}: `flotte ctl {noun}s` lists all");
    problem(StatusCode::NOT_FOUND, kind, &detail)
}
