//! Calls under way on one outbound control stream: each waits for the answer that repeats its number.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotte_proto::Envelope;
use flotte_proto::envelope::Body;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio_util::sync::CancellationToken;

use super::outbox::{Outbox, PushError};
use super::{CallError, Haste, PeerIdentity, UNKNOWN_REQUEST};

/// Bytes of bulk requests without an answer: 42 ms on a link of 100 Mbit/s. A larger request goes alone.
const BULK_BYTES_MAX: usize = 512 << 10;
/// A smaller request delays nobody and is not counted: a CONNECT in an idle group does not wait for the payloads of other groups.
const BULK_BYTES_MIN: usize = 2 << 10;

/// A call without an answer.
#[derive(Debug)]
struct Call {
    caller: oneshot::Sender<Body>,
    /// Given back when the answer arrives, whenever the caller reads it.
    _bulk: Option<OwnedSemaphorePermit>,
}

/// One established outbound stream, shared by its reader and all callers.
#[derive(Debug)]
pub struct Session {
    /// Who answers.
    pub peer: PeerIdentity,
    outbox: Outbox,
    /// Number of the last call.
    last: AtomicU64,
    /// Calls without an answer; `None` once the stream has ended. Bounded by `permits`.
    waiting: Mutex<Option<HashMap<u64, Call>>>,
    permits: Arc<Semaphore>,
    /// Free bytes for bulk requests.
    bulk: Arc<Semaphore>,
    /// Cancelled when the peer is known to be another process by now.
    expired: CancellationToken,
}

impl Session {
    /// A stream with nothing under way, that takes up to `calls_max` calls at a time.
    pub fn new(peer: PeerIdentity, outbox: Outbox, calls_max: usize) -> Self {
        Self {
            peer,
            outbox,
            last: AtomicU64::new(0),
            waiting: Mutex::new(Some(HashMap::new())),
            permits: Arc::new(Semaphore::new(calls_max)),
            bulk: Arc::new(Semaphore::new(BULK_BYTES_MAX)),
            expired: CancellationToken::new(),
        }
    }

    /// Queues a request. Requests of one task go out in the order of these calls.
    pub async fn send(self: &Arc<Self>, body: Body, haste: Haste) -> Result<Answer, CallError> {
        let _bulk = match haste {
            Haste::Bulk => self.bulk_room(body.encoded_len()).await?,
            Haste::Now | Haste::MayWait => None,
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
        // From here on the answer's drop takes the call off the list, whatever happens.
        let answer = Answer {
            session: Arc::clone(self),
            call,
            receiver,
            _permit: permit,
        };
        let envelope = Envelope {
            call,
            body: Some(body),
            may_wait: haste == Haste::MayWait,
        };
        match self.outbox.push(envelope).await {
            Ok(()) => Ok(answer),
            Err(PushError::Closed) => Err(CallError::Unreachable),
            Err(error @ PushError::TooLarge { .. }) => Err(CallError::Remote(error.to_string())),
        }
    }

    async fn bulk_room(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, CallError> {
        if bytes < BULK_BYTES_MIN {
            return Ok(None);
        }
        let room = Arc::clone(&self.bulk).acquire_many_owned(bytes.min(BULK_BYTES_MAX) as u32);
        room.await.map(Some).map_err(|_| CallError::Unreachable)
    }

    /// Hands an answer to its caller. Late answers, and those nobody asked for, are dropped.
    pub fn answered(&self, envelope: Envelope) {
        let call = match self.waiting.lock().as_mut() {
            Some(waiting) => waiting.remove(&envelope.call),
            None => None,
        };
        if let (Some(call), Some(body)) = (call, envelope.body) {
            // A caller that gave up in this moment does not mind.
            let _ = call.caller.send(body);
        }
    }

    /// Ends all calls as unreachable, and refuses new ones.
    pub fn close(&self) {
        self.waiting.lock().take();
        self.permits.close();
        self.bulk.close();
    }

    /// Asks for the stream to be made anew.
    pub fn expire(&self) {
        self.expired.cancel();
    }

    /// Resolves once the stream has to be made anew.
    pub async fn expired(&self) {
        self.expired.cancelled().await;
    }

    /// Resolves once the stream no longer takes requests.
    pub async fn closed(&self) {
        self.outbox.closed().await;
    }
}

/// A request that was sent; resolves with its answer. Dropped, it forgets the call.
#[derive(Debug)]
pub struct Answer {
    session: Arc<Session>,
    call: u64,
    receiver: oneshot::Receiver<Body>,
    _permit: OwnedSemaphorePermit,
}

impl Answer {
    /// The answer, or why there will be none. The caller sets the time limit.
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
    use crate::net::{NetConfig, outbox};

    #[tokio::test]
    async fn bulk_waits_for_answers_and_other_requests_pass_it() {
        let config = NetConfig::new(([127, 0, 0, 1], 0).into());
        let (queue, _frames) = outbox::channel(config.outbox_limits());
        let session = Arc::new(Session::new(
            flotte_proto::Hello::default().into(),
            queue,
            8,
        ));
        let send = |bytes, haste| session.send(Body::Error("x".repeat(bytes)), haste).boxed();
        let first = send(2 * BULK_BYTES_MAX, Haste::Bulk).await.unwrap();
        let mut second = send(BULK_BYTES_MIN, Haste::Bulk);
        assert!((&mut second).now_or_never().is_none());
        assert!(send(BULK_BYTES_MAX, Haste::Now).now_or_never().is_some());
        assert!(send(100, Haste::Bulk).now_or_never().is_some());
        session.answered(Envelope {
            call: first.call,
            ..Envelope::default()
        });
        assert!(second.now_or_never().unwrap().is_ok());
    }
}
