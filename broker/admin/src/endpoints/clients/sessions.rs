//! The API to list and purge the sessions stored in the cluster, of both connected and offline clients.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flotte_api::page::Page;
use flotte_api::sessions::{PurgeQuery, Queue, Session, SessionsQuery};
use flotte_cluster::handle::NEVER_S;
use flotte_cluster::id::{GroupId, NodeId};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::sinks::LaneId;
use flotte_cluster::wire::{
    ClientSummary, ClientsAsk, ClientsResponse, Kicked, NamedClients, SummaryPage,
};
use flotte_core::session::wall_ms;
use flotte_core::state::Shared;

use crate::backlogs::Estimates;
use crate::context::Context;
use crate::problem::{ErrorKind, problem};
use crate::queries::broadcast;
use crate::queries::paging::{LIMIT, LIMIT_MAX, beginning_of, shortened};
use crate::time::rfc3339;

pub(crate) async fn sessions(
    State(context): State<Context>,
    Query(query): Query<SessionsQuery>,
) -> Json<Page<Session>> {
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let prefix = query.prefix.unwrap_or_default();
    let cursor = position_of(&context.shared, query.cursor.unwrap_or_default()).await;
    let page = SummaryPage {
        after: cursor.max(just_before(&prefix)).into(),
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
        user: query.user,
        client: None,
        connected: query.connected,
    };
    let mut page = page_of(&context.shared, page, limit).await;
    page.items.retain(|one| one.client_id.starts_with(&prefix));
    // Older nodes do not know this filter.
    page.items
        .retain(|one| query.connected.is_none_or(|wanted| one.connected == wanted));
    page.next.take_if(|last| !last.starts_with(&prefix));
    page.next = page.next.as_deref().map(shortened);
    Json(page)
}

/// The client id that a cursor stands for. If a long id is gone, the page repeats those with the same beginning.
async fn position_of(shared: &Shared, cursor: String) -> Vec<u8> {
    let Some(beginning) = beginning_of(&cursor) else {
        return cursor.into_bytes();
    };
    let mut next = Some(beginning.to_owned());
    while let Some(after) = next.filter(|id| id.starts_with(beginning)) {
        let page = SummaryPage {
            after: after.into(),
            limit: LIMIT as u32,
            ..SummaryPage::default()
        };
        let found = page_of(shared, page, LIMIT).await;
        if let Some(one) = found
            .items
            .into_iter()
            .find(|one| shortened(&one.client_id) == cursor)
        {
            return one.client_id.into_bytes();
        }
        next = found.next;
    }
    beginning.into()
}

/// Bytes that sort before `text`, and after every smaller text. UTF-8 never contains 0xFF.
fn just_before(text: &str) -> Vec<u8> {
    match text.as_bytes() {
        [] => Vec::new(),
        [first @ .., last] => [first, &[last.saturating_sub(1), 0xFF]].concat(),
    }
}

pub(crate) async fn session(State(context): State<Context>, Path(id): Path<String>) -> Response {
    let page = SummaryPage {
        client: Some(id.clone().into()),
        ..SummaryPage::default()
    };
    let page = page_of(&context.shared, page, 1).await;
    match page.items.into_iter().next() {
        Some(found) => Json(found).into_response(),
        None => unknown(&id, &page.missing),
    }
}

/// Ends a session as if it had expired. A connected client is disconnected first.
pub(crate) async fn purge(
    State(context): State<Context>,
    Path(id): Path<String>,
    Query(query): Query<PurgeQuery>,
) -> Response {
    let shared = &context.shared;
    let level = shared.cluster().feature_level();
    if level < FeatureLevel::OWNED_CLIENTS {
        let needed = FeatureLevel::OWNED_CLIENTS;
        let detail = format!(
            "all members must support feature level {needed}, but some support only {level}: `flotte ctl nodes` shows which"
        );
        return problem(StatusCode::CONFLICT, ErrorKind::NeedsUpgrade, &detail);
    }
    let client = Bytes::from(id.clone());
    if LaneId::fits(&client) {
        return unknown(&id, &[]);
    }
    let was_closed = !query.away && closed(shared, &client).await;
    let purged = shared.cluster().clients().purge(client, query.away);
    match tokio::time::timeout(shared.barrier_max(), purged).await {
        Ok(Ok(found)) if found || was_closed => StatusCode::NO_CONTENT.into_response(),
        Ok(Ok(_)) if query.away => {
            let detail = format!("client `{id}` has no offline session");
            problem(StatusCode::NOT_FOUND, ErrorKind::NotOffline, &detail)
        }
        Ok(Ok(_)) => unknown(&id, &[]),
        Ok(Err(error)) => {
            let detail = format!("cannot purge the session: {error}");
            problem(
                StatusCode::SERVICE_UNAVAILABLE,
                ErrorKind::NotPurged,
                &detail,
            )
        }
        Err(_) => problem(
            StatusCode::GATEWAY_TIMEOUT,
            ErrorKind::NotPurgedYet,
            "the client's session group has no quorum; the session ends when the quorum returns",
        ),
    }
}

