//! Bounds the memory that durable sessions encode ahead of their sockets. A queue holds a broadcast once, but a fleet that returns at
//! once encodes it for each client, and faster than the memory is measured.

use std::sync::atomic::{AtomicU64, Ordering};

/// What a connection with a grant may hold: its buffer after growing, and its page of copies.
const GRANT_BYTES: u64 = 512 << 10;

/// Each measurement of the memory begins a round with new grants. A session without one is thrifty.
#[derive(Debug)]
pub struct BufferGrants {
    round: AtomicU64,
    left: AtomicU64,
}

/// The last round in which a session has got a grant.
#[derive(Debug, Default)]
pub struct Grant(AtomicU64);

impl Default for BufferGrants {
    fn default() -> Self {
        Self {
            round: 1.into(),
            left: u64::MAX.into(),
        }
    }
}

impl BufferGrants {
    /// Grants half of the memory that is free. `None` means no limit.
    pub fn renew(&self, free_bytes: Option<u64>) {
        let count = free_bytes.map_or(u64::MAX, |bytes| bytes / 2 / GRANT_BYTES);
        self.left.store(count, Ordering::Relaxed);
        self.round.fetch_add(1, Ordering::Relaxed);
    }

    /// Tells whether a session may fill a large buffer.
    pub(super) fn take(&self, grant: &Grant) -> bool {
        let (order, round) = (Ordering::Relaxed, self.round.load(Ordering::Relaxed));
        let is_granted = grant.0.load(order) == round
            || (self
                .left
                .fetch_update(order, order, |left| left.checked_sub(1)))
            .is_ok();
        if is_granted {
            grant.0.store(round, order);
        }
        is_granted
    }
}
