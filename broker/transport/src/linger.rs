//! Closes a connection gracefully. Closing a socket with unread input sends a reset. The peer then loses the data it has not read
//! yet, including the reason for the disconnect. So the socket lingers to let the peer read that reason.

use std::future::poll_fn;
use std::io;
use std::net::Shutdown;
use std::time::Duration;

use bytes::BytesMut;

use super::{LayerError, Socket};

/// How long a peer may take to close its side.
const LINGER: Duration = Duration::from_secs(1);
/// Maximum bytes read and discarded while lingering.
const LINGER_BYTES_MAX: usize = 1 << 20;
const READ_BYTES: usize = 16 << 10;

impl Socket {
    /// Sends `packet` and then the layers' closing messages, without blocking. A client with a full socket misses them.
    pub fn close(&self, packet: &[u8]) {
        match self.layered() {
            None if packet.is_empty() => {}
            None => {
                let _ = self.stream.try_write(packet);
            }
            Some(layered) => layered.close(packet),
        }
    }

    /// Shuts down both directions at once, which also ends any lingering.
    pub fn cut(&self) {
        // An error means that the connection is already closed.
        let _ = self.stream.shutdown(Shutdown::Both);
    }

    /// Whether a layer ended before the socket did, so that its closing message may still be in flight.
    pub fn has_last_word(&self) -> bool {
        let layered = self.layered();
        layered.is_some_and(|layered| layered.ended().is_some())
    }

    /// The layer that failed, if any.
    pub fn failure(&self) -> Option<LayerError> {
        self.layered()?.failure()
    }

    /// Waits until the peer has closed its side, within bounds of time and bytes.
    pub async fn linger(&self) {
        // The socket is closed next, so neither a timeout nor an error matters.
        let _ = tokio::time::timeout(LINGER, self.drain()).await;
    }

    /// Flushes and shuts down the write side. The peer may still send.
    pub async fn end(&self) -> io::Result<()> {
        if let Some(layered) = self.layered() {
            poll_fn(|cx| layered.poll_flush(cx)).await?;
        }
        self.stream.shutdown(Shutdown::Write)
    }

    async fn drain(&self) -> io::Result<()> {
        self.end().await?;
        let mut discarded = 0;
        let mut buffer = BytesMut::new();
        while discarded < LINGER_BYTES_MAX {
            buffer.clear();
            buffer.reserve(READ_BYTES);
            match poll_fn(|cx| self.stream.poll_read(cx, &mut buffer)).await? {
                0 => break,
                bytes => discarded += bytes,
            }
        }
        Ok(())
    }
}
