//! The leader looks for queues that nobody reads and that hold expired messages. Else these would take room, and count as queued, until
//! their client returns.

use flotte_proto::DropExpired;

use crate::group::Sessions;

/// Between two steps of a search, and between two searches.
const STEP_MS: u64 = 50;
const PAUSE_MS: u64 = 1_000;
/// Shared subscriptions of one command; the next search finds the others.
const SHARES_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Sweeping {
    /// Where the next step begins among the sessions.
    from: usize,
    /// State time of that step.
    next_ms: u64,
}

impl Sweeping {
    /// The next step, if it is due and finds something.
    pub fn poll(&mut self, sessions: &Sessions, now_ms: u64) -> Option<DropExpired> {
        if now_ms < self.next_ms || sessions.counts().queued() == 0 {
            return None;
        }
        let (clients, next) = sessions.with_expired(self.from, now_ms);
        let mut shares = Vec::new();
        if next.is_none() {
            shares.extend(sessions.shares().with_expired(now_ms).take(SHARES_MAX));
        }
        self.from = next.unwrap_or(0);
        self.next_ms = now_ms + next.map_or(PAUSE_MS, |_| STEP_MS);
        (!clients.is_empty() || !shares.is_empty()).then_some(DropExpired { clients, shares })
    }
}
