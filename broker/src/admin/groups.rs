//! The API for session groups and their shared subscription queues. A node may have no replica of a group, so it queries all
//! other nodes.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Query, State};
use axum::routing::get;
use flotte_cluster::wire::{ClientsAsk, ClientsPage, ClientsResponse, KeptShare, LedGroup};
use serde::Deserialize;

use super::Context;
use super::api::{LIMIT, LIMIT_MAX};
use super::clients::ask_all;
use super::queries::ANSWER_BYTES_MAX;
use super::sessions::Names;
use crate::interface::model;
use crate::state::Shared;

pub(super) fn routes() -> axum::Router<Context> {
    axum::Router::new()
        .route("/groups", get(groups))
        .route("/shares", get(shares))
}

async fn groups(State(context): State<Context>) -> Json<model::Page<model::SessionGroup>> {
    let answers = ask_all(&context.shared, ClientsAsk::Groups(true)).await;
    let mut led = BTreeMap::new();
    for (node, response) in &answers.given {
        led.extend(response.groups.iter().map(|one| (one.group, (node, one))));
    }
    let names = Names::new(&context.shared);
    let items = names.groups().map(|id| {
        let (leader, group) = led.get(&id).copied().unzip();
        model::SessionGroup {
            id,
            leader: leader.cloned(),
            replicas: names.of_group(id),
            lag: group.map(|group| group.lag),
            sessions: group.map(|group| group.sessions),
            messages: group.map(|group| group.messages),
            bytes: group.map(|group| group.bytes),
        }
    });
    Json(model::Page {
        items: items.collect(),
        next: None,
        missing: answers.missing,
    })
}

/// The groups that this node leads.
pub(super) fn led(shared: &Shared) -> ClientsResponse {
    let led = shared.cluster().led_sessions().into_iter();
    let groups = led.map(|led| LedGroup {
        group: led.group.0,
        sessions: led.sessions as u64,
        messages: led.copies.queued(),
        bytes: led.bytes,
        lag: led.lag,
    });
    ClientsResponse {
        groups: groups.collect(),
        ..ClientsResponse::default()
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct SharesQuery {
    limit: Option<usize>,
    cursor: Option<String>,
}

async fn shares(
    State(context): State<Context>,
    Query(query): Query<SharesQuery>,
) -> Json<model::Page<model::Share>> {
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let page = ClientsPage {
        after: query.cursor.unwrap_or_default().into(),
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
    };
    let answers = ask_all(&context.shared, ClientsAsk::Shares(page)).await;
    let pages = answers.given.into_iter().map(|(_, page)| page);
    let (items, next) = merge(pages.collect(), limit);
    Json(model::Page {
        items,
        next,
        missing: answers.missing,
    })
}

/// Merges the nodes' pages into one page and the next cursor. If several replicas report a queue, the first wins.
fn merge(pages: Vec<ClientsResponse>, limit: usize) -> (Vec<model::Share>, Option<String>) {
    // Stop where the earliest truncated page ends: that node's later items are not known yet.
    let unfinished = pages.iter().filter(|page| page.more);
    let ends = unfinished.filter_map(|page| Some(page.shares.last()?.share.clone()));
    let horizon = ends.min();
    let mut all: Vec<KeptShare> = pages.into_iter().flat_map(|page| page.shares).collect();
    all.retain(|one| horizon.as_ref().is_none_or(|end| one.share <= *end));
    all.sort_by(|a, b| a.share.cmp(&b.share));
    all.dedup_by(|a, b| a.share == b.share);
    let more = horizon.is_some() || all.len() > limit;
    all.truncate(limit);
    let next = all.last().filter(|_| more).map(|last| last.share.clone());
    let items = all.into_iter().map(|one| model::Share {
        filter: one.share,
        connected: one.connected,
        away: one.away,
        messages: one.messages,
        waiting: one.waiting,
        bytes: one.bytes,
        oldest_s: one.age_ms.map(|age_ms| age_ms / 1_000),
    });
    (items.collect(), next)
}

/// A page of the shared subscription queues in this node's replicas.
pub(super) fn shares_here(shared: &Shared, page: &ClientsPage) -> ClientsResponse {
    let mut queues = shared.cluster().share_queues();
    queues.retain(|(_, queue, _)| *queue.share.as_bytes() > *page.after);
    queues.sort_by(|a, b| a.1.share.cmp(&b.1.share));
    let limit = (page.limit as usize).clamp(1, LIMIT_MAX);
    let (mut response, mut bytes) = (ClientsResponse::default(), 0);
    for (_, queue, age_ms) in queues {
        if response.shares.len() == limit || bytes >= ANSWER_BYTES_MAX {
            response.more = true;
            break;
        }
        bytes += queue.share.len();
        response.shares.push(KeptShare {
            share: queue.share,
            connected: queue.connected as u64,
            away: queue.away as u64,
            messages: queue.messages,
            waiting: queue.waiting,
            bytes: queue.bytes,
            age_ms: queue.oldest_ms.map(|_| age_ms),
        });
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_share_pages_skips_nothing() {
        let merged = |pages: [(&str, bool); 2], limit| {
            let share = |name: char| KeptShare {
                share: name.into(),
                ..KeptShare::default()
            };
            let pages = pages.map(|(names, more)| ClientsResponse {
                shares: names.chars().map(share).collect(),
                more,
                ..ClientsResponse::default()
            });
            let (items, next) = merge(pages.into(), limit);
            let names: String = items.into_iter().map(|one| one.filter).collect();
            format!("{names}/{}", next.unwrap_or_default())
        };
        assert_eq!(merged([("bc", false), ("ab", false)], 9), "abc/");
        assert_eq!(merged([("bc", false), ("ab", false)], 2), "ab/b");
        assert_eq!(merged([("ab", true), ("ax", false)], 9), "ab/b");
    }
}
