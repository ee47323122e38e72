//! Lets any node answer for the cluster: it sends a [`Query`] to the nodes that are up, and each answers for itself. Queries and
//! answers travel as JSON, so an answer can use the types of the API. Both sides must ignore unknown fields and give new fields
//! a default, because two versions run together during an upgrade.

pub(crate) mod paging;

use std::time::Duration;

use flotte_cluster::id::NodeId;
use flotte_cluster::wire::{AdminQuery, ClientsAsk, ClientsRequest, ClientsResponse};
use flotte_core::state::Shared;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::context::Context;

/// A question that each node answers for itself. Add each implementation to the list in `answers.rs`.
pub(crate) trait Query: Serialize + DeserializeOwned {
    /// Identifies the query between nodes. It never changes.
    const NAME: &'static str;
    /// Keep it near [`ANSWER_BYTES_MAX`] at most.
    type Answer: Serialize + DeserializeOwned;

    /// Answers for this node, within three seconds. Consensus runs on the same threads, so long work needs `spawn_blocking`.
    fn answer(self, context: Context) -> impl Future<Output = Self::Answer> + Send;
}

/// Size limit of an answer to another node, as consensus shares the stream. The last item may exceed the limit.
pub(crate) const ANSWER_BYTES_MAX: usize = 128 << 10;

/// The answers of the nodes, with the node names.
pub(crate) struct Answers<T> {
    pub(crate) given: Vec<(String, T)>,
    /// One sentence for each node that did not answer.
    pub(crate) missing: Vec<String>,
}

/// Which nodes are asked, and for how long. By default: this node and all others that are up.
#[derive(Clone, Copy, Default)]
pub(crate) struct Scope<'a> {
    /// Only the member with this name.
    pub(crate) node: Option<&'a str>,
    /// How long to wait for a node, and what to say about a node that takes longer.
    pub(crate) timeout: Option<(Duration, &'a str)>,
}

/// Each node's name with its answer. An error continues a sentence that begins with that name.
pub(crate) type Replies<T> = Vec<(String, Result<T, String>)>;

impl<T> Answers<T> {
    /// Reads the replies of the nodes with `read`, which may find a reply to be an error.
    pub(crate) fn read<R>(replies: Replies<R>, read: impl Fn(R) -> Result<T, String>) -> Self {
        let (mut given, mut missing) = (Vec::new(), Vec::new());
        for (name, reply) in replies {
            match reply.and_then(&read) {
                Ok(answer) => given.push((name, answer)),
                Err(why) => missing.push(format!("node {name} {why}")),
            }
        }
        Self { given, missing }
    }
}

// The functions that are generic over the query only encode and decode, because they are compiled once for each query.

/// Asks this node and all others that are up, at the same time.
pub(crate) async fn ask_all<Q: Query>(shared: &Shared, query: &Q) -> Answers<Q::Answer> {
    ask_some(shared, query, Scope::default()).await
}

/// Like [`ask_all`], for answers that are polled: a node that hangs delays them by `limit` at most.
pub(crate) async fn ask_all_within<Q: Query>(
    shared: &Shared,
    query: &Q,
    limit: Duration,
) -> Answers<Q::Answer> {
    let why = format!("does not answer within {limit:?}");
    let timeout = Some((limit, why.as_str()));
    ask_some(
        shared,
        query,
        Scope {
            node: None,
            timeout,
        },
    )
    .await
}

/// Asks the nodes in `scope`, at the same time.
pub(crate) async fn ask_some<Q: Query>(
    shared: &Shared,
    query: &Q,
    scope: Scope<'_>,
) -> Answers<Q::Answer> {
    Answers::read(send_all(shared, encode(query), scope).await, decode)
}

/// Asks one node, which may be this node. The error continues a sentence that begins with the node's name.
pub(crate) async fn ask<Q: Query>(
    shared: &Shared,
    node: NodeId,
    query: &Q,
) -> Result<Q::Answer, String> {
    decode(send(shared, node, encode(query)).await?)
}

/// Like [`ask_all`], for the requests that are Protobuf messages of their own.
pub(crate) async fn broadcast(shared: &Shared, ask: ClientsAsk) -> Answers<ClientsResponse> {
    Answers::read(send_all(shared, Ok(ask), Scope::default()).await, Ok)
}

pub(crate) fn encode<Q: Query>(query: &Q) -> Result<ClientsAsk, String> {
    let json = serde_json::to_vec(query).map_err(|error| format!("was not asked: {error}"))?;
    Ok(ClientsAsk::Admin(AdminQuery {
        name: Q::NAME.into(),
        json: json.into(),
    }))
}

pub(crate) fn decode<T: DeserializeOwned>(response: ClientsResponse) -> Result<T, String> {
    let answer = response
        .admin_answer
        .and_then(|json| serde_json::from_slice(&json).ok());
    answer.ok_or_else(|| "cannot answer this: it is starting, or runs an older version".into())
}

pub(crate) async fn send_all(
    shared: &Shared,
    ask: Result<ClientsAsk, String>,
    scope: Scope<'_>,
) -> Replies<ClientsResponse> {
    let ask = &ask;
    gather(shared, scope.node, |node| async move {
        let reply = send(shared, node, ask.clone());
        match scope.timeout {
            Some((limit, why)) => tokio::time::timeout(limit, reply)
                .await
                .map_err(|_| why.to_owned())?,
            None => reply.await,
        }
    })
    .await
}

async fn send(
    shared: &Shared,
    node: NodeId,
    ask: Result<ClientsAsk, String>,
) -> Result<ClientsResponse, String> {
    let request = ClientsRequest { ask: Some(ask?) };
    let response = shared.cluster().nodes().ask_clients(node, request);
    response.await.map_err(|why| why.to_string())
}

/// Calls `ask` for this node and all others that are up, at the same time. `only` selects one of them by name.
pub(crate) async fn gather<T, F>(
    shared: &Shared,
    only: Option<&str>,
    ask: impl Fn(NodeId) -> F,
) -> Replies<T>
where
    F: Future<Output = Result<T, String>>,
{
    let status = shared.cluster().status();
    let others = status
        .nodes
        .iter()
        .filter(|node| node.up && node.id != status.node_id);
    let mut nodes = vec![(status.node_id, status.node_name.clone())];
    nodes.extend(others.map(|node| (node.id, node.name.clone())));
    if let Some(name) = only {
        nodes.retain(|(id, _)| {
            status
                .nodes
                .iter()
                .any(|one| one.id == *id && one.name == name)
        });
    }
    let replies = futures::future::join_all(nodes.iter().map(|(id, _)| ask(*id))).await;
    nodes
        .into_iter()
        .map(|(_, name)| name)
        .zip(replies)
        .collect()
}
