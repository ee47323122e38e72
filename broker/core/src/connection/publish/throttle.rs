//! Pauses reading from a client that publishes too fast. No message is dropped: TCP backpressure slows the client. The
//! connection's deadline ends the pause, so no extra timer is needed.

use std::time::Duration;

use crate::admission::RateLimiter;
use crate::connection::Connection;
use crate::metrics::Count;

/// While memory is low, a client may publish at most once in this time. Reading does not stop completely, because the same
/// clients may send the packets that free memory.
const MEMORY_HOLD: Duration = Duration::from_secs(1);

/// A client's usage of its rate limits. Created at the first publish while limits apply.
#[derive(Debug, Default)]
pub(in crate::connection) struct Throttle {
    messages: RateLimiter,
    bytes: RateLimiter,
    /// Reading is paused until this time on the worker's clock.
    held_until_ms: Option<u64>,
}

impl Connection {
    /// Counts a publish, and pauses reading if a rate limit is exceeded or memory is low.
    pub(in crate::connection) fn limit_rate(&mut self, bytes: usize) {
        let admission = &self.worker.shared.admission;
        if !admission.throttles() {
            if let Some(rare) = &mut self.rare {
                rare.throttle = None;
            }
            return;
        }
        let (messages_rate, bytes_rate) = admission.publish_rates();
        let short_of_memory = admission.is_short_of_memory();
        let now_ms = self.worker.wheel.now_ms();
        let rare = self.rare.get_or_insert_default();
        let throttle = rare.throttle.get_or_insert_default();
        let now_us = now_ms * 1_000;
        let over_us = throttle
            .messages
            .add(now_us, 1, messages_rate)
            .max(throttle.bytes.add(now_us, bytes as u64, bytes_rate));
        let mut hold_ms = over_us.div_ceil(1_000);
        if hold_ms > 0 {
            Count::HELD_BY_RATE.add(1);
        }
        if short_of_memory {
            Count::HELD_BY_MEMORY.add(1);
            hold_ms = hold_ms.max(MEMORY_HOLD.as_millis() as u64);
        }
        throttle.held_until_ms = (hold_ms > 0).then(|| now_ms.saturating_add(hold_ms));
    }

    /// Tells whether the throttle has paused reading.
    pub(in crate::connection) fn is_held(&self) -> bool {
        self.held_until_ms().is_some()
    }

    pub(in crate::connection) fn held_until_ms(&self) -> Option<u64> {
        self.rare.as_ref()?.throttle.as_ref()?.held_until_ms
    }

    /// Ends the pause if its time is over. Keep-alive begins again, because the client's pings were not read.
    pub(in crate::connection) fn release(&mut self, now_ms: u64) {
        if let Some(throttle) = self.rare.as_mut().and_then(|rare| rare.throttle.as_mut())
            && throttle
                .held_until_ms
                .take_if(|until| *until <= now_ms)
                .is_some()
        {
            self.last_read_ms = now_ms;
        }
    }
}
