//! The transports for MQTT: TCP or a unix socket, optionally with TLS, WebSocket or both. A socket is shared: the connection's
//! task reads, and any task that routes a message to the client writes. This module does not parse MQTT packets.

mod client;
mod detect;
pub mod dtls;
mod layered;
mod linger;
mod pipe;
mod proxy;
mod proxy_header;
mod stream;
mod tls;
pub mod unix_socket;
mod ws;

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
pub use detect::WireProtocol;
use flotte_config as config;
use flotte_config::listener::Protocol;
pub use layered::LayerError;
use layered::{Layered, Layers};
use parking_lot::Mutex;
pub use pipe::Pipe;
pub use proxy::skip_proxy_header;
use rustls::pki_types::UnixTime;
pub use stream::{Accepted, Stream, limit_unsent};
pub use tls::{
    CertificateSummary, ClientTls, Loaded, NodeTls, Session, Tls, TlsError, authorities,
};
pub use ws::{ForwardedFor, Origins, Rules, WebSocket};

/// A connected socket.
#[derive(Debug)]
pub struct Socket {
    stream: Stream,
    /// The TLS and WebSocket state. Boxed, because most sockets have no layers and should stay small.
    layers: Option<Box<Mutex<Layers>>>,
}

/// The TLS and WebSocket setup of a listener.
#[derive(Debug, Default)]
pub struct Layering {
    tls: Option<Tls>,
    ws: Option<Rules>,
    keys: Option<dtls::KeyFile>,
}

impl Layering {
    /// Builds the setup from a listener's configuration. Blocks while it reads the TLS files.
    pub fn new(
        config: &config::listener::Config,
        auth: &config::auth::Config,
        packet_bytes_max: u64,
    ) -> Result<Layering, TlsError> {
        let tls = match config.protocol {
            Protocol::Mqtts | Protocol::Wss => Some(Tls::new(config)?),
            Protocol::Mqtt | Protocol::Ws | Protocol::Unix | Protocol::MqttSn => None,
        };
        let ws = match config.protocol {
            Protocol::Ws | Protocol::Wss => Some(Rules {
                origins: match &config.ws_origins[..] {
                    // Otherwise any web page opened on this machine could publish.
                    [] if auth.is_open_out_of_the_box(config) => Origins::ThisMachine,
                    [] => Origins::Any,
                    listed if listed.iter().any(|one| one == "*") => Origins::Any,
                    listed => Origins::Listed(listed.into()),
                },
                paths: config.ws_paths.clone().into(),
                packet_bytes_max,
                forwarded: None,
            }),
            Protocol::Mqtt | Protocol::Mqtts | Protocol::Unix | Protocol::MqttSn => None,
        };
        let keys = None;
        Ok(Layering { tls, ws, keys })
    }

    /// Adds the pre-shared keys of an MQTT-SN listener.
    pub fn with_keys(self, keys: Option<dtls::KeyFile>) -> Layering {
        Layering { keys, ..self }
    }

    /// The pre-shared keys, if the listener uses DTLS.
    pub fn keys(&self) -> Option<&dtls::KeyFile> {
        self.keys.as_ref()
    }

    /// The TLS setup, if the listener uses TLS.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// Registers an accepted socket with this thread's runtime and adds the layers. With `forwarded`, a WebSocket upgrade stores
    /// the client's address there.
    pub fn accept(
        &self,
        accepted: Accepted,
        forwarded: Option<Arc<ForwardedFor>>,
    ) -> io::Result<Arc<Socket>> {
        let stream = Stream::register(accepted)?;
        let tls = match &self.tls {
            Some(tls) => Some(tls.accept().map_err(io::Error::other)?),
            None => None,
        };
        let ws = self
            .ws
            .clone()
            .map(|rules| WebSocket::server(Rules { forwarded, ..rules }));
        Ok(Arc::new(Socket::new(stream, tls, ws)))
    }
}

impl Socket {
    /// Wraps a stream in the given layers, if any.
    pub fn new(stream: Stream, tls: Option<Session>, ws: Option<WebSocket>) -> Socket {
        let is_plain = tls.is_none() && ws.is_none();
        let layers = (!is_plain).then(|| Box::new(Mutex::new(Layers::new(tls, ws))));
        Socket { stream, layers }
    }

    /// Returns `None` for a plain socket.
    fn layered(&self) -> Option<Layered<'_>> {
        let layers = self.layers.as_deref()?;
        let stream = &self.stream;
        Some(Layered { stream, layers })
    }

    /// Appends received data to `buffer`, which must have spare capacity. `Ok(0)` means end of stream.
    pub fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut BytesMut,
    ) -> Poll<io::Result<usize>> {
        match self.layered() {
            None => self.stream.poll_read(cx, buffer),
            Some(layered) => layered.poll_read(cx, buffer),
        }
    }

    /// Waits until the peer has closed or has sent any bytes, including handshake bytes.
    pub fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_read_ready(cx)
    }

    /// Writes from `buffer` until it is empty or the socket is full. A full socket returns [`io::ErrorKind::WouldBlock`], even if
    /// `buffer` is empty by then.
    pub fn write(&self, buffer: &mut impl Buf) -> io::Result<()> {
        if let Some(layered) = self.layered() {
            return layered.write(buffer);
        }
        while buffer.has_remaining() {
            let written = self.stream.try_write(buffer.chunk())?;
            buffer.advance(written);
        }
        Ok(())
    }

    /// Writes from `buffer`. Ready when all data is written.
    pub fn poll_write(&self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<()>> {
        loop {
            match self.write(buffer) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                    std::task::ready!(self.poll_write_ready(cx))?
                }
                written => return Poll::Ready(written),
            }
        }
    }

    /// Waits until the socket is writable.
    pub fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.poll_write_ready(cx)
    }

    /// Limits the bytes that a TCP socket takes and cannot send yet. `None` restores the system's limit.
    pub fn limit_unsent(&self, bytes: Option<u32>) {
        self.stream.limit_unsent(bytes);
    }

    /// Asks the kernel whether a TCP socket holds too much to count as writable.
    pub fn is_congested(&self) -> bool {
        self.stream.is_congested()
    }

    /// The identity in the peer's certificate. Available once the first data has been read.
    pub fn peer(&self) -> Option<Box<str>> {
        self.layered()?.peer()
    }

    /// When the client's certificate expires, since 1970.
    pub fn peer_expiry(&self) -> Option<Duration> {
        self.layered()?.peer_expiry()
    }

    /// Whether the certificate of a client that connected at Unix time `since` is still trusted. Only the first call after a
    /// change of the listener's files verifies it. Later calls return `true`.
    pub fn is_still_trusted(&self, since: Duration) -> bool {
        let since = UnixTime::since_unix_epoch(since);
        self.layered()
            .is_none_or(|layered| layered.is_still_trusted(since))
    }

    /// Whether the socket uses neither TLS nor WebSocket.
    pub fn is_plain(&self) -> bool {
        self.layers.is_none()
    }
}
