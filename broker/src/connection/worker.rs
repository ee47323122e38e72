//! Workers: one thread with a current-thread runtime for each core. A connection never moves to another worker.

use std::cell::{Cell, RefCell, RefMut};
use std::future::ready;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flotte_cluster::handle::{Cluster, Opened, Refused};
use flotte_cluster::wire::Close;
use flotte_mqtt::session::Delivery;
use flotte_mqtt::topic::TopicName;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::LocalSet;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug_span};

use super::counted::Counted;
use super::goodbye::Rest;
use super::handshake;
use super::leaving::Leaving;
use super::pending::PendingConnects;
use super::samples::Samples;
use super::timers::{TICK_MS, Wheel};
use crate::admission::{Admission, Arrivals, TurnedAway};
use crate::auth::Authenticator;
use crate::config::Config;
use crate::dollar_topics::DollarWarnings;
use crate::drain::Departures;
use crate::listener::Listeners;
use crate::notices::{Cause, Notices};
use crate::rebalance::Rebalancing;
use crate::router::{Notify, Placing, Router};
use crate::session::{Limits, Registry, Session};
use crate::transport::{self, Layering, Socket};

/// The space reserved in a worker's read buffer.
const READ_BYTES: usize = 64 << 10;
/// How long to wait for a client's DISCONNECT that crosses the broker's DISCONNECT.
const GOODBYE: Duration = Duration::from_millis(500);
/// The longest time that a Close waits for the client's publishes to be placed.
const PLACED_MAX: Duration = Duration::from_secs(2);
/// Accepted sockets that wait for a worker.
const QUEUE: usize = 1_024;
/// How many ended connections per worker may wait for the peer to close its side. Further sockets are closed at once. Sockets are
/// also closed at once when new clients need the file descriptors.
const LINGERING_MAX: usize = 1_024;

/// The state that all workers share.
pub struct Shared {
    /// The whole configuration.
    pub config: Config,
    /// Routes messages to subscribers.
    pub router: Arc<Router>,
    /// The sessions of this node.
    pub registry: Registry,
    /// The limits of each session.
    pub limits: Limits,
    /// Limits connections and publish rates.
    pub admission: Arc<Admission>,
    /// Authenticates clients.
    pub auth: Authenticator,
    /// Logs notices about clients.
    pub notices: Arc<Notices>,
    /// The listeners of this node.
    pub listeners: Listeners,
    /// The state of a drain.
    pub departures: Departures,
    /// Whether clients are being spread over the nodes.
    pub rebalancing: Rebalancing,
    /// The number of connections on all listeners.
    pub connections: AtomicUsize,
    /// The peak number of connections.
    pub connections_most: AtomicUsize,
    /// The memory budget for unfinished handshakes.
    pub pending: Arc<PendingConnects>,
    /// The clients already logged for publishing to `$...` topics.
    pub dollar_warnings: DollarWarnings,
    /// The number of pending tasks of closed connections, such as uncommitted Closes.
    pub closing: AtomicUsize,
    /// The number of ended connections that give their peers time to read the final packet.
    pub lingering: AtomicUsize,
}

impl Shared {
    /// Commits a Close in a background task, which outlives the caller and ends after the commit. A Close with an old epoch
    /// changes nothing.
    pub fn commit_close(self: &Arc<Self>, close: Close) -> tokio::task::JoinHandle<()> {
        self.closing.fetch_add(1, Ordering::AcqRel);
        let shared = Arc::clone(self);
        // Propose before returning, so that the Close is ordered before the client's next request.
        let closing = self.cluster().close(close);
        tokio::spawn(async move {
            // An error means that the incarnation has ended, which closes all its connections anyway.
            let _ = closing.await;
            shared.closing.fetch_sub(1, Ordering::AcqRel);
        })
    }

