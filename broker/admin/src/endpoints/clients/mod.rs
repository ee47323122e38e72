//! The API for clients of the whole cluster. The node queries all nodes that are Up, and each reports its own clients.

pub(crate) mod acl;
pub(crate) mod bans;
pub(crate) mod lanes;
pub(crate) mod sessions;
pub(crate) mod shares;
pub(crate) mod stored_queues;
pub(crate) mod subscriptions;
pub(crate) mod top;
mod unattended;

use std::ops::ControlFlow;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::clients::{Client, ClientState, ClientsQuery, MqttVersion};
use flotte_api::page::Page;
use flotte_cluster::handle::StoredClient;
use flotte_cluster::wire::{ClientsAsk, Kicked};
use flotte_config::network::Network;
use flotte_core::session::Session;
use flotte_core::state::Shared;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::erased;
use crate::problem::{ErrorKind, problem};
use crate::queries::paging::{self, First, Listed, Part, Window};
use crate::queries::{self, broadcast};
use crate::reading::Reading;

pub(crate) async fn clients(
    State(context): State<Context>,
    Query(query): Query<ClientsQuery>,
) -> Response {
    if let Some(Err(error)) = query.address.as_deref().map(str::parse::<Network>) {
        let detail = format!("address: {error}");
        return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidAddress, &detail);
    }
    let find = |window| FindClients {
        window,
        id: None,
        prefix: query.prefix.clone().unwrap_or_default(),
        contains: query.contains.clone().unwrap_or_default(),
        user: query.user.clone(),
        address: query.address.clone(),
        version: query.version,
        state: query.state,
        backlog: query.backlog.unwrap_or_default(),
        skips_stored: query.node.is_some(),
    };
    let window = Window::after(query.cursor.as_deref(), query.limit);
    let page = paging::page(&context.shared, query.node.as_deref(), window, find);
    Json(page.await).into_response()
}

pub(crate) async fn client(State(context): State<Context>, Path(id): Path<String>) -> Response {
    let page = find_client(&context.shared, &id).await;
    match page.items.into_iter().next() {
        Some(client) => Json(client).into_response(),
        None => unknown(&id, &page.missing),
    }
}

async fn find_client(shared: &Shared, id: &str) -> Page<Client> {
    let find = |window| FindClients {
        window,
        id: Some(id.to_owned()),
        ..FindClients::default()
    };
    paging::page(shared, None, Window::after(None, Some(1)), find).await
}

/// Closes a client's connection. The session remains until it expires.
pub(crate) async fn kick(State(context): State<Context>, Path(id): Path<String>) -> Response {
    let ask = ClientsAsk::Kick(id.clone().into());
    let answers = broadcast(&context.shared, ask).await;
    let kicked = answers.given.iter().map(|(_, response)| response.kicked());
    match kicked.max_by_key(|kicked| *kicked as i32) {
        Some(Kicked::Closed) => StatusCode::NO_CONTENT.into_response(),
        Some(Kicked::Notified) => problem(
            StatusCode::GATEWAY_TIMEOUT,
            ErrorKind::NotClosedYet,
            &format!("the connection of client `{id}` is still closing"),
        ),
        Some(Kicked::Unknown) | None
            if find_client(&context.shared, &id).await.items.is_empty() =>
        {
            unknown(&id, &answers.missing)
        }
        Some(Kicked::Offline | Kicked::Unknown) | None => problem(
            StatusCode::CONFLICT,
            ErrorKind::NotConnected,
            &format!("client `{id}` is not connected"),
        ),
    }
}

pub(crate) fn unknown(id: &str, missing: &[String]) -> Response {
    if missing.is_empty() {
        let detail = format!("no node holds a session of client `{id}`");
        return problem(StatusCode::NOT_FOUND, ErrorKind::UnknownClient, &detail);
    }
    let missing = missing.join("; ");
    let detail = format!("no reachable node holds a session of client `{id}`; {missing}");
    problem(
        StatusCode::GATEWAY_TIMEOUT,
        ErrorKind::ClientMayBeElsewhere,
        &detail,
    )
}

/// Asks a node for its clients that pass all filters of [`ClientsQuery`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct FindClients {
    window: Window,
    /// Only this client.
    id: Option<String>,
    prefix: String,
    contains: String,
    user: Option<String>,
    address: Option<String>,
    version: Option<MqttVersion>,
    state: Option<ClientState>,
    backlog: u64,
    /// Leave out the offline sessions of the session groups, which belong to no node.
    skips_stored: bool,
}

/// A client that may be on the page.
enum Candidate {
    Here(Reading),
    Stored(Box<Client>),
}

impl queries::Query for FindClients {
    const NAME: &'static str = "clients";
    type Answer = Part<Client>;

