//! The gRPC service: checks who calls, then hands requests to the [`Handler`](super::Handler).

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Instant;

use flotte_cluster_process::log_limit::LogLimit;
use flotte_proto::envelope::Body;
use flotte_proto::node_server::Node;
use flotte_proto::{
    ControlFrame, Envelope, Hello, LinkFrame, LinkReply, ProbeRequest, ProbeResponse,
};
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use super::connection::Caller;
use super::disk_copies::DiskVerdict;
use super::first_message::turned_away;
use super::link::{FRAMES_MAX, InboundFrames, Queue};
use super::network::{Kind, Shared, chain};
use super::outbox::{Outbox, PushError};
use super::{
    InboundLink, NO_MEMBER_YET, NodeId, PeerIdentity, Priority, UNKNOWN_REQUEST, identity,
};

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Refusals that are remembered so that each is logged once.
const REFUSALS_MAX: usize = 256;

/// Limit for concurrent probes. A probe that asks to join waits for a commit. A node that gets no answer retries.
const PROBES_MAX: usize = 256;

/// The callee's side of all streams.
pub(super) struct Service {
    shared: Arc<Shared>,
    /// The last reason for rejecting each node, by node id.
    refusals: Mutex<HashMap<u64, String>>,
    lines: Mutex<LogLimit<(u64, String)>>,
    /// Limits concurrent probes.
    probes: Semaphore,
}

