//! The outbound half of a control stream: a queue of envelopes, bounded in number and in bytes, and
//! the stream of frames made from it.
//!
//! A frame takes all queued envelopes, up to a size limit, and is sent at once. Only envelopes marked `may_wait` are held back
//! briefly. So the heartbeats or entries of all groups share a frame, and so do their responses.
//!
//! A large envelope enters the queue only while the [`Window`](super::window::Window) has room, in pieces if necessary. Small ones
//! pass it, so a slow link delays payloads, but no heartbeat and no lease.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use flotte_cluster_process::task::YIELDS;
use flotte_proto::envelope::Body;
use flotte_proto::{ControlFrame, Envelope, Hello, Piece};
use futures::Stream;
use metrics::{Counter, counter};
use prost::Message;
use prost::bytes::Bytes;
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc};

use super::Priority;
use super::inbox::Inbox;
use super::pace::Pace;

/// Smaller envelopes pass the large ones, so a CONNECT in an idle group does not wait for other groups' payloads.
pub const LARGE_FROM: usize = 2 << 10;
/// Large envelopes wait in one lane for each priority. The lanes share the window.
pub const LANES: usize = 3;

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
    pace: Arc<Pace>,
    lanes: Arc<Lanes>,
}

#[derive(Debug, Default)]
struct Lanes {
    turns: [Mutex<()>; LANES],
    /// Number of large envelopes and pieces that have entered the queue.
    moved: AtomicU64,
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
    pace: Arc<Pace>,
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
        pace: Arc::default(),
        lanes: Arc::default(),
    };
    let frames = Frames {
        queue: receiver,
        frame_bytes: limits.frame_bytes,
        held: Vec::new(),
        held_bytes: 0,
        turns: 0,
        sent: Sent::new(),
        synced,
        pace: Arc::clone(&outbox.pace),
    };
    (outbox, frames)
}

impl Outbox {
    /// Returns the other half of the stream, whose handshake has brought `theirs`.
    pub fn inbox(&self, theirs: &Hello) -> Inbox {
        self.pace.set_on(theirs.paces);
        Inbox::new(Arc::clone(&self.pace), self.limits.envelope_bytes_max)
    }

    /// Puts an envelope in the queue, once there is capacity for it. If the caller gives up, the peer does not get it. The envelope
    /// is boxed, because each future on its way would hold a copy.
    pub async fn push(&self, envelope: Box<Envelope>, priority: Priority) -> Result<(), PushError> {
        let size = envelope.encoded_len();
        if size > self.limits.envelope_bytes_max {
            return Err(PushError::TooLarge {
                size,
                max: self.limits.envelope_bytes_max,
            });
        }
        if size < LARGE_FROM || !self.pace.is_on() {
            if priority == Priority::Bulk && self.pace.is_on() {
                self.unless_closed(self.pace.room_for_small()).await?;
            }
            return self.enqueue(envelope, size).await;
        }
        let lane = priority as usize;
        let _turn = self.lanes.turns[lane].lock().await;
        if self.room(size).await? == size {
            return self.enqueue(envelope, size).await;
        }
        Box::pin(self.push_pieces(envelope, lane)).await
    }

    async fn push_pieces(&self, envelope: Box<Envelope>, lane: usize) -> Result<(), PushError> {
        let mut rest = Bytes::from(envelope.encode_to_vec());
        drop(envelope);
        let size = rest.len();
        while !rest.is_empty() {
            let piece = Piece {
                lane: lane as u32,
                offset: (size - rest.len()) as u32,
                size: size as u32,
                data: rest.split_to(self.room(rest.len()).await?),
            };
            let envelope = Priority::Now.envelope(0, Body::Piece(piece));
            let bytes = envelope.encoded_len();
            self.enqueue(envelope, bytes).await?;
        }
        Ok(())
    }

    async fn room(&self, wanted: usize) -> Result<usize, PushError> {
        let room = self.unless_closed(self.pace.room(wanted)).await?;
        self.lanes.moved.fetch_add(1, Ordering::Relaxed);
        Ok(room)
    }

    async fn unless_closed<T>(&self, wait: impl Future<Output = T>) -> Result<T, PushError> {
        tokio::select! {
            biased;
            done = wait => Ok(done),
            () = self.queue.closed() => Err(PushError::Closed),
        }
    }

    /// A number that changes while large envelopes go out.
    pub fn progress(&self) -> u64 {
        self.lanes.moved.load(Ordering::Relaxed)
    }

