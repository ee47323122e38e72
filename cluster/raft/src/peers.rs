//! The network layer for the consensus library: sends its messages to other members as calls on the control streams.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotte_cluster_net::{CallError, Network, Priority};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::replica::GroupStatus;
use flotte_proto as proto;
use flotte_proto::envelope::Body;
use flotte_proto::raft_request::Request;
use flotte_proto::raft_response::Response;
use futures::future::{BoxFuture, Fuse, FusedFuture};
use futures::stream::{self, BoxStream, FuturesOrdered};
use futures::{FutureExt, Stream, StreamExt};
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use tokio::sync::watch;

use super::apply::LibrarySnapshot;
use super::codec::{self, Malformed};
use super::heartbeats::Heartbeats;
use super::holds::Holds;
use super::log::LogStore;
use super::quorum_loss::QuorumLoss;
use super::snapshot::{GroupSnapshots, SnapshotFile, sender};
use super::term_reuse;
use super::types::{NodeInfo, Types, Vote};

/// Limit for append requests in flight to one member.
const PIPELINE: usize = 32;
/// Timeout for entries of a session group and for snapshot chunks. On a slow link, an early retry only lengthens the queue.
pub const BULK_TIMEOUT: Duration = Duration::from_secs(10);

type AppendResult = Result<openraft::raft::AppendResult<Types>, RPCError<Types>>;
/// A queued append request. The future resolves to its response.
type Queued = Result<BoxFuture<'static, AppendResult>, RPCError<Types>>;

/// Makes a client for each member of a group.
#[derive(Clone)]
pub struct Peers {
    pub group: GroupId,
    pub log: LogStore,
    pub network: Network,
    /// Timeout for an append request. The library's own timeout is a fraction of the heartbeat interval: enough for a round trip,
    /// but not for a slow disk.
    pub append_timeout: Duration,
    /// Number of pending urgent reads. While there are any, heartbeats are sent at once.
    pub urgent: Arc<AtomicUsize>,
    pub status: watch::Receiver<GroupStatus>,
    pub holds: Holds,
    pub snapshots: Arc<GroupSnapshots>,
    pub quorum_loss: QuorumLoss,
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, _: &NodeInfo) -> Client {
        Client {
            peers: self.clone(),
            target,
            kind: Kind::Log,
        }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, _: &NodeInfo) -> Client {
        Client {
            peers: self.clone(),
            target,
            kind: Kind::Heartbeats(Heartbeats::new(target, self)),
        }
    }
}

/// One member, as seen by one task of the library.
#[derive(Clone)]
pub struct Client {
    pub peers: Peers,
    pub target: NodeId,
    kind: Kind,
}

/// The kind of traffic that a client sends.
#[derive(Clone)]
enum Kind {
    Log,
    /// Heartbeats may wait to share a frame with other groups, unless an urgent read needs them.
    Heartbeats(Heartbeats),
}

impl Client {
    pub async fn call(&self, request: Request, limit: Duration) -> Result<Response, CallError> {
        let priority = match &request {
            // The last chunk is not bulk: it is answered only after the installation, and other groups must not wait for that.
            Request::Snapshot(chunk) if chunk.offset + (chunk.data.len() as u64) < chunk.size => {
                self.data_priority()
            }
            _ => Priority::Now,
        };
        let sent = self
            .peers
            .network
            .send(self.target, self.envelope(request), limit, priority);
        let answer = tokio::time::timeout(limit, sent.await?.wait());
        response(answer.await.unwrap_or(Err(CallError::Timeout))?)
    }

    /// The meta group never waits for the entries and snapshots of session groups.
    fn data_priority(&self) -> Priority {
        match self.peers.group {
            GroupId::META => Priority::Now,
            _ => Priority::Bulk,
        }
    }

    fn envelope(&self, request: Request) -> Body {
        Body::RaftRequest(proto::RaftRequest {
            group: self.peers.group.0,
            request: Some(request),
        })
    }

    /// Lets the member find a fork before it trusts a log stream, or deposes this leader by its answer to a heartbeat.
    fn entry_crc(&self, request: &AppendEntriesRequest<Types>, is_first: bool) -> Option<u32> {
        let is_due = match &self.kind {
            Kind::Log => is_first,
            Kind::Heartbeats(all) => {
                !all.is_accepted() && self.peers.network.connected(self.target)
            }
        };
        let id = term_reuse::compared_id(request).filter(|_| is_due)?;
        term_reuse::stored_crc(&self.peers.log, id)
    }

    /// Sends a request one way if it only carries the commit index. Its response would repeat that of the previous request, and
    /// a heartbeat replaces a lost one. Returns whether the request was sent.
    fn notify_commit(&self, request: &AppendEntriesRequest<Types>) -> bool {
        let body = || self.envelope(Request::Append(codec::append_out(request.clone())));
        matches!(self.kind, Kind::Log)
            && request.entries.is_empty()
            && self
                .peers
                .network
                .notify(self.target, body(), self.data_priority())
    }

    /// Queues an append request and returns a future for its response.
    async fn begin_append(self, request: AppendEntriesRequest<Types>, is_first: bool) -> Queued {
        let body = self.envelope(Request::Append(proto::AppendRequest {
            entry_crc: self.entry_crc(&request, is_first),
            ..codec::append_out(request)
        }));
        let priority = match self.kind {
            Kind::Heartbeats(_) if self.peers.urgent.load(Ordering::Acquire) == 0 => {
                Priority::MayWait
            }
            Kind::Heartbeats(_) => Priority::Now,
            Kind::Log => self.data_priority(),
        };
        let limit = match priority {
            Priority::Bulk => BULK_TIMEOUT,
            _ => self.peers.append_timeout,
        };
        let network = &self.peers.network;
        let sent = network.send(self.target, body, limit, priority).await;
        let answer = sent.map_err(|error| self.error(error, RPCTypes::AppendEntries, limit))?;
        let waiting = async move {
            let answered = tokio::time::timeout(limit, answer.wait()).await;
            let answered = answered
                .unwrap_or(Err(CallError::Timeout))
                .and_then(response);
            match answered {
                Ok(Response::Append(appended)) => codec::appended_in(appended).map_err(malformed),
                Ok(_) => Err(malformed(Malformed("not an answer to an append request"))),
                Err(error) => Err(self.error(error, RPCTypes::AppendEntries, limit)),
            }
        };
        Ok(waiting.boxed())
    }

