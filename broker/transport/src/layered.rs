//! A socket with TLS, WebSocket or both on top. One short lock guards the state of the layers, because the connection's task
//! reads while any task with a message for the client writes.

use std::cell::RefCell;
use std::fmt::Display;
use std::io;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use rustls::pki_types::UnixTime;
use tracing::debug;

use super::detect::WireProtocol;
use super::stream::Stream;
use super::tls::{Session, SessionError};
use super::ws::{Closed, Ended, WebSocket};

/// Maximum bytes per read.
const READ_BYTES: usize = 64 << 10;
/// Maximum bytes sealed (framed and encrypted) at once. This also bounds the sealed data that waits for the socket.
const SEAL_BYTES: usize = 64 << 10;

thread_local! {
    /// Received bytes before decoding. All connections of a worker share this buffer, and borrow it for one poll only.
    static RECEIVED: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The layer that failed, with the error message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayerError {
    Tls(Box<str>),
    WebSocket(Box<str>),
}

/// A socket and the layers above it.
#[derive(Debug, Clone, Copy)]
pub struct Layered<'a> {
    pub stream: &'a Stream,
    /// Held during one read or write. No other lock is taken while it is held.
    pub layers: &'a Mutex<Layers>,
}

/// A reason text. It is boxed again to get a thin pointer, which keeps healthy connections small.
type Why = Box<str>;

/// TLS, WebSocket, or both.
#[derive(Debug)]
pub struct Layers {
    /// Boxed, so that a WebSocket without TLS pays only for a pointer.
    tls: Option<Box<Session>>,
    ws: Option<WebSocket>,
    /// Encoded bytes that the socket has not accepted yet. Holds no allocation while empty. Bounded by [`SEAL_BYTES`] of data
    /// plus the layers' own replies.
    sealed: BytesMut,
    /// Why a layer ended. Once set, nothing more is read. The layer's closing message is in `sealed`.
    ended: Option<Box<Why>>,
    /// Set if the peer closed the WebSocket normally.
    left: bool,
    /// Set once our closing messages are queued.
    closed: bool,
}

