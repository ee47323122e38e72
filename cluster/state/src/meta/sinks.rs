//! Connects the sinks to the meta group.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flotte_cluster_sink_catalog::{Change, Outcome, SinkRecord, Sinks};
use flotte_proto::{ChangeSink, SinkReply};
use prost::Message as _;
use tokio::sync::Notify;

use super::{Effects, MetaMachine, MetaState};

#[derive(Debug, Default)]
pub(super) struct SinkNews {
    has_any: AtomicBool,
    changed: Notify,
}

impl SinkNews {
    /// Call it while the state is locked.
    pub(super) fn update(&self, sinks: &Sinks) {
        self.has_any.store(!sinks.is_empty(), Ordering::Release);
        self.changed.notify_one();
    }
}

impl MetaState {
    pub fn sinks(&self) -> &Sinks {
        &self.sinks
    }

    pub(super) fn change_sink(
        &mut self,
        command: ChangeSink,
        effects: &mut Effects,
    ) -> Result<Bytes, String> {
        effects.sinks = true;
        let outcome = if self.is_restoring() {
            Outcome::Restoring
        } else {
            let change = command.change.ok_or("ChangeSink without a change")?;
            let (Change::Set(SinkRecord { name, .. }) | Change::Remove(name)) = &change;
            let version = self.sinks.get(name).map(|sink| sink.record.version);
            match command.precondition {
                Some(precondition) if !precondition.holds(version) => Outcome::Conflict,
                _ => self.sinks.apply(change, self.index)?,
            }
        };
        Ok(SinkReply {
            outcome: outcome.into(),
        }
        .encode_to_vec()
        .into())
    }
}

impl MetaMachine {
    /// Takes no lock.
    #[inline]
    pub fn has_sinks(&self) -> bool {
        self.sink_news.has_any.load(Ordering::Acquire)
    }

    /// Waits until sinks may have changed since the last call. Supports only one caller.
    pub async fn sinks_changed(&self) {
        self.sink_news.changed.notified().await;
    }
}
