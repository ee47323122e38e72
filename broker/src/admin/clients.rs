//! The API for clients of the whole cluster. The node queries all nodes that are Up, and each reports its own clients.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use flotte_cluster::wire::{
    ClientSession, ClientsAsk, ClientsPage, ClientsRequest, ClientsResponse, Kicked,
};
use serde::Deserialize;

use super::Context;
use super::api::{LIMIT, LIMIT_MAX, rfc3339};
use super::problem::problem;
use super::queries::{Answers, gather};
use crate::interface::model;
use crate::state::Shared;

pub(super) fn routes() -> axum::Router<Context> {
    axum::Router::new()
        .route("/clients", get(clients))
        .route("/clients/{id}", get(client).delete(kick))
}

#[derive(Debug, Deserialize)]
struct PageQuery {
    limit: Option<usize>,
    cursor: Option<String>,
}

async fn clients(
    State(context): State<Context>,
    Query(query): Query<PageQuery>,
) -> Json<model::Page<model::Client>> {
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let page = ClientsPage {
        after: query.cursor.unwrap_or_default().into(),
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
    };
    let answers = ask_all(&context.shared, ClientsAsk::Page(page)).await;
    let (items, next) = merge(answers.given, limit);
    Json(model::Page {
        items,
        next,
        missing: answers.missing,
    })
}

async fn client(State(context): State<Context>, Path(id): Path<String>) -> Response {
    let ask = ClientsAsk::Show(id.clone().into());
    let answers = ask_all(&context.shared, ask).await;
    let (found, _) = merge(answers.given, 1);
    match found.into_iter().next() {
        Some(client) => Json(client).into_response(),
        None => unknown(&id, &answers.missing),
    }
}

/// Closes a client's connection. The session remains until it expires.
async fn kick(State(context): State<Context>, Path(id): Path<String>) -> Response {
    let ask = ClientsAsk::Kick(id.clone().into());
    let answers = ask_all(&context.shared, ask).await;
    let kicked = answers.given.iter().map(|(_, response)| response.kicked());
    match kicked.max_by_key(|kicked| *kicked as i32) {
        Some(Kicked::Closed) => StatusCode::NO_CONTENT.into_response(),
        Some(Kicked::Told) => problem(
            StatusCode::GATEWAY_TIMEOUT,
            "Not closed yet",
            &format!("the connection of client `{id}` is still closing"),
        ),
        Some(Kicked::Offline) => problem(
            StatusCode::CONFLICT,
            "Not connected",
            &format!("client `{id}` is not connected"),
        ),
        Some(Kicked::Unknown) | None => unknown(&id, &answers.missing),
    }
}

pub(super) fn unknown(id: &str, missing: &[String]) -> Response {
    if missing.is_empty() {
        let detail = format!("no node holds a session of client `{id}`");
        return problem(StatusCode::NOT_FOUND, "Unknown client", &detail);
    }
    let missing = missing.join("; ");
    let detail = format!("no reachable node holds a session of client `{id}`; {missing}");
    problem(StatusCode::GATEWAY_TIMEOUT, "Client not found", &detail)
}

/// Picks the connected session among the sessions that the nodes report for one client.
pub(super) fn connected(given: Vec<(String, ClientsResponse)>) -> Option<model::Client> {
    let sessions = given.into_iter().flat_map(|(node, answer)| {
        let sessions = answer.sessions.into_iter();
        sessions.map(move |session| shown(node.clone(), session))
    });
    sessions.into_iter().find(|session| session.connected)
}

/// Asks this node and all others that are up, at the same time.
pub(super) async fn ask_all(shared: &Shared, ask: ClientsAsk) -> Answers<ClientsResponse> {
    let asked = |node| {
        let ask = Some(ask.clone());
        let response = shared.cluster().ask_clients(node, ClientsRequest { ask });
        async move { response.await.map_err(|why| why.to_string()) }
    };
    gather(shared, asked).await
}