    pub fn error(&self, error: CallError, action: RPCTypes, timeout: Duration) -> RPCError<Types> {
        match error {
            CallError::Timeout => RPCError::Timeout(Timeout {
                action,
                id: self.peers.network.identity().node_id(),
                target: self.target,
                timeout,
            }),
            CallError::Unreachable | CallError::Refused(_) => {
                RPCError::Unreachable(Unreachable::new(&error))
            }
            CallError::Unknown | CallError::Remote(_) => {
                RPCError::Network(NetworkError::new(&error))
            }
        }
    }

    async fn ask_vote(
        &self,
        request: Request,
        option: &RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let limit = option.soft_ttl();
        match self.call(request, limit).await {
            Ok(Response::Vote(voted)) => codec::voted_in(voted).map_err(malformed),
            Ok(_) => Err(malformed(Malformed("not an answer to a vote request"))),
            Err(error) => Err(self.error(error, RPCTypes::Vote, limit)),
        }
    }
}

pub fn response(answer: Body) -> Result<Response, CallError> {
    let answered = match answer {
        Body::RaftResponse(answered) => answered.response,
        _ => None,
    };
    match answered {
        Some(Response::Failed(text)) => Err(CallError::Remote(text)),
        Some(response) => Ok(response),
        None => Err(CallError::Remote("not a consensus message".to_owned())),
    }
}

pub fn malformed(error: Malformed) -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&error))
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = Box<SnapshotFile>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> AppendResult {
        self.clone().begin_append(request, true).await?.await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, RPCError<Types>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        let pipeline = Pipeline {
            client: self.clone(),
            input: Some(input),
            is_first: true,
            queuing: Fuse::terminated(),
            waiting: FuturesOrdered::new(),
        };
        let answers = stream::unfold(pipeline, |mut pipeline| async move {
            let answer = pipeline.next().await?;
            Some((answer, pipeline))
        });
        futures::future::ready(Ok(answers.boxed())).boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = Request::Vote(codec::ask_vote_out(&request));
        self.ask_vote(request, &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let request = Request::PreVote(codec::ask_vote_out(&request));
        self.ask_vote(request, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: LibrarySnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = sender::send(self, &vote, snapshot, option.hard_ttl()) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let limit = option.soft_ttl();
        let request = Request::Transfer(codec::transfer_out(&request));
        match self.call(request, limit).await {
            Ok(Response::Transfer(answer)) if answer.rejected.is_empty() => Ok(Ok(())),
            Ok(Response::Transfer(answer)) => {
                let error = NetworkError::from_string(answer.rejected);
                Err(RPCError::Network(error))
            }
            Ok(_) => Err(malformed(Malformed("not an answer to a transfer"))),
            Err(error) => Err(self.error(error, RPCTypes::TransferLeader, limit)),
        }
    }
}

/// Sends the append requests of one library stream without waiting for earlier responses, and returns the responses in order.
/// Stops at the first failure, as the library requires.
struct Pipeline<S> {
    client: Client,
    /// `None` once the input has ended or a request has failed.
    input: Option<S>,
    /// No request has been sent yet.
    is_first: bool,
    /// The request that waits for capacity on the stream. Answers to earlier ones are passed on meanwhile.
    queuing: Fuse<BoxFuture<'static, Queued>>,
    /// At most [`PIPELINE`].
    waiting: FuturesOrdered<BoxFuture<'static, AppendResult>>,
}

impl<S> Pipeline<S>
where
    S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
{
    async fn next(&mut self) -> Option<AppendResult> {
        loop {
            let (has_capacity, waits) = (self.waiting.len() < PIPELINE, !self.waiting.is_empty());
            let Some(input) = self.input.as_mut() else {
                let answer = self.waiting.next().await?;
                return Some(self.check(answer));
            };
            let is_queuing = !self.queuing.is_terminated();
            tokio::select! {
                biased;
                queued = &mut self.queuing, if is_queuing => match queued {
                    Ok(waiting) => self.waiting.push_back(waiting),
                    Err(error) => return Some(self.check(Err(error))),
                },
                Some(answer) = self.waiting.next(), if waits => return Some(self.check(answer)),
                request = input.next(), if has_capacity && !is_queuing => match request {
                    Some(request) if matches!(&self.client.kind, Kind::Heartbeats(all) if !all.poll_send(&request)) => {}
                    Some(request) if !self.is_first && self.client.notify_commit(&request) => {}
                    Some(request) => {
                        let is_first = std::mem::take(&mut self.is_first);
                        self.queuing = self.client.clone().begin_append(request, is_first).boxed().fuse();
                    }
                    None => self.input = None,
                },
            }
        }
    }

    fn check(&mut self, answer: AppendResult) -> AppendResult {
        if !matches!(answer, Ok(Ok(_))) {
            self.input = None;
            self.queuing = Fuse::terminated();
            self.waiting.clear();
        } else if let Kind::Heartbeats(heartbeats) = &self.client.kind {
            heartbeats.handle_confirmed();
        }
        answer
    }
}