impl Service {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            refusals: Mutex::new(HashMap::new()),
            lines: Mutex::default(),
            probes: Semaphore::new(PROBES_MAX),
        }
    }

    /// Checks whether a node may open a stream. The error is sent to that node.
    async fn admit(&self, theirs: &Hello) -> Result<(), String> {
        let admitted = match self.shared.check_unique(theirs).await {
            DiskVerdict::Own => admit(&self.shared, theirs),
            DiskVerdict::Pending(why) => Err(why),
            DiskVerdict::Copy(copy) => Err(copy.why),
        };
        let mut refusals = self.refusals.lock();
        match &admitted {
            Ok(()) => {
                refusals.remove(&theirs.node_id);
            }
            Err(why) => {
                turned_away("handshake");
                if refusals.len() >= REFUSALS_MAX {
                    refusals.clear();
                }
                let known = refusals.insert(theirs.node_id, why.clone());
                // Callers choose their own ids, so they could flood the log without a rate limit.
                let cause = (theirs.node_id, why.clone());
                let should_log = known.as_ref() != Some(why)
                    && self.lines.lock().handle(cause, Instant::now()).is_some();
                // Only the caller can judge a call that was meant for another node.
                let is_misdirected =
                    why.ends_with(identity::CALLED_ITSELF) || why.contains(identity::ANSWERS_WHERE);
                match is_misdirected || why.ends_with(NO_MEMBER_YET) {
                    _ if !should_log => {}
                    true => tracing::info!(peer = theirs.name, reason = why, "refused a peer"),
                    false => tracing::warn!(peer = theirs.name, reason = why, "refused a peer"),
                }
            }
        }
        admitted
    }

    /// Admits and registers a stream. Cancels the node's previous stream of the same kind.
    async fn register(
        &self,
        theirs: &Hello,
        kind: Kind,
        caller: Option<Caller>,
    ) -> Result<Registration, String> {
        self.admit(theirs).await?;
        self.shared.journal_ends.handle_admitted(theirs);
        let stream = (NodeId(theirs.node_id), kind);
        let token = self.shared.streams.child_token();
        {
            let mut streams = self.shared.callers.lock();
            if let Some(older) = streams.insert(stream, token.clone()) {
                older.cancel();
            }
        }
        self.shared.callers_changed();
        let mut registration = Registration {
            shared: Arc::clone(&self.shared),
            stream,
            token,
            caller,
            is_member: false,
        };
        registration.judge();
        Ok(registration)
    }

    async fn open_control(
        &self,
        mut requests: Streaming<ControlFrame>,
        caller: Option<Caller>,
    ) -> Replies<ControlFrame> {
        let limit = self.shared.config.connect_timeout;
        let first = timeout(limit, requests.message()).await;
        let mut envelopes = match first {
            Ok(Ok(Some(frame))) => frame.envelopes,
            Ok(Ok(None)) => Vec::new(),
            Ok(Err(status)) => return refuse_control(chain(&status)),
            Err(_) => return refuse_control(format!("no handshake in {limit:?}")),
        };
        if envelopes.is_empty() {
            return refuse_control("the stream does not begin with a handshake".to_owned());
        }
        let Some(Body::Hello(mut theirs)) = envelopes.remove(0).body else {
            return refuse_control("the stream does not begin with a handshake".to_owned());
        };
        caller
            .iter()
            .for_each(|caller| caller.complete(&mut theirs));
        let peer = NodeId(theirs.node_id);
        let shown = theirs.clone();
        let registration = match self.register(&theirs, Kind::Control, caller).await {
            Ok(registration) => registration,
            Err(why) => return refuse_control(why),
        };
        let (queue, frames) = self.shared.outbox();
        let inbound = Inbound {
            shared: Arc::clone(&self.shared),
            peer: PeerIdentity::from(theirs.clone()),
            theirs,
            queue,
            raft_permits: Arc::new(Semaphore::new(self.shared.config.raft_requests_max)),
            renewal_permits: Arc::new(Semaphore::new(self.shared.config.renewals_max)),
            permits: Arc::new(Semaphore::new(self.shared.config.requests_max)),
            tasks: JoinSet::new(),
        };
        self.shared
            .spawn(inbound.run(envelopes, requests, registration));
        self.shared.last_ips.handle_hello(&shown);
        // A peer that has just come up is called back at once.
        if let Some(peer) = self.shared.peers.read().get(&peer) {
            peer.seen(&shown.name, shown.incarnation, &shown.advertise);
        }
        frames.map(Ok).boxed()
    }

    async fn open_link(
        &self,
        mut frames: Streaming<LinkFrame>,
        caller: Option<Caller>,
    ) -> Replies<LinkReply> {
        let limit = self.shared.config.connect_timeout;
        let first = match timeout(limit, frames.message()).await {
            Ok(Ok(Some(frame))) => frame,
            Ok(Ok(None)) => return refuse_link("the link ended before its handshake".to_owned()),
            Ok(Err(status)) => return refuse_link(chain(&status)),
            Err(_) => return refuse_link(format!("no handshake in {limit:?}")),
        };
        let Some(theirs) = first.hello.clone() else {
            return refuse_link("the link does not begin with a handshake".to_owned());
        };
        let registration = match self.register(&theirs, Kind::Link, caller).await {
            Ok(registration) => registration,
            Err(why) => return refuse_link(why),
        };
        let hello = LinkReply {
            hello: Some(self.shared.identity.hello()),
            ..LinkReply::default()
        };
        let (replies, queue) = mpsc::channel(FRAMES_MAX);
        if replies.send(hello).await.is_err() {
            return refuse_link("the link ended".to_owned());
        }
        let first = (!first.messages.is_empty()).then_some(first);
        let link = InboundLink {
            frames: InboundFrames::new(first, frames),
            replies,
        };
        let serving = self.shared.handler.link(PeerIdentity::from(theirs), link);
        self.shared.spawn(async move {
            registration.token.run_until_cancelled(serving).await;
        });
        Queue(queue).map(Ok).boxed()
    }
}

#[tonic::async_trait]
impl Node for Service {
    type ControlStream = Replies<ControlFrame>;
    type LinkStream = Replies<LinkReply>;

    async fn control(
        &self,
        request: Request<Streaming<ControlFrame>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        let caller = Caller::of(&request).cloned();
        let replies = self.open_control(request.into_inner(), caller).await;
        Ok(Response::new(replies))
    }

    async fn link(
        &self,
        request: Request<Streaming<LinkFrame>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let caller = Caller::of(&request).cloned();
        let replies = self.open_link(request.into_inner(), caller).await;
        Ok(Response::new(replies))
    }

