//! Calls in flight on one outbound control stream. Each call waits for the response with the same call number.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotte_proto::envelope::Body;
use flotte_proto::{ControlFrame, Envelope};
use futures::FutureExt as _;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use super::inbox::Inbox;
use super::network::{Shared, chain};
use super::outbox::{LARGE_FROM, Outbox, PushError};
use super::{CallError, PeerIdentity, Priority, UNKNOWN_REQUEST};

/// Limit for the bytes of large bulk requests without a response: 42 ms on a 100 Mbit/s link. A larger request is sent alone.
const BULK_BYTES_MAX: usize = 512 << 10;

/// How a stream has ended, with the reason for the log.
pub(super) enum Ended {
    /// A ping of this node got no answer.
    TimedOut(String),
    Broke(String),
    /// This node connects again on purpose.
    Replaced,
}

/// A call in flight.
#[derive(Debug)]
struct Call {
    caller: oneshot::Sender<Body>,
    /// Released when the response arrives, even if the caller reads the response later.
    _bulk: Option<OwnedSemaphorePermit>,
}

/// One established outbound stream, shared by its reader and all callers.
#[derive(Debug)]
pub struct Session {
    /// The node at the other end.
    pub peer: PeerIdentity,
    outbox: Outbox,
    /// Number of the last call.
    last: AtomicU64,
    /// Calls in flight, or `None` once the stream has ended. Bounded by `permits`.
    waiting: Mutex<Option<HashMap<u64, Call>>>,
    permits: Arc<Semaphore>,
    /// Free bytes for bulk requests.
    bulk: Arc<Semaphore>,
    /// Cancelled when the peer is known to have a newer incarnation.
    expired: CancellationToken,
    /// A request was sent after the last response.
    asked: AtomicBool,
    /// A response came since the last ping or [`Session::take_heard`].
    heard: AtomicBool,
    /// When the last response came.
    pub heard_at: Mutex<Instant>,
    /// Number of pieces of responses so far.
    pieces: AtomicU64,
}

impl Session {
    /// Creates a session that allows up to `calls_max` calls in flight.
    pub fn new(peer: PeerIdentity, outbox: Outbox, calls_max: usize) -> Self {
        Self {
            peer,
            outbox,
            last: AtomicU64::new(0),
            waiting: Mutex::new(Some(HashMap::new())),
            permits: Arc::new(Semaphore::new(calls_max)),
            bulk: Arc::new(Semaphore::new(BULK_BYTES_MAX)),
            expired: CancellationToken::new(),
            asked: AtomicBool::new(false),
            heard: AtomicBool::new(true),
            heard_at: Mutex::new(Instant::now()),
            pieces: AtomicU64::new(0),
        }
    }

    /// Numbers a request, and queues it. Requests of one task go out in the order of these calls.
    pub async fn send(
        self: &Arc<Self>,
        mut envelope: Box<Envelope>,
        priority: Priority,
    ) -> Result<Answer, CallError> {
        self.asked.store(true, Ordering::Relaxed);
        let _bulk = match priority {
            Priority::Bulk => self.bulk_permit(envelope.encoded_len()).await?,
            Priority::Now | Priority::MayWait => None,
        };
        let permit = Arc::clone(&self.permits)
            .acquire_owned()
            .await
            .map_err(|_| CallError::Unreachable)?;
        let call = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let (caller, receiver) = oneshot::channel();
        match self.waiting.lock().as_mut() {
            Some(waiting) => waiting.insert(call, Call { caller, _bulk }),
            None => return Err(CallError::Unreachable),
        };
        // From here on, dropping `answer` removes the call from `waiting`, also on errors and cancellation.
        let answer = Answer {
            session: Arc::clone(self),
            call,
            receiver,
            _permit: permit,
        };
        envelope.call = call;
        match self.outbox.push(envelope, priority).await {
            Ok(()) => Ok(answer),
            Err(PushError::Closed) => Err(CallError::Unreachable),
            Err(error @ PushError::TooLarge { .. }) => Err(CallError::Remote(error.to_string())),
        }
    }

    /// A number that changes while large requests go out.
    pub fn sending(&self) -> u64 {
        self.outbox.progress()
    }

    /// A number that changes while responses arrive in pieces.
    pub fn receiving(&self) -> u64 {
        self.pieces.load(Ordering::Relaxed)
    }

    /// See [`Network::notify`](super::Network::notify). No call has the number 0, so the response of an older version finds none.
    pub fn notify(&self, body: Body, priority: Priority) -> bool {
        let mut envelope = priority.envelope(0, body);
        envelope.is_one_way = true;
        self.try_push(envelope, priority)
    }

    fn try_push(&self, envelope: Box<Envelope>, priority: Priority) -> bool {
        tokio::task::unconstrained(self.outbox.push(envelope, priority)).now_or_never()
            == Some(Ok(()))
    }

