//! The API for cluster operations: join, leave, reshape and rebalance.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::operations::{Join, Joining, Leave, NodeLoad, Rebalance, Reshape};
use flotte_cluster::handle::{JoinError, LeaveError, ReshapeError};
use flotte_config::HostPort;
use flotte_core::drain::rebalance;
use serde_json::{Map, Value};
use tracing::info;

use super::shape::shape;
use crate::context::Context;
use crate::erased;
use crate::problem::{ErrorKind, problem};

/// 202: the member will leave once its replicas have moved. 200: it was removed by force, or it stays.
pub(crate) async fn leave(State(context): State<Context>, Json(asked): Json<Leave>) -> Response {
    let cluster = context.shared.cluster().clone();
    let name = asked
        .node
        .clone()
        .unwrap_or_else(|| cluster.nodes().node_name());
    info!(%name, force = asked.force, stay = asked.stay, "asked to leave");
    // Spawn a task, so that the operation continues if the caller disconnects.
    let (force, stay) = (asked.force, asked.stay);
    let result = erased::spawn(async move {
        match stay {
            true => cluster.nodes().membership().stay(&name).await,
            false => cluster.nodes().membership().leave(&name, force).await,
        }
    });
    match result.await {
        Ok(Ok(())) if force || stay => (StatusCode::OK, Json(asked)).into_response(),
        Ok(Ok(())) => (StatusCode::ACCEPTED, Json(asked)).into_response(),
        Ok(Err(error)) => refused(&error),
        Err(error) => problem(
            StatusCode::INTERNAL_SERVER_ERROR,
            ErrorKind::Failed,
            &error.to_string(),
        ),
    }
}

fn refused(error: &LeaveError) -> Response {
    let (status, kind) = match error {
        LeaveError::Unknown(_) => (StatusCode::NOT_FOUND, ErrorKind::UnknownNode),
        LeaveError::NoAnswer => (StatusCode::SERVICE_UNAVAILABLE, ErrorKind::NoAnswer),
        LeaveError::Last(_)
        | LeaveError::Itself(_)
        | LeaveError::Down(_)
        | LeaveError::Needed { .. }
        | LeaveError::Refused { .. } => (StatusCode::CONFLICT, ErrorKind::Refused),
    };
    problem(status, kind, &error.to_string())
}

/// 202: the change is committed, and the replicas move. GET reports the progress.
pub(crate) async fn reshape(
    State(context): State<Context>,
    Json(fields): Json<Map<String, Value>>,
) -> Response {
    // `Json<Reshape>` would also accept an array, and take its numbers by their position.
    let asked: Reshape = match serde_json::from_value(Value::Object(fields)) {
        Ok(asked) => asked,
        Err(error) => {
            let status = StatusCode::UNPROCESSABLE_ENTITY;
            return problem(status, ErrorKind::InvalidShape, &error.to_string());
        }
    };
    let (voters, replication_factor) = (asked.voters, asked.replication_factor);
    info!(voters, replication_factor, "asked to reshape the cluster");
    let membership = context.shared.cluster().nodes().membership();
    let result = membership.reshape(voters, replication_factor).await;
    let (status, kind, error) = match result {
        Ok(()) => return (StatusCode::ACCEPTED, shape(State(context)).await).into_response(),
        Err(error @ ReshapeError::Refused(_)) => (StatusCode::CONFLICT, ErrorKind::Refused, error),
        Err(error @ ReshapeError::NoAnswer) => {
            (StatusCode::SERVICE_UNAVAILABLE, ErrorKind::NoAnswer, error)
        }
    };
    problem(status, kind, &error.to_string())
}

/// 202: the request is saved on disk. The node drains, restarts with a new identity and joins the other cluster.
pub(crate) async fn join(State(context): State<Context>, Json(asked): Json<Join>) -> Response {
    if let Err(error) = asked.address.parse::<HostPort>() {
        let detail = format!("`{}`: {error}", asked.address);
        return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidAddress, &detail);
    }
    if context.controls.stop.is_cancelled() {
        return problem(
            StatusCode::CONFLICT,
            ErrorKind::Refused,
            "this node is stopping",
        );
    }
    let cluster = context.shared.cluster();
    let plan = match cluster.nodes().membership().plan_join(&asked.address).await {
        Ok(plan) => plan,
        Err(error) => return not_joined(&error),
    };
    let connected = context.shared.registry.all().into_iter();
    let connected = connected
        .filter(|session| session.outlives_connection())
        .count();
    let away = cluster.led_sessions().into_iter().map(|led| led.sums.away);
    let sessions = connected + usize::try_from(away.sum::<u64>()).unwrap_or(usize::MAX);
    let retained = plan.retained;
    let users = cluster
        .users()
        .read(|users| users.user_count() + users.role_count());
    let objects = [
        (users, "users or roles"),
        (cluster.sinks().all().len(), "sinks with their queues"),
    ]
    .into_iter()
    .filter(|(count, _)| *count > 0);
    let objects = String::from_iter(objects.map(|(count, kind)| format!("{count} {kind}, ")));
    if !asked.force && (sessions + retained > 0 || !objects.is_empty()) {
        let detail = format!(
            "this node holds {objects}{retained} retained messages and {sessions} durable sessions, and would lose them by joining \
             (its data is set aside, not deleted): use --force to join anyway"
        );
        return problem(StatusCode::CONFLICT, ErrorKind::Refused, &detail);
    }
    if let Err(error) = cluster.nodes().membership().mark_join(&plan) {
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
    let (status, kind) = match error {
        JoinError::Unreachable { .. } => (StatusCode::BAD_GATEWAY, ErrorKind::NoAnswer),
        JoinError::NotUp => (StatusCode::SERVICE_UNAVAILABLE, ErrorKind::NotUp),
        JoinError::Disk(_) => (
            StatusCode::INTERNAL_SERVER_ERROR,
            ErrorKind::DiskWriteFailed,
        ),
        JoinError::Itself(_)
        | JoinError::Protocol(_)
        | JoinError::NoCluster(..)
        | JoinError::Member
        | JoinError::NotAlone(_)
        | JoinError::Refused(_)
        | JoinError::NameTaken(_) => (StatusCode::CONFLICT, ErrorKind::Refused),
    };
    problem(status, kind, &error.to_string())
}

/// 202: nodes with too many clients move some to nodes with too few. GET reports the progress.
pub(crate) async fn begin_rebalance(State(context): State<Context>) -> Response {
    if context.shared.departures.reason().is_some() {
        let detail = "this node is draining: ask another node";
        return problem(StatusCode::CONFLICT, ErrorKind::Refused, detail);
    }
    if context.shared.cluster().me().is_none() {
        let detail = "this node is not up: it cannot query the other nodes";
        return problem(StatusCode::SERVICE_UNAVAILABLE, ErrorKind::NotUp, detail);
    }
    info!("asked to spread clients evenly");
    rebalance::begin(&context.shared);
    let state = rebalance_state(&context).await;
    (StatusCode::ACCEPTED, Json(state)).into_response()
}

pub(crate) async fn rebalanced(State(context): State<Context>) -> Json<Rebalance> {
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
