//! The handle by which the rest of the node reaches its peers.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use flotte_proto::envelope::Body;
use flotte_proto::node_client::NodeClient;
use flotte_proto::{Hello, ProbeRequest, ProbeResponse};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::{Channel, Endpoint};

use super::calls::{Session, unless_stalled};
use super::connector::Connector;
use super::outbox::{self, Frames, Outbox};
use super::peer::Peer;
use super::pings::{LARGE_FROM, Pinger};
use super::{
    Answer, CallError, Diagnosis, DiskVerdict, Handler, Identity, JournalEnds, LastIps, NetConfig,
    NetError, NodeId, OutboundLink, Priority, link, listener,
};

/// The connections to all peers, and the cluster port. Clones share one transport.
///
/// Its tasks run on the runtime it was started on; calls may come from any runtime.
#[derive(Clone)]
pub struct Network {
    shared: Arc<Shared>,
}

/// The cluster port, bound and not yet answering.
#[derive(Debug)]
pub struct Bound {
    listener: TcpListener,
    local: SocketAddr,
}

impl Bound {
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

/// State shared by the tasks of the transport.
pub(super) struct Shared {
    pub(super) config: NetConfig,
    pub(super) identity: Arc<Identity>,
    pub(super) handler: Arc<dyn Handler>,
    /// Stops all tasks.
    pub(super) shutdown: CancellationToken,
    /// Stops all streams. Probes go on.
    pub(super) streams: CancellationToken,
    /// Why `streams` was cancelled before the shutdown.
    pub(super) isolation: OnceLock<String>,
    pub(super) tasks: TaskTracker,
    /// Runs all tasks of the transport, even if another runtime starts them.
    runtime: Handle,
    /// Peers to call, set by the membership code. Bounded by the number of members.
    pub(super) peers: RwLock<HashMap<NodeId, Arc<Peer>>>,
    pub(super) last_ips: LastIps,
    pub(super) journal_ends: JournalEnds,
    /// Incremented when an outbound control stream connects or disconnects.
    pub(super) changes: watch::Sender<u64>,
    /// Inbound streams, at most one of each kind for each node. Bounded by the number of members and stranger connections.
    pub(super) callers: Mutex<HashMap<(NodeId, Kind), CancellationToken>>,
    /// Incremented when an inbound stream opens or closes.
    caller_changes: watch::Sender<u64>,
    /// Changes when the answer to a ping is late. All other peers are then pinged, too.
    pub(super) alarms: watch::Sender<()>,
}

/// What a stream is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Kind {
    Control,
    Link,
}

impl Network {
    /// Binds the cluster port. This is a separate step because the node's identity needs the address.
    pub async fn bind(bind: SocketAddr) -> Result<Bound, NetError> {
        let (listener, local) = listener::bind(bind)?;
        Ok(Bound { listener, local })
    }

    /// Begins to answer on a bound port. All tasks of the transport run on the current runtime.
    pub fn start(
        config: NetConfig,
        bound: Bound,
        identity: Arc<Identity>,
        handler: Arc<dyn Handler>,
        shutdown: CancellationToken,
    ) -> Self {
        let shared = Arc::new(Shared {
            config,
            identity,
            handler,
            streams: shutdown.child_token(),
            isolation: OnceLock::new(),
            shutdown,
            tasks: TaskTracker::new(),
            runtime: Handle::current(),
            peers: RwLock::new(HashMap::new()),
            last_ips: LastIps::default(),
            journal_ends: JournalEnds::default(),
            changes: watch::Sender::new(0),
            callers: Mutex::default(),
            caller_changes: watch::Sender::new(0),
            alarms: watch::Sender::new(()),
        });
        shared.spawn(listener::run(bound.listener, Arc::clone(&shared)));
        Self { shared }
    }

    pub fn identity(&self) -> &Arc<Identity> {
        &self.shared.identity
    }

    /// Keeps a control stream open to a node. `address` is the `host:port` of the given incarnation, and is resolved again for
    /// each connection. An address of an older incarnation is ignored. An address of the same incarnation is used only while
    /// there is no stream. A different address of a newer incarnation causes a reconnect.
    pub fn set_peer(&self, id: NodeId, address: &str, incarnation: u64) {
        if id == self.shared.identity.node_id() || self.shared.streams.is_cancelled() {
            return;
        }
        let mut peers = self.shared.peers.write();
        match peers.get(&id) {
            Some(peer) => peer.set_address(address, incarnation),
            None => {
                let peer = Peer::new(id, address, incarnation, self.shared.streams.child_token());
                peers.insert(id, Arc::clone(&peer));
                self.shared.spawn(peer.run(Arc::clone(&self.shared)));
            }
        }
    }

    /// Closes the control stream to a node and stops reconnecting.
    /// Returns the incarnation whose stream broke last, and its last sign of life.
    pub fn remove_peer(&self, id: NodeId) -> Option<(u64, Instant)> {
        self.shared.last_ips.remove(id);
        self.shared.journal_ends.remove(id);
        let peer = self.shared.peers.write().remove(&id)?;
        peer.stop();
        *peer.lost.lock()
    }

