//! Cancels a statement, and lets the server close the connection of that request, as libpq does. The library would close it first.
//! PgBouncer then drops the request, and its version 1.18 crashes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures::TryFutureExt as _;
use futures::future::MapOk;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::CancelToken;
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::url::{Server, Stream};

/// A stream whose shutdown only waits for the other end, or the TLS settings that give such a stream.
struct Lingering<T>(T);

pub(super) async fn cancel(
    token: CancelToken,
    server: Server,
    mut tls: MakeRustlsConnect,
) -> Option<()> {
    let tls =
        MakeTlsConnect::<Lingering<Stream>>::make_tls_connect(&mut tls, server.name()).ok()?;
    let stream = Lingering(server.dial().await.ok()?);
    token.cancel_query_raw(stream, Lingering(tls)).await.ok()
}

impl<S, T: TlsConnect<S>> TlsConnect<S> for Lingering<T> {
    type Stream = Lingering<T::Stream>;
    type Error = T::Error;
    type Future = MapOk<T::Future, fn(T::Stream) -> Self::Stream>;

    fn connect(self, stream: S) -> Self::Future {
        self.0.connect(stream).map_ok(Lingering)
    }
}

impl<T: TlsStream + Unpin> TlsStream for Lingering<T> {
    fn channel_binding(&self) -> ChannelBinding {
        self.0.channel_binding()
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Lingering<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Lingering<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    /// The server sends no answer, so any result of a read is the end.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let _ = ready!(self.poll_read(cx, &mut ReadBuf::new(&mut [0])));
        Poll::Ready(Ok(()))
    }
}
