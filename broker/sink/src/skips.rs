//! Counts the messages that the sinks have skipped at this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotte_cluster::sinks::Sink;
use parking_lot::Mutex;

/// The counts by the id of the sink.
#[derive(Debug, Default)]
pub struct Skips(Mutex<BTreeMap<u64, u64>>);

impl Skips {
    pub fn of(&self, sink: &Sink) -> u64 {
        self.0.lock().get(&sink.record.id).copied().unwrap_or(0)
    }

    pub(crate) fn add(&self, sink: &Sink, messages: u64) {
        if messages > 0 {
            *self.0.lock().entry(sink.record.id).or_default() += messages;
        }
    }

    /// Forgets all other sinks.
    pub(crate) fn keep(&self, sinks: &[Arc<Sink>]) {
        let exists = |id: u64| sinks.iter().any(|sink| sink.record.id == id);
        self.0.lock().retain(|id, _| exists(*id));
    }
}
