//! The configured limits of sessions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// A queue of this size loses nothing in a shortage of memory.
pub const SHORT_QUEUE_BYTES: usize = 256 << 10;

/// The limits of an outbound half; shared by all sessions.
#[derive(Debug, Clone)]
pub struct OutboundConfig {
    /// The maximum number of copies held, including those in flight.
    pub queue_max_messages: usize,
    /// The maximum bytes of copies held. A shared payload counts in each queue.
    pub queue_max_bytes: usize,
    pub overflow: Overflow,
    /// Whether QoS 0 is queued while the client is offline.
    pub queue_qos0_offline: bool,
    /// The maximum window, even if the client's Receive Maximum is higher.
    pub inflight_max: u16,
    /// The maximum number of outbound topic aliases per client.
    pub topic_alias_max: u16,
    /// Once the caller's buffer holds this many bytes, publishes are queued instead of written.
    pub dst_bytes_max: usize,
    pub shortage: Arc<Shortage>,
}

/// What the owner of the sessions demands of their queues while its memory is short.
#[derive(Debug, Default)]
pub struct Shortage {
    /// 0 means no limit.
    qos0_bytes_max: AtomicUsize,
    live_bytes_max: AtomicUsize,
    is_severe: AtomicBool,
}

impl Shortage {
    /// Limits the waiting QoS 0 copies of each session, and all copies of a live session. Beyond that, its queue counts as full.
    pub fn set_limits(&self, qos0_bytes: Option<usize>, live_bytes: Option<usize>) {
        self.qos0_bytes_max
            .store(qos0_bytes.unwrap_or(0), Ordering::Relaxed);
        self.live_bytes_max
            .store(live_bytes.unwrap_or(0), Ordering::Relaxed);
    }

    /// While this is set, only the short queues of live sessions grow.
    pub fn set_severe(&self, is_severe: bool) {
        self.is_severe.store(is_severe, Ordering::Relaxed);
    }

    pub(super) fn qos0_bytes_max(&self) -> usize {
        limit(&self.qos0_bytes_max)
    }

    /// The limit for a live session that holds `held` bytes.
    pub(super) fn live_bytes_max(&self, held: usize) -> usize {
        let cap = limit(&self.live_bytes_max);
        match self.is_severe.load(Ordering::Relaxed) {
            true => cap.min(held.max(SHORT_QUEUE_BYTES)),
            false => cap,
        }
    }
}

fn limit(bytes: &AtomicUsize) -> usize {
    match bytes.load(Ordering::Relaxed) {
        0 => usize::MAX,
        bytes => bytes,
    }
}

impl Default for OutboundConfig {
    fn default() -> Self {
        Self {
            queue_max_messages: 10_000,
            queue_max_bytes: 64 << 20,
            overflow: Overflow::DropOld,
            queue_qos0_offline: false,
            inflight_max: 1_024,
            topic_alias_max: 64,
            dst_bytes_max: 256 << 10,
            shortage: Arc::default(),
        }
    }
}

/// What a full queue does with the next copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overflow {
    /// Drops the oldest unsent copy, QoS 0 first. A new QoS 0 copy can evict only QoS 0.
    DropOld,
    DropNew,
}

/// The limits of an inbound half, as CONNACK announces them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InboundConfig {
    /// QoS 1 and 2 publishes that may be unacknowledged at once; at least 1.
    pub receive_maximum: u16,
    /// The greatest topic alias that the client may use; 0 for none.
    pub topic_alias_maximum: u16,
}

impl Default for InboundConfig {
    fn default() -> Self {
        Self {
            receive_maximum: 1_024,
            topic_alias_maximum: 64,
        }
    }
}
