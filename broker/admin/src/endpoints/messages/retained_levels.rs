//! The API to browse retained messages one level at a time, and what all reads of retained messages share.

use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::page::Page;
use flotte_api::retained::{RetainedLevel, RetainedLevelsQuery};
use flotte_cluster::handle::{RetainedBounds, behind};
use flotte_cluster::wire::BranchesAsked;
use flotte_core::state::Shared;
use flotte_mqtt::topic::{TopicFilter, TopicName};
use tokio::time::timeout;

use crate::context::Context;
use crate::problem::{ErrorKind, problem};
use crate::queries::paging::{LIMIT, LIMIT_MAX};

/// How long a request waits for the newest retained messages.
const CATCH_UP_MAX: Duration = Duration::from_millis(500);
/// How long a request waits for the session groups that hold device topics.
const ANSWER_MAX: Duration = Duration::from_secs(8);

/// Waits until this node has the messages of the meta group that any node has acknowledged. Without a quorum, the caller goes on
/// with what this node has.
pub(crate) async fn catch_up_meta(shared: &Shared) {
    if shared.cluster().lease().held() {
        let _ = timeout(CATCH_UP_MAX, shared.cluster().read_index()).await;
    }
}

/// Does the same for all groups that may hold messages for a filter.
pub(super) async fn catch_up(shared: &Shared, filter: &TopicFilter) -> RetainedBounds {
    catch_up_meta(shared).await;
    let mut bounds = shared.cluster().retained().bounds(filter);
    let _ = timeout(
        CATCH_UP_MAX,
        shared.cluster().retained().fix_bounds(&mut bounds),
    )
    .await;
    bounds
}

/// Waits for a read. An answer without a silent group would look complete, so that is an error.
pub(super) async fn answered<T>(read: impl Future<Output = T>) -> Result<T, Response> {
    timeout(ANSWER_MAX, read).await.map_err(|_| {
        let detail =
            "a session group that holds device topics does not answer: see `flotte ctl status`";
        problem(
            StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::NotReadable,
            detail,
        )
    })
}

pub(crate) async fn levels(
    State(context): State<Context>,
    Query(query): Query<RetainedLevelsQuery>,
) -> Response {
    let parent = query.parent.as_deref().filter(|parent| !parent.is_empty());
    if let Some(Err(error)) = parent.map(TopicName::try_from) {
        let detail = format!("`parent`: {error}");
        return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidTopic, &detail);
    }
    let prefix = query.parent.map_or_else(String::new, |parent| parent + "/");
    // A cursor is the last level and a slash, so it is never empty.
    let start = match query.cursor.as_deref().map(|text| text.split_once('/')) {
        None => prefix.clone(),
        Some(Some((level, ""))) => behind(&prefix, level),
        Some(_) => {
            let detail = "`cursor` must be `next` of the previous page";
            return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidCursor, detail);
        }
    };
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let below = match TopicFilter::try_from(format!("{prefix}#").as_str()) {
        Ok(below) => below,
        Err(error) => {
            return problem(
                StatusCode::BAD_REQUEST,
                ErrorKind::InvalidTopic,
                &error.to_string(),
            );
        }
    };
    let bounds = catch_up(&context.shared, &below).await;
    let asked = BranchesAsked {
        prefix: prefix.clone(),
        start,
        limit: limit as u32,
    };
    let page = match answered(context.shared.cluster().retained().branches(asked, &bounds)).await {
        Ok(Ok(page)) => page,
        Ok(Err(error)) => {
            return problem(
                StatusCode::INTERNAL_SERVER_ERROR,
                ErrorKind::Failed,
                &error.to_string(),
            );
        }
        Err(problem) => return problem,
    };
    let items = page.branches.into_iter().map(|branch| RetainedLevel {
        topic: format!("{prefix}{}", branch.level),
        level: branch.level,
        has_message: branch.has_message,
        has_children: branch.has_children,
        messages: branch.messages,
        messages_capped: branch.capped,
    });
    let next = page.next.map(|level| level + "/");
    Json(Page::of_one_node(items.collect(), next)).into_response()
}