    async fn probe(
        &self,
        request: Request<ProbeRequest>,
    ) -> Result<Response<ProbeResponse>, Status> {
        let Ok(_place) = self.probes.try_acquire() else {
            turned_away("probes");
            return Err(Status::resource_exhausted("too many probes in flight"));
        };
        let (caller, mut request) = (Caller::of(&request).cloned(), request.into_inner());
        if let Some((caller, theirs)) = caller.zip(request.hello.as_mut()) {
            caller.complete(theirs);
        }
        let answer = self.shared.handler.probe(request);
        Ok(Response::new(answer.await))
    }
}

fn admit(shared: &Shared, theirs: &Hello) -> Result<(), String> {
    identity::check_caller(&shared.identity.hello(), theirs)?;
    if let Some(why) = shared.isolation.get() {
        return Err(format!("the called node is in quarantine: {why}"));
    }
    shared.check_age(theirs)?;
    shared.handler.accept(theirs)
}

fn refuse_control(why: String) -> Replies<ControlFrame> {
    let refusal = Envelope {
        call: 0,
        body: Some(Body::Refused(why)),
        ..Envelope::default()
    };
    let frame = ControlFrame {
        envelopes: vec![refusal],
        ..ControlFrame::default()
    };
    futures::stream::iter([Ok(frame)]).boxed()
}

fn refuse_link(why: String) -> Replies<LinkReply> {
    let refusal = LinkReply {
        refused: why,
        ..LinkReply::default()
    };
    futures::stream::iter([Ok(refusal)]).boxed()
}

/// The registration of an inbound stream. It sets the status of the connection, and is dropped when the stream ends.
struct Registration {
    shared: Arc<Shared>,
    stream: (NodeId, Kind),
    token: CancellationToken,
    caller: Option<Caller>,
    /// Whether the node is known as a member.
    is_member: bool,
}

impl Registration {
    /// Protects the connection from eviction if the peer is a member. This may become known only after the stream has opened.
    fn judge(&mut self) {
        if self.is_member {
            return;
        }
        self.is_member = self.shared.handler.is_member(self.stream.0);
        match (&self.caller, self.is_member) {
            (Some(caller), true) => caller.is_member(),
            (Some(caller), false) => caller.is_node(),
            (None, _) => {}
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        {
            let mut streams = self.shared.callers.lock();
            // If a newer stream of the peer cancelled the token (under this lock), the map entry belongs to that stream.
            if !self.token.is_cancelled() {
                streams.remove(&self.stream);
            }
        }
        self.shared.callers_changed();
        self.caller.iter().for_each(Caller::is_done);
    }
}

/// One control stream from a peer.
struct Inbound {
    shared: Arc<Shared>,
    peer: PeerIdentity,
    theirs: Hello,
    queue: Outbox,
    /// Limits consensus requests. They have their own limit because other requests may wait for consensus.
    raft_permits: Arc<Semaphore>,
    /// Limits lease renewals separately, so that a flood of other requests cannot cost the peer its lease.
    renewal_permits: Arc<Semaphore>,
    permits: Arc<Semaphore>,
    /// Requests in progress. They are aborted when the stream ends.
    tasks: JoinSet<()>,
}

impl Inbound {
    async fn run(
        mut self,
        first: Vec<Envelope>,
        mut requests: Streaming<ControlFrame>,
        mut registration: Registration,
    ) {
        let mut claims = self.shared.identity.watch();
        self.answer(0, Body::Hello(self.shared.identity.hello()))
            .await;
        let mut inbox = self.queue.inbox(&self.theirs);
        for envelope in first {
            self.dispatch(envelope).await;
        }
        loop {
            let frame = tokio::select! {
                frame = requests.message() => frame,
                _ = claims.changed() => {
                    if let Err(why) = admit(&self.shared, &self.theirs) {
                        tracing::warn!(peer = self.peer.name, reason = why, "refused a peer");
                        self.answer(0, Body::Refused(why)).await;
                        break;
                    }
                    continue;
                }
                () = self.queue.closed() => break,
                () = registration.token.cancelled() => break,
            };
            match frame {
                Ok(Some(frame)) => {
                    self.reap();
                    registration.judge();
                    self.shared
                        .journal_ends
                        .handle_frame(&self.peer, frame.synced);
                    let envelopes = match inbox.open(frame) {
                        Ok(envelopes) => envelopes,
                        Err(error) => {
                            tracing::warn!(peer = self.peer.name, error, "bad frame of a peer");
                            break;
                        }
                    };
                    for envelope in envelopes {
                        self.dispatch(envelope).await;
                    }
                }
                Ok(None) => break,
                Err(status) => {
                    tracing::debug!(peer = %self.peer.node_id, error = chain(&status), "stream of a peer broke");
                    break;
                }
            }
        }
    }

