//! Reads the retained messages of a session group, from the local replica or from another node. A read waits while the group is
//! silent: a reader that went on without it would skip its messages.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use flotte_cluster_state::group::{GroupMachine, index_of_version, is_device_version};
use flotte_cluster_steps::clients::remote::{AGAIN, APPLIED_WITHIN};
use flotte_cluster_steps::devices::leftovers::Leftovers;
use flotte_cluster_steps::devices::{Found, Page, branches, piece};
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::topic::TopicFilter;
use flotte_proto::retained_asked::Kind;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{MatchingAsked, PieceAsked, RetainedAnswer, RetainedAsked};
use futures::FutureExt;
use futures::future::select_ok;
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::runtime::incarnation::read_index::{ask_read_index, read_index};
use crate::runtime::node::{LogKey, Node};

/// A longer wait for a group is logged.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// The most messages or branches that one request gets.
const LIMIT_MAX: u32 = 10_000;

/// Returns an index that covers all that the group had committed when this was called.
pub async fn group_index(node: &Node, group: GroupId) -> u64 {
    let round = async {
        let began = Instant::now();
        loop {
            match ask_leader(node, group).await {
                Some(index) => return index,
                None => pause(node, group, began).await,
            }
        }
    };
    let rounds = node.devices.rounds.of(group);
    rounds.join(round).await
}

async fn ask_leader(node: &Node, group: GroupId) -> Option<u64> {
    if let Some(local) = node.group(group)
        && let Some(index) = read_index(node.id, &node.network, &local).await
    {
        return Some(index);
    }
    let mut members = Vec::from_iter(node.meta.read().placement().get(&group)?.named());
    members.retain(|id| *id != node.id);
    let ask = |id| {
        ask_read_index(&node.network, id, group)
            .map(|index| index.ok_or(()))
            .boxed()
    };
    let asks: Vec<_> = members.into_iter().map(ask).collect();
    if asks.is_empty() {
        return None;
    }
    select_ok(asks).await.ok().map(|(index, _)| index)
}

/// Reads a page from a replica that has applied `index`, with the leftovers that the group has not taken. It is ready for
/// [`Page::merge`].
pub async fn page(
    node: &Node,
    (group, index): (GroupId, u64),
    leftovers: &Leftovers,
    filter: &TopicFilter,
    after: Option<&str>,
    limit: usize,
) -> Page {
    let Some(question) = leftovers.question(group) else {
        return own_page(node, (group, index), filter, after, limit).await;
    };
    let answer = ask(node, group, index, Kind::Taken(question)).await;
    let index = answer.usage.map_or(index, |usage| usage.index);
    let mut page = own_page(node, (group, index), filter, after, limit).await;
    leftovers.add_valid(group, &answer.taken, &mut page);
    page
}

async fn own_page(
    node: &Node,
    (group, index): (GroupId, u64),
    filter: &TopicFilter,
    after: Option<&str>,
    limit: usize,
) -> Page {
    if let Some(machine) = node.replica_beyond(group, index) {
        return read(&machine, filter, after, limit);
    }
    let asked = Kind::Matching(MatchingAsked {
        filter: filter.to_string(),
        after: after.map(Into::into),
        limit: u32::try_from(limit).unwrap_or(u32::MAX),
    });
    Page::decode(group, ask(node, group, index, asked).await)
}