/// Disconnects a client, which may also end its session. Returns `false` if the client was not connected.
async fn closed(shared: &Shared, client: &Bytes) -> bool {
    let answers = broadcast(shared, ClientsAsk::Kick(client.clone())).await;
    let mut kicked = answers.given.iter().map(|(_, response)| response.kicked());
    kicked.any(|kicked| matches!(kicked, Kicked::Closed | Kicked::Notified))
}

fn unknown(id: &str, missing: &[String]) -> Response {
    let mut detail = format!("the cluster has no session of client `{id}`");
    if !missing.is_empty() {
        detail = format!("{detail} on the reachable nodes; {}", missing.join("; "));
    }
    problem(StatusCode::NOT_FOUND, ErrorKind::UnknownClient, &detail)
}

async fn page_of(shared: &Shared, page: SummaryPage, limit: usize) -> Page<Session> {
    let (answers, estimates) = tokio::join!(
        broadcast(shared, ClientsAsk::Summaries(page)),
        Estimates::gather(shared)
    );
    let names = Names::new(shared);
    let responses = answers.given.into_iter().map(|(_, response)| response);
    let (mut stored, next) = merge(responses.collect(), limit);
    ask_owners(shared, &mut stored).await;
    let items: Vec<_> = stored
        .into_iter()
        .map(|one| shown(one, &names, &estimates))
        .collect();
    Page {
        items,
        next: next.map(|id| String::from_utf8_lossy(&id).into_owned()),
        missing: answers.missing,
    }
}

/// Fills in the in-flight counts, which only a client's home node knows. `stored` must be sorted by client id.
async fn ask_owners(shared: &Shared, stored: &mut [ClientSummary]) {
    let has_messages = |one: &&ClientSummary| one.queue.is_some_and(|queue| queue.messages > 0);
    let connected = stored.iter().filter(|one| one.offline_since_ms.is_none());
    let clients: Vec<Bytes> = connected
        .filter(has_messages)
        .map(|one| one.client.clone())
        .collect();
    if clients.is_empty() {
        return;
    }
    let answers = broadcast(shared, ClientsAsk::Named(NamedClients { clients })).await;
    for session in answers.given.into_iter().flat_map(|(_, one)| one.sessions) {
        if let Ok(at) = stored.binary_search_by(|one| one.client.cmp(&session.client))
            && let Some(queue) = &mut stored[at].queue
        {
            queue.in_flight = session.inflight.min(queue.messages);
        }
    }
}

/// Merges the nodes' pages, and returns the cursor of the next one. Of the replicas of a group, only the newest counts.
fn merge(responses: Vec<ClientsResponse>, limit: usize) -> (Vec<ClientSummary>, Option<Bytes>) {
    let mut newest: BTreeMap<u32, u64> = BTreeMap::new();
    for (group, index) in responses.iter().flat_map(|one| &one.group_indexes) {
        let known = newest.entry(*group).or_default();
        *known = (*known).max(*index);
    }
    // Stop where the earliest truncated page ends: that node's later items are not known yet.
    let truncated = responses.iter().filter(|one| one.more);
    let mut next = truncated
        .filter_map(|one| Some(one.summaries.last()?.client.clone()))
        .min();
    let mut all: BTreeMap<Bytes, ClientSummary> = BTreeMap::new();
    for response in responses {
        for one in response.summaries {
            let index = response.group_indexes.get(&one.group);
            // An older version names no index, so it only fills gaps.
            let is_newest = if index.is_some() {
                index == newest.get(&one.group)
            } else {
                !all.contains_key(&one.client)
            };
            if is_newest && next.as_ref().is_none_or(|end| one.client <= *end) {
                all.insert(one.client.clone(), one);
            }
        }
    }
    if all.len() > limit {
        next = all.keys().nth(limit - 1).cloned();
    }
    (all.into_values().take(limit).collect(), next)
}