/// Merges the nodes' pages into one page and the next cursor. If a client has two sessions, the connected session wins, because
/// the other is about to end.
fn merge(
    pages: Vec<(String, ClientsResponse)>,
    limit: usize,
) -> (Vec<model::Client>, Option<String>) {
    // Stop where the earliest truncated page ends: that node's later items are not known yet.
    let unfinished = pages.iter().filter(|(_, page)| page.more);
    let ends = unfinished.filter_map(|(_, page)| Some(page.sessions.last()?.client.clone()));
    let horizon = ends.min();
    let mut all: BTreeMap<Bytes, (String, ClientSession)> = BTreeMap::new();
    for (node, page) in pages {
        for session in page.sessions {
            let known = all.get(&session.client);
            let counts = known.is_none_or(|(_, known)| known.connection.is_none());
            if counts && horizon.as_ref().is_none_or(|end| session.client <= *end) {
                all.insert(session.client.clone(), (node.clone(), session));
            }
        }
    }
    let more = horizon.is_some() || all.len() > limit;
    let page = all.into_values().take(limit);
    let items: Vec<_> = page.map(|(node, session)| shown(node, session)).collect();
    let next = items.last().map(|last| last.client_id.clone());
    (items, next.filter(|_| more))
}

fn shown(node: String, session: ClientSession) -> model::Client {
    let text = |bytes: Bytes| String::from_utf8_lossy(&bytes).into_owned();
    let connection = session.connection;
    let of = connection.as_ref();
    let version = |version| match version {
        3 => "3.1",
        4 => "3.1.1",
        _ => "5.0",
    };
    model::Client {
        client_id: text(session.client),
        node,
        session: if session.durable { "durable" } else { "live" }.into(),
        connected: connection.is_some(),
        subscriptions: session.subscriptions,
        queued: session.queued,
        inflight: session.inflight,
        username: of.and_then(|of| of.username.clone()),
        version: of.map(|of| version(of.version).into()),
        address: of.map(|of| of.address.clone()),
        connected_at: of.map(|of| rfc3339(of.since_ms)),
        keep_alive_s: of.map(|of| u16::try_from(of.keep_alive_s).unwrap_or(u16::MAX)),
        clean_start: of.map(|of| of.clean_start),
    }
}

#[cfg(test)]
mod tests {
    use flotte_cluster::wire::ClientConnection;

    use super::*;

    fn page(node: &str, ids: &[&str], more: bool) -> (String, ClientsResponse) {
        let sessions = ids.iter().map(|id| ClientSession {
            client: Bytes::copy_from_slice(id.trim_end_matches('*').as_bytes()),
            connection: id.ends_with('*').then(ClientConnection::default),
            ..ClientSession::default()
        });
        let response = ClientsResponse {
            sessions: sessions.collect(),
            more,
            ..ClientsResponse::default()
        };
        (node.to_owned(), response)
    }

    fn merged(pages: &[(String, ClientsResponse)], limit: usize) -> (String, Option<String>) {
        let (items, next) = merge(pages.to_vec(), limit);
        let names = items
            .iter()
            .map(|one| format!("{}@{}", one.client_id, one.node));
        (names.collect::<Vec<_>>().join(" "), next)
    }

    #[test]
    fn pages_of_all_nodes_are_merged_in_order() {
        let pages = [
            page("n1", &["a", "d"], false),
            page("n2", &["b", "c"], false),
        ];
        assert_eq!(merged(&pages, 4), ("a@n1 b@n2 c@n2 d@n1".into(), None));
        assert_eq!(
            merged(&pages, 3),
            ("a@n1 b@n2 c@n2".into(), Some("c".into()))
        );
    }

    #[test]
    fn merge_stops_at_the_end_of_a_truncated_page() {
        let pages = [
            page("n1", &["a", "b"], true),
            page("n2", &["a2", "x"], false),
        ];
        assert_eq!(
            merged(&pages, 9),
            ("a@n1 a2@n2 b@n1".into(), Some("b".into()))
        );
    }

    #[test]
    fn merge_prefers_the_connected_session() {
        for nodes in [["n1", "n2"], ["n2", "n1"]] {
            let pages =
                nodes.map(|node| page(node, &[if node == "n2" { "a*" } else { "a" }], false));
            assert_eq!(merged(&pages, 9), ("a@n2".into(), None));
        }
    }
}