    /// Commits a Close after the client's publishes are placed, so that the will does not overtake them.
    pub(super) fn commit_close_behind(
        self: &Arc<Self>,
        placed: tokio::task::JoinHandle<()>,
        close: Close,
    ) -> tokio::task::JoinHandle<()> {
        self.closing.fetch_add(1, Ordering::AcqRel);
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            let _ = tokio::time::timeout(PLACED_MAX, placed).await;
            let _ = shared.cluster().close(close).await;
            shared.closing.fetch_sub(1, Ordering::AcqRel);
        })
    }

    /// Commits a Close for a client that was never accepted. Discards its will, unless its Open dropped a pending will.
    pub(super) fn close_unopened(self: &Arc<Self>, client: Bytes, opened: &Opened) {
        let will_after_s = self.config.mqtt.will_after_drain_s;
        drop(self.commit_close(Close {
            client,
            epoch: opened.epoch,
            discard_will: !opened.drops_will,
            will_after_s: opened.drops_will.then_some(will_after_s),
            sent_end: opened.kept.as_ref().map(|_| 0),
            ..Close::default()
        }));
    }

    /// Waits for the Open of an already rejected connection, and closes it if it commits. Must be called on a worker.
    pub(super) fn take_back(
        self: &Arc<Self>,
        client: Bytes,
        opening: impl Future<Output = Result<Opened, Refused>> + 'static,
    ) {
        self.closing.fetch_add(1, Ordering::AcqRel);
        let shared = Arc::clone(self);
        tokio::task::spawn_local(async move {
            if let Ok(opened) = opening.await {
                shared.close_unopened(client, &opened);
            }
            shared.closing.fetch_sub(1, Ordering::AcqRel);
        });
    }

    /// Tells whether clients may not send a publish or will to this topic (0x87). Logs the rejection.
    pub(super) fn refuses_topic(&self, client: &str, topic: &TopicName) -> bool {
        let config = &self.config.mqtt;
        let refuses = config.refuses_topic(topic);
        if refuses
            && !self
                .dollar_warnings
                .refused(client, topic, config.dollar_topics)
        {
            let notices = &self.notices;
            notices.tell(Cause::DollarTopics, client, || topic.as_str().to_owned());
        }
        refuses
    }

    /// Tells whether open and lingering connections leave too few file descriptors for new clients.
    fn is_full(&self) -> bool {
        let lingering = self.lingering.load(Ordering::Relaxed);
        let clients = self.connections.load(Ordering::Relaxed);
        self.admission.descriptors.are_short(clients + lingering)
    }

    /// The peak number of connections.
    pub fn most_connections(&self) -> u64 {
        self.connections_most.load(Ordering::Relaxed) as u64
    }

    /// The cluster this node is part of.
    pub fn cluster(&self) -> &Cluster {
        self.router.cluster()
    }

    /// The longest time that a healthy cluster needs to answer.
    pub fn barrier_max(&self) -> std::time::Duration {
        self.cluster().barrier_max()
    }

    /// Ends a session and removes its subscriptions. Undelivered messages of shared subscriptions go to other members. All other
    /// queued messages are dropped and counted.
    pub fn end_session(self: &Arc<Self>, session: &Arc<Session>) {
        if self.registry.remove(session) {
            self.router.forget(session);
            let mut output = session.output().lock();
            let shared = output.take_undelivered_shared(|_| true);
            output.end();
            drop(output);
            if !shared.is_empty() {
                self.redeliver(shared);
            }
        }
    }

    /// Redelivers a member's undelivered messages to other members. Shutdown waits for this.
    fn redeliver(self: &Arc<Self>, taken: Vec<Delivery>) {
        self.closing.fetch_add(1, Ordering::AcqRel);
        let (task, placed) = oneshot::channel();
        let placing = Placing::new(Notify::Task(Mutex::new(Some(task))));
        self.router.redeliver(taken, Some(&placing));
        placing.done();
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            let _ = placed.await;
            shared.closing.fetch_sub(1, Ordering::AcqRel);
        });
    }
}

