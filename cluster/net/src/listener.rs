//! The cluster port: accepts connections and runs the gRPC server. A connection with a member's stream is never evicted, and a
//! member has one stream of each kind. All other connections are *strangers*: their number is limited, and new ones evict old
//! ones.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_process::descriptors;
use flotte_cluster_process::eviction::Places;
use flotte_cluster_process::log_limit::LogLimit;
use flotte_cluster_process::tls::Tls;
use flotte_proto::node_server::NodeServer;
use futures::{Stream, StreamExt};
use metrics::counter;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::sleep;
use tonic::transport::Server;

use super::connection::{Caller, Connection};
use super::first_message::{Opened, turned_away};
use super::network::{CONNECTION_WINDOW, STREAM_WINDOW, Shared, chain};
use super::service::Service;
use super::{NetError, tls};

/// Limit for connections without a member's stream. It lets all nodes of a large cluster connect at once.
const STRANGERS_MAX: usize = 256;
/// Limit for concurrent gRPC requests on one connection. Nodes open a separate connection for each.
const STREAMS_MAX: u32 = 8;
/// Limit for the headers of one request. Nodes send less than 1 KiB.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// The caller finds a cut by its own pings. The callee pings only to free the connection of a caller that is gone.
const PING_CALLER_AFTER: Duration = Duration::from_secs(120);
/// Pause after a failed accept (out of file descriptors), so that the loop does not spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The connections that the kernel accepts for a paused process. They show its peers that it is not dead.
const BACKLOG: u32 = 4_096;

pub(super) fn bind(bind: SocketAddr) -> Result<(TcpListener, SocketAddr), NetError> {
    let failed = |source| NetError::Bind { bind, source };
    let listen = || {
        let socket = if bind.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        }?;
        socket.set_reuseaddr(true)?;
        socket.bind(bind)?;
        socket.listen(BACKLOG)
    };
    let listener = listen().map_err(failed)?;
    let local = listener.local_addr().map_err(failed)?;
    Ok((listener, local))
}

/// Serves until the shutdown.
pub(super) async fn run(listener: TcpListener, shared: Arc<Shared>) {
    let config = &shared.config;
    let service = NodeServer::new(Service::new(Arc::clone(&shared)))
        .max_decoding_message_size(config.frame_bytes_max());
    let strangers = Places::new(descriptors::share(1, STRANGERS_MAX));
    let lines = Mutex::default();
    // A connection is a stranger during its handshake, so the limits for strangers also bound the handshakes.
    let streams = incoming(listener, strangers)
        .map(|(connection, from)| secure(connection, from, config.tls.as_ref(), &lines))
        .buffer_unordered(usize::MAX)
        .filter_map(|stream| async { stream.map(io::Result::Ok) });
    let serving = Server::builder()
        .http2_keepalive_interval(Some(PING_CALLER_AFTER))
        .http2_keepalive_timeout(Some(config.keep_alive_timeout))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(STREAMS_MAX)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .add_service(Opened(service))
        .serve_with_incoming_shutdown(streams, shared.shutdown.clone().cancelled_owned());
    if let Err(error) = serving.await {
        tracing::error!(error = chain(&error), "the cluster port failed");
    }
}

/// Accepts connections. Each starts as a stranger, and evicts an older stranger if the limit is reached.
fn incoming(
    listener: TcpListener,
    strangers: Places,
) -> impl Stream<Item = (Connection, SocketAddr)> {
    let parts = (listener, strangers, LogLimit::default());
    futures::stream::unfold(parts, |(listener, strangers, mut lines)| async {
        loop {
            match listener.accept().await {
                Ok((stream, from)) => {
                    let closed = counter!("flotte_strangers_closed_total");
                    let free = strangers.take(|| closed.increment(1)).await?;
                    let connection =
                        Connection::new(stream, Caller::new(from.ip(), &strangers, free));
                    return Some(((connection, from), (listener, strangers, lines)));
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

/// Runs the TLS handshake if there is one. Counts and logs a refusal, but not a connection that only closes, like a health check.
async fn secure(
    connection: Connection,
    from: SocketAddr,
    tls: Option<&Tls>,
    lines: &Mutex<LogLimit<bool>>,
) -> Option<tls::Stream> {
    let caller = connection.caller.clone();
    let accepted = match tls {
        Some(tls) => tls::accept(tls, connection).await,
        None => Ok(tls::Stream::plain(connection)),
    };
    let error = match accepted {
        Ok(mut stream) => {
            stream.caller = Some(caller);
            return Some(stream);
        }
        Err(error) => error,
    };
    tls::tls_error(&error)?;
    turned_away("tls");
    // Port scans have their own limit, so that they cannot hide a refused certificate.
    let times = lines
        .lock()
        .handle(tls::looks_plain(&error), std::time::Instant::now())?;
    tracing::warn!(%from, times, reason = tls::explain(&error), "TLS handshake on the cluster port failed");
    None
}
