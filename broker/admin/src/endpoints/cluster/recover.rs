//! The API for the recovery from a lost majority.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::recovery::{Group, Plan, Recover, Survivor};
use flotte_cluster::handle::{OldData, Others, RecoveryError, RecoveryPlan, Status};
use tracing::warn;

use crate::context::Context;
use crate::problem::{ErrorKind, problem};
use crate::time::rfc3339;

/// 200: the plan; nothing has changed. 202: the order is saved on disk, and the node restarts as a cluster of one.
pub(crate) async fn recover(
    State(context): State<Context>,
    Json(asked): Json<Recover>,
) -> Response {
    let cluster = context.shared.cluster();
    let others = match asked.force {
        true => Others::GivenUp,
        false => Others::Respected,
    };
    let plan = match cluster.nodes().membership().plan_recovery(others).await {
        Ok(plan) => plan,
        Err(error) => return failed(&error),
    };
    let mut answer = plan_model(&cluster.status(), &plan);
    let Some(confirmed) = asked.confirm else {
        return Json(answer).into_response();
    };
    let refused = |detail: &str| problem(StatusCode::CONFLICT, ErrorKind::Refused, detail);
    // Behind a load balancer, the plan and the order may reach different nodes.
    if confirmed != answer.node_id {
        let id = answer.node_id;
        return refused(&format!(
            "`confirm` must be the `node_id` of this node's plan, which is {id}: send both requests to the same node"
        ));
    }
    if let Some(why) = &answer.refused {
        return refused(why);
    }
    let keeps = answer.keeps_old_data;
    if asked.keeps_old_data.unwrap_or(true) != keeps {
        return refused(&format!(
            "`keeps_old_data` is now {keeps}, which was not confirmed: it depends on the free disk space, so look at the plan again"
        ));
    }
    let controls = &context.controls;
    if controls.stop.is_cancelled() {
        return refused("this node is stopping");
    }
    match cluster.nodes().membership().order_recovery(&plan) {
        Ok(aside) => answer.old_data = answer.keeps_old_data.then_some(aside),
        Err(error) => return failed(&error),
    }
    let given_up = answer.given_up.join(", ");
    warn!(given_up, force = asked.force, "asked to recover");
    controls.again.cancel();
    // A drain would wait for commits that cannot come.
    controls.hurry.cancel();
    controls.stop.cancel();
    (StatusCode::ACCEPTED, Json(answer)).into_response()
}

fn failed(error: &RecoveryError) -> Response {
    let (status, kind) = match error {
        RecoveryError::NoData => (StatusCode::CONFLICT, ErrorKind::Refused),
        RecoveryError::Unreadable(..) | RecoveryError::Disk(_) => {
            (StatusCode::INTERNAL_SERVER_ERROR, ErrorKind::Failed)
        }
    };
    problem(status, kind, &error.to_string())
}

fn plan_model(status: &Status, plan: &RecoveryPlan) -> Plan {
    let groups = plan.groups.iter().map(|group| Group {
        id: group.id.0,
        replica: group.last_index.is_some(),
        last_index: group.last_index,
        last_entry: (group.time_ms > 0).then(|| rfc3339(group.time_ms)),
        sessions: group.sessions,
        messages: group.messages,
    });
    let survivors = plan.survivors.iter().map(|survivor| Survivor {
        name: survivor.name.clone(),
        groups: survivor.groups.iter().map(|group| group.0).collect(),
        behind: survivor.behind,
    });
    Plan {
        node: status.node_name.clone(),
        node_id: status.node_id.to_string(),
        incarnation: status.incarnation,
        cluster_id: format!("{:016x}", status.cluster_id),
        given_up: plan.members.clone(),
        retained: plan.retained,
        unfinished_restore: plan.is_restoring,
        groups: groups.collect(),
        survivors: survivors.collect(),
        keeps_old_data: plan.old_data == OldData::Kept,
        old_data: None,
        refused: plan.obstacle.as_ref().map(ToString::to_string),
    }
}
