//! An accepted connection of the cluster port. It closes when its caller stays a stranger for too long, or is evicted.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use flotte_cluster_process::eviction::{Place, Places};
use flotte_proto::Hello;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};
use tonic::Request;

/// A connection is closed after this time without an accepted stream.
const STRANGER_MAX: Duration = Duration::from_secs(10);

/// The status of a connection's remote end. The service updates it after the handshake.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    ip: IpAddr,
    strangers: Places,
    kind: Arc<Mutex<CallerKind>>,
    /// Wakes the connection so that it checks `kind` again.
    changed: Arc<AtomicWaker>,
}

#[derive(Debug)]
enum CallerKind {
    /// The connection carries a member's stream.
    Member,
    Stranger(Stranger),
    /// The stream has ended and no stranger slot is free, so the connection must close.
    Over,
}

#[derive(Debug)]
struct Stranger {
    place: Place,
    /// The timeout. `None` while the connection has a stream, because the peer may be a member that this node does not know yet.
    deadline: Option<Pin<Box<Sleep>>>,
    /// The stranger slot that this connection occupies.
    _free: OwnedSemaphorePermit,
}

impl Caller {
    pub(super) fn new(ip: IpAddr, strangers: &Places, free: OwnedSemaphorePermit) -> Self {
        let stranger = Stranger::new(strangers, free);
        Self {
            ip: ip.to_canonical(),
            strangers: strangers.clone(),
            kind: Arc::new(Mutex::new(CallerKind::Stranger(stranger))),
            changed: Arc::default(),
        }
    }

    pub(super) fn of<T>(request: &Request<T>) -> Option<&Self> {
        request.extensions().get::<Option<Self>>()?.as_ref()
    }

    /// Fills in the source of the connection, if the handshake names no IP address.
    pub(super) fn complete(&self, theirs: &mut Hello) {
        if theirs.ip.is_empty() {
            theirs.ip = self.ip.to_string();
        }
    }

    /// Marks the connection as carrying a member's stream, so it is never evicted.
    pub(super) fn is_member(&self) {
        *self.kind.lock() = CallerKind::Member;
    }

    /// Marks the connection as carrying the stream of a node not known as a member. It has no timeout, but can be evicted.
    pub(super) fn is_node(&self) {
        if let CallerKind::Stranger(stranger) = &mut *self.kind.lock() {
            stranger.deadline = None;
        }
    }

    /// Makes the connection a stranger again after its stream has ended. A real node closes it now: it has one for each stream.
    pub(super) fn is_done(&self) {
        let mut kind = self.kind.lock();
        // First release any slot that the connection holds.
        *kind = CallerKind::Over;
        if let Some(free) = self.strangers.try_take() {
            *kind = CallerKind::Stranger(Stranger::new(&self.strangers, free));
        }
        drop(kind);
        self.changed.wake();
    }

    /// Fails if the connection must close. Called before each read, so a peer cannot stay by sending a byte now and then. Also
    /// called before each write: if the peer reads nothing, HTTP/2 blocks on the write and stops reading.
    fn check(&self, cx: &mut Context<'_>) -> io::Result<()> {
        self.changed.register(cx.waker());
        let is_over = match &mut *self.kind.lock() {
            CallerKind::Member => false,
            CallerKind::Stranger(stranger) => stranger.poll_over(cx).is_ready(),
            CallerKind::Over => true,
        };
        match is_over {
            true => Err(io::ErrorKind::TimedOut.into()),
            false => Ok(()),
        }
    }
}

impl Stranger {
    fn new(strangers: &Places, free: OwnedSemaphorePermit) -> Self {
        Self {
            place: strangers.queue().enter(),
            deadline: Some(Box::pin(sleep(STRANGER_MAX))),
            _free: free,
        }
    }

    fn poll_over(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match (self.place.poll_sent_away(cx), &mut self.deadline) {
            (Poll::Pending, Some(deadline)) => deadline.as_mut().poll(cx),
            (polled, _) => polled,
        }
    }
}

pub(super) struct Connection {
    stream: TcpStream,
    pub caller: Caller,
}

impl Connection {
    pub(super) fn new(stream: TcpStream, caller: Caller) -> Self {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "cannot set TCP_NODELAY on a cluster connection");
        }
        Self { stream, caller }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.caller.check(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.caller.check(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.caller.check(cx)?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.caller.check(cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
