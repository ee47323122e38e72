//! The outbound half of a control stream: a queue of envelopes, bounded in number and in bytes, and
//! the stream of frames made from it.
//!
//! A frame takes all queued envelopes, up to a size limit, and is sent at once. Only envelopes marked `may_wait` are held back
//! briefly. So the heartbeats or entries of all groups share a frame, and so do their responses.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use flotte_cluster_base::task::TURNS;
use flotte_proto::{ControlFrame, Envelope};
use futures::Stream;
use metrics::{Counter, counter};
use prost::Message;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// Bounds of one queue.
#[derive(Clone, Copy, Debug)]
pub struct OutboxLimits {
    /// Envelopes that may wait.
    pub envelopes_max: usize,
    /// Bytes that may wait. One envelope may be larger; it then waits alone.
    pub bytes_max: usize,
    /// A frame is full once it is this large, in bytes.
    pub frame_bytes: usize,
    /// Larger envelopes are rejected, because they would make the peer drop the whole stream.
    pub envelope_bytes_max: usize,
}

/// Why an envelope was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PushError {
    #[error("the stream has ended")]
    Closed,
    #[error("a message of {size} bytes is over the limit of {max}")]
    TooLarge { size: usize, max: usize },
}

/// The sending end of the queue. Clones share one queue.
#[derive(Clone, Debug)]
pub struct Outbox {
    queue: mpsc::Sender<Queued>,
    /// Free bytes. Envelopes acquire them in order, so a small envelope cannot overtake a large one.
    permits: Arc<Semaphore>,
    limits: OutboxLimits,
}

#[derive(Debug)]
struct Queued {
    envelope: Box<Envelope>,
    size: usize,
    /// Gives the bytes back when the envelope leaves the queue.
    _permit: OwnedSemaphorePermit,
}

/// The frames to send; the stream ends once every [`Outbox`] is gone and the queue is empty.
#[derive(Debug)]
pub struct Frames {
    queue: mpsc::Receiver<Queued>,
    frame_bytes: usize,
    /// Envelopes held back to share a frame. Together they are smaller than a full frame.
    held: Vec<Queued>,
    held_bytes: usize,
    /// Number of yields since the first held envelope arrived.
    turns: u8,
    sent: Sent,
    /// The last durable record of the local journal.
    synced: Arc<AtomicU64>,
}

/// Metrics, summed over all control streams.
struct Sent {
    frames: Counter,
    envelopes: Counter,
}

impl Sent {
    fn new() -> Self {
        Self {
            frames: counter!("flotte_control_frames_sent_total"),
            envelopes: counter!("flotte_control_messages_sent_total"),
        }
    }
}

impl fmt::Debug for Sent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sent")
    }
}

pub fn channel(limits: OutboxLimits, synced: Arc<AtomicU64>) -> (Outbox, Frames) {
    let (sender, receiver) = mpsc::channel(limits.envelopes_max.max(1));
    let outbox = Outbox {
        queue: sender,
        permits: Arc::new(Semaphore::new(limits.bytes_max.max(1))),
        limits,
    };
    let frames = Frames {
        queue: receiver,
        frame_bytes: limits.frame_bytes,
        held: Vec::new(),
        held_bytes: 0,
        turns: 0,
        sent: Sent::new(),
        synced,
    };
    (outbox, frames)
}

impl Outbox {
    /// Puts an envelope in the queue, once there is capacity for it. Callers are served in order. The envelope is boxed,
    /// because each future on its way would hold a copy.
    pub async fn push(&self, envelope: Box<Envelope>) -> Result<(), PushError> {
        let size = envelope.encoded_len();
        if size > self.limits.envelope_bytes_max {
            return Err(PushError::TooLarge {
                size,
                max: self.limits.envelope_bytes_max,
            });
        }
        let share = size.clamp(1, self.limits.bytes_max.max(1));
        let share = u32::try_from(share).unwrap_or(u32::MAX);
        let permits = Arc::clone(&self.permits)
            .acquire_many_owned(share)
            .await
            .map_err(|_| PushError::Closed)?;
        let queued = Queued {
            envelope,
            size,
            _permit: permits,
        };
        self.queue.send(queued).await.map_err(|_| PushError::Closed)
    }

    /// Resolves once the stream of frames has been dropped.
    pub async fn closed(&self) {
        self.queue.closed().await;
        self.permits.close();
    }
}

impl Frames {
    fn hold(&mut self, queued: Queued) {
        if self.held.is_empty() {
            self.turns = 0;
        }
        self.held_bytes += queued.size;
        self.held.push(queued);
    }

    /// Builds a frame from the held and queued envelopes, up to the frame size.
    fn frame(&mut self) -> Option<ControlFrame> {
        while self.held_bytes < self.frame_bytes {
            let Ok(next) = self.queue.try_recv() else {
                break;
            };
            self.held_bytes += next.size;
            self.held.push(next);
        }
        self.held_bytes = 0;
        let envelopes: Vec<Envelope> = self.held.drain(..).map(|queued| *queued.envelope).collect();
        if envelopes.is_empty() {
            return None;
        }
        self.sent.frames.increment(1);
        self.sent.envelopes.increment(envelopes.len() as u64);
        let synced = self.synced.load(Ordering::Acquire);
        Some(ControlFrame { envelopes, synced })
    }
}

