//! The API that gives lanes to an existing shared queue.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::subscriptions::{NewLanes, Share};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::add_lanes_reply::Result as Added;
use flotte_mqtt::topic::SubscriptionFilter;

use super::shares::queue_of;
use crate::context::Context;
use crate::endpoints::changes::{invalid, obstacle, unconfirmed};
use crate::problem::{ErrorKind, problem};

/// How long the answer waits for the route to the lanes. That takes about a second if all groups have a majority.
const ROUTED_WITHIN: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_millis(50);

pub(crate) async fn add(State(context): State<Context>, Json(new): Json<NewLanes>) -> Response {
    let (shared, text) = (&context.shared, new.filter);
    let filter = match SubscriptionFilter::try_from(text.as_str()) {
        Ok(filter) if filter.share.is_some() => filter,
        Ok(_) => return invalid(&format!("{text:?} does not begin with `$share/NAME/`")),
        Err(why) => return invalid(&format!("{text:?} is no shared subscription: {why}")),
    };
    if let Some(refusal) = obstacle(shared, "added lanes", FeatureLevel::ADDED_LANES) {
        return refusal;
    }
    let cluster = shared.cluster();
    let lanes = || Some(cluster.shares().queue_route(&filter)?.lanes.count);
    let conflict = |why: &str| problem(StatusCode::CONFLICT, ErrorKind::NoLanes, why);
    let sticky = "the strategy is \"sticky\", and each lane would choose its own member";
    let added = match lanes() {
        None => Added::NoQueue,
        Some(1..) => Added::Present,
        Some(0) if cluster.shares().possible_lanes() == 0 => {
            return conflict("the cluster has only one session group");
        }
        Some(0) if !shared.router.allows_lanes(&filter) => {
            return conflict(&format!("`shared.no_lanes` names this queue, or {sticky}"));
        }
        Some(0) => match cluster
            .shares()
            .add_lanes(&filter, cluster.shares().possible_lanes())
            .await
        {
            Ok(added) => added,
            Err(refused) => return unconfirmed(refused),
        },
    };
    let status = match added {
        Added::NoQueue => {
            let detail = format!(
                "{text:?} has no queue, because no member has a durable session: `flotte ctl shares` lists all"
            );
            return problem(StatusCode::NOT_FOUND, ErrorKind::UnknownQueue, &detail);
        }
        Added::IsSticky => return conflict(sticky),
        Added::Adding => StatusCode::ACCEPTED,
        Added::Present => StatusCode::OK,
    };
    let began = Instant::now();
    while lanes() == Some(0) && began.elapsed() < ROUTED_WITHIN {
        tokio::time::sleep(LOOK_EVERY).await;
    }
    let mut share = queue_of(shared, &text).await.unwrap_or_else(|| Share {
        filter: text,
        ..Share::default()
    });
    if lanes() == Some(0) {
        share.lanes.clear();
    }
    (status, Json(share)).into_response()
}
