//! The API that lists Sparkplug edge nodes and devices. Every node has all of them, so no other node is asked.

pub(crate) mod roster;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::sparkplug::SparkplugQuery;
use flotte_core::state::Shared;

use super::messages::retained_levels::catch_up_meta;
use super::sparkplug::roster::{Cursor, page};
use crate::context::Context;
use crate::erased;
use crate::problem::{ErrorKind, problem};
use crate::queries::paging::{LIMIT, LIMIT_MAX};

pub(crate) async fn list(
    State(context): State<Context>,
    Query(query): Query<SparkplugQuery>,
) -> Response {
    catch_up_meta(&context.shared).await;
    // A page decodes up to 1,000 births, so do not block the runtime.
    let read = erased::spawn_blocking(move || answer(&context.shared, &query));
    read.await.unwrap_or_else(|error| {
        let status = StatusCode::INTERNAL_SERVER_ERROR;
        problem(status, ErrorKind::Failed, &error.to_string())
    })
}

fn answer(shared: &Shared, query: &SparkplugQuery) -> Response {
    let group = query.group.as_deref();
    if group.is_some_and(|group| group.contains(['/', '+', '#'])) {
        let detail = "`group` must be a group id, without `/`, `+` and `#`";
        return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidGroup, detail);
    }
    let cursor = query.cursor.as_deref().map(Cursor::parse);
    if matches!(cursor, Some(None)) {
        let detail = "`cursor` must be `next` of the previous page";
        return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidCursor, detail);
    }
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let cluster = shared.cluster();
    let mut page = page(shared, group.unwrap_or("+"), cursor.flatten(), limit);
    if !shared.config.sparkplug.aware {
        let node = cluster.nodes().node_name();
        let why = format!("{node} stores no births and deaths, because `sparkplug.aware` is off");
        page.missing.push(why);
    }
    Json(page).into_response()
}
