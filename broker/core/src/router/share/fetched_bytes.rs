//! Bounds the payloads that the members of shared subscriptions on this node have read from durable queues and not acknowledged.
//! Such a message stays in memory, because another local member gets it if its queue ends.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::router::Router;

/// Smaller payloads do not count. The window of a member bounds them well enough.
const PAYLOAD_BYTES_MIN: usize = 1 << 10;
/// A member may always hold this much, so no member blocks another.
const MEMBER_BYTES_MIN: usize = 256 << 10;

/// What all members hold.
#[derive(Debug, Default)]
pub struct FetchedBytes {
    all: AtomicUsize,
    /// 0 means no limit.
    max: AtomicUsize,
    has_paused: AtomicBool,
}

/// What one member holds.
#[derive(Debug, Default)]
pub struct Holding {
    bytes: AtomicUsize,
    is_paused: AtomicBool,
}

impl Router {
    /// Sets the bound. Call it regularly: a paused member does not notice that others have made room.
    pub fn limit_fetched(&self, bytes: Option<u64>) {
        let max = bytes.and_then(|bytes| usize::try_from(bytes).ok());
        self.fetched.max.store(max.unwrap_or(0), Ordering::Relaxed);
        if !self.fetched.has_paused.swap(false, Ordering::SeqCst) {
            return;
        }
        let consumers = self.consumers.lock();
        let all = consumers.values().flat_map(|members| members.values());
        let paused: Vec<_> = all.filter(|one| one.holding.resume()).cloned().collect();
        drop(consumers);
        paused.iter().for_each(|one| one.fetch());
    }
}

impl FetchedBytes {
    /// Tells whether a member may read further messages.
    pub fn may_read(&self, member: &Holding) -> bool {
        let max = self.max.load(Ordering::Relaxed);
        if max == 0 || self.all.load(Ordering::Relaxed) < max {
            return true;
        }
        // Set the flag first: a release in between then sees it.
        member.is_paused.store(true, Ordering::SeqCst);
        self.has_paused.store(true, Ordering::SeqCst);
        member.bytes.load(Ordering::SeqCst) < MEMBER_BYTES_MIN
    }

    pub fn add(&self, member: &Holding, payload_bytes: usize) {
        if payload_bytes >= PAYLOAD_BYTES_MIN {
            self.all.fetch_add(payload_bytes, Ordering::Relaxed);
            member.bytes.fetch_add(payload_bytes, Ordering::SeqCst);
        }
    }

    /// Returns whether the member was paused, and must try to read again.
    pub fn release(&self, member: &Holding, payload_bytes: usize) -> bool {
        if payload_bytes < PAYLOAD_BYTES_MIN {
            return false;
        }
        self.all.fetch_sub(payload_bytes, Ordering::Relaxed);
        member.bytes.fetch_sub(payload_bytes, Ordering::SeqCst);
        member.resume()
    }
}

impl Holding {
    /// Returns whether the member was paused.
    fn resume(&self) -> bool {
        self.is_paused.swap(false, Ordering::SeqCst)
    }
}