    async fn bulk_permit(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, CallError> {
        if bytes < LARGE_FROM {
            return Ok(None);
        }
        let permit = Arc::clone(&self.bulk).acquire_many_owned(bytes.min(BULK_BYTES_MAX) as u32);
        permit.await.map(Some).map_err(|_| CallError::Unreachable)
    }

    /// Passes responses to their callers. Returns why the stream has ended.
    pub(super) async fn read_answers(
        &self,
        shared: &Shared,
        mut answers: Streaming<ControlFrame>,
        mut inbox: Inbox,
    ) -> Ended {
        loop {
            match answers.message().await {
                Ok(Some(frame)) => {
                    shared.journal_ends.handle_frame(&self.peer, frame.synced);
                    match inbox.open(frame) {
                        Ok(envelopes) => self.answered_all(envelopes),
                        Err(why) => return Ended::Broke(why),
                    }
                    self.pieces.store(inbox.pieces, Ordering::Relaxed);
                }
                Ok(None) => return Ended::Broke("the peer ended the stream".to_owned()),
                Err(status) => return Ended::Broke(chain(&status)),
            }
        }
    }

    /// Passes the responses of one frame to their callers.
    pub fn answered_all(&self, envelopes: Vec<Envelope>) {
        self.asked.store(false, Ordering::Relaxed);
        self.heard.store(true, Ordering::Relaxed);
        *self.heard_at.lock() = Instant::now();
        envelopes.into_iter().for_each(|one| self.answered(one));
    }

    /// Late and unexpected responses are dropped.
    fn answered(&self, envelope: Envelope) {
        let call = match self.waiting.lock().as_mut() {
            Some(waiting) => waiting.remove(&envelope.call),
            None => None,
        };
        if let (Some(call), Some(body)) = (call, envelope.body) {
            // The caller may have just given up, which is harmless.
            let _ = call.caller.send(body);
        }
    }

    /// Sends an empty envelope, which every version answers at once. If the queue is full, a response to any request will do.
    pub fn ping(&self) {
        self.heard.store(false, Ordering::Relaxed);
        self.try_push(Box::default(), Priority::Now);
    }

    /// Tells whether the peer answers now. The caller must apply a timeout.
    pub async fn is_alive(self: &Arc<Self>) -> bool {
        // Every version rejects this at once, because it is no request.
        let call = async {
            self.send(
                Priority::Now.envelope(0, Body::Error(String::new())),
                Priority::Now,
            )
            .await?
            .wait()
            .await
        };
        call.await != Err(CallError::Unreachable)
    }

    /// Tells whether a response came since the last ping or the last call of this method.
    pub fn take_heard(&self) -> bool {
        self.heard.swap(false, Ordering::Relaxed)
    }

    /// Tells whether a request was sent after the last response.
    pub fn is_asked(&self) -> bool {
        self.asked.load(Ordering::Relaxed)
    }

    /// Ends all calls as unreachable, and refuses new ones.
    pub fn close(&self) {
        self.waiting.lock().take();
        self.permits.close();
        self.bulk.close();
    }

    /// Requests a reconnect.
    pub fn expire(&self) {
        self.expired.cancel();
    }

    /// Resolves once a reconnect was requested.
    pub async fn expired(&self) {
        self.expired.cancelled().await;
    }

    /// Resolves once the stream no longer takes requests.
    pub async fn closed(&self) {
        self.outbox.closed().await;
    }
}

/// Fails `work` after `limit` without a change of `progress`. On a slow link, a repeat would only take as long again.
pub(super) async fn unless_stalled<T>(
    limit: Duration,
    progress: impl Fn() -> u64,
    work: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    let mut work = std::pin::pin!(work);
    loop {
        let before = progress();
        match timeout(limit, &mut work).await {
            Ok(result) => return result,
            Err(_) if progress() == before => return Err(CallError::Timeout),
            Err(_) => {}
        }
    }
}

/// The pending response to a request. Dropping it abandons the call.
#[derive(Debug)]
pub struct Answer {
    session: Arc<Session>,
    call: u64,
    receiver: oneshot::Receiver<Body>,
    _permit: OwnedSemaphorePermit,
}

impl Answer {
    /// Waits for the response. The caller must apply a timeout.
    pub async fn wait(mut self) -> Result<Body, CallError> {
        match (&mut self.receiver).await {
            Ok(Body::Error(text)) if text == UNKNOWN_REQUEST => Err(CallError::Unknown),
            Ok(Body::Error(text)) => Err(CallError::Remote(text)),
            Ok(body) => Ok(body),
            Err(_) => Err(CallError::Unreachable),
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        if let Some(waiting) = self.session.waiting.lock().as_mut() {
            waiting.remove(&self.call);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::{NetConfig, outbox};

    #[tokio::test]
    async fn bulk_waits_for_answers_and_other_requests_pass_it() {
        let config = NetConfig::default();
        let (queue, _frames) = outbox::channel(config.outbox_limits(), Arc::default());
        let session = Arc::new(Session::new(
            flotte_proto::Hello::default().into(),
            queue,
            8,
        ));
        let send = |bytes, priority| {
            session
                .send(
                    Priority::envelope(priority, 0, Body::Error("x".repeat(bytes))),
                    priority,
                )
                .boxed()
        };
        let first = send(2 * BULK_BYTES_MAX, Priority::Bulk).await.unwrap();
        let mut second = send(LARGE_FROM, Priority::Bulk);
        assert!((&mut second).now_or_never().is_none());
        assert!(send(BULK_BYTES_MAX, Priority::Now).now_or_never().is_some());
        assert!(send(100, Priority::Bulk).now_or_never().is_some());
        session.answered(Envelope {
            call: first.call,
            ..Envelope::default()
        });
        assert!(second.now_or_never().unwrap().is_ok());
    }
}