/// The state of a listener that its connections use.
#[derive(Debug)]
pub struct ListenerInfo {
    /// Its section of the configuration.
    pub config: crate::config::listener::Config,
    /// The number of its connections.
    pub connections: AtomicUsize,
    /// The connections that have not sent their CONNECT yet.
    pub arrivals: Arrivals,
    /// The layers between the socket and MQTT, such as TLS and WebSocket.
    pub layering: Layering,
}

/// A socket that a listener accepted.
pub struct Accepted {
    /// The socket, in non-blocking mode.
    pub stream: transport::Accepted,
    /// The client's address.
    pub peer: SocketAddr,
    /// The listener that accepted the socket.
    pub listener: Arc<ListenerInfo>,
    /// Counts the connection. `None` for a rejected client.
    pub counted: Option<Counted>,
    /// Set if the client is rejected. The handshake then only sends the reason.
    pub turned_away: Option<TurnedAway>,
}

/// The state that the connections of one worker share.
pub struct Worker {
    /// The state that all workers share.
    pub shared: Arc<Shared>,
    /// Deadlines of this worker's connections.
    pub wheel: Rc<Wheel>,
    /// Latency samples of publishes.
    pub samples: Samples,
    /// The read buffer of all connections. It is borrowed for one poll only.
    buffer: RefCell<BytesMut>,
    /// How many connections linger, at most [`LINGERING_MAX`].
    lingering: Cell<usize>,
    /// Counts disconnected clients whose publishes still wait.
    pub(super) leaving: Cell<Leaving>,
}

impl Worker {
    /// Returns the read buffer, with free space reserved.
    pub fn read_buffer(&self) -> RefMut<'_, BytesMut> {
        let mut buffer = self.buffer.borrow_mut();
        if buffer.capacity() - buffer.len() < READ_BYTES / 4 {
            buffer.reserve(READ_BYTES);
        }
        buffer
    }

    /// Closes a socket gracefully: the peer gets a short time to read the final packet.
    pub fn linger(self: &Rc<Self>, socket: Arc<Socket>) {
        self.linger_with(socket, None);
    }

    /// Like `linger`. A rejected client holds its slot (`place`) until the socket is closed.
    pub(super) fn linger_with(self: &Rc<Self>, socket: Arc<Socket>, place: Option<TurnedAway>) {
        if place.is_some() || !self.shared.is_full() {
            self.linger_between(socket, |_| ready(()), place);
        }
    }

    /// Like `linger`, but runs `before` first.
    fn linger_after<F: Future<Output = ()> + 'static>(
        self: &Rc<Self>,
        socket: Arc<Socket>,
        before: impl FnOnce(Arc<Socket>) -> F,
    ) {
        self.linger_between(socket, before, None);
    }

    fn linger_between<F: Future<Output = ()> + 'static>(
        self: &Rc<Self>,
        socket: Arc<Socket>,
        before: impl FnOnce(Arc<Socket>) -> F,
        place: Option<TurnedAway>,
    ) {
        if self.lingering.get() >= LINGERING_MAX {
            return;
        }
        self.lingering.update(|count| count + 1);
        self.shared.lingering.fetch_add(1, Ordering::AcqRel);
        let (worker, before) = (Rc::clone(self), before(Arc::clone(&socket)));
        tokio::task::spawn_local(async move {
            before.await;
            socket.linger().await;
            drop((socket, place));
            worker.lingering.update(|count| count - 1);
            worker.shared.lingering.fetch_sub(1, Ordering::AcqRel);
        });
    }

    /// Disconnects a client of a draining node, but sends `words` only after the Close is committed. If the client sends its own
    /// DISCONNECT before it reads them, also commits `for_good`, which discards the will.
    pub(super) fn tell_when_known(
        self: &Rc<Self>,
        socket: Arc<Socket>,
        words: BytesMut,
        commit: tokio::task::JoinHandle<()>,
        (mut rest, for_good): (Rest, Close),
    ) {
        // Count the client before the task runs, so that the drain waits for it.
        self.shared.departures.falls_silent();
        let worker = Rc::clone(self);
        tokio::task::spawn_local(async move {
            let departures = &worker.shared.departures;
            let known = departures.may_be_told(commit);
            tokio::pin!(known);
            let said = tokio::select! {
                biased;
                () = &mut known => false,
                true = rest.goodbye(&socket, &worker) => true,
            };
            if said {
                drop(worker.shared.commit_close(for_good));
                known.await;
                socket.close(&words);
                worker.linger(socket);
            } else {
                socket.close(&words);
                let here = Rc::clone(&worker);
                worker.linger_after(socket, |socket| async move {
                    // The client may have sent its own DISCONNECT before it read ours.
                    let ended = socket.end().await;
                    let said = tokio::time::timeout(GOODBYE, rest.goodbye(&socket, &here));
                    if ended.is_ok() && said.await == Ok(true) {
                        drop(here.shared.commit_close(for_good));
                    }
                });
            }
            departures.told();
        });
    }

    /// Takes all bytes out of the read buffer.
    pub fn take_read(&self) -> BytesMut {
        self.buffer.borrow_mut().split()
    }
}

