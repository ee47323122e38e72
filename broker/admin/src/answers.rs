//! Answers the queries that the admin API of any node sends to this node. It lists every [`Query`].

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster::wire::{ClientSession, ClientsAsk, ClientsRequest, ClientsResponse, Kicked};
use flotte_core::session::{Session, Wake};
use tokio::sync::oneshot;

use crate::context::Context;
use crate::endpoints::clients::acl;
use crate::endpoints::cluster::groups;
use crate::erased;
use crate::queries::Query;
use crate::queries::paging::LIMIT_MAX;
use flotte_cluster::wire::AdminQuery;

/// How long a kicked connection may take to close.
const KICK_WAIT: Duration = Duration::from_secs(2);

/// Answers for this node.
pub async fn answer(context: Context, request: ClientsRequest) -> ClientsResponse {
    let shared = Arc::clone(&context.shared);
    let find = |id: &Bytes| {
        let id = std::str::from_utf8(id).ok()?;
        shared.registry.find(id)
    };
    match request.ask {
        Some(ClientsAsk::Kick(id)) => ClientsResponse {
            kicked: match find(&id) {
                Some(session) => close(&session).await.into(),
                None => Kicked::Unknown.into(),
            },
            ..ClientsResponse::default()
        },
        Some(ClientsAsk::Summaries(page)) => {
            let found = erased::spawn_blocking(move || shared.cluster().nodes().summaries(&page));
            found.await.unwrap_or_default()
        }
        Some(ClientsAsk::AclTest(ask)) => ClientsResponse {
            acl_decision: acl::of_connected(&shared, &ask),
            ..ClientsResponse::default()
        },
        Some(ClientsAsk::Named(named)) => {
            let found = named.clients.iter().take(LIMIT_MAX).filter_map(find);
            ClientsResponse {
                sessions: found.map(|session| in_flight(&session)).collect(),
                ..ClientsResponse::default()
            }
        }
        Some(ClientsAsk::Groups(_)) => groups::led(&shared),
        Some(ClientsAsk::Admin(query)) => ClientsResponse {
            admin_answer: answer_query(context, query).await,
            ..ClientsResponse::default()
        },
        None => ClientsResponse::default(),
    }
}

/// Answers a query of any node. `None` if this version does not know the query.
async fn answer_query(context: Context, query: AdminQuery) -> Option<Bytes> {
    macro_rules! one_of {
        ($($kind:ty,)*) => {
            match &*query.name {
                $(<$kind>::NAME => answer_as::<$kind>(context, &query.json).await,)*
                _ => None,
            }
        };
    }
    one_of! {
        crate::backlogs::FindUrgent,
        crate::context::outlook::Bulletin,
        crate::context::unspread::Report,
        crate::endpoints::clients::bans::CloseBanned,
        crate::endpoints::cluster::bridges::FindBridges,
        crate::endpoints::clients::FindClients,
        crate::endpoints::activity::events::EventsOf,
        crate::endpoints::activity::live::PollLive,
        crate::endpoints::activity::local_traces::DeleteTrace,
        crate::endpoints::activity::local_traces::ListTraces,
        crate::endpoints::activity::local_traces::ReadTrace,
        crate::endpoints::activity::local_traces::StartTrace,
        crate::endpoints::clients::stored_queues::StoredQueues,
        crate::endpoints::clients::shares::FindShares,
        crate::endpoints::clients::subscriptions::FindSubscriptions,
        crate::endpoints::clients::top::Rank,
        crate::endpoints::messages::topic_counts::CountTopics,
        crate::endpoints::sinks::CheckFiles,
        crate::endpoints::sinks::dead::FindDead,
        crate::endpoints::sinks::dead::Skip,
        crate::endpoints::sinks::outlet::HoldsBack,
        crate::endpoints::sinks::stand_in::StandIn,
        crate::endpoints::sinks::state::FindLanes,
        crate::endpoints::sinks::state::QueueReport,
        crate::endpoints::users::EnforceUsers,
        crate::endpoints::users::costs::Foresee,
        crate::endpoints::why::Inquiry,
        crate::endpoints::cluster::doctor::Clock,
        crate::endpoints::cluster::doctor::Examine,
        crate::endpoints::cluster::nodes::About,
        crate::endpoints::cluster::nodes::Certificates,
        crate::endpoints::cluster::nodes::Listeners,
        crate::endpoints::cluster::orders::Relayed,
        crate::endpoints::cluster::overview::Recent,
        crate::endpoints::cluster::shape::FindCopying,
    }
}

async fn answer_as<Q: Query>(context: Context, json: &[u8]) -> Option<Bytes> {
    let query: Q = serde_json::from_slice(json).ok()?;
    let answer = query.answer(context).await;
    serde_json::to_vec(&answer).ok().map(Bytes::from)
}

fn in_flight(session: &Session) -> ClientSession {
    ClientSession {
        client: session.client.as_bytes().clone(),
        inflight: session.output().lock().counts().1 as u64,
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
        Err(_) => Kicked::Notified,
    }
}
