//! The message counters of sessions, and their change between two moments.

use std::sync::Arc;

use foldhash::fast::RandomState;
use hashbrown::HashMap;

use super::Session;

/// Messages since the session came to this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    pub received: u64,
    pub sent: u64,
    pub dropped: u64,
}

/// The counters of the sessions at one moment. Counters are *partial* if they lack the drops of the session group.
#[derive(Debug, Default)]
pub struct EarlierCounters(HashMap<(usize, u64), (Counters, bool), RandomState>);

impl EarlierCounters {
    /// Counters that are known to be 0 take no memory.
    pub fn insert(&mut self, session: &Arc<Session>, counters: Counters, is_partial: bool) {
        if is_partial || counters != Counters::default() {
            self.0.insert(key(session), (counters, is_partial));
        }
    }

    pub fn change_of(&self, session: &Arc<Session>, now: Counters, is_partial: bool) -> Counters {
        let (mut before, was_partial) = self.0.get(&key(session)).copied().unwrap_or_default();
        // Only the new counters have the drops of the session group, which may be old.
        if was_partial && !is_partial {
            before.dropped = now.dropped;
        }
        Counters {
            received: now.received.saturating_sub(before.received),
            sent: now.sent.saturating_sub(before.sent),
            dropped: now.dropped.saturating_sub(before.dropped),
        }
    }
}

/// Identifies a session without keeping it alive. A later session may get the same address, so the epoch is added.
fn key(session: &Arc<Session>) -> (usize, u64) {
    (Arc::as_ptr(session).addr(), session.epoch())
}