    /// The addresses at which peers are called if their names lead nowhere.
    pub fn last_ips(&self) -> &LastIps {
        &self.shared.last_ips
    }

    pub fn journal_ends(&self) -> &JournalEnds {
        &self.shared.journal_ends
    }

    /// Tells whether a process of this cluster runs on a copy of a peer's disk.
    pub async fn disk_verdict(&self, theirs: &Hello) -> DiskVerdict {
        self.shared.disk_verdict(theirs).await
    }

    /// Ends all control streams and inbound links, and refuses new ones until the process ends. The first reason is kept.
    pub fn isolate(&self, why: String) {
        let _ = self.shared.isolation.set(why);
        self.shared.streams.cancel();
    }

    /// The reason of [`Network::isolate`].
    pub fn isolation(&self) -> Option<&str> {
        self.shared.isolation.get().map(String::as_str)
    }

    /// Resolves with the reason of [`Network::isolate`], or with `None` at the shutdown.
    pub async fn isolated(&self) -> Option<&str> {
        self.shared.streams.cancelled().await;
        self.isolation()
    }

    /// The peers that were set, and whether each can be called now.
    pub fn peers(&self) -> Vec<(NodeId, bool)> {
        let peers = self.shared.peers.read();
        peers
            .iter()
            .map(|(id, peer)| (*id, peer.session().is_ok()))
            .collect()
    }

    /// Tells whether the control stream to a node is established.
    pub fn connected(&self, id: NodeId) -> bool {
        self.session_of(id).is_ok()
    }

    /// How long ago an incarnation last answered on the control stream, or closed it. `None` if a later one has replaced that knowledge.
    pub fn alive_ago(&self, id: NodeId, incarnation: u64) -> Option<Duration> {
        let session = self.session_of(id).ok();
        if let Some(session) = session.filter(|one| one.peer.incarnation == incarnation) {
            return Some(session.heard_at.lock().elapsed());
        }
        let (lost, at) = (*self.shared.peers.read().get(&id)?.lost.lock())?;
        (lost == incarnation).then(|| at.elapsed())
    }

    /// The incarnation of a peer, from the handshake of the established control stream.
    pub fn incarnation_of(&self, id: NodeId) -> Option<u64> {
        let session = self.session_of(id).ok()?;
        Some(session.peer.incarnation)
    }

    /// Changes whenever a control stream to a peer comes up or goes down.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes.subscribe()
    }

    /// Whether a node has a control stream to this one.
    pub fn is_called_by(&self, id: NodeId) -> bool {
        let streams = self.shared.callers.lock();
        streams.contains_key(&(id, Kind::Control))
    }

    /// Ends the control streams of all callers. A callee notices a cut late, so only new streams prove that peers can call it.
    pub fn drop_callers(&self) {
        self.shared.callers.lock().retain(|(_, kind), token| {
            if *kind == Kind::Control {
                token.cancel();
            }
            *kind != Kind::Control
        });
        self.shared.callers_changed();
    }

    /// Tells whether this node has so many peers that idle connections must cost less.
    pub fn is_large(&self) -> bool {
        self.shared.is_large()
    }

    /// Changes whenever a stream from a peer opens or closes.
    pub fn caller_changes(&self) -> watch::Receiver<u64> {
        self.shared.caller_changes.subscribe()
    }

    /// Whether every connection of this node uses TLS.
    pub fn requires_tls(&self) -> bool {
        let tls = self.shared.config.tls.as_ref();
        tls.is_some_and(|tls| !tls.allows_plain)
    }

    /// Sends a request and waits for the response. Fails at once if there is no stream.
    pub fn call(
        &self,
        to: NodeId,
        request: Body,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Body, CallError>> {
        Box::pin(async move {
            let session = self.session_of(to)?;
            let call = async move {
                session
                    .send(Priority::Now.envelope(0, request), Priority::Now)
                    .await?
                    .wait()
                    .await
            };
            timeout(limit, call)
                .await
                .unwrap_or(Err(CallError::Timeout))
        })
    }

    /// Like [`call`](Self::call), for a response that may be large. The limit starts again while a slow link brings responses.
    pub fn fetch(
        &self,
        to: NodeId,
        request: Body,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Body, CallError>> {
        Box::pin(async move {
            let (session, envelope) = (self.session_of(to)?, Priority::Now.envelope(0, request));
            let call = async { session.send(envelope, Priority::Now).await?.wait().await };
            unless_stalled(limit, || session.receiving(), call).await
        })
    }

    /// Queues a request without waiting for the response. The peer gets it before any request that is begun afterwards. The limit
    /// starts again while a slow link takes requests.
    pub fn send(
        &self,
        to: NodeId,
        request: Body,
        limit: Duration,
        priority: Priority,
    ) -> impl Future<Output = Result<Answer, CallError>> + use<> {
        let (session, envelope) = (self.session_of(to), priority.envelope(0, request));
        async move {
            let session = session?;
            unless_stalled(
                limit,
                || session.sending(),
                session.send(envelope, priority),
            )
            .await
        }
    }

    /// Sends a one-way request: it gets no response, and may be lost. It keeps its order among the other requests. Returns `false`
    /// if it cannot be queued at once.
    pub fn notify(&self, to: NodeId, request: Body, priority: Priority) -> bool {
        self.session_of(to)
            .is_ok_and(|session| session.notify(request, priority))
    }

    /// Asks the node at `host:port` for its identity.
    pub fn probe<'a>(
        &'a self,
        address: &'a str,
        request: ProbeRequest,
        limit: Duration,
    ) -> BoxFuture<'a, Result<ProbeResponse, CallError>> {
        Box::pin(self.shared.config.probe(address, request, limit))
    }

    /// Diagnoses why no node answers at `host:port`.
    pub fn diagnose<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Diagnosis> {
        Box::pin(async move {
            let config = &self.shared.config;
            match Diagnosis::at(address, &config.names).await {
                Diagnosis::Other | Diagnosis::NeedsTls if config.tls.is_some() => {
                    Diagnosis::of_handshake(address, Connector::new(config)).await
                }
                found => found,
            }
        })
    }

    /// Opens a link stream to a node, on a connection of its own.
    pub fn open_link(&self, to: NodeId) -> BoxFuture<'_, Result<OutboundLink, CallError>> {
        Box::pin(async move {
            let peer = self.shared.peers.read().get(&to).cloned();
            let peer = peer.ok_or(CallError::Unreachable)?;
            let (address, count) = (peer.address(), peer.links.clone());
            let shared = Arc::clone(&self.shared);
            let limit = shared.config.connect_timeout;
            let opening = async move {
                timeout(limit, link::open(&shared, to, &address, count))
                    .await
                    .unwrap_or(Err(CallError::Timeout))
            };
            // The connection's own tasks have to live on the transport's runtime.
            let opened = self.shared.runtime.spawn(opening).await;
            opened.unwrap_or(Err(CallError::Unreachable))
        })
    }

    /// Resolves once all tasks have ended, after the shutdown token was cancelled.
    #[cfg(any(test, feature = "testing"))]
    pub async fn stopped(&self) {
        self.shared.shutdown.cancelled().await;
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }

    pub(super) fn session_of(&self, id: NodeId) -> Result<Arc<Session>, CallError> {
        let peers = self.shared.peers.read();
        peers.get(&id).ok_or(CallError::Unreachable)?.session()
    }
}

