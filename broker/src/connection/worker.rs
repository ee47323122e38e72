//! Workers: one thread and one current-thread runtime for each core. A connection lives and dies on one.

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

/// One read takes at most this much.
const READ_BYTES: usize = 64 << 10;
/// How long a goodbye may be on its way that crosses ours.
const GOODBYE: Duration = Duration::from_millis(500);
/// How long the end of a connection waits until all that its client published is placed.
const PLACED_MAX: Duration = Duration::from_secs(2);
/// Accepted sockets that wait for a worker.
const QUEUE: usize = 1_024;
/// Connections of a worker that are over and wait for the peer to close its side; further ones are closed at once. So are all where clients
/// need their descriptors.
const LINGERING_MAX: usize = 1_024;

/// What all workers share.
pub struct Shared {
    /// The whole configuration.
    pub config: Config,
    /// Who gets what.
    pub router: Arc<Router>,
    /// Which sessions there are.
    pub registry: Registry,
    /// The limits of each.
    pub limits: Limits,
    /// How much is taken.
    pub admission: Arc<Admission>,
    /// Who may connect.
    pub auth: Authenticator,
    /// What is logged about clients.
    pub notices: Arc<Notices>,
    /// Where they come in.
    pub listeners: Listeners,
    /// Whether they are sent away.
    pub departures: Departures,
    /// Whether clients are being spread over the nodes.
    pub rebalancing: Rebalancing,
    /// Connections of all listeners.
    pub connections: AtomicUsize,
    /// The most that there were at once.
    pub connections_most: AtomicUsize,
    /// What CONNECTs that are not complete hold.
    pub pending: Arc<PendingConnects>,
    /// Who was warned of that publishes to `$...`.
    pub dollar_warnings: DollarWarnings,
    /// Ends of connections that the cluster has not committed yet.
    pub closing: AtomicUsize,
    /// Connections that are over, and whose peers have a moment to read the last words.
    pub lingering: AtomicUsize,
}

impl Shared {
    /// Commits the end of a connection, in the background: it is done when the task is. It outlives whoever asks; an older epoch
    /// changes nothing.
    pub fn commit_close(self: &Arc<Self>, close: Close) -> tokio::task::JoinHandle<()> {
        self.closing.fetch_add(1, Ordering::AcqRel);
        let shared = Arc::clone(self);
        // Proposed before this returns, so that it stands before what the client asks for next.
        let closing = self.cluster().close(close);
        tokio::spawn(async move {
            // Refused: this start of the node is over, which ends all its connections.
            let _ = closing.await;
            shared.closing.fetch_sub(1, Ordering::AcqRel);
        })
    }

    /// The same, once what the client published is placed: its will is not to overtake that.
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

    /// Commits the end of a connection that was never let in: no will of it is published, but in the place of one that it dropped.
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

    /// Ends a connection that was refused before its Open came back, should it come back after all. On a worker.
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

    /// Whether a client's own publish or will to this topic is refused (0x87), which is told of in the log.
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

    /// Whether those that are over take the descriptors that the next clients need.
    fn is_full(&self) -> bool {
        let lingering = self.lingering.load(Ordering::Relaxed);
        let clients = self.connections.load(Ordering::Relaxed);
        self.admission.descriptors.are_short(clients + lingering)
    }

    /// The most connections that there were at once.
    pub fn most_connections(&self) -> u64 {
        self.connections_most.load(Ordering::Relaxed) as u64
    }

    /// The cluster this node is part of.
    pub fn cluster(&self) -> &Cluster {
        self.router.cluster()
    }

    /// Longest that the cluster takes to answer where nothing is broken.
    pub fn barrier_max(&self) -> std::time::Duration {
        self.cluster().barrier_max()
    }

    /// Ends a session for good: its subscriptions go, what it held is dropped and counted, but for what other members of
    /// its shared subscriptions get.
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

    /// Gives what a member left behind to others. The node does not leave before that is done.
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

/// A listener, as its connections need it.
#[derive(Debug)]
pub struct ListenerInfo {
    /// Its section of the configuration.
    pub config: crate::config::listener::Config,
    /// Its connections.
    pub connections: AtomicUsize,
    /// Those of them that have not sent their CONNECT yet.
    pub arrivals: Arrivals,
    /// What stands between its sockets and MQTT.
    pub layering: Layering,
}

/// A socket that a listener accepted.
pub struct Accepted {
    /// Non-blocking.
    pub stream: transport::Accepted,
    /// Where it came from.
    pub peer: SocketAddr,
    /// Where it came in.
    pub listener: Arc<ListenerInfo>,
    /// Its place among the connections; one that is turned away does not count.
    pub counted: Option<Counted>,
    /// Its client is refused, and hears why.
    pub turned_away: Option<TurnedAway>,
}

/// One worker, as its connections see it.
pub struct Worker {
    /// What all workers share.
    pub shared: Arc<Shared>,
    /// Deadlines of this worker's connections.
    pub wheel: Rc<Wheel>,
    /// Publishes that are timed.
    pub samples: Samples,
    /// Whatever is read goes through it; borrowed for one poll only.
    buffer: RefCell<BytesMut>,
    /// How many connections linger, at most [`LINGERING_MAX`].
    lingering: Cell<usize>,
    /// Clients that are gone and whose publishes wait.
    pub(super) leaving: Cell<Leaving>,
}

impl Worker {
    /// The buffer to read into, with room.
    pub fn read_buffer(&self) -> RefMut<'_, BytesMut> {
        let mut buffer = self.buffer.borrow_mut();
        if buffer.capacity() - buffer.len() < READ_BYTES / 4 {
            buffer.reserve(READ_BYTES);
        }
        buffer
    }

    /// Lets a connection end in order: its peer has a moment to read the last words.
    pub fn linger(self: &Rc<Self>, socket: Arc<Socket>) {
        self.linger_with(socket, None);
    }

    /// The same for one that may be turned away: then it keeps its place among those for as long as its socket is open.
    pub(super) fn linger_with(self: &Rc<Self>, socket: Arc<Socket>, place: Option<TurnedAway>) {
        if place.is_some() || !self.shared.is_full() {
            self.linger_between(socket, |_| ready(()), place);
        }
    }

    /// The same, after what there is to do before.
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

    /// A client of a node that drains is served no more; its last words wait until the cluster knows. Should it say goodbye before it
    /// has heard them, the cluster hears of that, too.
    pub(super) fn tell_when_known(
        self: &Rc<Self>,
        socket: Arc<Socket>,
        words: BytesMut,
        commit: tokio::task::JoinHandle<()>,
        (mut rest, for_good): (Rest, Close),
    ) {
        // At once, so that it is waited for.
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
                    // It reads this, and may have said so before.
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

    /// Takes what was read.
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
    /// Starts `count` threads. They end with `shutdown`, once their connections have.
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

    /// Hands a socket to the next worker in turn. Waits while that one is busy.
    pub async fn hand_over(&self, accepted: Accepted) {
        let turn = self.next.fetch_add(1, Ordering::Relaxed) % self.queues.len();
        // A worker ends only when the node does.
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

/// Turns the wheel, and wakes all connections when the lease is gone: those that only wait have to be sent away in time.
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
