//! Runs the TLS handshakes between nodes.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use flotte_cluster_process::tls::{Credentials, Tls};
use metrics::{Gauge, gauge};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::sync::watch;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tonic::transport::server::Connected;

use super::connection::{Caller, Connection};

/// The first byte of a TLS handshake. An HTTP/2 connection begins with `P`.
const HANDSHAKE: u8 = 0x16;
/// rustls reads 4 KiB at a time, so a buffer saves system calls.
const READ_BYTES: usize = 32 << 10;

pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Socket for T {}

pub(super) async fn accept(tls: &Tls, connection: Connection) -> io::Result<Stream> {
    let mut socket = BufReader::with_capacity(READ_BYTES, connection);
    if tls.allows_plain && socket.fill_buf().await?.first() != Some(&HANDSHAKE) {
        return Ok(Stream::plain(socket));
    }
    let mut credentials = tls.credentials.clone();
    let acceptor = TlsAcceptor::from(Arc::clone(&credentials.borrow_and_update().server));
    let stream = acceptor.accept(socket).await?;
    Ok(Stream::secure(stream.into(), credentials))
}

pub(super) async fn connect(tls: &Tls, socket: tokio::net::TcpStream) -> io::Result<Stream> {
    let name = ServerName::from(socket.peer_addr()?.ip());
    let socket = BufReader::with_capacity(READ_BYTES, socket);
    let mut credentials = tls.credentials.clone();
    let connector = TlsConnector::from(Arc::clone(&credentials.borrow_and_update().client));
    let stream = connector.connect(name, socket).await?;
    Ok(Stream::secure(stream.into(), credentials))
}

/// The TLS error behind a failed handshake. `None` if the socket failed or closed.
pub(super) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Tells whether a handshake failed as it does with a peer without TLS: such a peer sends HTTP/2 frames, or just closes.
pub(super) fn looks_plain(error: &io::Error) -> bool {
    matches!(
        tls_error(error),
        None | Some(rustls::Error::InvalidMessage(_))
    )
}

/// Describes a failed handshake for the operator.
pub(super) fn explain(error: &io::Error) -> String {
    match tls_error(error) {
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::Other(why))) => format!("the peer's certificate {why}"),
        Some(rustls::Error::AlertReceived(alert)) => format!("the peer refuses this node ({alert:?}): its log has the reason"),
        _ if looks_plain(error) => "the peer does not speak TLS: it needs `[cluster.tls]`, or this node needs `cluster.insecure = true`".into(),
        _ => error.to_string(),
    }
}

/// A connection between two nodes, with or without TLS.
pub(super) struct Stream {
    socket: Box<dyn Socket>,
    peer: Option<VerifiedPeer>,
    /// Set if this node accepted the connection.
    pub caller: Option<Caller>,
    open: Gauge,
}

struct VerifiedPeer {
    chain: Vec<CertificateDer<'static>>,
    /// Later checks use the time of the handshake. A connection outlives its certificate, which the peer has renewed by then.
    since: UnixTime,
    credentials: watch::Receiver<Credentials>,
}

impl Stream {
    pub fn plain(socket: impl Socket) -> Stream {
        Stream::new(Box::new(socket), None)
    }

    fn secure(stream: TlsStream<impl Socket>, credentials: watch::Receiver<Credentials>) -> Stream {
        let chain = stream.get_ref().1.peer_certificates();
        let peer = VerifiedPeer {
            chain: chain.unwrap_or_default().to_vec(),
            since: UnixTime::now(),
            credentials,
        };
        Stream::new(Box::new(stream), Some(peer))
    }

    fn new(socket: Box<dyn Socket>, peer: Option<VerifiedPeer>) -> Stream {
        let transport = if peer.is_some() { "tls" } else { "plain" };
        let open = gauge!("flotte_cluster_connections", "transport" => transport);
        open.increment(1);
        Stream {
            socket,
            peer,
            caller: None,
            open,
        }
    }

    /// Returns the socket while the peer is trusted. Pings make an idle connection check this, too.
    fn socket(&mut self) -> io::Result<Pin<&mut dyn Socket>> {
        if let Some(peer) = &mut self.peer
            && peer.credentials.has_changed().unwrap_or(false)
        {
            let verifier = Arc::clone(&peer.credentials.borrow_and_update().verifier);
            let is_trusted = |(own, issuers)| {
                verifier
                    .verify_client_cert(own, issuers, peer.since)
                    .is_ok()
            };
            if !peer.chain.split_first().is_some_and(is_trusted) {
                // Every later read and write must fail, too.
                peer.credentials.mark_changed();
                return Err(io::Error::other("the peer is no longer trusted"));
            }
        }
        Ok(Pin::new(&mut *self.socket))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.open.decrement(1);
    }
}

impl Connected for Stream {
    type ConnectInfo = Option<Caller>;

    fn connect_info(&self) -> Option<Caller> {
        self.caller.clone()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.socket()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.socket()?.poll_write(cx, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.socket()?.poll_write_vectored(cx, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket()?.poll_shutdown(cx)
    }
}
