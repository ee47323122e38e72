//! The state that the connections of one worker share, and the graceful close of their sockets.

mod latency;
mod pace;
pub(super) mod threads;
mod ticker;
pub(super) mod timers;

use std::cell::{Cell, RefCell, RefMut};
use std::future::ready;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use flotte_cluster::wire::Close;
use flotte_mqtt::session::Message;
use flotte_transport::{self as transport, Socket};

use super::close::unread::UnreadInput;
use super::guard::ConnectionGuard;
use super::handshake::bridge::Bridging;
use super::publish::orphaned::OrphanUsage;
use crate::admission::Rejection;
use crate::session::flush_dirty;
use crate::state::{ListenerInfo, Shared};
use latency::Samples;
use pace::Pace;
use timers::Wheel;

/// The space reserved in a worker's read buffer.
const READ_BYTES: usize = 64 << 10;
/// After it has routed this much, a worker writes before the end of its turn. Otherwise the queues of subscribers would grow.
const UNFLUSHED_BYTES_MAX: usize = 32 << 10;
/// How long to wait for a client's DISCONNECT that crosses the broker's DISCONNECT.
const DISCONNECT_WAIT: Duration = Duration::from_millis(500);
/// How many ended connections per worker may wait for the peer to close its side. Further sockets are closed at once. Sockets are
/// also closed at once when new clients need the file descriptors.
const LINGERING_MAX: usize = 1_024;

/// A socket that a listener accepted.
pub struct Accepted {
    /// The socket, in non-blocking mode.
    pub stream: transport::Accepted,
    /// The client's address.
    pub peer: SocketAddr,
    pub listener: Arc<ListenerInfo>,
    /// Counts the connection. `None` for a rejected client.
    pub counted: Option<ConnectionGuard>,
    /// Set if the client is rejected. The handshake then only sends the reason.
    pub rejection: Option<Rejection>,
    /// Set for a bridge of this node, which is not counted either.
    pub bridging: Option<Box<Bridging>>,
}

/// The state that the connections of one worker share.
pub struct Worker {
    /// The state that all workers share.
    pub shared: Arc<Shared>,
    pub wheel: Rc<Wheel>,
    /// Latency samples of publishes.
    pub samples: Samples,
    /// Limits the handshakes and closes of one turn.
    pub(super) pace: Pace,
    /// The read buffer of all connections. It is borrowed for one poll only.
    buffer: RefCell<BytesMut>,
    /// The size of the messages that were routed since the last flush.
    unflushed: Cell<usize>,
    /// How many connections linger, at most [`LINGERING_MAX`].
    lingering: Cell<usize>,
    /// Counts disconnected clients whose publishes still wait.
    pub(super) orphans: Cell<OrphanUsage>,
}

impl Worker {
    pub(super) fn new(shared: Arc<Shared>) -> Worker {
        Worker {
            shared,
            wheel: Wheel::new(),
            samples: Samples::default(),
            pace: Pace::default(),
            buffer: RefCell::new(BytesMut::new()),
            unflushed: Cell::new(0),
            lingering: Cell::new(0),
            orphans: Cell::default(),
        }
    }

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
    pub(super) fn linger_with(self: &Rc<Self>, socket: Arc<Socket>, place: Option<Rejection>) {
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
        place: Option<Rejection>,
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

    /// Disconnects a client of a draining node, but sends `packet` only after the Close is committed. If the client sends its own
    /// DISCONNECT before it reads ours, also commits `for_good`, which discards the will.
    pub(super) fn close_on_commit(
        self: &Rc<Self>,
        socket: Arc<Socket>,
        packet: BytesMut,
        commit: tokio::task::JoinHandle<()>,
        mut rest: UnreadInput,
        for_good: Close,
    ) {
        // Count the client before the task runs, so that the drain waits for it.
        self.shared.departures.count_unnotified();
        let worker = Rc::clone(self);
        tokio::task::spawn_local(async move {
            let departures = &worker.shared.departures;
            let known = departures.wait_to_notify(commit);
            tokio::pin!(known);
            let has_quit = tokio::select! {
                biased;
                () = &mut known => false,
                true = rest.find_disconnect(&socket, &worker) => true,
            };
            if has_quit {
                drop(worker.shared.commit_close(for_good));
                known.await;
                socket.close(&packet);
                worker.linger(socket);
            } else {
                socket.close(&packet);
                let here = Rc::clone(&worker);
                worker.linger_after(socket, |socket| async move {
                    // The client may have sent its own DISCONNECT before it read ours.
                    let ended = socket.end().await;
                    let has_quit =
                        tokio::time::timeout(DISCONNECT_WAIT, rest.find_disconnect(&socket, &here));
                    if ended.is_ok() && has_quit.await == Ok(true) {
                        drop(here.shared.commit_close(for_good));
                    }
                });
            }
            departures.notified();
        });
    }

    /// Takes all bytes out of the read buffer.
    pub fn take_read(&self) -> BytesMut {
        self.buffer.borrow_mut().split()
    }

    /// Counts a message for [`Worker::flush_if_due`].
    pub(super) fn count_routed(&self, message: &Message) {
        self.unflushed.update(|bytes| bytes + message.held_bytes());
    }

    /// Writes to all clients for which this worker has queued output. The worker calls this after each turn, so a client gets
    /// one write for all messages of the turn.
    pub(super) fn flush(&self) {
        self.unflushed.set(0);
        flush_dirty(self.shared.cluster().lease());
        self.samples.flushed();
    }

    /// Flushes before the end of the turn if much was routed.
    pub(super) fn flush_if_due(&self) {
        if self.unflushed.get() >= UNFLUSHED_BYTES_MAX {
            self.flush();
        }
    }
}