    /// Callers are served in order.
    async fn enqueue(&self, envelope: Box<Envelope>, size: usize) -> Result<(), PushError> {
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
        let place = self.queue.reserve().await.map_err(|_| PushError::Closed)?;
        self.pace.note_queued(size);
        place.send(queued);
        Ok(())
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
    fn frame(&mut self) -> ControlFrame {
        while self.held_bytes < self.frame_bytes {
            let Ok(next) = self.queue.try_recv() else {
                break;
            };
            self.held_bytes += next.size;
            self.held.push(next);
        }
        let mut frame = ControlFrame {
            envelopes: self.held.drain(..).map(|queued| *queued.envelope).collect(),
            synced: self.synced.load(Ordering::Acquire),
            ..ControlFrame::default()
        };
        self.pace
            .stamp(&mut frame, std::mem::take(&mut self.held_bytes));
        self.sent.frames.increment(1);
        self.sent.envelopes.increment(frame.envelopes.len() as u64);
        frame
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
                        return Poll::Ready(Some(self.frame()));
                    }
                }
                Poll::Ready(None) if self.held.is_empty() => return Poll::Ready(None),
                Poll::Pending if self.held.is_empty() => {
                    return match self.pace.poll_needs_frame(cx.waker()) {
                        true => Poll::Ready(Some(self.frame())),
                        false => Poll::Pending,
                    };
                }
                Poll::Pending if self.turns < YIELDS => {
                    self.turns += 1;
                    // Yield, so that all other ready tasks run first.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Poll::Ready(None) | Poll::Pending => return Poll::Ready(Some(self.frame())),
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::future::BoxFuture;
    use futures::{FutureExt, StreamExt};

    use super::*;
    use crate::window::BYTES_FIRST;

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
            outbox
                .push(envelope(call, 20), Priority::Now)
                .await
                .unwrap();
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
        outbox.push(deferrable(1), Priority::Now).await.unwrap();
        for call in 2..=u64::from(YIELDS) {
            assert!(frames.next().now_or_never().is_none());
            outbox.push(deferrable(call), Priority::Now).await.unwrap();
        }
        assert!(frames.next().now_or_never().is_none());
        let frame = frames.next().await.unwrap();
        assert_eq!(frame.envelopes.len(), usize::from(YIELDS));
        outbox.push(deferrable(3), Priority::Now).await.unwrap();
        drop(outbox);
        assert_eq!(frames.next().await.unwrap().envelopes.len(), 1);
        assert!(frames.next().await.is_none());
    }

    #[tokio::test]
    async fn an_urgent_envelope_flushes_the_queue_at_once() {
        let (outbox, mut frames) = channel(LIMITS, Arc::default());
        outbox.push(deferrable(1), Priority::Now).await.unwrap();
        assert!(frames.next().now_or_never().is_none());
        outbox.push(envelope(2, 5), Priority::Now).await.unwrap();
        let frame = frames.next().now_or_never().unwrap().unwrap();
        assert_eq!(
            frame.envelopes.iter().map(|e| e.call).collect::<Vec<_>>(),
            [1, 2]
        );
    }

    #[tokio::test]
    async fn queued_bytes_are_bounded_and_released_with_the_frame() {
        let (outbox, mut frames) = channel(LIMITS, Arc::default());
        outbox.push(envelope(1, 70), Priority::Now).await.unwrap();
        let mut second = Box::pin(outbox.push(envelope(2, 70), Priority::Now));
        assert!(second.as_mut().now_or_never().is_none(), "no room yet");
        assert!(frames.next().await.is_some());
        second.await.unwrap();
    }

    #[tokio::test]
    async fn an_envelope_over_the_queue_capacity_is_sent_alone() {
        let (outbox, mut frames) = channel(LIMITS, Arc::default());
        outbox.push(envelope(1, 150), Priority::Now).await.unwrap();
        assert!(
            outbox
                .push(envelope(2, 1), Priority::Now)
                .now_or_never()
                .is_none()
        );
        assert_eq!(frames.next().await.unwrap().envelopes.len(), 1);
        assert!(matches!(
            outbox.push(envelope(3, 300), Priority::Now).await,
            Err(PushError::TooLarge { max: 200, .. })
        ));
    }

    #[tokio::test]
    async fn a_dropped_reader_ends_the_queue() {
        let (outbox, frames) = channel(LIMITS, Arc::default());
        drop(frames);
        outbox.closed().await;
        assert_eq!(
            outbox.push(envelope(1, 1), Priority::Now).await,
            Err(PushError::Closed)
        );
    }

    /// Two ends of a stream, whose frames a test carries by hand.
    struct Wire {
        outbox: Outbox,
        ends: [(Frames, Inbox); 2],
        _other: Outbox,
    }

