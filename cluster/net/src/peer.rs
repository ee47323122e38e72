//! One task for each peer keeps the control stream to it open.
//!
//! ```text
//!            connect, resolve, hello                 hello is right
//!   Down ------------------------------> shaking ------------------> Up(session)
//!    ^  \________ backoff with jitter _____/ | wrong or refused          | stream ends, own claims
//!    |                                       v                           | or address change
//!    +----------- backoff ---------- Refused(why)                        |
//!    +-------------------------------------------------------------------+
//! ```

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_process::log_limit::{LOG_EVERY, LogLimit};
use flotte_proto::envelope::Body;
use flotte_proto::node_client::NodeClient;
use flotte_proto::{ControlFrame, Envelope, Hello};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use tonic::transport::Channel;

use super::backoff::Backoff;
use super::calls::{Ended, Session};
use super::inbox::Inbox;
use super::last_ips::with_ip;
use super::network::{Shared, chain};
use super::pings::{LinkCount, Pinger, until_silent};
use super::{CallError, Claims, NO_MEMBER_YET, NodeId, PeerIdentity, Priority, identity};

/// How long the name of a peer gets before its last IP address is tried. A former address often gives no answer at all.
const NAME_PATIENCE: Duration = Duration::from_millis(300);

const PING_TIMED_OUT: &str = "a ping timed out";

/// A node that this one calls.
pub(super) struct Peer {
    id: NodeId,
    /// The name from the peer's last handshake, for logs.
    name: Mutex<Option<String>>,
    /// The peer's newest known incarnation and its address.
    address: watch::Sender<(u64, String)>,
    /// The address of the established stream, if that is not the advertised one.
    detour: Mutex<Option<SocketAddr>>,
    /// Written by the task alone, read by all callers.
    state: RwLock<State>,
    /// The incarnation whose stream broke last, and its last sign of life. `None` once that incarnation is connected again.
    pub(super) lost: Mutex<Option<(u64, Instant)>>,
    /// Set before the state leaves `Up`.
    pub(super) last_end: Mutex<Option<StreamEnd>>,
    /// Ends the wait before the next attempt.
    wake: Notify,
    cancel: CancellationToken,
    /// The last logged error, so that a persistent error is logged only once.
    last_error: Mutex<Option<String>>,
    /// Limits alternating errors to one log line a minute each.
    lines: Mutex<LogLimit<String>>,
    pub(super) links: LinkCount,
}

#[derive(Clone)]
enum State {
    Down,
    Up(Arc<Session>),
    Refused(String),
}

/// How a stream ended.
#[derive(Clone, Copy)]
pub(super) struct StreamEnd {
    /// The last sign of life.
    pub(super) heard_at: Instant,
    /// It ended after a long silence, so the process may be paused.
    pub(super) was_silent: bool,
}

/// Why there is no stream.
enum Failure {
    Unreachable(String),
    Refused(String),
}

/// When to connect again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retry {
    Now,
    AfterBackoff,
}

/// A stream whose handshake is done.
struct Established {
    session: Arc<Session>,
    answers: Streaming<ControlFrame>,
    inbox: Inbox,
    /// Answers that came in one frame with the handshake.
    first: Vec<Envelope>,
    pinger: Pinger,
}

