//! Requests for commands that do one thing after the other. They use no proxy. One background thread serves all connections.

use std::io::{self, Read};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use flotte_transport::{ClientTls, unix_socket};
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt as _, Either, Full, Limited};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

use crate::{Body, Connector, Failure, Pool, Proxied, USER_AGENT};

/// An upload is read in chunks of at most this size.
const CHUNK_BYTES: usize = 128 << 10;

/// Its methods block, so no async task may call them.
#[derive(Clone)]
pub struct Client(Route);

#[derive(Clone)]
enum Route {
    Tcp(Box<Pool>),
    /// Each request gets a new connection, because the node may have restarted.
    Socket(PathBuf),
}

/// The body of a response, as it arrives.
pub struct Download {
    body: Incoming,
    chunk: Bytes,
}

/// The body of a request, as another thread reads it.
pub(crate) struct Upload(mpsc::Receiver<io::Result<Bytes>>);

impl Client {
    /// Without `tls`, only `http` addresses work.
    pub fn tcp(tls: Option<ClientTls>, connect_max: Duration) -> Self {
        let connector = Connector::new(tls, Proxied::None).within(connect_max);
        Self(Route::Tcp(Pool::http1(connector, 1).into()))
    }

    /// Connects to a Unix socket, whatever host a request names.
    pub fn socket(path: PathBuf) -> Self {
        Self(Route::Socket(path))
    }

    /// Sends a request and reads its whole answer, within `limit`.
    pub fn fetch(
        &self,
        request: Request<Bytes>,
        limit: Duration,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, Failure> {
        let fetching = async {
            let request = request.map(|bytes| Either::Left(Full::new(bytes)));
            let (head, body) = self.clone().send(request).await?.into_parts();
            let body = Limited::new(body, bytes_max).collect().await?;
            Ok(Response::from_parts(head, body.to_bytes()))
        };
        let fetched = runtime()?.block_on(async { tokio::time::timeout(limit, fetching).await });
        fetched.map_err(|_| format!("timeout: no answer within {limit:?}"))?
    }

    /// Sends a request whose body and answer may have any size. Only connecting has a time limit. If the body cannot be read,
    /// the server sees a broken request.
    pub fn stream(
        &self,
        request: Request<Option<&mut dyn Read>>,
    ) -> Result<Response<Download>, Failure> {
        let (runtime, (head, source)) = (runtime()?, request.into_parts());
        let (chunks, receiver) = mpsc::channel(1);
        let body = match source {
            Some(_) => Either::Right(Upload(receiver)),
            None => Either::Left(Full::default()),
        };
        let answer = runtime.spawn(self.clone().send(Request::from_parts(head, body)));
        if let Some(source) = source {
            upload(source, chunks);
        }
        let chunk = Bytes::new();
        Ok(runtime
            .block_on(answer)??
            .map(|body| Download { body, chunk }))
    }

    async fn send(self, mut request: Request<Body>) -> Result<Response<Incoming>, Failure> {
        let agent = HeaderValue::from_static(USER_AGENT);
        request.headers_mut().insert(header::USER_AGENT, agent);
        let path = match self.0 {
            Route::Tcp(pool) => return Ok(pool.0.request(request).await?),
            Route::Socket(path) => path,
        };
        let socket = tokio::task::spawn_blocking(move || unix_socket::connect(&path)).await??;
        socket.set_nonblocking(true)?;
        let socket = TokioIo::new(UnixStream::from_std(socket)?);
        let (mut sender, connection) = hyper::client::conn::http1::handshake(socket).await?;
        tokio::spawn(connection);
        let uri = std::mem::take(request.uri_mut());
        request
            .headers_mut()
            .insert(header::HOST, uri.host().unwrap_or_default().parse()?);
        *request.uri_mut() = uri
            .path_and_query()
            .cloned()
            .map(Into::into)
            .unwrap_or_default();
        Ok(sender.send_request(request).await?)
    }
}

/// Tells whether a request failed because the other end does not speak HTTP.
pub fn is_malformed(failure: &Failure) -> bool {
    crate::causes(&**failure).any(|cause| cause.downcast_ref().is_some_and(hyper::Error::is_parse))
}

/// Returns at the end of the source, at its first error, or when the request has failed.
fn upload(source: &mut dyn Read, chunks: mpsc::Sender<io::Result<Bytes>>) {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let chunk = match source.read(&mut buffer) {
            Ok(0) => return,
            read => read.map(|bytes| Bytes::copy_from_slice(&buffer[..bytes])),
        };
        let is_last = chunk.is_err();
        if chunks.blocking_send(chunk).is_err() || is_last {
            return;
        }
    }
}

fn runtime() -> io::Result<&'static Runtime> {
    static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
        Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
    });
    RUNTIME.as_ref().map_err(io::Error::other)
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(frame) = runtime()?.block_on(self.body.frame()) else {
                return Ok(0);
            };
            self.chunk = frame
                .map_err(io::Error::other)?
                .into_data()
                .unwrap_or_default();
        }
        (&mut self.chunk).reader().read(buffer)
    }
}

impl hyper::body::Body for Upload {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        self.0.poll_recv(cx).map_ok(Frame::data)
    }
}
