//! Serves reads of durable sessions to nodes that have no replica of their client's group.

use std::io;
use std::sync::Arc;

use flotte_cluster_state::group::PageSize;
use flotte_cluster_steps::clients::remote::{
    APPLIED_WITHIN, UPDATES_EVERY, encode_copy, encode_piece,
};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::envelope::Body;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{
    CopiesAsked, GroupSummary, ManyAsked, ReadCopy, SessionsRequest, SessionsResponse, Subscriber,
    SubscribersAsked, SubscriptionsAsked, UsageAnswer,
};
use prost::Message;

use crate::runtime::devices::reading;
use crate::runtime::members::unfit_groups::answer_size;
use crate::runtime::node::{Node, Replica};

/// The limits of one response: copies and bytes. Responses share the stream with consensus.
const COPIES: PageSize = PageSize::new(256, 64 << 10);
const ONE_COPY: PageSize = PageSize::new(1, u64::MAX);
/// The byte limit for the answers in one response, not counting the last answer.
const MANY_BYTES: usize = 128 << 10;
/// Larger payloads are sent in pieces of this size, one piece per response.
const PIECE_BYTES: usize = 256 << 10;
/// The byte limit for the subscriptions in one response, not counting the last subscription.
const SUBSCRIPTIONS_BYTES: usize = 64 << 10;

/// Answers another node's request about the sessions of its clients.
pub async fn read_sessions(node: Arc<Node>, from: NodeId, request: SessionsRequest) -> Body {
    let group = GroupId(request.group);
    let replica = node.replica(group);
    let Some(replica) = replica else {
        return Body::Error(format!("no replica of {group} here"));
    };
    // Each replica knows its own size.
    let may_answer = node.is_current(&replica) || matches!(request.ask, Some(Ask::Size(_)));
    let applied = tokio::time::timeout(APPLIED_WITHIN, replica.group.wait_applied(request.index));
    if !may_answer || !matches!(applied.await, Ok(Ok(()))) {
        return Body::Error(format!("the replica of {group} here is behind"));
    }
    let response = match request.ask {
        Some(Ask::Updates(asked)) => {
            let updates = replica.machine.remote_polls().updates(from, asked.begins);
            let updates = tokio::time::timeout(UPDATES_EVERY, updates);
            let updates = node.while_current(&replica, replica.stop.run_until_cancelled(updates));
            let Some(updates) = updates.await.flatten() else {
                return Body::Error(format!(
                    "the replica of {group} here has stopped, or is behind"
                ));
            };
            updates.unwrap_or_default().into()
        }
        Some(Ask::Retained(asked)) => SessionsResponse {
            retained: Some(reading::answer(Arc::clone(&replica.machine), asked).await),
            ..SessionsResponse::default()
        },
        Some(Ask::Many(asked)) => many(&replica, asked),
        Some(Ask::Size(asked)) => SessionsResponse {
            size: Some(answer_size(&node, &replica, asked).await),
            ..SessionsResponse::default()
        },
        ask => match read(&replica, ask) {
            Ok(response) => response,
            Err(error) => return Body::Error(error.to_string()),
        },
    };
    let machine = &replica.machine;
    let summary = GroupSummary {
        last_epoch: machine.last_epoch(),
        usage: Some(machine.users().all().into()),
    };
    Body::SessionsResponse(SessionsResponse {
        index: machine.read().index(),
        summary: Some(summary),
        ..response
    })
}

fn many(replica: &Replica, asked: ManyAsked) -> SessionsResponse {
    let (mut response, mut bytes) = (SessionsResponse::default(), 0);
    for request in asked.all {
        let answer = read(replica, request.ask).unwrap_or_else(|_| SessionsResponse {
            failed: true,
            ..SessionsResponse::default()
        });
        bytes += answer.encoded_len();
        response.many.push(answer);
        if bytes >= MANY_BYTES {
            break;
        }
    }
    response
}

/// Answers a request that needs no wait.
pub(super) fn read(replica: &Replica, ask: Option<Ask>) -> io::Result<SessionsResponse> {
    Ok(match ask {
        Some(Ask::Subscriptions(asked)) => subscriptions(replica, &asked),
        Some(Ask::Copies(asked)) => copies(replica, &asked)?,
        Some(Ask::Subscribers(asked)) => former_subscribers(replica, &asked),
        Some(Ask::Usage(asked)) => {
            let state = replica.machine.read();
            let users = state.users();
            let usage = UsageAnswer {
                index: state.index(),
                all: Some(users.all().into()),
                user: Some(users.of(asked.user.as_deref()).into()),
            };
            SessionsResponse {
                usage: Some(usage),
                ..SessionsResponse::default()
            }
        }
        Some(Ask::Client(client)) => {
            let state = replica.machine.read();
            SessionsResponse {
                connected: state
                    .client(&client)
                    .is_some_and(|held| held.owner().is_some()),
                last_epoch: state.last_epoch(),
                has_backlog: state.has_backlog(&client),
                ..SessionsResponse::default()
            }
        }
        Some(Ask::Updates(_) | Ask::Size(_) | Ask::Many(_) | Ask::Retained(_)) | None => {
            return Err(io::Error::other("unknown kind of query"));
        }
    })
}