/// Fetches a message with its large payload. If it is replaced meanwhile, this returns the new one, or `None` if it is gone.
pub async fn complete(node: &Node, found: &Found) -> Option<Found> {
    let (group, topic) = (found.group, String::from_utf8_lossy(found.retained.topic()));
    let (mut version, mut payload) = (found.retained.index(), BytesMut::new());
    // The version of a moved or restored message does not tell which replicas have it.
    let bound = if is_device_version(version) {
        0
    } else {
        group_index(node, group).await
    };
    loop {
        let offset = payload.len() as u64;
        let asked = Kind::Piece(PieceAsked {
            topic: topic.to_string(),
            offset,
        });
        let index = index_of_version(version).max(bound);
        let mut read = ask(node, group, index, asked).await.messages.pop()?;
        let record = read.record.as_mut()?;
        if std::mem::replace(&mut version, record.index) != record.index && offset > 0 {
            payload.clear();
            continue;
        }
        let message = record.message.as_mut()?;
        payload.extend_from_slice(&message.payload);
        if payload.len() as u64 >= record.payload_bytes {
            message.payload = payload.freeze();
            return Found::decode(group, read);
        }
    }
}

/// Asks any replica that has applied `index`.
pub async fn ask(node: &Node, group: GroupId, index: u64, kind: Kind) -> RetainedAnswer {
    let (asked, began) = (RetainedAsked { kind: Some(kind) }, Instant::now());
    loop {
        if let Ok(Some(machine)) = timeout(APPLIED_WITHIN, node.replica_at(group, index)).await {
            return answer(machine, asked).await;
        }
        let ask = Ask::Retained(asked.clone());
        let answer = node
            .remote
            .ask_alone(group, index, ask, APPLIED_WITHIN)
            .await;
        match answer.and_then(|answer| answer.retained) {
            Some(answer) => return answer,
            None => pause(node, group, began).await,
        }
    }
}

/// Answers from a local replica.
pub async fn answer(machine: Arc<GroupMachine>, asked: RetainedAsked) -> RetainedAnswer {
    let usage = Some(machine.read().retained_usage());
    let matching = |filter: &str, after: Option<&str>, limit: u32| {
        let (filter, limit) = (TopicFilter::try_from(filter), limit.min(LIMIT_MAX) as usize);
        filter.map_or(Page::default(), |one| read(&machine, &one, after, limit))
    };
    let answer = match asked.kind {
        None => RetainedAnswer::default(),
        Some(Kind::Matching(one)) => {
            matching(&one.filter, one.after.as_deref(), one.limit).encode()
        }
        Some(Kind::Piece(one)) => {
            let found = matching(&one.topic, None, 1).found;
            RetainedAnswer {
                messages: Vec::from_iter(found.first().map(|found| piece(found, one.offset))),
                ..RetainedAnswer::default()
            }
        }
        Some(Kind::Taken(asked)) => {
            let state = machine.read();
            let taken = asked
                .topics
                .iter()
                .map(|topic| state.has_taken(asked.number, topic));
            return RetainedAnswer {
                taken: taken.collect(),
                usage: Some(state.retained_usage()),
                ..RetainedAnswer::default()
            };
        }
        Some(Kind::Subscribed(topic)) => RetainedAnswer {
            unmatched: !machine.read().has_subscriber(&topic),
            ..RetainedAnswer::default()
        },
        Some(Kind::Branches(asked)) => {
            // A page may count a million messages, and consensus shares this thread.
            let page = tokio::task::spawn_blocking(move || {
                let now_ms = machine.time().now_ms();
                branches::page(&asked, |start| {
                    branches::first_branch(machine.read().retained(), &asked.prefix, start, now_ms)
                })
            });
            page.await.unwrap_or_default()
        }
    };
    RetainedAnswer { usage, ..answer }
}

fn read(machine: &GroupMachine, filter: &TopicFilter, after: Option<&str>, limit: usize) -> Page {
    let (now_ms, state) = (machine.time().now_ms(), machine.read());
    Page::read(
        machine.group(),
        state.retained(),
        filter,
        after,
        limit,
        now_ms,
    )
}

async fn pause(node: &Node, group: GroupId, began: Instant) {
    if began.elapsed() > SILENT_AFTER && node.is_due(LogKey::SilentGroup(group)).is_some() {
        warn!(
            %group,
            "retained messages of device topics cannot be read, so replays wait for this group: see `flotte ctl status`"
        );
    }
    sleep(AGAIN).await;
}
