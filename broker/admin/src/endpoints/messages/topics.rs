//! The API for topics: routes and retained messages.

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotte_api::page::Page;
use flotte_api::retained::{MessageProperties, RetainedAnswer, RetainedQuery, TopicQuery};
use flotte_api::subscriptions::{Routes, ShareMember, ShareRoute};
use flotte_cluster::handle::{Cluster, Found};
use flotte_cluster::id::NodeRef;
use flotte_cluster::wire::{Retain, RetainedMessage};
use flotte_core::session::wall_ms;
use flotte_core::state::Shared;
use flotte_mqtt::topic::{TopicFilter, TopicName};
use tracing::info;

use super::retained_levels::{answered, catch_up};
use crate::context::Context;
use crate::problem::{ErrorKind, problem};
use crate::queries::paging::{LIMIT, LIMIT_MAX};
use crate::time::rfc3339;

/// The limits of what a list shows of each message.
const PREVIEW_BYTES: usize = 100;
const PREVIEW_PROPERTIES_BYTES: usize = 1 << 10;

fn no_topic(error: &impl ToString) -> Response {
    problem(
        StatusCode::BAD_REQUEST,
        ErrorKind::InvalidTopic,
        &error.to_string(),
    )
}

/// The routes that match a topic, according to this node's replica.
pub(crate) async fn destinations(
    State(context): State<Context>,
    Query(query): Query<TopicQuery>,
) -> Response {
    let topic = match TopicName::try_from(query.topic.as_str()) {
        Ok(topic) => topic,
        Err(error) => return no_topic(&error),
    };
    let cluster = context.shared.cluster();
    let found = cluster.routes(topic.as_str());
    let nodes = cluster.status().nodes;
    let name = |node: &NodeRef| {
        let known = nodes.iter().find(|one| one.id == node.node);
        known.map_or_else(|| node.node.to_string(), |one| one.name.clone())
    };
    let shares = found.shares.iter().map(|share| ShareRoute {
        group: share.group.to_string(),
        filter: share.filter.to_string(),
        members: share
            .members
            .iter()
            .map(|(node, members)| ShareMember {
                node: name(node),
                members: members.count,
                connected: !members.away,
            })
            .collect(),
    });
    let routes = Routes {
        topic: topic.as_str().to_owned(),
        nodes: found
            .nodes
            .iter()
            .chain(&found.qos0_nodes)
            .map(name)
            .collect(),
        groups: found.groups.iter().map(|(group, _)| group.0).collect(),
        shares: shares.collect(),
    };
    Json(routes).into_response()
}

pub(crate) async fn retained(
    State(context): State<Context>,
    Query(query): Query<RetainedQuery>,
) -> Response {
    let (shared, cluster) = (&context.shared, context.shared.cluster());
    if let Some(topic) = &query.topic {
        return match one(shared, topic).await {
            Ok(found) => {
                Json(RetainedAnswer::One(shown(cluster, &found, Detail::Whole))).into_response()
            }
            Err(problem) => problem,
        };
    }
    let filter = match TopicFilter::try_from(query.filter.as_deref().unwrap_or("#")) {
        Ok(filter) => filter,
        Err(error) => {
            return problem(
                StatusCode::BAD_REQUEST,
                ErrorKind::InvalidFilter,
                &error.to_string(),
            );
        }
    };
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let bounds = catch_up(shared, &filter).await;
    let page = cluster
        .retained()
        .read(&filter, &bounds, query.cursor.as_deref(), limit);
    let page = match answered(page).await {
        Ok(page) => page,
        Err(problem) => return problem,
    };
    let detail = match query.previews {
        true => Detail::Preview,
        false => Detail::None,
    };
    let items = page.found.iter().map(|found| shown(cluster, found, detail));
    let page = Page::of_one_node(items.collect(), page.next);
    Json(RetainedAnswer::Many(page)).into_response()
}

/// The retained message of a topic.
async fn one(shared: &Shared, topic: &str) -> Result<Found, Response> {
    let filter = TopicName::try_from(topic).and_then(|_| TopicFilter::try_from(topic));
    let filter = filter.map_err(|error| no_topic(&error))?;
    let bounds = catch_up(shared, &filter).await;
    let mut page = answered(shared.cluster().retained().read(&filter, &bounds, None, 1)).await?;
    page.found.pop().ok_or_else(|| nothing(topic))
}

fn nothing(topic: &str) -> Response {
    let detail = format!("nothing is retained under `{topic}`");
    problem(StatusCode::NOT_FOUND, ErrorKind::NothingRetained, &detail)
}

/// How much of the content of a message an answer has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    None,
    Preview,
    Whole,
}

fn shown(cluster: &Cluster, found: &Found, detail: Detail) -> flotte_api::retained::Retained {
    let (stored, left_ms) = (&found.retained, found.left_ms);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let preview = &stored.payload()[..stored.payload().len().min(PREVIEW_BYTES)];
    let properties = match detail {
        Detail::None => None,
        Detail::Preview => {
            Some(stored.properties()).filter(|all| all.len() <= PREVIEW_PROPERTIES_BYTES)
        }
        Detail::Whole => Some(stored.properties()),
    };
    flotte_api::retained::Retained {
        topic: text(stored.topic()),
        qos: stored.qos(),
        bytes: stored.payload().len() as u64,
        publisher: text(stored.publisher()),
        stored_at: rfc3339(cluster.retained().date_ms(stored)),
        expires_at: left_ms.map(|left| rfc3339(wall_ms().saturating_add(left))),
        payload_base64: (detail == Detail::Whole).then(|| STANDARD.encode(stored.payload())),
        preview_base64: (detail == Detail::Preview).then(|| STANDARD.encode(preview)),
        properties: properties.and_then(MessageProperties::decode),
    }
}

/// `None` if the message has no properties.
/// Removes the retained message of a topic. Subscribers are not notified.
pub(crate) async fn delete(
    State(context): State<Context>,
    Query(query): Query<TopicQuery>,
) -> Response {
    let topic = match TopicName::try_from(query.topic.as_str()) {
        Ok(topic) => topic,
        Err(error) => return no_topic(&error),
    };
    if let Err(problem) = one(&context.shared, topic.as_str()).await {
        return problem;
    }
    let cluster = context.shared.cluster();
    info!(
        topic = topic.as_str(),
        "deleting a retained message at an operator's request"
    );
    let command = Retain {
        message: Some(RetainedMessage {
            topic: topic.text().as_bytes().clone(),
            ..RetainedMessage::default()
        }),
        ..Retain::default()
    };
    let deleted = tokio::time::timeout(
        cluster.barrier_max(),
        cluster.retained().retain(command, None),
    );
    let Ok(deleted) = deleted.await else {
        let detail = "the cluster did not answer in time, and may still delete the message: see `flotte ctl status`";
        return problem(StatusCode::GATEWAY_TIMEOUT, ErrorKind::NotConfirmed, detail);
    };
    match deleted {
        Ok(_) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => problem(
            StatusCode::SERVICE_UNAVAILABLE,
            ErrorKind::NotDeleted,
            &error.to_string(),
        ),
    }
}
