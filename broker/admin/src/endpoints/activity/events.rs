//! The API for the recent events of a client. Each node reports those that happened at it.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::activity::ClientEvent;
use flotte_api::page::{Page, PageQuery};
use flotte_core::activity::{Event, Kind, What};
use flotte_core::state::Shared;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::erased;
use crate::problem::{ErrorKind, problem};
use crate::queries::paging::{LIMIT, LIMIT_MAX};
use crate::queries::{self, ANSWER_BYTES_MAX, ask_all};
use crate::time::rfc3339;

/// How far the clocks of two nodes may differ for a takeover to be matched with its cause.
const SKEW_US: u64 = 250_000;
/// The size of an event in JSON, without its sentence.
const EVENT_BYTES: usize = 200;

pub(crate) async fn events(
    State(context): State<Context>,
    Path(id): Path<String>,
    Query(query): Query<PageQuery>,
) -> Response {
    let Ok(before_us) = query.cursor.as_deref().map_or(Ok(u64::MAX), str::parse) else {
        return bad_cursor();
    };
    let limit = query.limit.unwrap_or(LIMIT);
    Json(page(&context.shared, &id, limit, before_us).await).into_response()
}

pub(crate) fn bad_cursor() -> Response {
    let detail = "`cursor` is not valid: pass `next` of the previous page unchanged";
    problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidRequest, detail)
}

/// The latest `limit` events of a client in the whole cluster, newest first.
pub(crate) async fn recent(shared: &Shared, client: &str, limit: usize) -> Page<ClientEvent> {
    page(shared, client, limit, u64::MAX).await
}

async fn page(shared: &Shared, client: &str, limit: usize, before_us: u64) -> Page<ClientEvent> {
    let limit = limit.clamp(1, LIMIT_MAX);
    let query = EventsOf {
        client: client.to_owned(),
        before_us,
        limit,
    };
    let answers = ask_all(shared, &query).await;
    // Stop where the first shortened answer ends: the older events of that node are not known yet.
    let shortened = answers.given.iter().filter(|(_, answer)| answer.more);
    let ends = shortened.filter_map(|(_, answer)| Some(answer.events.last()?.at_us));
    let horizon_us = ends.max();
    let given = answers.given.into_iter();
    let mut all: Vec<TimedEvent> = given.flat_map(|(_, answer)| answer.events).collect();
    erased::sort_by_key(&mut all, |found| std::cmp::Reverse(found.at_us));
    name_successors(&mut all);
    all.retain(|found| (horizon_us.unwrap_or(0)..before_us).contains(&found.at_us));
    let more = horizon_us.is_some() || all.len() > limit;
    all.truncate(limit);
    let next = all.last().filter(|_| more).map(|last| last.at_us);
    Page {
        items: all.into_iter().map(|found| found.event).collect(),
        next: next.map(|at_us| at_us.to_string()),
        missing: answers.missing,
    }
}

/// Names the connection that caused each takeover, because the node that closes a connection does not know it. It is the first
/// connection after the closed one, if its handshake was under way at the time. `all` is newest first.
fn name_successors(all: &mut [TimedEvent]) {
    let is_connect = |found: &TimedEvent| found.event.kind == Kind::Connected.label();
    for at in 0..all.len() {
        let closed = &all[at];
        if closed.event.kind != Kind::Disconnected.label()
            || closed.event.reason.as_deref() != Some("taken_over")
        {
            continue;
        }
        let is_here = |found: &TimedEvent| found.event.node == closed.event.node;
        let is_own =
            |found: &TimedEvent| is_here(found) && found.event.address == closed.event.address;
        let own = (at..all.len()).find(|at| is_connect(&all[*at]) && is_own(&all[*at]));
        // If the start of the closed connection is not in the list, only its end says which connections are later.
        let by_time = || all.partition_point(|found| found.at_us + SKEW_US >= closed.at_us);
        let mut later = all[..own.unwrap_or_else(by_time)].iter().rev();
        let Some(next) = later.find(|found| is_connect(found)) else {
            continue;
        };
        let skew_us = if is_here(next) { 0 } else { SKEW_US };
        if next.began_us <= closed.at_us + skew_us {
            let address = next.event.address.as_deref().unwrap_or("a unix socket");
            all[at].event.detail = Some(format!(
                "a connection from {address} at node {} has the same client identifier",
                next.event.node
            ));
        }
    }
}