fn elsewhere() -> SessionsResponse {
    SessionsResponse {
        elsewhere: true,
        ..SessionsResponse::default()
    }
}

fn subscriptions(replica: &Replica, asked: &SubscriptionsAsked) -> SessionsResponse {
    let state = replica.machine.read();
    let Some(session) = state.session_of(&asked.client, asked.epoch) else {
        return elsewhere();
    };
    let mut subscriptions = state.sessions().subscriptions(session);
    let is_first = asked.after.is_empty();
    let begun = match is_first {
        true => state.sessions().begun(session),
        false => Vec::new(),
    };
    let end = state.sessions().queue_end(session);
    let recovered = state.is_recovered(session);
    let client = state.client(&asked.client).filter(|_| is_first);
    let topic_ids = client.map_or(Vec::new(), |client| client.topic_ids());
    drop(state);
    subscriptions.retain(|one| is_first || one.filter > asked.after);
    let mut bytes = 0;
    let fits = subscriptions.iter().take_while(|one| {
        let has_capacity = bytes < SUBSCRIPTIONS_BYTES;
        bytes += one.encoded_len();
        has_capacity
    });
    let count = fits.count();
    let more = subscriptions.len() > count;
    subscriptions.truncate(count);
    SessionsResponse {
        subscriptions,
        more,
        begun: begun.into_iter().map(u32::from).collect(),
        end,
        recovered,
        topic_ids,
        ..SessionsResponse::default()
    }
}

fn copies(replica: &Replica, asked: &CopiesAsked) -> io::Result<SessionsResponse> {
    let (page, more, is_last) = {
        let state = replica.machine.read();
        let (sessions, session) = (
            state.sessions(),
            state.session_of(&asked.client, asked.epoch),
        );
        let own = session.filter(|_| asked.share.is_empty());
        if asked.share.is_empty() && own.is_none() {
            return Ok(elsewhere());
        }
        let read = |from, size| match own {
            Some(session) => sessions.page(session, from, size),
            None => sessions
                .shares()
                .page(&asked.share, &asked.client, asked.epoch, from, size),
        };
        let page = read(asked.from, COPIES);
        let is_last = page
            .last()
            .is_none_or(|last| read(last.sequence + 1, ONE_COPY).is_empty());
        (
            page,
            own.is_some_and(|session| sessions.holds_back(session)),
            is_last,
        )
    };
    let count = page.len();
    let now_ms = replica.machine.time().now_ms();
    let mut copies: Vec<ReadCopy> = Vec::with_capacity(page.len());
    for copy in page {
        let bytes = copy.message.as_ref().map_or(0, |one| one.payload_bytes());
        if bytes <= PIECE_BYTES {
            copies.push(encode_copy(copy, now_ms)?);
            continue;
        }
        if copies.is_empty() {
            let begin = usize::try_from(asked.offset).map_or(bytes, |at| at.min(bytes));
            copies.push(ReadCopy {
                payload_bytes: bytes as u64,
                ..encode_piece(copy, now_ms, begin..begin + PIECE_BYTES)?
            });
        }
        break;
    }
    Ok(SessionsResponse {
        drained: is_last && copies.len() == count,
        copies,
        more,
        ..SessionsResponse::default()
    })
}

fn former_subscribers(replica: &Replica, asked: &SubscribersAsked) -> SessionsResponse {
    let end_of = |(place, one): (u32, &Subscriber)| {
        super::member_ends::end_of(&replica.machine, &one.client, place)
    };
    let ends = (0..).zip(&asked.all).filter_map(end_of).collect();
    let state = replica.machine.read();
    let is_former =
        |one: &Subscriber| state.subscribes(&one.client, one.epoch, &one.filter) == Some(false);
    let former = (0..).zip(&asked.all).filter(|(_, one)| is_former(one));
    SessionsResponse {
        ends,
        former: former.map(|(place, _)| place).collect(),
        ..SessionsResponse::default()
    }
}
