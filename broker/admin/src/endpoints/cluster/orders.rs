//! The API for orders to one node: drain, undo a drain, and set the log level. Any node passes an order on to the node that it
//! names. Both nodes write an audit line with the caller.

use std::time::Duration;

use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use flotte_api::operations::{Drain, LogLevel};
use flotte_api::parse_errors::plain;
use flotte_config::log::Level;
use flotte_mqtt::reason::ReasonCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::Instant;
use tracing::info;

use crate::context::Context;
use crate::problem::{ErrorKind, problem};
use crate::queries;
use crate::server::audit::{self, Caller};

/// How long to wait for the node to accept clients again after a drain is cancelled.
const UNDO_MAX: Duration = Duration::from_secs(5);
/// The same for an order from another node, which waits three seconds for the answer.
const RELAYED_UNDO_MAX: Duration = Duration::from_millis(2_500);
const UNDO_POLL: Duration = Duration::from_millis(20);

/// 202: the node moves its clients to other nodes and refuses new clients. 200: the node accepts clients again.
pub(crate) async fn drain(
    State(context): State<Context>,
    Extension(caller): Extension<Caller>,
    asked: Result<Json<Drain>, JsonRejection>,
) -> Response {
    match asked {
        Ok(Json(asked)) => {
            let (stop, undo) = (asked.stop, asked.undo);
            let order = Order::Drain { stop, undo };
            let outcome = give(&context, asked.node.as_deref(), order, caller).await;
            outcome.respond(asked)
        }
        Err(error) => problem(
            error.status(),
            ErrorKind::InvalidRequest,
            &plain(&error.body_text()),
        ),
    }
}

/// Sets the log level. The next reload restores the configured level.
pub(crate) async fn log(
    State(context): State<Context>,
    Extension(caller): Extension<Caller>,
    asked: Result<Json<LogLevel>, JsonRejection>,
) -> Response {
    match asked {
        Ok(Json(asked)) => {
            let level = asked.level.clone();
            let order = Order::Log { level };
            let outcome = give(&context, asked.node.as_deref(), order, caller).await;
            outcome.respond(asked)
        }
        Err(error) => problem(
            error.status(),
            ErrorKind::InvalidRequest,
            &plain(&error.body_text()),
        ),
    }
}

/// Carries an order out here, or at the node of this name.
async fn give(context: &Context, node: Option<&str>, order: Order, caller: Caller) -> Outcome {
    let status = context.shared.cluster().status();
    let Some(name) = node.filter(|name| *name != status.node_name) else {
        return order.carry_out(context, UNDO_MAX).await;
    };
    let Some(member) = status.nodes.iter().find(|member| member.name == name) else {
        let detail = format!("no member is named `{name}`: `flotte ctl nodes` lists them");
        return Outcome::failed(StatusCode::NOT_FOUND, ErrorKind::UnknownNode, detail);
    };
    let relayed = Relayed {
        order,
        caller,
        via: status.node_name.clone(),
    };
    // A member that is Down may still answer, for example while it waits for disk space.
    let answer = queries::ask(&context.shared, member.id, &relayed).await;
    answer.unwrap_or_else(|why| {
        let detail = format!(
            "node {name} {why}; see its state with `flotte ctl nodes`, or send the request to its own admin port, without `node`"
        );
        Outcome::failed(StatusCode::SERVICE_UNAVAILABLE, ErrorKind::NoAnswer, detail)
    })
}

#[derive(Serialize, Deserialize)]
enum Order {
    Drain { stop: bool, undo: bool },
    Log { level: String },
}

impl Order {
    async fn carry_out(self, context: &Context, undo_max: Duration) -> Outcome {
        match self {
            Order::Drain { stop, undo: false } => {
                info!(stop, "asked to drain");
                context.controls.drain.send_replace(true);
                if stop {
                    context.controls.stop.cancel();
                }
                Outcome::done(StatusCode::ACCEPTED)
            }
            Order::Drain { stop: true, .. } => {
                Outcome::refused("`stop` and `undo` exclude each other")
            }
            Order::Drain { .. } => undo_drain(context, undo_max).await,
            Order::Log { level } => set_log_level(context, &level),
        }
    }

