//! The API for the patterns of device topics. They are replicated, so each node lists them from its own replica.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::page::Page;
use flotte_api::retained::{DeviceTopic, NewDeviceTopic, PatternState};
use flotte_cluster::handle::{AddPatternError, Cluster};
use flotte_cluster::level::FeatureLevel;
use flotte_mqtt::topic::DevicePattern;
use tracing::info;

use crate::context::Context;
use crate::erased;
use crate::problem::{ErrorKind, problem};

pub(crate) async fn list(State(context): State<Context>) -> Response {
    let items = states(context.shared.cluster()).await;
    Json(Page::of_one_node(items, None)).into_response()
}

pub(crate) async fn suggest(State(context): State<Context>) -> Response {
    let cluster = context.shared.cluster().clone();
    let patterns = erased::spawn_blocking(move || cluster.patterns().suggest()).await;
    let allowed = patterns
        .into_iter()
        .flatten()
        .filter(|one| context.shared.config.check_device_pattern(one).is_ok());
    let items = allowed.map(|one| NewDeviceTopic {
        pattern: one.to_string(),
    });
    Json(Page::of_one_node(items.collect(), None)).into_response()
}

pub(crate) async fn add(
    State(context): State<Context>,
    Json(new): Json<NewDeviceTopic>,
) -> Response {
    let pattern = match DevicePattern::parse(&new.pattern) {
        Ok(pattern) => pattern,
        Err(why) => {
            return problem(
                StatusCode::BAD_REQUEST,
                ErrorKind::InvalidPattern,
                &why.to_string(),
            );
        }
    };
    if let Err(why) = context.shared.config.check_device_pattern(&pattern) {
        return problem(StatusCode::CONFLICT, ErrorKind::NotAdded, &why);
    }
    let cluster = context.shared.cluster().clone();
    if !cluster.lease().held() {
        let detail =
            "this node has no lease or no quorum: ask another node, and see `flotte ctl status`";
        return problem(StatusCode::SERVICE_UNAVAILABLE, ErrorKind::NotAdded, detail);
    }
    // The steps go on if the caller leaves.
    let added = erased::spawn(async move { add_or_move(&cluster, pattern).await });
    match added.await {
        Ok(Ok((status, item))) => (status, Json(item)).into_response(),
        Ok(Err(AddPatternError::Conflict(why))) => {
            problem(StatusCode::CONFLICT, ErrorKind::NotAdded, &why)
        }
        Ok(Err(AddPatternError::Unconfirmed(_))) | Err(_) => {
            let detail = "the cluster did not confirm the pattern in time, and may have added it: repeat the request";
            problem(StatusCode::GATEWAY_TIMEOUT, ErrorKind::NotConfirmed, detail)
        }
    }
}

async fn add_or_move(
    cluster: &Cluster,
    pattern: DevicePattern,
) -> Result<(StatusCode, DeviceTopic), AddPatternError> {
    let active = DeviceTopic {
        pattern: pattern.to_string(),
        state: PatternState::Active,
        left: 0,
    };
    match cluster.patterns().add_unused(pattern.clone()).await {
        Ok(true) => {
            info!(pattern = active.pattern, "added a pattern of device topics");
            Ok((StatusCode::CREATED, active))
        }
        Ok(false) => Ok((StatusCode::OK, active)),
        // A move is refused for the same reasons, except for retained messages.
        Err(AddPatternError::Conflict(_))
            if cluster.feature_level() >= FeatureLevel::PATTERN_MOVES =>
        {
            cluster.patterns().add_over_retained(&pattern).await?;
            let item = states(cluster)
                .await
                .into_iter()
                .find(|one| one.pattern == active.pattern);
            Ok((StatusCode::ACCEPTED, item.unwrap_or(active)))
        }
        Err(error) => Err(error),
    }
}

async fn states(cluster: &Cluster) -> Vec<DeviceTopic> {
    let cluster = cluster.clone();
    let states = erased::spawn_blocking(move || cluster.patterns().states()).await;
    let items = states.into_iter().flatten().map(|one| DeviceTopic {
        pattern: one.pattern.to_string(),
        state: one
            .left
            .map_or(PatternState::Active, |_| PatternState::Adding),
        left: one.left.unwrap_or(0),
    });
    items.collect()
}
