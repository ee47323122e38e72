//! The API for the members of the cluster, their listeners and their certificates. It only reads.

use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::nodes::{Certificate, Listener, Member};
use flotte_api::page::{Page, PageQuery};
use flotte_core::session::wall_ms;
use serde::{Deserialize, Serialize};

use super::status::node_model;
use crate::context::Context;
use crate::problem::{ErrorKind, problem};
use crate::queries::paging::{LIMIT, LIMIT_MAX};
use crate::time::{DAY_MS, epoch_ms, rfc3339};
use crate::{erased, queries};

/// Scripts poll the members while nodes fail, so the list does not wait long for any node.
const ABOUT_MAX: Duration = Duration::from_millis(500);

pub(crate) async fn members(State(context): State<Context>) -> Json<Page<Member>> {
    let answers = queries::ask_all_within(&context.shared, &About {}, ABOUT_MAX).await;
    let status = context.shared.cluster().status();
    let members = status.nodes.iter().map(|node| {
        let answer = answers.given.iter().find(|(name, _)| *name == node.name);
        let process = answer.map(|(_, process)| process);
        Member {
            node: node_model(node),
            started_at: process.map(|process| process.started_at.clone()),
            version: process.map(|process| process.version.clone()),
            clients: process.map(|process| process.clients),
            log_level: process.map(|process| process.log_level.clone()),
        }
    });
    Json(Page {
        items: members.collect(),
        next: None,
        missing: answers.missing,
    })
}

pub(crate) async fn listeners(
    State(context): State<Context>,
    Query(asked): Query<PageQuery>,
) -> Response {
    of_all_nodes(&context, &Listeners {}, &asked).await
}

pub(crate) async fn certificates(
    State(context): State<Context>,
    Query(asked): Query<PageQuery>,
) -> Response {
    of_all_nodes(&context, &Certificates {}, &asked).await
}

/// A page of the items of all nodes, in the order of the node names.
async fn of_all_nodes<T: Serialize>(
    context: &Context,
    query: &impl queries::Query<Answer = Vec<T>>,
    asked: &PageQuery,
) -> Response {
    let mut answers = queries::ask_all(&context.shared, query).await;
    erased::sort_by(&mut answers.given, |one, other| one.0.cmp(&other.0));
    let items = answers.given.into_iter().flat_map(|(_, items)| items);
    page(items.collect(), answers.missing, asked)
}

/// Cuts a page from a short list that is made anew for each request. The cursor is a position in the list.
pub(crate) fn page<T: Serialize>(all: Vec<T>, missing: Vec<String>, asked: &PageQuery) -> Response {
    let Ok(first) = asked.cursor.as_deref().map_or(Ok(0), str::parse::<usize>) else {
        let detail =
            "`cursor` must be the `next` of the previous page: leave it out for the first page";
        return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidCursor, detail);
    };
    let limit = asked.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let end = first.saturating_add(limit);
    Json(Page {
        next: (end < all.len()).then(|| end.to_string()),
        items: all.into_iter().take(end).skip(first).collect(),
        missing,
    })
    .into_response()
}

/// Asks a node about its process.
#[derive(Serialize, Deserialize)]
pub(crate) struct About {}

#[derive(Serialize, Deserialize)]
pub(crate) struct Process {
    started_at: String,
    version: String,
    clients: u64,
    log_level: String,
}

impl queries::Query for About {
    const NAME: &'static str = "process";
    type Answer = Process;

    async fn answer(self, context: Context) -> Process {
        Process {
            started_at: rfc3339(context.vitals.started_ms),
            version: env!("CARGO_PKG_VERSION").into(),
            clients: context.shared.connections.load(Ordering::Relaxed) as u64,
            log_level: context.reloader.log_level().as_str().into(),
        }
    }
}

/// Asks a node for its listeners.
#[derive(Serialize, Deserialize)]
pub(crate) struct Listeners {}

impl queries::Query for Listeners {
    const NAME: &'static str = "listeners";
    type Answer = Vec<Listener>;

    async fn answer(self, context: Context) -> Vec<Listener> {
        let all = context.shared.listeners.0.iter().map(|info| Listener {
            node: context.shared.cluster().nodes().node_name(),
            name: info.config.name.to_string(),
            protocol: info.config.protocol.as_str().into(),
            address: info.address.to_string(),
            connections: info.connections.load(Ordering::Relaxed) as u64,
            max_connections: info.config.max_connections,
            proxy_protocol: info.config.proxy_protocol,
        });
        all.collect()
    }
}

/// Asks a node for its certificates.
#[derive(Serialize, Deserialize)]
pub(crate) struct Certificates {}

impl queries::Query for Certificates {
    const NAME: &'static str = "certificates";
    type Answer = Vec<Certificate>;

    async fn answer(self, context: Context) -> Vec<Certificate> {
        let all = context.vitals.certificates(&context.shared).into_iter();
        let all = all.map(|(used_by, certificate)| {
            let end_ms = epoch_ms(certificate.not_after);
            Certificate {
                node: context.shared.cluster().nodes().node_name(),
                used_by,
                subject: certificate.subject,
                not_after: rfc3339(end_ms),
                days_left: (end_ms as i64 - wall_ms() as i64).div_euclid(DAY_MS),
            }
        });
        all.collect()
    }
}