impl Stream for Frames {
    type Item = ControlFrame;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<ControlFrame>> {
        loop {
            match self.queue.poll_recv(cx) {
                Poll::Ready(Some(queued)) => {
                    let may_wait = queued.envelope.may_wait;
                    self.hold(queued);
                    if !may_wait || self.held_bytes >= self.frame_bytes {
                        return Poll::Ready(self.frame());
                    }
                }
                Poll::Ready(None) => return Poll::Ready(self.frame()),
                Poll::Pending if self.held.is_empty() => return Poll::Pending,
                Poll::Pending if self.turns < TURNS => {
                    self.turns += 1;
                    // Yield, so that all other ready tasks run first.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Poll::Pending => return Poll::Ready(self.frame()),
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use flotte_proto::envelope::Body;
    use futures::{FutureExt, StreamExt};

    use super::*;

    const LIMITS: OutboxLimits = OutboxLimits {
        envelopes_max: 8,
        bytes_max: 100,
        frame_bytes: 60,
        envelope_bytes_max: 200,
    };

    fn envelope(call: u64, size: usize) -> Box<Envelope> {
        Box::new(Envelope {
            call,
            body: Some(Body::Error("x".repeat(size))),
            ..Envelope::default()
        })
    }

    #[tokio::test]
    async fn a_frame_takes_queued_envelopes_up_to_its_size() {
        let (outbox, mut frames) = channel(LIMITS, Arc::default());
        for call in 1..=4 {
            outbox.push(envelope(call, 20)).await.unwrap();
        }
        drop(outbox);
        let calls =
            |frame: ControlFrame| -> Vec<u64> { frame.envelopes.iter().map(|e| e.call).collect() };
        assert_eq!(calls(frames.next().await.unwrap()), [1, 2, 3]);
        assert_eq!(calls(frames.next().await.unwrap()), [4]);
        assert!(frames.next().await.is_none());
    }

    fn deferrable(call: u64) -> Box<Envelope> {
        Box::new(Envelope {
            may_wait: true,
            ..*envelope(call, 5)
        })
    }

    #[tokio::test]
    async fn deferrable_envelopes_are_batched_after_yielding() {
        let (outbox, mut frames) = channel(LIMITS, Arc::default());
        outbox.push(deferrable(1)).await.unwrap();
        for call in 2..=u64::from(TURNS) {
            assert!(frames.next().now_or_never().is_none());
            outbox.push(deferrable(call)).await.unwrap();
        }
        assert!(frames.next().now_or_never().is_none());
        let frame = frames.next().await.unwrap();
        assert_eq!(frame.envelopes.len(), usize::from(TURNS));
        outbox.push(deferrable(3)).await.unwrap();
        drop(outbox);
        assert_eq!(frames.next().await.unwrap().envelopes.len(), 1);
        assert!(frames.next().await.is_none());
    }

    #[tokio::test]
    async fn an_urgent_envelope_flushes_the_queue_at_once() {
        let (outbox, mut frames) = channel(LIMITS, Arc::default());
        outbox.push(deferrable(1)).await.unwrap();
        assert!(frames.next().now_or_never().is_none());
        outbox.push(envelope(2, 5)).await.unwrap();
        let frame = frames.next().now_or_never().unwrap().unwrap();
        assert_eq!(
            frame.envelopes.iter().map(|e| e.call).collect::<Vec<_>>(),
            [1, 2]
        );
    }

    #[tokio::test]
    async fn queued_bytes_are_bounded_and_released_with_the_frame() {
        let (outbox, mut frames) = channel(LIMITS, Arc::default());
        outbox.push(envelope(1, 70)).await.unwrap();
        let mut second = Box::pin(outbox.push(envelope(2, 70)));
        assert!(second.as_mut().now_or_never().is_none(), "no room yet");
        assert!(frames.next().await.is_some());
        second.await.unwrap();
    }

    #[tokio::test]
    async fn an_envelope_over_the_queue_capacity_is_sent_alone() {
        let (outbox, mut frames) = channel(LIMITS, Arc::default());
        outbox.push(envelope(1, 150)).await.unwrap();
        assert!(outbox.push(envelope(2, 1)).now_or_never().is_none());
        assert_eq!(frames.next().await.unwrap().envelopes.len(), 1);
        assert!(matches!(
            outbox.push(envelope(3, 300)).await,
            Err(PushError::TooLarge { max: 200, .. })
        ));
    }

    #[tokio::test]
    async fn a_dropped_reader_ends_the_queue() {
        let (outbox, frames) = channel(LIMITS, Arc::default());
        drop(frames);
        outbox.closed().await;
        assert_eq!(outbox.push(envelope(1, 1)).await, Err(PushError::Closed));
    }
}
