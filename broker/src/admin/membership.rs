//! The API for cluster operations: join, leave, drain and rebalance.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use flotte_cluster::handle::{JoinError, LeaveError};
use flotte_mqtt::reason::ReasonCode;
use tokio::time::Instant;
use tracing::info;

use super::Context;
use super::problem::problem;
use crate::config::HostPort;
use crate::interface::model::{Drain, Join, Joining, Leave, NodeLoad, Rebalance};
use crate::rebalance;

/// How long to wait for the node to accept clients again after a drain is cancelled.
const UNDO_MAX: Duration = Duration::from_secs(5);
const UNDO_POLL: Duration = Duration::from_millis(20);

pub(super) fn routes() -> axum::Router<Context> {
    axum::Router::new()
        .route("/cluster/join", post(join))
        .route("/cluster/leave", post(leave))
        .route("/drain", post(drain))
        .route("/rebalance", get(rebalanced).post(begin_rebalance))
}

/// 202: the member will leave once its replicas have moved. 200: it was removed by force, or it stays.
async fn leave(
    State(context): State<Context>,
    asked: Result<Json<Leave>, JsonRejection>,
) -> Response {
    let asked = match asked {
        Ok(Json(asked)) => asked,
        Err(error) => return problem(error.status(), "Invalid request", &error.body_text()),
    };
    let cluster = context.shared.cluster().clone();
    let name = asked.node.clone().unwrap_or_else(|| cluster.node_name());
    info!(%name, force = asked.force, stay = asked.stay, "asked to leave");
    // Spawn a task, so that the operation continues if the caller disconnects.
    let (force, stay) = (asked.force, asked.stay);
    let result = tokio::spawn(async move {
        match stay {
            true => cluster.membership().stay(&name).await,
            false => cluster.membership().leave(&name, force).await,
        }
    });
    match result.await {
        Ok(Ok(())) if force || stay => (StatusCode::OK, Json(asked)).into_response(),
        Ok(Ok(())) => (StatusCode::ACCEPTED, Json(asked)).into_response(),
        Ok(Err(error)) => refused(&error),
        Err(error) => problem(
            StatusCode::INTERNAL_SERVER_ERROR,
            "Failed",
            &error.to_string(),
        ),
    }
}

fn refused(error: &LeaveError) -> Response {
    let (status, title) = match error {
        LeaveError::Unknown(_) => (StatusCode::NOT_FOUND, "Unknown node"),
        LeaveError::NoAnswer => (StatusCode::SERVICE_UNAVAILABLE, "No answer"),
        LeaveError::Last(_)
        | LeaveError::Itself(_)
        | LeaveError::Down(_)
        | LeaveError::Needed { .. }
        | LeaveError::Refused { .. } => (StatusCode::CONFLICT, "Refused"),
    };
    problem(status, title, &error.to_string())
}

/// 202: the request is saved on disk. The node drains, restarts with a new identity and joins the other cluster.
async fn join(
    State(context): State<Context>,
    asked: Result<Json<Join>, JsonRejection>,
) -> Response {
    let asked = match asked {
        Ok(Json(asked)) => asked,
        Err(error) => return problem(error.status(), "Invalid request", &error.body_text()),
    };
    if let Err(error) = asked.address.parse::<HostPort>() {
        let detail = format!("`{}`: {error}", asked.address);
        return problem(StatusCode::BAD_REQUEST, "Invalid address", &detail);
    }
    if context.controls.stop.is_cancelled() {
        return problem(StatusCode::CONFLICT, "Refused", "this node is stopping");
    }
    let cluster = context.shared.cluster();
    let plan = match cluster.membership().plan_join(&asked.address).await {
        Ok(plan) => plan,
        Err(error) => return not_joined(&error),
    };
    let connected = context.shared.registry.all().into_iter();
    let connected = connected.filter(|session| session.is_durable()).count();
    let away = cluster.led_sessions().into_iter().map(|led| led.sums.away);
    let sessions = connected + usize::try_from(away.sum::<u64>()).unwrap_or(usize::MAX);
    let retained = plan.retained;
    if !asked.force && sessions + retained > 0 {
        let detail = format!(
            "this node holds {retained} retained messages and {sessions} durable sessions, and would lose them by joining \
             (its data is set aside, not deleted): use --force to join anyway"
        );
        return problem(StatusCode::CONFLICT, "Refused", &detail);
    }
    if let Err(error) = cluster.membership().mark_join(&plan) {
        return not_joined(&error);
    }
    info!(address = %asked.address, retained, sessions, "asked to join another cluster");
    context.controls.again.cancel();
    context.controls.stop.cancel();
    let joining = Joining {
        cluster_id: format!("{:016x}", plan.cluster_id),
        addresses: plan.addresses,
        retained: retained as u64,
        sessions: sessions as u64,
    };
    (StatusCode::ACCEPTED, Json(joining)).into_response()
}

