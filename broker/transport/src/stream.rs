//! The raw TCP socket, unix socket or pipe. It is used through a shared reference: the connection's task reads, and any task that routes a
//! message to the client writes.

use std::io;
use std::net::Shutdown;
use std::task::{Context, Poll};

use bytes::BufMut;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::{TcpStream, UnixStream};

use super::Pipe;

/// An accepted socket that is not yet registered with a runtime.
#[derive(Debug)]
pub enum Accepted {
    /// Non-blocking.
    Tcp(std::net::TcpStream),
    /// Non-blocking.
    Unix(std::os::unix::net::UnixStream),
    Pipe(Pipe),
}

/// A connected socket.
#[derive(Debug)]
pub enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
    Pipe(Pipe),
}

/// Like [`Socket::limit_unsent`](crate::Socket::limit_unsent). The connections of a listening socket inherit its limit.
pub fn limit_unsent(socket: &socket2::Socket, bytes: Option<u32>) {
    // The connection works without the limit.
    if let Err(error) = socket.set_tcp_notsent_lowat(bytes.unwrap_or(0)) {
        tracing::debug!(%error, "no TCP_NOTSENT_LOWAT");
    }
}

impl Stream {
    /// Registers the socket with this thread's runtime.
    pub fn register(accepted: Accepted) -> io::Result<Stream> {
        match accepted {
            Accepted::Tcp(stream) => {
                let stream = TcpStream::from_std(stream)?;
                // Send small packets without delay. The connection still works if this option fails.
                if let Err(error) = stream.set_nodelay(true) {
                    tracing::debug!(%error, "no TCP_NODELAY");
                }
                Ok(Stream::Tcp(stream))
            }
            Accepted::Unix(stream) => Ok(Stream::Unix(UnixStream::from_std(stream)?)),
            Accepted::Pipe(pipe) => Ok(Stream::Pipe(pipe)),
        }
    }

    /// Waits until the peer has sent data or has closed.
    pub fn poll_read_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Tcp(stream) => stream.poll_read_ready(cx),
            Stream::Unix(stream) => stream.poll_read_ready(cx),
            Stream::Pipe(pipe) => pipe.poll_read_ready(cx).map(Ok),
        }
    }

    /// Appends available bytes to `buffer`, which must have spare capacity. `Ok(0)` means end of stream.
    pub fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut impl BufMut,
    ) -> Poll<io::Result<usize>> {
        loop {
            std::task::ready!(self.poll_read_ready(cx))?;
            match self.try_read(buffer) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read),
            }
        }
    }

    /// Reports a short read to tokio as `WouldBlock`. That clears the readiness, so each wake-up costs one system call.
    fn try_read(&self, buffer: &mut impl BufMut) -> io::Result<usize> {
        let capacity = buffer.chunk_mut().len();
        debug_assert!(capacity > 0, "a read into a full buffer looks like EOF");
        let mut short = None;
        let mut read = |read: io::Result<usize>| match read? {
            bytes if 0 < bytes && bytes < capacity => {
                short = Some(bytes);
                Err(io::ErrorKind::WouldBlock.into())
            }
            bytes => Ok(bytes),
        };
        let whole = match self {
            Stream::Tcp(stream) => {
                stream.try_io(Interest::READABLE, || read(stream.try_read_buf(buffer)))
            }
            Stream::Unix(stream) => {
                stream.try_io(Interest::READABLE, || read(stream.try_read_buf(buffer)))
            }
            Stream::Pipe(pipe) => pipe.try_read(buffer),
        };
        short.map_or(whole, Ok)
    }

    /// Writes as much as possible without blocking.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        let (written, socket) = match self {
            Stream::Tcp(stream) => (stream.try_write(bytes), SockRef::from(stream)),
            Stream::Unix(stream) => (stream.try_write(bytes), SockRef::from(stream)),
            Stream::Pipe(pipe) => return pipe.try_write(bytes),
        };
        match written {
            // Tokio does not try before the kernel reports the socket as writable. A slow peer must read megabytes for that.
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => socket.send(bytes),
            written => written,
        }
    }

    /// Waits until the socket is writable.
    pub fn poll_write_ready(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Stream::Tcp(stream) => stream.poll_write_ready(cx),
            Stream::Unix(stream) => stream.poll_write_ready(cx),
            Stream::Pipe(pipe) => pipe.poll_write_ready(cx).map(Ok),
        }
    }

    /// Limits the bytes that a TCP socket takes and cannot send yet. `None` restores the system's limit.
    pub fn limit_unsent(&self, bytes: Option<u32>) {
        if let Stream::Tcp(stream) = self {
            limit_unsent(&SockRef::from(stream), bytes);
        }
    }

    /// Asks the kernel whether a TCP socket holds too much to count as writable.
    pub fn is_congested(&self) -> bool {
        let Stream::Tcp(stream) = self else {
            return false;
        };
        let mut asked = [PollFd::new(stream, PollFlags::OUT)];
        poll(&mut asked, Some(&Timespec::default())) == Ok(0)
    }

    /// The peer's address, for display.
    pub fn peer(&self) -> String {
        match self {
            Stream::Tcp(stream) => match stream.peer_addr() {
                Ok(address) => address.to_string(),
                Err(_) => "gone".to_owned(),
            },
            Stream::Unix(_) => "unix".to_owned(),
            Stream::Pipe(_) => "this node".to_owned(),
        }
    }

    /// Shuts down one or both directions.
    pub fn shutdown(&self, how: Shutdown) -> io::Result<()> {
        match self {
            Stream::Tcp(stream) => SockRef::from(stream).shutdown(how),
            Stream::Unix(stream) => SockRef::from(stream).shutdown(how),
            Stream::Pipe(pipe) => {
                pipe.shutdown(how);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use bytes::BytesMut;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn reading_continues_after_a_short_read_and_reports_eof() {
        let (ours, mut theirs) = std::os::unix::net::UnixStream::pair()
            .map(|(ours, theirs)| {
                ours.set_nonblocking(true).unwrap();
                theirs.set_nonblocking(true).unwrap();
                (ours, UnixStream::from_std(theirs).unwrap())
            })
            .unwrap();
        let stream = Stream::register(Accepted::Unix(ours)).unwrap();
        let mut buffer = BytesMut::new();
        for round in 0..3_u8 {
            theirs.write_all(&[round; 5]).await.unwrap();
            buffer.reserve(64);
            let read = poll_fn(|cx| stream.poll_read(cx, &mut buffer))
                .await
                .unwrap();
            assert_eq!((read, &buffer.split()[..]), (5, &[round; 5][..]));
        }
        // One read that fills the buffer, then a read for the remainder.
        theirs.write_all(&[7; 20]).await.unwrap();
        let mut small = [0_u8; 16];
        let read = poll_fn(|cx| stream.poll_read(cx, &mut &mut small[..])).await;
        assert_eq!(read.unwrap(), 16);
        let read = poll_fn(|cx| stream.poll_read(cx, &mut &mut small[..])).await;
        assert_eq!(read.unwrap(), 4);
        drop(theirs);
        let read = poll_fn(|cx| stream.poll_read(cx, &mut buffer)).await;
        assert_eq!(read.unwrap(), 0);
    }
}
