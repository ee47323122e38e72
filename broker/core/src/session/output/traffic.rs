//! Counts what one session sends and drops, for operators. The lock of the output guards the counters.

use flotte_mqtt::session::{DropReason, Readiness, Settled, Tally};

use super::Output;
use crate::metrics;

impl Output {
    /// The number of PUBLISH packets for the client, including resends.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// The number of dropped copies, and the reason of the latest drop.
    pub fn dropped(&self) -> (u64, Option<DropReason>) {
        (self.dropped.into(), self.last_drop)
    }

    /// The bytes of the waiting QoS 0 copies, and those of all copies if the session is live.
    pub fn shortage_bytes(&self) -> [usize; 2] {
        self.outbound.shortage_bytes()
    }

    /// Drops the oldest copies beyond the limit of the queue.
    pub fn shrink(&mut self, now_ms: u64) {
        let tally = self.outbound.shrink(now_ms);
        self.count(&tally);
    }

    /// Tells whether the socket takes no more bytes.
    pub fn is_socket_full(&self) -> bool {
        self.blocked && !self.withheld
    }

    /// Tells whether the next QoS 1 or 2 copy must wait for an acknowledgement.
    pub fn is_window_full(&self) -> bool {
        match self.outbound.readiness(0) {
            Readiness::Waiting => true,
            // With room in the socket, a full queue gets room only from an acknowledgement.
            Readiness::Full => self.counts().1 > 0 && !self.blocked,
            _ => false,
        }
    }

    /// A number that changes when an acknowledgement makes room in the window.
    pub fn window_start(&self) -> u64 {
        self.stored_done_end() + self.secondary_progress().0
    }

    /// Adds a tally to the metrics of the node, and to the counters and notes of the session.
    pub(super) fn count(&mut self, tally: &Tally) {
        self.count_without_notes(tally);
        self.note_losses(tally);
    }

    /// Like [`Output::count`], for a tally that is already in the notes.
    pub(super) fn count_without_notes(&mut self, tally: &Tally) {
        metrics::count(tally);
        self.sent += u64::from(tally.published.iter().sum::<u32>());
        if tally.dropped_total() > 0 {
            for reason in DropReason::ALL {
                self.count_drops(reason, tally.dropped(reason));
            }
        }
    }

    /// Counts the dropped copies of the durable queue, which are in no tally.
    pub(super) fn count_settled(&mut self, settled: &[(u64, Settled)]) {
        for (_, outcome) in settled {
            if let Settled::Dropped(reason) = outcome {
                self.count_drops(*reason, 1);
            }
        }
    }

    fn count_drops(&mut self, reason: DropReason, copies: u32) {
        if copies > 0 && reason != DropReason::ShareMoved {
            self.dropped = self.dropped.saturating_add(copies);
            self.last_drop = Some(reason);
        }
    }
}
