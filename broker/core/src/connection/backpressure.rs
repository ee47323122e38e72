//! The reasons to stop reading from a client that have nothing to do with the order of its packets. No message is dropped: TCP slows
//! the client down.

use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::{FutureExt, LocalBoxFuture};

use super::publish::full_disk::DiskCheck;
use crate::admission::{Admission, RateLimiter};
use crate::metrics::Count;
use crate::session::Session;

/// While memory is low, a client may publish at most once in this time. Reading does not stop completely, because the same
/// clients may send the packets that free memory.
const MEMORY_HOLD: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Backpressure {
    /// Set when a publish finds a link or session group full. Resolves when there is room again.
    capacity: Option<LocalBoxFuture<'static, ()>>,
    /// A publish that waits for the answer of a full group.
    disk_check: Option<Box<DiskCheck>>,
    /// Created at the first publish while rate limits apply.
    throttle: Option<Box<Throttle>>,
    /// The last publish with a packet id made too many acknowledgements wait. Otherwise, nobody needs a lock to know that there is room.
    has_filled_window: bool,
}

/// A client's usage of its rate limits.
#[derive(Debug, Default)]
struct Throttle {
    messages: RateLimiter,
    bytes: RateLimiter,
    /// Reading is paused until this time on the worker's clock. The connection's deadline ends the pause.
    held_until_ms: Option<u64>,
}

impl Backpressure {
    #[inline]
    pub(super) fn is_paused(&self, session: &Session) -> bool {
        self.capacity.is_some()
            || self.disk_check.is_some()
            || self.held_until_ms().is_some()
            || self.has_filled_window && session.inbound().lock().is_full()
    }

    pub(super) fn set_window_filled(&mut self, is_filled: bool) {
        self.has_filled_window = is_filled;
    }

    /// Pauses until `capacity` resolves.
    pub(super) fn await_capacity(&mut self, capacity: LocalBoxFuture<'static, ()>) {
        self.capacity = Some(capacity);
    }

    /// Ready once, when that pause ends. Returns `None` if there is none.
    pub(super) fn poll_capacity(&mut self, cx: &mut Context<'_>) -> Option<Poll<()>> {
        let polled = self.capacity.as_mut()?.poll_unpin(cx);
        Some(polled.map(|()| self.capacity = None))
    }

    /// Pauses until the group of `check` has answered.
    pub(super) fn await_disk_check(&mut self, check: DiskCheck) {
        self.disk_check = Some(Box::new(check));
    }

    pub(super) fn poll_disk_check(&mut self, cx: &mut Context<'_>) -> Poll<Box<DiskCheck>> {
        if let Some(check) = &mut self.disk_check {
            ready!(check.poll_answer(cx));
        }
        self.disk_check.take().map_or(Poll::Pending, Poll::Ready)
    }

    /// Counts a publish, and pauses if a rate limit is exceeded or memory is low.
    pub(super) fn limit_rate(&mut self, admission: &Admission, bytes: usize, now_ms: u64) {
        let (messages_rate, bytes_rate) = admission.publish_rates();
        let throttle = self.throttle.get_or_insert_default();
        let now_us = now_ms * 1_000;
        let over_us = throttle
            .messages
            .add(now_us, 1, messages_rate)
            .max(throttle.bytes.add(now_us, bytes as u64, bytes_rate));
        let mut hold_ms = over_us.div_ceil(1_000);
        if hold_ms > 0 {
            Count::HELD_BY_RATE.add(1);
        }
        if admission.is_short_of_memory() {
            Count::HELD_BY_MEMORY.add(1);
            hold_ms = hold_ms.max(MEMORY_HOLD.as_millis() as u64);
        }
        throttle.held_until_ms = (hold_ms > 0).then(|| now_ms.saturating_add(hold_ms));
    }

    /// Forgets the usage, because no rate limit applies.
    pub(super) fn lift_rate_limit(&mut self) {
        self.throttle = None;
    }

    /// The end of a pause for a rate limit.
    pub(super) fn held_until_ms(&self) -> Option<u64> {
        self.throttle.as_ref()?.held_until_ms
    }

    /// Ends that pause if its time is over, and returns whether it did.
    pub(super) fn release(&mut self, now_ms: u64) -> bool {
        let held = self.throttle.as_mut().map(|one| &mut one.held_until_ms);
        held.is_some_and(|held| held.take_if(|until| *until <= now_ms).is_some())
    }
}
