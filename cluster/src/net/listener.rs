//! The cluster port: accepts connections and runs the gRPC server. A connection with a member's stream is never evicted, and a
//! member has one stream of each kind. All other connections are *strangers*: their number is limited, and new ones evict old
//! ones.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use flotte_proto::node_server::NodeServer;
use futures::Stream;
use futures::task::AtomicWaker;
use metrics::counter;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Sleep, sleep};
use tonic::Request;
use tonic::transport::Server;
use tonic::transport::server::Connected;

use super::NetError;
use super::first_message::Opened;
use super::network::{CONNECTION_WINDOW, STREAM_WINDOW, Shared, chain};
use super::service::Service;
use crate::descriptors;
use crate::eviction::{Place, Places};
use crate::log_limit::LogLimit;

/// A connection is closed after this time without an accepted stream.
const STRANGER_MAX: Duration = Duration::from_secs(10);
/// Limit for connections without a member's stream. It lets all nodes of a large cluster connect at once.
const STRANGERS_MAX: usize = 256;
/// Limit for concurrent gRPC requests on one connection. Nodes open a separate connection for each.
const STREAMS_MAX: u32 = 8;
/// Limit for the headers of one request. Nodes send less than 1 KiB.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Pause after a failed accept (out of file descriptors), so that the loop does not spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Binds the cluster port.
pub(super) async fn bind(bind: SocketAddr) -> Result<(TcpListener, SocketAddr), NetError> {
    let failed = |source| NetError::Bind { bind, source };
    let listener = TcpListener::bind(bind).await.map_err(failed)?;
    let local = listener.local_addr().map_err(failed)?;
    Ok((listener, local))
}

/// Serves until the shutdown.
pub(super) async fn run(listener: TcpListener, shared: Arc<Shared>) {
    let config = &shared.config;
    let service = NodeServer::new(Service::new(Arc::clone(&shared)))
        .max_decoding_message_size(config.frame_bytes_max());
    let strangers = Places::new(descriptors::share(1, STRANGERS_MAX));
    let serving = Server::builder()
        .http2_keepalive_interval(Some(config.keep_alive_interval))
        .http2_keepalive_timeout(Some(config.keep_alive_timeout))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(STREAMS_MAX)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .add_service(Opened(service))
        .serve_with_incoming_shutdown(
            incoming(listener, strangers),
            shared.shutdown.clone().cancelled_owned(),
        );
    if let Err(error) = serving.await {
        tracing::error!(error = chain(&error), "the cluster port failed");
    }
}

/// Accepts connections. Each starts as a stranger, and evicts an older stranger if the limit is reached.
fn incoming(
    listener: TcpListener,
    strangers: Places,
) -> impl Stream<Item = Result<Connection, io::Error>> {
    let parts = (listener, strangers, LogLimit::default());
    futures::stream::unfold(parts, |(listener, strangers, mut lines)| async {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let closed = counter!("flotte_strangers_closed_total");
                    let free = strangers.take(|| closed.increment(1)).await?;
                    let connection = Connection::new(stream, Caller::new(&strangers, free));
                    return Some((Ok(connection), (listener, strangers, lines)));
                }
                Err(error) => {
                    if let Some(times) = lines.handle((), std::time::Instant::now()) {
                        tracing::warn!(%error, times, "cannot accept on the cluster port");
                    }
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    })
}

/// The status of a connection's remote end. The service updates it after the handshake.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    strangers: Places,
    standing: Arc<Mutex<CallerKind>>,
    /// Wakes the connection so that it checks `standing` again.
    changed: Arc<AtomicWaker>,
}

#[derive(Debug)]
enum CallerKind {
    /// The connection carries a member's stream.
    Member,
    Diagnosis(Diagnosis),
    /// The stream has ended and no stranger slot is free, so the connection must close.
    Over,
}

#[derive(Debug)]
struct Diagnosis {
    place: Place,
    /// The timeout. `None` while the connection has a stream, because the peer may be a member that this node does not know yet.
    deadline: Option<Pin<Box<Sleep>>>,
    /// The stranger slot that this connection occupies.
    _free: OwnedSemaphorePermit,
}

impl Caller {
    fn new(strangers: &Places, free: OwnedSemaphorePermit) -> Self {
        let stranger = Diagnosis::new(strangers, free);
        Self {
            strangers: strangers.clone(),
            standing: Arc::new(Mutex::new(CallerKind::Diagnosis(stranger))),
            changed: Arc::default(),
        }
    }

    /// The caller of a request.
    pub(super) fn of<T>(request: &Request<T>) -> Option<&Self> {
        request.extensions().get()
    }

    /// Marks the connection as carrying a member's stream, so it is never evicted.
    pub(super) fn is_member(&self) {
        *self.standing.lock() = CallerKind::Member;
    }

    /// Marks the connection as carrying the stream of a node not known as a member. It has no timeout, but can be evicted.
    pub(super) fn is_node(&self) {
        if let CallerKind::Diagnosis(stranger) = &mut *self.standing.lock() {
            stranger.deadline = None;
        }
    }

    /// Makes the connection a stranger again after its stream has ended. A real node closes it now: it has one for each stream.
    pub(super) fn is_done(&self) {
        let mut standing = self.standing.lock();
        // First release any slot that the connection holds.
        *standing = CallerKind::Over;
        if let Some(free) = self.strangers.try_take() {
            *standing = CallerKind::Diagnosis(Diagnosis::new(&self.strangers, free));
        }
        drop(standing);
        self.changed.wake();
    }

    /// Fails if the connection must close. Called before each read, so a peer cannot stay by sending a byte now and then. Also
    /// called before each write: if the peer reads nothing, HTTP/2 blocks on the write and stops reading.
    fn check(&self, cx: &mut Context<'_>) -> io::Result<()> {
        self.changed.register(cx.waker());
        let is_over = match &mut *self.standing.lock() {
            CallerKind::Member => false,
            CallerKind::Diagnosis(stranger) => stranger.poll_over(cx).is_ready(),
            CallerKind::Over => true,
        };
        match is_over {
            true => Err(io::ErrorKind::TimedOut.into()),
            false => Ok(()),
        }
    }
}

impl Diagnosis {
    fn new(strangers: &Places, free: OwnedSemaphorePermit) -> Self {
        Self {
            place: strangers.line().enter(),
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

/// An accepted connection.
struct Connection {
    stream: TcpStream,
    caller: Caller,
}

impl Connection {
    fn new(stream: TcpStream, caller: Caller) -> Self {
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "cannot set TCP_NODELAY on a cluster connection");
        }
        Self { stream, caller }
    }
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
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