/// Asks for the events of a client before a time.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct EventsOf {
    client: String,
    before_us: u64,
    limit: usize,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Events {
    /// Newest first. The first one may be the oldest connect that is not before the time, for [`name_successors`].
    events: Vec<TimedEvent>,
    /// There are older events.
    more: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct TimedEvent {
    at_us: u64,
    /// For a connect: when its handshake began.
    began_us: u64,
    event: ClientEvent,
}

impl queries::Query for EventsOf {
    const NAME: &'static str = "client_events";
    type Answer = Events;

    async fn answer(self, context: Context) -> Events {
        let found = erased::spawn_blocking(move || self.find(&context.shared));
        found.await.unwrap_or_default()
    }
}

impl EventsOf {
    fn find(&self, shared: &Shared) -> Events {
        let (all, node) = (
            shared.events_of(&self.client),
            shared.cluster().nodes().node_name(),
        );
        let (newer, older) = all.split_at(all.partition_point(|one| one.at_us >= self.before_us));
        let connect = newer.iter().rfind(|one| one.kind() == Kind::Connected);
        let mut events = Vec::from_iter(connect.map(|event| found(&node, event)));
        let (mut bytes, mut rest) = (0, older.iter());
        for event in rest.by_ref().take(self.limit.min(LIMIT_MAX)) {
            let one = found(&node, event);
            bytes += EVENT_BYTES + one.event.detail.as_ref().map_or(0, String::len);
            events.push(one);
            if bytes >= ANSWER_BYTES_MAX {
                break;
            }
        }
        let more = rest.next().is_some();
        Events { events, more }
    }
}

fn found(node: &str, event: &Event) -> TimedEvent {
    let (waited_ms, session_present) = match &event.what {
        What::Connected(connected) => (connected.waited_ms, Some(connected.resumed)),
        _ => (0, None),
    };
    TimedEvent {
        at_us: event.at_us,
        began_us: event.at_us.saturating_sub(u64::from(waited_ms) * 1_000),
        event: ClientEvent {
            at: rfc3339(event.at_us / 1_000),
            node: node.to_owned(),
            kind: event.kind().label().to_owned(),
            reason: event.reason().map(str::to_owned),
            detail: Some(event.detail()),
            address: event.address.map(|address| address.to_string()),
            session_present,
            count: event.count(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64, node: &str, kind: Kind, address: &str) -> TimedEvent {
        let event =
            Event::described(kind, "taken_over", "unknown").at_address(address.parse().ok());
        let at_us = ms * 1_000;
        TimedEvent {
            began_us: at_us - 20_000,
            ..found(node, &Event { at_us, ..event })
        }
    }

    #[test]
    fn a_takeover_is_blamed_only_on_a_connection_that_was_under_way() {
        let (old, new) = ("10.0.0.1:1", "10.0.0.2:2");
        for (connect_ms, node, is_blamed) in [
            (5_010, "n1", true),
            (5_100, "n1", false),
            (4_900, "n2", true),
            (9_000, "n2", false),
            (1_000, "n2", false),
        ] {
            let mut all = [
                at(5_000, "n1", Kind::Disconnected, old),
                at(connect_ms, node, Kind::Connected, new),
            ];
            all.sort_by_key(|found| std::cmp::Reverse(found.at_us));
            name_successors(&mut all);
            let mut details = all.iter().filter_map(|found| found.event.detail.as_ref());
            let is_named = details.any(|detail| detail.contains(new));
            assert_eq!(is_named, is_blamed, "{connect_ms} at {node}");
        }
    }
}