impl Peer {
    pub(super) fn new(
        id: NodeId,
        address: &str,
        incarnation: u64,
        cancel: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            id,
            name: Mutex::new(None),
            address: watch::Sender::new((incarnation, address.to_owned())),
            detour: Mutex::new(None),
            state: RwLock::new(State::Down),
            lost: Mutex::new(None),
            last_end: Mutex::new(None),
            wake: Notify::new(),
            cancel,
            last_error: Mutex::new(None),
            lines: Mutex::default(),
            links: LinkCount::default(),
        })
    }

    /// See [`Network::set_peer`](super::Network::set_peer).
    pub(super) fn set_address(&self, address: &str, incarnation: u64) {
        let is_up = matches!(&*self.state.read(), State::Up(_));
        self.address.send_if_modified(|(start, current)| {
            let is_newer = incarnation > *start;
            *start = (*start).max(incarnation);
            let differs = current != address && (is_newer || incarnation == *start && !is_up);
            if differs {
                address.clone_into(current);
            }
            differs
        });
    }

    /// Rejects an incarnation older than the newest known. It has lost acknowledged data, so it must not take part in consensus.
    pub(super) fn check_incarnation(&self, theirs: &Hello) -> Result<(), String> {
        let newest = self.address.borrow().0;
        if theirs.incarnation >= newest {
            return Ok(());
        }
        Err(format!(
            "node {} ({:?}) has incarnation {}, but incarnation {newest} is already known: its disk is an older copy",
            self.id, theirs.name, theirs.incarnation
        ))
    }

    /// The address at which the peer has answered, or else the one that it advertises.
    pub(super) fn address(&self) -> String {
        let detour = self.detour.lock().map(|address| address.to_string());
        detour.unwrap_or_else(|| self.advertised())
    }

    pub(super) fn advertised(&self) -> String {
        self.address.borrow().1.clone()
    }

    /// The stream, or why there is none.
    pub(super) fn session(&self) -> Result<Arc<Session>, CallError> {
        match &*self.state.read() {
            State::Up(session) => Ok(Arc::clone(session)),
            State::Down => Err(CallError::Unreachable),
            State::Refused(why) => Err(CallError::Refused(why.clone())),
        }
    }

    /// The peer's name, or its id before the first handshake.
    fn name(&self) -> String {
        let name = self.name.lock().clone();
        name.unwrap_or_else(|| self.id.to_string())
    }

    /// Handles an inbound handshake from the peer. Skips the current backoff delay, and replaces a stream to an older
    /// incarnation.
    pub(super) fn seen(&self, name: &str, incarnation: u64, advertise: &str) {
        *self.name.lock() = Some(name.to_owned());
        if !advertise.is_empty() {
            self.set_address(advertise, incarnation);
        }
        match &*self.state.read() {
            State::Up(session) if session.peer.incarnation >= incarnation => {}
            State::Up(session) => session.expire(),
            State::Down | State::Refused(_) => self.wake.notify_one(),
        }
    }

    pub(super) fn stop(&self) {
        self.cancel.cancel();
    }

    /// Connects, serves and reconnects until the peer is stopped.
    pub(super) async fn run(self: Arc<Self>, shared: Arc<Shared>) {
        let cancel = self.cancel.clone();
        let work = self.keep_connected(&shared);
        tokio::select! {
            () = cancel.cancelled() => {}
            () = work => {}
        }
        self.set_state(&shared, State::Down);
    }

    async fn keep_connected(&self, shared: &Shared) {
        let mut backoff = Backoff::new();
        let mut address = self.address.subscribe();
        loop {
            // Subscribe before the handshake, so that no change is missed.
            let mut claims = shared.identity.watch();
            if claims.borrow().cluster_id == 0 {
                // A node without a cluster only sends probes. Peers would reject its stream.
                let _ = claims.changed().await;
                continue;
            }
            let target = address.borrow_and_update().1.clone();
            let limit = shared.config.connect_timeout;
            let mut ips = shared.last_ips.watch();
            let ip = ips.borrow().get(&self.id).copied();
            let outcome = tokio::select! {
                outcome = self.reach(shared, &target, ip) => outcome,
                _ = ips.wait_for(|all| all.get(&self.id).copied() != ip) => continue,
            };
            let retry = match outcome {
                Ok(established) => {
                    let since = Instant::now();
                    let retry = self
                        .serve(shared, established, &mut claims, &mut address)
                        .await;
                    // If the stream fails quickly, the delays keep growing.
                    if since.elapsed() > limit {
                        backoff.reset();
                    }
                    retry
                }
                Err(failure) => {
                    self.fail(shared, &target, failure);
                    Retry::AfterBackoff
                }
            };
            if retry == Retry::AfterBackoff {
                tokio::select! {
                    () = tokio::time::sleep(backoff.delay()) => {}
                    () = self.wake.notified() => {}
                    _ = address.changed() => {}
                    _ = claims.changed() => {}
                }
            }
        }
    }

    /// Calls the peer at its advertised address. If that is a name and leads nowhere, calls the peer's last `ip`. Handshakes take
    /// turns, because a second stream would end the first.
    async fn reach(
        &self,
        shared: &Shared,
        advertised: &str,
        ip: Option<IpAddr>,
    ) -> Result<Established, Failure> {
        let pinger = if shared.is_large() {
            Pinger::Node
        } else {
            Pinger::Http2
        };
        let connect = |detour: Option<SocketAddr>| async move {
            let Some(address) = detour else {
                return (detour, shared.config.connect(advertised, pinger).await);
            };
            tokio::time::sleep(NAME_PATIENCE).await;
            (
                detour,
                shared.config.connect(&address.to_string(), pinger).await,
            )
        };
        let detour = ip.and_then(|ip| with_ip(advertised, ip));
        let mut channels =
            FuturesUnordered::from_iter(detour.map(Some).into_iter().chain([None]).map(connect));
        let (limit, mut of_name) = (shared.config.connect_timeout, None);
        *self.detour.lock() = None;
        let attempts = async {
            loop {
                let (detour, channel) = tokio::select! {
                    biased;
                    next = channels.next() => next?,
                    // The peer has just called, so its name may work now.
                    () = self.wake.notified(), if of_name.is_some() => {
                        self.wake.notify_one();
                        return None;
                    }
                };
                match self.establish(shared, channel, pinger).await {
                    Ok(established) => {
                        *self.detour.lock() = detour;
                        return Some(established);
                    }
                    Err(failure) if detour.is_none() => of_name = Some(failure),
                    Err(_) => {}
                }
            }
        };
        let established = timeout(limit, attempts).await.ok().flatten();
        established.ok_or_else(|| {
            of_name.unwrap_or(Failure::Unreachable(format!("no handshake in {limit:?}")))
        })
    }

    /// Performs the handshake on a new connection.
    async fn establish(
        &self,
        shared: &Shared,
        channel: Result<Channel, String>,
        pinger: Pinger,
    ) -> Result<Established, Failure> {
        let channel = channel.map_err(Failure::Unreachable)?;
        let ours = shared.identity.hello_to(self.id);
        let (queue, frames) = shared.outbox();
        let hello = Priority::Now.envelope(0, Body::Hello(ours.clone()));
        queue
            .push(hello, Priority::Now)
            .await
            .map_err(|error| Failure::Unreachable(error.to_string()))?;
        let mut answers = NodeClient::new(channel)
            .max_decoding_message_size(shared.config.frame_bytes_max())
            .control(frames)
            .await
            .map_err(|status| Failure::Unreachable(chain(&status)))?
            .into_inner();
        let (theirs, first) = first_answer(&mut answers).await?;
        identity::check_callee(&ours, &theirs, self.id).map_err(Failure::Refused)?;
        shared.check_age(&theirs).map_err(Failure::Refused)?;
        shared.journal_ends.handle_admitted(&theirs);
        let inbox = queue.inbox(&theirs);
        let peer = PeerIdentity::from(theirs);
        let session = Arc::new(Session::new(peer, queue, shared.config.calls_max));
        Ok(Established {
            session,
            answers,
            inbox,
            first,
            pinger,
        })
    }

    /// Passes responses to their callers until the stream ends or a reconnect is needed.
    async fn serve(
        &self,
        shared: &Shared,
        established: Established,
        claims: &mut watch::Receiver<Claims>,
        address: &mut watch::Receiver<(u64, String)>,
    ) -> Retry {
        let Established {
            session,
            answers,
            inbox,
            first,
            pinger,
        } = established;
        // No call may be left waiting, even if this future is dropped.
        let _closer = CloseOnDrop(&session);
        let peer = &session.peer;
        *self.name.lock() = Some(peer.name.clone());
        let connected = || {
            tracing::info!(
                peer = peer.name,
                incarnation = peer.incarnation,
                "connected to peer"
            );
        };
        // A flapping connection is logged once a minute, and again when it has become stable.
        let mut is_logged = self.should_log(&format!("{} is there", peer.incarnation));
        if is_logged {
            connected();
        }
        let mut stays = pin!(tokio::time::sleep(LOG_EVERY));
        let mut silent = pin!(until_silent(shared, &session, &self.links));
        self.last_error.lock().take();
        self.lost
            .lock()
            .take_if(|(incarnation, _)| *incarnation == peer.incarnation);
        self.set_state(shared, State::Up(Arc::clone(&session)));
        session.answered_all(first);
        let mut reading = pin!(session.read_answers(shared, answers, inbox));
        let ended = loop {
            break tokio::select! {
                ended = &mut reading => ended,
                () = &mut stays, if !is_logged => {
                    is_logged = true;
                    connected();
                    continue;
                }
                () = session.closed() => Ended::Broke("the stream ended".to_owned()),
                () = &mut silent, if pinger == Pinger::Node => Ended::TimedOut(PING_TIMED_OUT.to_owned()),
                // The peer has a newer incarnation.
                () = session.expired() => Ended::Replaced,
                _ = claims.changed() => Ended::Replaced,
                _ = address.changed() => Ended::Replaced,
            };
        };
        let heard_at = *session.heard_at.lock();
        let was_silent = heard_at.elapsed() >= shared.config.keep_alive_timeout;
        *self.last_end.lock() = Some(StreamEnd {
            heard_at,
            was_silent,
        });
        self.set_state(shared, State::Down);
        let incarnation = session.peer.incarnation;
        // The sockets of a process close when it dies. A timeout says nothing about the time since the last response.
        let (at, why) = match ended {
            Ended::Replaced => return Retry::Now,
            Ended::TimedOut(why) => (heard_at, why),
            Ended::Broke(why) => {
                shared.handler.stream_broke(self.id, incarnation);
                // A ping of HTTP/2 that times out looks like a closed socket. If this stream was only idle, a busy one dates the end.
                (if was_silent { heard_at } else { Instant::now() }, why)
            }
        };
        *self.lost.lock() = Some((incarnation, at));
        if self.should_log(&format!("{incarnation} is gone")) {
            tracing::info!(peer = self.name(), reason = why, "connection to peer ended");
        }
        Retry::AfterBackoff
    }

    /// Tells whether `cause` has not been logged in the last minute.
    fn should_log(&self, cause: &str) -> bool {
        let mut lines = self.lines.lock();
        lines.handle(cause.to_owned(), Instant::now()).is_some()
    }

    fn fail(&self, shared: &Shared, address: &str, failure: Failure) {
        let (text, state) = match failure {
            Failure::Unreachable(text) => (text, State::Down),
            Failure::Refused(text) => (text.clone(), State::Refused(text)),
        };
        self.set_state(shared, state);
        let mut last_error = self.last_error.lock();
        if last_error.as_ref() == Some(&text) || !self.should_log(&text) {
            tracing::debug!(
                peer = self.name(),
                address,
                error = text,
                "still no connection to peer"
            );
            return;
        }
        let (peer, error) = (self.name(), &text);
        // A node with a new disk keeps its name and address. A peer that never answered may be a former member.
        let successor = match &*self.name.lock() {
            Some(name) => format!("({name:?}) {}", identity::ANSWERS_WHERE),
            None => identity::ANSWERS_WHERE.to_owned(),
        };
        let is_replaced = text.contains(&successor) || text.ends_with(identity::CALLED_ITSELF);
        match is_replaced || text.ends_with(NO_MEMBER_YET) {
            true => tracing::info!(peer, address, error, "no connection to peer yet"),
            false => tracing::warn!(peer, address, error, "no connection to peer"),
        }
        *last_error = Some(text);
    }

    fn set_state(&self, shared: &Shared, state: State) {
        let was_up = {
            let mut current = self.state.write();
            let was_up = matches!(&*current, State::Up(_));
            *current = state.clone();
            was_up
        };
        if was_up != matches!(state, State::Up(_)) {
            shared.changed();
        }
    }
}

/// The callee's handshake, and the answers that came with it.
async fn first_answer(
    answers: &mut Streaming<ControlFrame>,
) -> Result<(Hello, Vec<Envelope>), Failure> {
    let frame = answers
        .message()
        .await
        .map_err(|status| Failure::Unreachable(chain(&status)))?;
    let mut envelopes = frame.map(|frame| frame.envelopes).unwrap_or_default();
    if envelopes.is_empty() {
        let text = "the peer ended the stream before its handshake";
        return Err(Failure::Unreachable(text.to_owned()));
    }
    match envelopes.remove(0).body {
        Some(Body::Hello(hello)) => Ok((hello, envelopes)),
        Some(Body::Refused(why)) => Err(Failure::Refused(why)),
        _ => {
            let text = "the peer does not begin with a handshake";
            Err(Failure::Refused(text.to_owned()))
        }
    }
}

/// Fails the calls of a session when the task stops serving it.
struct CloseOnDrop<'a>(&'a Session);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}