    /// Frees the tasks that have ended. Waiting for them would wake the stream's task once more for each request.
    fn reap(&mut self) {
        while let Some(ended) = self.tasks.try_join_next() {
            if let Err(error) = ended
                && error.is_panic()
            {
                tracing::error!(%error, "the handler of a peer's request panicked");
            }
        }
    }

    /// Starts a request. It waits only for capacity in the queue of answers.
    async fn dispatch(&mut self, envelope: Envelope) {
        let call = envelope.call;
        let priority = match envelope.may_wait {
            true => Priority::MayWait,
            false => Priority::Now,
        };
        let request = match envelope.body {
            Some(body) if is_request(&body) => body,
            _ => {
                return self
                    .answer(call, Body::Error(UNKNOWN_REQUEST.to_owned()))
                    .await;
            }
        };
        if envelope.is_one_way {
            return drop(self.shared.handler.handle(&self.peer, request));
        }
        let permits = match request {
            Body::RaftRequest(_) => &self.raft_permits,
            Body::RenewRequest(_) => &self.renewal_permits,
            _ => &self.permits,
        };
        let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
            let text = "busy: too many requests from this node are in flight";
            return self.answer(call, Body::Error(text.to_owned())).await;
        };
        // The handler does its order-dependent work in this call, before the task is spawned.
        let answering = self.shared.handler.handle(&self.peer, request);
        let queue = self.queue.clone();
        self.tasks.spawn(async move {
            let envelope = priority.envelope(call, answering.await);
            answer(&queue, envelope).await;
            drop(permit);
        });
    }

    fn answer(&self, call: u64, body: Body) -> impl Future<Output = ()> {
        answer(&self.queue, Priority::Now.envelope(call, body))
    }
}

async fn answer(queue: &Outbox, envelope: Box<Envelope>) {
    let call = envelope.call;
    if let Err(error @ PushError::TooLarge { .. }) = queue.push(envelope, Priority::Now).await {
        let error = Priority::Now.envelope(call, Body::Error(error.to_string()));
        // The stream may have ended meanwhile; then nobody waits for the answer.
        let _ = queue.push(error, Priority::Now).await;
    }
}

fn is_request(body: &Body) -> bool {
    match body {
        Body::RaftRequest(_)
        | Body::ProposeRequest(_)
        | Body::RenewRequest(_)
        | Body::AppliedRequest(_)
        | Body::BarrierRequest(_)
        | Body::KickRequest(_)
        | Body::ReadIndexRequest(_)
        | Body::TimeRequest(_)
        | Body::AliveRequest(_)
        | Body::OrderRequest(_)
        | Body::LoadRequest(_)
        | Body::LoginsRequest(_)
        | Body::ClientsRequest(_)
        | Body::BackupRequest(_)
        | Body::SessionsRequest(_) => true,
        Body::Hello(_)
        | Body::Refused(_)
        | Body::Error(_)
        | Body::Piece(_)
        | Body::RaftResponse(_)
        | Body::BackupResponse(_)
        | Body::ProposeResponse(_)
        | Body::RenewResponse(_)
        | Body::AppliedResponse(_)
        | Body::KickResponse(_)
        | Body::ReadIndexResponse(_)
        | Body::TimeResponse(_)
        | Body::AliveResponse(_)
        | Body::OrderResponse(_)
        | Body::LoadResponse(_)
        | Body::LoginsResponse(_)
        | Body::ClientsResponse(_)
        | Body::SessionsResponse(_) => false,
    }
}