    impl Wire {
        fn new(paces: bool) -> Self {
            let hello = Hello {
                paces,
                ..Hello::default()
            };
            let end = || channel(crate::NetConfig::default().outbox_limits(), Arc::default());
            let ((outbox, ours), (other, theirs)) = (end(), end());
            Self {
                ends: [(ours, outbox.inbox(&hello)), (theirs, other.inbox(&hello))],
                outbox,
                _other: other,
            }
        }

        fn push(&self, call: u64, size: usize, priority: Priority) -> BoxFuture<'static, ()> {
            let outbox = self.outbox.clone();
            let push = async move { outbox.push(envelope(call, size), priority).await.unwrap() };
            tokio::task::unconstrained(push).boxed()
        }

        /// One round trip. Returns the bytes that went out, and the envelopes that arrived.
        fn carry(&mut self) -> (usize, Vec<Envelope>) {
            let [(ours, our_inbox), (theirs, their_inbox)] = &mut self.ends;
            let next =
                |frames: &mut Frames| tokio::task::unconstrained(frames.next()).now_or_never();
            let (mut bytes, mut arrived) = (0, Vec::new());
            while let Some(frame) = next(ours).flatten() {
                bytes += frame.encoded_len();
                arrived.extend(their_inbox.open(frame).unwrap());
            }
            while let Some(frame) = next(theirs).flatten() {
                assert_eq!(our_inbox.open(frame), Ok(Vec::new()));
            }
            (bytes, arrived)
        }

        /// Polls the pushes in their order, until all are done. Returns what arrived.
        fn finish(&mut self, mut pushes: Vec<BoxFuture<'static, ()>>) -> Vec<Envelope> {
            let mut arrived = Vec::new();
            while !pushes.is_empty() {
                pushes.retain_mut(|push| push.now_or_never().is_none());
                let (bytes, more) = self.carry();
                assert!(bytes > 0);
                arrived.extend(more);
            }
            arrived
        }
    }

    const LARGE: usize = 1 << 20;
    const PRIORITIES: [Priority; LANES] = [Priority::Now, Priority::MayWait, Priority::Bulk];

    #[tokio::test]
    async fn a_small_envelope_passes_a_large_one() {
        for priority in PRIORITIES {
            let mut wire = Wire::new(true);
            let pushes = vec![wire.push(1, LARGE, priority), wire.push(2, 9, priority)];
            assert!(wire.finish(pushes) == [*envelope(2, 9), *envelope(1, LARGE)]);
        }
    }

    #[tokio::test]
    async fn only_a_window_goes_out_before_the_first_confirmation() {
        let mut wire = Wire::new(true);
        let mut push = wire.push(1, LARGE, Priority::Bulk);
        assert!((&mut push).now_or_never().is_none());
        assert!(wire.carry().0 < BYTES_FIRST as usize + 100);
    }

    #[tokio::test]
    async fn small_bulk_envelopes_fill_at_most_two_windows() {
        let mut wire = Wire::new(true);
        let fits = |wire: &Wire, priority| wire.push(1, 1_000, priority).now_or_never().is_some();
        let queued = (0..1_000)
            .take_while(|_| fits(&wire, Priority::Bulk))
            .count();
        assert_eq!(queued, 33);
        assert!(fits(&wire, Priority::Now));
        wire.carry();
        assert!(fits(&wire, Priority::Bulk));
    }

    #[tokio::test]
    async fn an_abandoned_envelope_does_not_arrive_and_frees_its_lane() {
        let mut wire = Wire::new(true);
        assert!(wire.push(1, LARGE, Priority::Bulk).now_or_never().is_none());
        let lanes = (2..).zip(PRIORITIES);
        let pushes = lanes.map(|(call, priority)| wire.push(call, LARGE, priority));
        let pushes = pushes.collect();
        let mut arrived = wire.finish(pushes);
        arrived.sort_by_key(|envelope| envelope.call);
        assert!(arrived == [2, 3, 4].map(|call| *envelope(call, LARGE)));
    }

    #[tokio::test]
    async fn an_older_peer_gets_whole_envelopes_and_no_empty_frame() {
        let mut wire = Wire::new(false);
        for call in 1..=3 {
            wire.push(call, LARGE, Priority::Bulk).await;
            let frame = wire.ends[0].0.next().await.unwrap();
            assert!(frame.envelopes == [*envelope(call, LARGE)]);
            assert!(wire.ends[0].0.next().now_or_never().is_none());
        }
    }

    #[tokio::test]
    async fn a_wait_for_room_ends_with_the_stream() {
        let Wire { outbox, ends, .. } = Wire::new(true);
        let mut push = Box::pin(outbox.push(envelope(1, LARGE), Priority::Bulk));
        assert!(push.as_mut().now_or_never().is_none());
        drop(ends);
        assert_eq!(push.await, Err(PushError::Closed));
    }
}
