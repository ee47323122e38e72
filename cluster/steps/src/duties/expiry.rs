//! The leader searches for expired messages in queues that nobody reads. Otherwise these messages would use space and count as
//! queued until their client returns.

use flotte_cluster_state::group::Sessions;
use flotte_proto::DropExpired;

/// The pause between two steps of a search, and (below) between two searches.
const STEP_MS: u64 = 50;
const PAUSE_MS: u64 = 1_000;
/// The maximum number of shared subscriptions per command. The next search finds the rest.
const SHARES_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct ExpirySweep {
    /// The position among the sessions at which the next step starts.
    from: usize,
    /// The state time at which the next step is due.
    next_ms: u64,
    /// Long queues have unfinished paging.
    is_paging: bool,
    /// The state time from which the next command for them is due.
    paging_ms: u64,
}

impl ExpirySweep {
    pub fn is_busy(&self) -> bool {
        self.from != 0 || self.is_paging
    }

    /// Runs the next step if it is due. Returns a command if the step found expired messages.
    pub fn poll(&mut self, sessions: &Sessions, now_ms: u64) -> Option<DropExpired> {
        if now_ms < self.next_ms || sessions.counts().queued() == 0 {
            return self.poll_paging(sessions, now_ms);
        }
        let (clients, next) = sessions.with_expired(self.from, now_ms);
        let mut shares = Vec::new();
        if next.is_none() {
            shares.extend(sessions.shares_with_expired(now_ms).take(SHARES_MAX));
        }
        self.from = next.unwrap_or(0);
        self.next_ms = now_ms + next.map_or(PAUSE_MS, |_| STEP_MS);
        (!clients.is_empty() || !shares.is_empty())
            .then_some(DropExpired { clients, shares })
            .or_else(|| self.poll_paging(sessions, now_ms))
    }

    fn poll_paging(&mut self, sessions: &Sessions, now_ms: u64) -> Option<DropExpired> {
        let command = sessions.unfinished();
        self.is_paging = command.is_some();
        command
            .filter(|_| now_ms >= self.paging_ms)
            .inspect(|_| self.paging_ms = now_ms + STEP_MS)
    }
}