impl Layered<'_> {
    /// Appends received data to `buffer`. `Ok(0)` means end of stream. Also sends the layers' own replies.
    pub fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut BytesMut,
    ) -> Poll<io::Result<usize>> {
        loop {
            if let Some(read) = ready!(self.poll_step(cx, buffer))? {
                return Poll::Ready(Ok(read));
            }
        }
    }

    /// Reads from the socket once. Returns `None` if the read produced no application data.
    pub fn poll_step(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut BytesMut,
    ) -> Poll<io::Result<Option<usize>>> {
        let start = buffer.len();
        // A peer that is gone may have left data. So a failed write counts only after that.
        let pushed = self.poll_push(cx);
        if self.layers.lock().ended.is_some() {
            return Poll::Ready(Ok(Some(0)));
        }
        RECEIVED.with_borrow_mut(|received| {
            received.clear();
            received.reserve(READ_BYTES);
            let Poll::Ready(read) = self.stream.poll_read(cx, received)? else {
                pushed?;
                return Poll::Pending;
            };
            if read == 0 {
                return Poll::Ready(Ok(Some(0)));
            }
            self.layers.lock().open(received, buffer);
            let data = buffer.len() - start;
            Poll::Ready(Ok((data > 0).then_some(data)))
        })
    }

    /// Writes the pending bytes. If some remain, this task is woken when the socket becomes writable.
    fn poll_push(&self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut layers = self.layers.lock();
        while !layers.sealed.is_empty() {
            match layers.push(self.stream) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                pushed => return pushed,
            }
            match self.stream.poll_write_ready(cx) {
                Poll::Ready(ready) => ready?,
                Poll::Pending => return Ok(()),
            }
        }
        Ok(())
    }

    /// Writes from `buffer` until it is empty or the socket is full. A full socket returns [`io::ErrorKind::WouldBlock`], even if
    /// `buffer` is empty by then.
    pub fn write(&self, buffer: &mut impl Buf) -> io::Result<()> {
        let mut layers = self.layers.lock();
        layers.push(self.stream)?;
        while buffer.has_remaining() {
            let chunk = buffer.chunk();
            let bytes = chunk.len().min(SEAL_BYTES);
            if let Err(error) = layers.seal(&chunk[..bytes]) {
                layers.end(&error);
                return Err(error);
            }
            buffer.advance(bytes);
            layers.push(self.stream)?;
        }
        Ok(())
    }

    /// Sends `packet` and then the layers' closing messages, as far as possible without blocking.
    pub fn close(&self, packet: &[u8]) {
        let mut layers = self.layers.lock();
        if !packet.is_empty()
            && let Err(error) = layers.seal(packet)
        {
            debug!(%error, "cannot encode the final packet");
        }
        layers.close();
        if let Err(error) = layers.push(self.stream) {
            debug!(%error, "cannot send the closing messages");
        }
    }

    /// Writes the pending bytes. Ready when all are written.
    pub fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_push(cx)?;
        if self.layers.lock().sealed.is_empty() {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    }

    /// The reason if a layer ended before the socket did. The layer's closing message may still be in flight.
    pub fn ended(&self) -> Option<Box<str>> {
        self.layers.lock().ended.as_deref().cloned()
    }

    /// Whether all layers are ready for application data.
    pub fn is_open(&self) -> bool {
        let layers = self.layers.lock();
        layers.tls.as_ref().is_none_or(|tls| tls.is_open())
            && layers.ws.as_ref().is_none_or(WebSocket::is_open)
    }

    /// The identity in the peer's certificate.
    pub fn peer(&self) -> Option<Box<str>> {
        self.layers.lock().tls.as_ref()?.peer()
    }

    /// When the client's certificate expires, since 1970.
    pub fn peer_expiry(&self) -> Option<std::time::Duration> {
        self.layers.lock().tls.as_ref()?.peer_expiry()
    }

    /// Whether the client's certificate passes the current CAs and revocation lists. It is verified for the time `since`, so a
    /// later revocation counts but a later expiry does not.
    pub fn is_still_trusted(&self, since: UnixTime) -> bool {
        // Verification is slow, so it runs outside the lock.
        let to_verify = self
            .layers
            .lock()
            .tls
            .as_mut()
            .and_then(|tls| tls.to_verify());
        to_verify.is_none_or(|(chain, clients)| clients.still_take(&chain, since))
    }

    /// Queues the TLS ClientHello.
    pub fn begin(&self) -> io::Result<()> {
        let mut layers = self.layers.lock();
        let Layers { tls, sealed, .. } = &mut *layers;
        if let Some(tls) = tls {
            tls.begin(sealed).map_err(io::Error::other)?;
        }
        Ok(())
    }

    /// Queues text without WebSocket framing, such as the upgrade request.
    pub fn say(&self, text: &str) -> io::Result<()> {
        self.layers.lock().seal_frames(text.as_bytes())
    }

    /// Which layer failed, and why. A normal close by the peer is not a failure.
    pub fn failure(&self) -> Option<LayerError> {
        let layers = self.layers.lock();
        let Some(why) = layers.ended.as_deref().cloned() else {
            let gave_up = layers.tls.as_ref().is_some_and(|tls| tls.is_handshaking());
            let why = "the client gave up; it may not trust the certificate";
            return gave_up.then(|| LayerError::Tls(why.into()));
        };
        match &layers.tls {
            Some(tls) if tls.has_failed() => Some(LayerError::Tls(why)),
            Some(tls) if tls.has_ended() => None,
            _ if layers.left => None,
            _ => Some(LayerError::WebSocket(why)),
        }
    }

    /// Whether TLS is ready for application data. Always true without TLS.
    pub fn is_secured(&self) -> bool {
        self.layers
            .lock()
            .tls
            .as_ref()
            .is_none_or(|tls| tls.is_open())
    }
}

impl Layers {
    pub fn new(tls: Option<Session>, ws: Option<WebSocket>) -> Layers {
        Layers {
            tls: tls.map(Box::new),
            ws,
            sealed: BytesMut::new(),
            ended: None,
            left: false,
            closed: false,
        }
    }

