//! Counts the sessions of this node. This scans all sessions, so it runs only on demand.

use crate::state::Shared;

/// A snapshot of the counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Census {
    /// Session counts, indexed as `[durable][connected]`. A replicated session counts on the node that its client is connected
    /// to. While the client is offline, it counts on the leader of its group.
    pub sessions: [[u64; 2]; 2],
    /// Copies that this node holds, in flight included.
    pub copies: u64,
    /// Copies queued in the groups that this node leads.
    pub stored_copies: u64,
    pub nearly_full: u64,
    /// Copies sent and not yet fully acknowledged.
    pub inflight: u64,
    /// Bytes of `copies` and `stored_copies`.
    pub copy_bytes: u64,
    /// Ordinary subscriptions, plus all subscriptions of offline durable sessions.
    pub subscriptions: u64,
    /// Shared subscriptions of the sessions on this node.
    pub shared_subscriptions: u64,
}

impl Census {
    /// Counts the local sessions and the sessions of the groups that this node leads.
    pub fn take(shared: &Shared) -> Census {
        let mut census = Census::default();
        for session in shared.registry.all() {
            let connected = session.is_connected();
            census.sessions[usize::from(session.outlives_connection())][usize::from(connected)] +=
                1;
            let output = session.output().lock();
            let (copies, inflight) = output.counts();
            census.copies += (copies - output.held_stored()) as u64;
            census.inflight += inflight as u64;
            if !session.is_durable() {
                census.copy_bytes += output.held_bytes() as u64;
                census.nearly_full += u64::from(output.is_nearly_full());
            }
            drop(output);
            let subscriptions = session.subscriptions().lock();
            let in_shares = subscriptions.shared().count();
            census.subscriptions += (subscriptions.len() - in_shares) as u64;
            census.shared_subscriptions += in_shares as u64;
        }
        for led in shared.cluster().led_sessions() {
            census.sessions[1][0] += led.sums.away;
            census.subscriptions += led.sums.subscriptions;
            census.stored_copies += led.copies.queued();
            census.copy_bytes += led.sums.bytes;
            census.nearly_full += led.sums.nearly_full;
        }
        census
    }

    /// Sessions whose clients are connected.
    pub fn connected(&self) -> u64 {
        self.sessions[0][1] + self.sessions[1][1]
    }

    /// Sessions whose clients are offline.
    pub fn offline(&self) -> u64 {
        self.sessions[0][0] + self.sessions[1][0]
    }
}