    /// The request with which this node could have been asked directly.
    fn as_request(&self) -> (&'static str, Value) {
        match self {
            Order::Drain { stop, undo } => {
                ("POST /api/v1/drain", json!({ "stop": stop, "undo": undo }))
            }
            Order::Log { level } => ("POST /api/v1/log", json!({ "level": level })),
        }
    }
}

async fn undo_drain(context: &Context, limit: Duration) -> Outcome {
    let stops = || context.controls.stop.is_cancelled();
    if stops() {
        return Outcome::refused("this node is stopping");
    }
    info!("asked to accept clients again");
    context.controls.drain.send_replace(false);
    let departures = &context.shared.departures;
    let begin = Instant::now();
    // A node whose leave was cancelled accepts clients again by itself, so keep waiting in that case.
    let leaves = || {
        departures.reason() == Some(ReasonCode::ServerMoved)
            && context.shared.cluster().nodes().membership().is_leaving()
    };
    while departures.reason().is_some() && !leaves() && begin.elapsed() < limit {
        tokio::time::sleep(UNDO_POLL).await;
    }
    Outcome::refused(match departures.reason() {
        None => return Outcome::done(StatusCode::OK),
        Some(ReasonCode::ServerMoved) => {
            "this node is leaving the cluster: cancel with `flotte ctl leave --stay`"
        }
        Some(_) if stops() => "this node is stopping",
        Some(_) => "this node does not accept clients yet: see `flotte ctl status`",
    })
}

fn set_log_level(context: &Context, text: &str) -> Outcome {
    let level = match text.parse::<Level>() {
        Ok(level) => level,
        Err(error) => {
            let detail = format!("`{text}` is {error}");
            return Outcome::failed(StatusCode::BAD_REQUEST, ErrorKind::InvalidLogLevel, detail);
        }
    };
    if let Err(error) = context.reloader.set_log_level(&level) {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        return Outcome::failed(status, ErrorKind::LogLevelNotSet, error.to_string());
    }
    info!(level = level.as_str(), "log level set");
    Outcome::done(StatusCode::OK)
}

/// An order that the node `via` has accepted from an operator.
#[derive(Serialize, Deserialize)]
pub(crate) struct Relayed {
    order: Order,
    caller: Caller,
    via: String,
}

impl queries::Query for Relayed {
    const NAME: &'static str = "order";
    type Answer = Outcome;

    async fn answer(self, context: Context) -> Outcome {
        let (what, body) = self.order.as_request();
        let mut outcome = self.order.carry_out(&context, RELAYED_UNDO_MAX).await;
        audit::relayed(
            &self.caller,
            &self.via,
            what,
            &body.to_string(),
            outcome.status,
        );
        if let Some((_, detail)) = &mut outcome.problem {
            *detail = format!(
                "at node {}: {detail}",
                context.shared.cluster().nodes().node_name()
            );
        }
        outcome
    }
}

/// The HTTP status of an order, in a form that can travel between nodes.
#[derive(Serialize, Deserialize)]
pub(crate) struct Outcome {
    status: u16,
    /// The title and the detail, if the order failed.
    problem: Option<(String, String)>,
    /// `None` from 0.5.0.
    #[serde(default)]
    kind: Option<ErrorKind>,
}

impl Outcome {
    fn done(status: StatusCode) -> Self {
        Self {
            status: status.as_u16(),
            problem: None,
            kind: None,
        }
    }

    fn refused(detail: &str) -> Self {
        Self::failed(StatusCode::CONFLICT, ErrorKind::Refused, detail.into())
    }

    fn failed(status: StatusCode, kind: ErrorKind, detail: String) -> Self {
        Self {
            status: status.as_u16(),
            problem: Some((kind.title().into(), detail)),
            kind: Some(kind),
        }
    }

    /// A successful response repeats the request.
    fn respond(self, asked: impl Serialize) -> Response {
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::BAD_GATEWAY);
        match self.problem {
            None => (status, Json(asked)).into_response(),
            Some((title, detail)) => {
                let titled = || {
                    ErrorKind::ALL
                        .iter()
                        .copied()
                        .find(|kind| kind.title() == title)
                };
                problem(
                    status,
                    self.kind.or_else(titled).unwrap_or(ErrorKind::Failed),
                    &detail,
                )
            }
        }
    }
}
