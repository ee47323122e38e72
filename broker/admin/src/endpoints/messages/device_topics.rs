//! The API for the patterns of device topics. They are replicated, so each node lists them from its own replica.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::page::Page;
use flotte_api::retained::DeviceTopic;
use flotte_cluster::handle::AddPatternError;
use flotte_mqtt::topic::DevicePattern;
use tracing::info;

use crate::context::Context;
use crate::erased;
use crate::problem::problem;

pub(crate) async fn list(State(context): State<Context>) -> Response {
    let declared = context.shared.cluster().device_topics();
    let items = declared
        .topics()
        .patterns()
        .iter()
        .map(|pattern| DeviceTopic {
            pattern: pattern.to_string(),
        });
    Json(Page::of_one_node(items.collect(), None)).into_response()
}

pub(crate) async fn add(State(context): State<Context>, Json(new): Json<DeviceTopic>) -> Response {
    let pattern = match DevicePattern::parse(&new.pattern) {
        Ok(pattern) => pattern,
        Err(why) => return problem(StatusCode::BAD_REQUEST, "Invalid pattern", &why.to_string()),
    };
    if let Err(why) = context.shared.config.check_device_pattern(&pattern) {
        return problem(StatusCode::CONFLICT, "Not added", &why);
    }
    let cluster = context.shared.cluster().clone();
    if !cluster.lease().held() {
        let detail =
            "this node has no lease or no quorum: ask another node, and see `flotte ctl status`";
        return problem(StatusCode::SERVICE_UNAVAILABLE, "Not added", detail);
    }
    // The steps go on if the caller leaves.
    let added = erased::spawn(async move { cluster.add_device_topic(pattern).await });
    match added.await {
        Ok(Ok(true)) => {
            info!(pattern = new.pattern, "added a pattern of device topics");
            (StatusCode::CREATED, Json(new)).into_response()
        }
        Ok(Ok(false)) => Json(new).into_response(),
        Ok(Err(AddPatternError::Conflict(why))) => problem(StatusCode::CONFLICT, "Not added", &why),
        Ok(Err(AddPatternError::Unconfirmed(_))) | Err(_) => {
            let detail = "the cluster did not confirm the pattern in time, and may have added it: repeat the request";
            problem(StatusCode::GATEWAY_TIMEOUT, "Not confirmed", detail)
        }
    }
}