/// The names of the nodes, and the nodes that hold each group's replicas.
pub(crate) struct Names {
    nodes: BTreeMap<u64, String>,
    replicas: BTreeMap<GroupId, Vec<NodeId>>,
}

impl Names {
    pub(crate) fn new(shared: &Shared) -> Self {
        let nodes = shared.cluster().status().nodes.into_iter();
        Self {
            nodes: nodes.map(|node| (node.id.0, node.name)).collect(),
            replicas: shared.cluster().nodes().replicas(),
        }
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = u32> {
        self.replicas.keys().map(|group| group.0)
    }

    fn of(&self, node: u64) -> Option<String> {
        self.nodes.get(&node).cloned()
    }

    pub(crate) fn of_group(&self, group: u32) -> Vec<String> {
        let replicas = self.replicas.get(&GroupId(group)).into_iter().flatten();
        let mut names: Vec<String> = replicas.filter_map(|node| self.of(node.0)).collect();
        names.sort_unstable();
        names
    }
}

fn shown(stored: ClientSummary, names: &Names, estimates: &Estimates) -> Session {
    let client_id = String::from_utf8_lossy(&stored.client).into_owned();
    let expiry_s = (stored.expiry_s != NEVER_S).then_some(stored.expiry_s);
    let offline_s = stored
        .offline_since_ms
        .map(|since_ms| wall_ms().saturating_sub(since_ms) / 1_000);
    Session {
        queue: stored.queue.map(|queue| Queue {
            subscriptions: queue.subscriptions,
            messages: queue.messages,
            in_flight: queue.in_flight,
            bytes: queue.bytes,
            oldest_since: (queue.oldest_ms > 0).then(|| rfc3339(queue.oldest_ms)),
            dropped: queue.overflowed + u64::from(queue.denied),
            denied: queue.denied.into(),
            full_in_s: estimates.of_client(&client_id),
        }),
        replicas: names.of_group(stored.group),
        client_id,
        user: stored.user,
        node: names.of(stored.home),
        connected: stored.offline_since_ms.is_none(),
        epoch: (stored.epoch > 0).then_some(stored.epoch),
        connected_since: (stored.offline_since_ms.is_none() && stored.opened_ms > 0)
            .then(|| rfc3339(stored.opened_ms)),
        away_since: stored.offline_since_ms.map(rfc3339),
        expiry_s,
        expires_in_s: expiry_s
            .zip(offline_s)
            .map(|(all, gone)| u64::from(all).saturating_sub(gone)),
        will_bytes: stored.will_bytes,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(ids: &[&str], more: bool) -> ClientsResponse {
        let stored = ids.iter().map(|id| ClientSummary {
            client: Bytes::copy_from_slice(id.as_bytes()),
            ..ClientSummary::default()
        });
        ClientsResponse {
            summaries: stored.collect(),
            more,
            ..ClientsResponse::default()
        }
    }

    #[test]
    fn merging_replica_pages_lists_each_client_once() {
        let merged = |responses: [ClientsResponse; 2], limit| {
            let (stored, next) = merge(responses.into(), limit);
            let ids: Vec<u8> = stored.iter().flat_map(|one| one.client.to_vec()).collect();
            (String::from_utf8_lossy(&ids).into_owned(), next.is_some())
        };
        let all = || [response(&["a", "b"], false), response(&["b", "c"], false)];
        assert_eq!(merged(all(), 9), ("abc".to_owned(), false));
        assert_eq!(merged(all(), 2), ("ab".to_owned(), true));
        let cut = [response(&["a", "b"], true), response(&["a", "x"], false)];
        assert_eq!(merged(cut, 9), ("ab".to_owned(), true));
        let mut lagging = all();
        lagging[0].group_indexes.insert(0, 8);
        lagging[1].group_indexes.insert(0, 7);
        assert_eq!(merged(lagging, 9), ("ab".to_owned(), false));
    }
}