/// All workers.
pub struct Workers {
    queues: Vec<mpsc::Sender<Accepted>>,
    next: AtomicUsize,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    /// Starts `count` threads. They end when `shutdown` is cancelled, and drop any connections that remain.
    pub fn start(
        shared: &Arc<Shared>,
        count: usize,
        shutdown: &CancellationToken,
    ) -> std::io::Result<Workers> {
        let mut workers = Workers {
            queues: Vec::new(),
            next: AtomicUsize::new(0),
            threads: Vec::new(),
        };
        for number in 0..count {
            let (queue, accepted) = mpsc::channel(QUEUE);
            let (shared, shutdown) = (Arc::clone(shared), shutdown.clone());
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let thread = std::thread::Builder::new().name(format!("worker-{number}"));
            workers.threads.push(thread.spawn(move || {
                let local = LocalSet::new();
                local.block_on(&runtime, run(shared, accepted, shutdown));
            })?);
            workers.queues.push(queue);
        }
        Ok(workers)
    }

    /// Hands a socket to the next worker, round-robin. Waits while that worker's queue is full.
    pub async fn hand_over(&self, accepted: Accepted) {
        let turn = self.next.fetch_add(1, Ordering::Relaxed) % self.queues.len();
        // Sending fails only when the node shuts down.
        let _ = self.queues[turn].send(accepted).await;
    }

    /// Waits until all threads have ended.
    pub fn join(self) {
        drop(self.queues);
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a worker panicked");
            }
        }
    }
}

/// Advances the timer wheel. Wakes all connections when the lease is lost, so that idle clients are disconnected in time.
async fn tick(worker: Rc<Worker>) {
    let mut interval = tokio::time::interval(Duration::from_millis(TICK_MS));
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut held = true;
    loop {
        let due = interval.tick().await;
        crate::metrics::loop_lag(due.elapsed());
        worker.wheel.turn();
        let now = worker.shared.cluster().lease().held();
        if held && !now {
            worker.wheel.wake_all();
        }
        held = now;
    }
}

async fn run(
    shared: Arc<Shared>,
    mut accepted: mpsc::Receiver<Accepted>,
    shutdown: CancellationToken,
) {
    let worker = Rc::new(Worker {
        shared,
        wheel: Wheel::new(),
        samples: Samples::default(),
        buffer: RefCell::new(BytesMut::new()),
        lingering: Cell::new(0),
        leaving: Cell::default(),
    });
    tokio::task::spawn_local(tick(Rc::clone(&worker)));
    loop {
        let next = tokio::select! {
            next = accepted.recv() => next,
            () = shutdown.cancelled() => None,
        };
        let Some(accepted) = next else { return };
        let span = debug_span!("client", peer = %accepted.peer, client = tracing::field::Empty);
        let task = handshake::run(Rc::clone(&worker), accepted);
        tokio::task::spawn_local(task.instrument(span));
    }
}
