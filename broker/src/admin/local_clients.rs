//! Answers queries about this node's own clients. Any node's admin API can send them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster::wire::{
    ClientConnection, ClientSession, ClientsAsk, ClientsPage, ClientsRequest, ClientsResponse,
    Kicked,
};
use flotte_mqtt::Version;
use tokio::sync::oneshot;

use super::api::LIMIT_MAX;
use super::queries::ANSWER_BYTES_MAX;
use super::{Context, acl_test, groups, queries, why};
use crate::session::{Session, Wake};
use crate::state::Shared;

/// How long a kicked connection may take to close.
const KICK_WAIT: Duration = Duration::from_secs(2);

/// Answers for the clients of this node.
pub(crate) async fn answer(context: Context, request: ClientsRequest) -> ClientsResponse {
    let shared = Arc::clone(&context.shared);
    let find = |id: &Bytes| {
        let id = std::str::from_utf8(id).ok()?;
        shared.registry.find(id)
    };
    match request.ask {
        Some(ClientsAsk::Page(page)) => {
            // There may be a million sessions, so do not block the runtime.
            let found = tokio::task::spawn_blocking(move || page_of(&shared, &page));
            found.await.unwrap_or_default()
        }
        Some(ClientsAsk::Show(id)) => ClientsResponse {
            sessions: find(&id).iter().map(described).collect(),
            ..ClientsResponse::default()
        },
        Some(ClientsAsk::Kick(id)) => ClientsResponse {
            kicked: match find(&id) {
                Some(session) => close(&session).await.into(),
                None => Kicked::Unknown.into(),
            },
            ..ClientsResponse::default()
        },
        Some(ClientsAsk::Kept(page)) => {
            let found = tokio::task::spawn_blocking(move || shared.cluster().kept(&page));
            found.await.unwrap_or_default()
        }
        Some(ClientsAsk::Why(ask)) => ClientsResponse {
            why: why::known(&shared, &ask),
            ..ClientsResponse::default()
        },
        Some(ClientsAsk::AclTest(ask)) => ClientsResponse {
            acl_decision: acl_test::of_connected(&shared, &ask),
            ..ClientsResponse::default()
        },
        Some(ClientsAsk::Named(named)) => {
            let found = named.clients.iter().take(LIMIT_MAX).filter_map(find);
            ClientsResponse {
                sessions: found.map(|session| described(&session)).collect(),
                ..ClientsResponse::default()
            }
        }
        Some(ClientsAsk::Groups(_)) => groups::led(&shared),
        Some(ClientsAsk::Shares(page)) => groups::shares_here(&shared, &page),
        Some(ClientsAsk::Admin(query)) => ClientsResponse {
            admin_answer: queries::answer(context, query).await,
            ..ClientsResponse::default()
        },
        None => ClientsResponse::default(),
    }
}

fn page_of(shared: &Shared, page: &ClientsPage) -> ClientsResponse {
    let limit = (page.limit as usize).clamp(1, LIMIT_MAX);
    let after = String::from_utf8_lossy(&page.after);
    let found = shared.registry.page(&after, limit + 1);
    let mut sessions = Vec::new();
    let mut bytes = 0;
    for session in found.iter().take(limit) {
        let described = described(session);
        bytes += described.client.len() + 100;
        sessions.push(described);
        if bytes >= ANSWER_BYTES_MAX {
            break;
        }
    }
    ClientsResponse {
        more: sessions.len() < found.len(),
        sessions,
        ..ClientsResponse::default()
    }
}

fn described(session: &Arc<Session>) -> ClientSession {
    let output = session.output().lock();
    let ((queued, inflight), next) = (output.counts(), output.next_stored());
    drop(output);
    let unread = session
        .kept()
        .and_then(|kept| kept.session().count_from(next));
    let connection = session.client_info().map(|info| ClientConnection {
        username: info.username.as_deref().map(Into::into),
        version: match info.version {
            Version::V3 => 3,
            Version::V4 => 4,
            Version::V5 => 5,
        },
        address: info.address.map_or_else(
            || "unix".to_owned(),
            |ip| SocketAddr::new(ip, info.port).to_string(),
        ),
        since_ms: info.connected_at_ms,
        keep_alive_s: info.keep_alive_s.into(),
        clean_start: info.clean_start,
    });
    ClientSession {
        client: session.client.as_bytes().clone(),
        durable: session.is_durable(),
        subscriptions: session.subscriptions().lock().len() as u64,
        queued: queued as u64 + unread.unwrap_or(0),
        inflight: inflight as u64,
        connection,
    }
}

async fn close(session: &Session) -> Kicked {
    let (done, closed) = oneshot::channel();
    let rejected = session.close(
        Wake::CLOSE,
        Box::new(move || {
            let _ = done.send(());
        }),
    );
    if rejected.is_some() {
        return Kicked::Offline;
    }
    match tokio::time::timeout(KICK_WAIT, closed).await {
        Ok(_) => Kicked::Closed,
        Err(_) => Kicked::Told,
    }
}
