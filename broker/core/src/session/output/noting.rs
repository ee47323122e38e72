//! Keeps the [`Notes`] of an output: they exist only while messages are refused or dropped, or while a trace runs.

use std::sync::Arc;

use flotte_mqtt::ClientId;
use flotte_mqtt::session::{Delivery, Settled, Stage, Tally};
use flotte_otlp::Span;

use super::Output;
use crate::activity::{Event, Notes, Recording};

impl Output {
    /// The notes, for a caller that adds to them.
    pub fn notes(&mut self) -> &mut Notes {
        self.notes.get_or_insert_default()
    }

    /// The sums of refused and dropped messages that are not in the ring yet.
    pub fn sums(&self) -> Vec<Event> {
        self.notes.as_deref().map_or(Vec::new(), Notes::events)
    }

    /// Removes the sums that are due at this time, and returns them.
    pub fn take_sums(&mut self, now_us: u64) -> Vec<Event> {
        let sums = self.notes.as_mut().map(|notes| notes.take_due(now_us));
        self.notes.take_if(|notes| notes.is_empty());
        sums.unwrap_or_default()
    }

    /// Replaces the traces that watch this output.
    pub fn set_traces(&mut self, client: &ClientId, traces: Vec<Arc<Recording>>) {
        let buffered = self.buffer.len();
        self.notes().set_traces(client, traces, buffered);
        self.notes.take_if(|notes| notes.is_empty());
    }

    /// The notes, while a trace watches this output.
    pub fn traced(&self) -> Option<&Notes> {
        self.notes.as_deref().filter(|notes| notes.is_traced())
    }

    /// Like [`Outbound::enqueue_at`](flotte_mqtt::session::Outbound::enqueue_at), and notes what becomes of the copy.
    pub(super) fn enqueue_with_notes(
        &mut self,
        stage: Stage,
        copy: Delivery,
        now_ms: u64,
    ) -> Tally {
        let traced = self.traced().map(|_| copy.clone());
        let (span, qos) = (Span::of(&copy.message), copy.qos);
        let buffer = &mut self.buffer;
        let enqueued = self.outbound.enqueue_at(stage, copy, now_ms, buffer);
        span.handle_enqueued(qos, enqueued.outcome);
        let tally = enqueued.tally;
        match traced {
            Some(copy) => self.notes().enqueued(&copy, enqueued.outcome, &tally),
            None => self.note_losses(&tally),
        }
        tally
    }

    pub(super) fn note_losses(&mut self, tally: &Tally) {
        if tally.expired > 0 || tally.dropped_total() > 0 {
            self.notes().count(tally);
        }
    }

    /// Notes the copies from the durable queue that were not sent.
    pub(super) fn note_settled(&mut self, settled: &[(u64, Settled)]) {
        for (_, fate) in settled {
            match fate {
                Settled::Expired => self.notes().skipped(None),
                Settled::Dropped(reason) => self.notes().skipped(Some(*reason)),
                _ => {}
            }
        }
    }

    /// Shows the new packets in the buffer to the traces.
    pub(super) fn note_writing(&mut self) {
        if let Some(notes) = &self.notes
            && let Some(version) = self.outbound.version()
        {
            notes.writing(&self.buffer, self.outbound.tail_mut().as_deref(), version);
        }
    }

    /// Call after bytes have left the buffer.
    pub(super) fn note_written(&mut self) {
        if let Some(notes) = &mut self.notes {
            notes.written(self.buffer.len());
        }
    }
}