impl Shared {
    /// Makes the outbound half of a control stream.
    pub(super) fn outbox(&self) -> (Outbox, Frames) {
        outbox::channel(
            self.config.outbox_limits(),
            Arc::clone(&self.identity.synced),
        )
    }

    pub(super) fn is_large(&self) -> bool {
        self.peers.read().len() >= LARGE_FROM
    }

    /// Starts a task of the transport.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(task.boxed(), &self.runtime);
    }

    /// Signals that an inbound stream opened or closed.
    pub(super) fn callers_changed(&self) {
        self.caller_changes
            .send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Signals that an outbound control stream connected or disconnected.
    pub(super) fn changed(&self) {
        self.changes
            .send_modify(|count| *count = count.wrapping_add(1));
    }
}

impl NetConfig {
    /// Like [`Network::probe`], for a node whose cluster port is closed.
    pub fn probe<'a>(
        &'a self,
        address: &'a str,
        request: ProbeRequest,
        limit: Duration,
    ) -> BoxFuture<'a, Result<ProbeResponse, CallError>> {
        Box::pin(async move {
            let probe = async {
                let channel = self.connect(address, Pinger::Http2).await.map_err(|text| {
                    tracing::debug!(address, error = text, "cannot probe");
                    CallError::Unreachable
                })?;
                NodeClient::new(channel)
                    .probe(request)
                    .await
                    .map(tonic::Response::into_inner)
                    .map_err(|status| CallError::Remote(status.message().to_owned()))
            };
            timeout(limit, probe)
                .await
                .unwrap_or(Err(CallError::Timeout))
        })
    }

    /// Opens a new connection to `host:port`. The error is a human-readable text.
    pub(super) async fn connect(&self, address: &str, pinger: Pinger) -> Result<Channel, String> {
        let mut endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| format!("invalid address {address:?}: {}", chain(&error)))?
            .connect_timeout(self.connect_timeout)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        if pinger == Pinger::Http2 {
            endpoint = endpoint
                .http2_keep_alive_interval(self.keep_alive_interval)
                .keep_alive_timeout(self.keep_alive_timeout)
                .keep_alive_while_idle(true);
        }
        let connector = Connector::new(self);
        let connected = endpoint.connect_with_connector(connector).await;
        connected.map_err(|error| chain(&error))
    }
}

/// HTTP/2 flow control: the bytes that may be sent before the receiver reads them.
pub(super) const STREAM_WINDOW: u32 = 4 << 20;
pub(super) const CONNECTION_WINDOW: u32 = 8 << 20;

/// An error with its causes, as one line.
pub(super) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.ends_with(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}
