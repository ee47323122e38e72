//! Workers: one thread with a current-thread runtime for each core. A connection never moves to another worker.

use std::future::poll_fn;
use std::net::{Ipv4Addr, SocketAddr};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use flotte_config::listener;
use flotte_transport::{self as transport, Socket};
use tokio::sync::mpsc;
use tokio::task::LocalSet;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, debug_span};

use super::ticker::Ticker;
use super::{Accepted, Bridging, Worker};
use crate::connection::handshake;
use crate::state::{ListenerInfo, Shared};

/// Accepted sockets that wait for a worker.
const QUEUE: usize = 1_024;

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
                let (local, worker) = (LocalSet::new(), Rc::new(Worker::new(shared)));
                // A task, because the future of `run_until` is polled in every turn.
                let intake = local.spawn_local(run(Rc::clone(&worker), accepted, shutdown));
                let mut tasks = pin!(local.run_until(intake));
                let (mut ticker, lease) = (None, worker.shared.cluster().lease());
                // One poll is one turn: it runs a few dozen tasks at most.
                let ended = runtime.block_on(poll_fn(|cx| {
                    let ticker = ticker.get_or_insert_with(Ticker::new);
                    ticker.begin_turn();
                    let turn = tasks.as_mut().poll(cx);
                    // The panic hook logs a panic. As in a task, it must not end the other connections.
                    let _ = catch_unwind(AssertUnwindSafe(|| worker.flush()));
                    worker.pace.refill();
                    let left = || Duration::from_nanos(lease.left_ns());
                    ticker.end_turn(cx, &worker.wheel, left);
                    turn
                }));
                if let Err(error) = ended {
                    tracing::error!(%error, "a worker has failed");
                }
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

    /// Opens a connection inside the process for one of the node's own clients. Returns the client's end.
    pub async fn connect_own(&self, bridging: Bridging) -> Socket {
        let (ours, theirs) = transport::Pipe::pair();
        // It has the default settings, and is bound nowhere.
        let listener = ListenerInfo {
            config: listener::Config::default(),
            address: listener::DEFAULT_BIND,
            connections: Default::default(),
            arrivals: Default::default(),
            layering: Default::default(),
        };
        let accepted = Accepted {
            stream: transport::Accepted::Pipe(theirs),
            peer: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            listener: Arc::new(listener),
            counted: None,
            rejection: None,
            bridging: Some(Box::new(bridging)),
        };
        self.hand_over(accepted).await;
        Socket::new(transport::Stream::Pipe(ours), None, None)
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

async fn run(
    worker: Rc<Worker>,
    mut accepted: mpsc::Receiver<Accepted>,
    shutdown: CancellationToken,
) {
    tokio::task::spawn_local(flotte_cluster::allocator::release_periodically());
    loop {
        let next = tokio::select! {
            next = accepted.recv() => next,
            () = shutdown.cancelled() => None,
        };
        let Some(accepted) = next else { return };
        worker.pace.step().await;
        // Behind a proxy, the handshake records the address once it knows the client's.
        let peer = (!accepted.listener.config.is_behind_proxy()).then_some(accepted.peer);
        let span = debug_span!(
            "client",
            peer = peer.map(display),
            client = tracing::field::Empty
        );
        let task = handshake::run(Rc::clone(&worker), accepted);
        tokio::task::spawn_local(task.instrument(span));
    }
}