fn not_joined(error: &JoinError) -> Response {
    let (status, title) = match error {
        JoinError::Unreachable { .. } => (StatusCode::BAD_GATEWAY, "No answer"),
        JoinError::NotUp => (StatusCode::SERVICE_UNAVAILABLE, "Not up"),
        JoinError::Disk(_) => (StatusCode::INTERNAL_SERVER_ERROR, "Disk write failed"),
        JoinError::Itself(_)
        | JoinError::Protocol(_)
        | JoinError::NoCluster(..)
        | JoinError::Member
        | JoinError::NotAlone(_)
        | JoinError::NameTaken(_) => (StatusCode::CONFLICT, "Refused"),
    };
    problem(status, title, &error.to_string())
}

/// 202: the node moves its clients to other nodes and refuses new clients. 200: the node accepts clients again.
async fn drain(
    State(context): State<Context>,
    asked: Result<Json<Drain>, JsonRejection>,
) -> Response {
    match asked {
        Ok(Json(asked)) if asked.undo => undo_drain(&context, asked).await,
        Ok(Json(asked)) => {
            info!(stop = asked.stop, "asked to drain");
            context.controls.drain.send_replace(true);
            if asked.stop {
                context.controls.stop.cancel();
            }
            (StatusCode::ACCEPTED, Json(asked)).into_response()
        }
        Err(error) => problem(error.status(), "Invalid request", &error.body_text()),
    }
}

async fn undo_drain(context: &Context, asked: Drain) -> Response {
    let refused = |detail: &str| problem(StatusCode::CONFLICT, "Refused", detail);
    if asked.stop || context.controls.stop.is_cancelled() {
        return refused("this node is stopping");
    }
    info!("asked to accept clients again");
    context.controls.drain.send_replace(false);
    let departures = &context.shared.departures;
    let begin = Instant::now();
    // A node whose leave was cancelled accepts clients again by itself, so keep waiting in that case.
    let leaves = || {
        departures.reason() == Some(ReasonCode::ServerMoved)
            && context.shared.cluster().membership().is_leaving()
    };
    while departures.reason().is_some() && !leaves() && begin.elapsed() < UNDO_MAX {
        tokio::time::sleep(UNDO_POLL).await;
    }
    match departures.reason() {
        None => Json(asked).into_response(),
        Some(ReasonCode::ServerMoved) => {
            refused("this node is leaving the cluster: cancel with `flotte ctl leave --stay`")
        }
        Some(_) => refused("this node is stopping"),
    }
}

/// 202: nodes with too many clients move some to nodes with too few. GET reports the progress.
async fn begin_rebalance(State(context): State<Context>) -> Response {
    if context.shared.departures.reason().is_some() {
        let detail = "this node is draining: ask another node";
        return problem(StatusCode::CONFLICT, "Refused", detail);
    }
    if context.shared.cluster().me().is_none() {
        let detail = "this node is not up: it cannot query the other nodes";
        return problem(StatusCode::SERVICE_UNAVAILABLE, "Not up", detail);
    }
    info!("asked to spread clients evenly");
    rebalance::begin(&context.shared);
    let state = rebalance_state(&context).await;
    (StatusCode::ACCEPTED, Json(state)).into_response()
}

async fn rebalanced(State(context): State<Context>) -> Json<Rebalance> {
    Json(rebalance_state(&context).await)
}

async fn rebalance_state(context: &Context) -> Rebalance {
    // Read the flag first: if the rebalance has finished, the counts below are final.
    let running = context.shared.rebalancing.runs();
    let loads = rebalance::loads(context.shared.cluster()).await;
    let counts: Vec<u64> = loads
        .iter()
        .filter_map(|(_, _, load)| Some(load.as_ref()?.clients))
        .collect();
    let nodes = loads.into_iter().map(|(_, name, load)| NodeLoad {
        name,
        clients: load.map(|load| load.clients),
    });
    Rebalance {
        running,
        even: rebalance::is_even(&counts),
        nodes: nodes.collect(),
    }
}