    async fn answer(self, context: Context) -> Self::Answer {
        let (shared, backlog) = (Arc::clone(&context.shared), self.backlog);
        let found = erased::spawn_blocking(move || self.find(&shared)).await;
        let (mut found, end) = found.unwrap_or_default();
        let readings = found.iter_mut().filter_map(|one| match one {
            Candidate::Here(reading) => Some(reading),
            Candidate::Stored(_) => None,
        });
        stored_queues::complete(&context.shared, readings.collect()).await;
        let node = context.shared.cluster().nodes().node_name();
        let clients = found.into_iter().map(|one| match one {
            Candidate::Here(reading) => reading.client(&context.shared, &node),
            Candidate::Stored(client) => *client,
        });
        Part::new(clients.filter(|client| client.queued >= backlog), end)
    }
}

impl FindClients {
    fn find(&self, shared: &Shared) -> (Vec<Candidate>, Option<String>) {
        if let Some(id) = &self.id {
            let reading = shared.registry.find(id).map(|one| Reading::of(&one));
            let offline = |stored: &StoredClient<'_>| {
                stored
                    .offline_since_ms()
                    .and_then(|_| self.read_stored(stored))
            };
            let stored = || {
                shared
                    .cluster()
                    .queues()
                    .read_stored(id, offline)?
                    .map(Box::new)
                    .map(Candidate::Stored)
            };
            return (
                Vec::from_iter(reading.map(Candidate::Here).or_else(stored)),
                None,
            );
        }
        let network = self.address.as_deref().and_then(|text| text.parse().ok());
        let from = self.window.from.as_str().max(&self.prefix);
        let mut first = First::new(&self.window);
        (shared.registry).search(from, &self.prefix, &self.contains, &mut |session| {
            let read = || self.read(session, network).map(Candidate::Here);
            self.offer(&mut first, &session.client, read)
        });
        let needs_connection = self.address.is_some() || self.version.is_some();
        if self.state == Some(ClientState::Offline) && !needs_connection && !self.skips_stored {
            shared.cluster().queues().visit_offline(from, |stored| {
                let read = || {
                    self.read_stored(stored)
                        .map(Box::new)
                        .map(Candidate::Stored)
                };
                self.offer(&mut first, stored.id(), read)
            });
        }
        first.finish()
    }

    fn offer(
        &self,
        first: &mut First<Candidate>,
        id: &str,
        read: impl FnOnce() -> Option<Candidate>,
    ) -> ControlFlow<()> {
        if !id.starts_with(&self.prefix) || !first.wants(id) {
            return ControlFlow::Break(());
        }
        if id.contains(&self.contains)
            && let Some(found) = read()
        {
            first.insert(id.to_owned(), found);
        }
        ControlFlow::Continue(())
    }

    fn read(&self, session: &Arc<Session>, network: Option<Network>) -> Option<Reading> {
        let info = session.client_info();
        let info = info.as_ref();
        let is_connected = |state| info.is_some() == (state == ClientState::Connected);
        let is_inside = |network: Network| {
            let address = info.and_then(|info| info.address);
            address.is_some_and(|ip| network.contains(ip))
        };
        let version = info.map(|info| MqttVersion::from(info.version));
        let passes = self.state.is_none_or(is_connected)
            && self.is_user(info.and_then(|info| info.username.as_deref()))
            && network.is_none_or(is_inside)
            && self.version.is_none_or(|wanted| version == Some(wanted));
        let reading = passes.then(|| Reading::of(session))?;
        (reading.queued >= self.backlog || reading.may_have_more()).then_some(reading)
    }

    fn read_stored(&self, stored: &StoredClient<'_>) -> Option<Client> {
        let queue = self.is_user(stored.user()).then(|| stored.queue())??;
        (queue.messages >= self.backlog).then(|| Client {
            client_id: stored.id().to_owned(),
            username: stored.user().map(Into::into),
            session: "durable".into(),
            subscriptions: queue.subscriptions,
            queued: queue.messages,
            inflight: queue.in_flight,
            dropped: stored.overflowed(),
            ..Client::default()
        })
    }

    fn is_user(&self, name: Option<&str>) -> bool {
        let wanted = self.user.as_deref();
        wanted.is_none_or(|wanted| name.unwrap_or_default() == wanted)
    }
}

impl Listed for Client {
    fn key(&self) -> String {
        self.client_id.clone()
    }

    /// The connected session wins, because the other is about to end. Of two replicas, one may have seen more drops.
    fn merge(&mut self, other: Self) {
        if (other.connected, other.dropped) > (self.connected, self.dropped) {
            *self = other;
        }
    }
}