    /// Records that a layer ended. Only the first reason is kept.
    fn end(&mut self, why: impl Display) {
        self.ended
            .get_or_insert_with(|| Box::new(why.to_string().into()));
    }

    /// Decodes received bytes through all layers.
    fn open(&mut self, received: &mut [u8], data: &mut BytesMut) {
        let unwritten = self.sealed.len();
        let is_first = self.ws.as_ref().is_some_and(|ws| !ws.is_open());
        let (ws, mut answers, mut over) = (&mut self.ws, BytesMut::new(), None);
        let mut pass_on = |bytes: &[u8]| match ws {
            None => data.extend_from_slice(bytes),
            Some(ws) => {
                if let Err(ended) = ws.decode(bytes, data, &mut answers, unwritten) {
                    let mismatch = is_first
                        .then(|| WireProtocol::Http.mismatch(bytes))
                        .flatten();
                    over = Some((ended, mismatch));
                }
            }
        };
        match &mut self.tls {
            None => pass_on(received),
            Some(tls) => {
                if let Err(error) = tls.open(received, &mut self.sealed, &mut pass_on) {
                    let mismatch = match error {
                        SessionError::NotTls => WireProtocol::Tls.mismatch(received),
                        _ => None,
                    };
                    match mismatch {
                        Some(mismatch) => self.end(mismatch),
                        None => self.end(error),
                    }
                } else if tls.has_ended() {
                    self.end("the peer closed TLS");
                }
            }
        }
        if !answers.is_empty()
            && let Err(error) = self.seal_frames(&answers)
        {
            self.end(error);
        }
        if let Some((ended, mismatch)) = over {
            self.close();
            self.left = ended == Ended::Closed(Closed::ByPeer);
            match mismatch {
                Some(mismatch) => self.end(mismatch),
                None => self.end(ended),
            }
        }
        if let Some(why) = &self.ended {
            debug!(%why, "a layer ended");
        }
    }

    /// Frames and encrypts application data, and appends it to `sealed`.
    fn seal(&mut self, data: &[u8]) -> io::Result<()> {
        match (&self.ws, &self.tls) {
            (None, _) => self.seal_frames(data),
            (Some(ws), None) => {
                ws.encode(data, &mut self.sealed);
                Ok(())
            }
            (Some(ws), Some(_)) => {
                let mut frame = BytesMut::new();
                ws.encode(data, &mut frame);
                self.seal_frames(&frame)
            }
        }
    }

    /// Like `seal`, but adds no WebSocket framing.
    fn seal_frames(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.tls {
            None => self.sealed.extend_from_slice(bytes),
            Some(tls) => tls
                .seal(bytes, &mut self.sealed)
                .map_err(io::Error::other)?,
        }
        Ok(())
    }

    fn close(&mut self) {
        if std::mem::replace(&mut self.closed, true) {
            return;
        }
        if let Some(ws) = &mut self.ws {
            let mut frame = BytesMut::new();
            ws.close(&mut frame);
            if !frame.is_empty() {
                // The close frame is best effort. TLS may still be able to send `close_notify`.
                let _ = self.seal_frames(&frame);
            }
        }
        if let Some(tls) = &mut self.tls {
            tls.close(&mut self.sealed);
        }
    }

    fn push(&mut self, stream: &Stream) -> io::Result<()> {
        loop {
            while !self.sealed.is_empty() {
                let written = stream.try_write(&self.sealed)?;
                self.sealed.advance(written);
            }
            self.sealed = BytesMut::new();
            let Some(ws) = &mut self.ws else {
                return Ok(());
            };
            let mut pong = BytesMut::new();
            ws.put_owed(&mut pong);
            if pong.is_empty() {
                return Ok(());
            }
            self.seal_frames(&pong)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_websocket_has_little_memory_overhead() {
        let bytes = size_of::<Mutex<Layers>>();
        assert!(bytes <= 88, "{bytes}");
    }
}
