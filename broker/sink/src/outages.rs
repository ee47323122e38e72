//! The lanes that this node cannot deliver, with their last errors.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use flotte_cluster::log_limit::LOG_EVERY;
use flotte_cluster::sinks::Sink;
use parking_lot::Mutex;
use tracing::warn;

#[derive(Debug, Default)]
pub struct Outages {
    /// A pump removes its entry when it ends.
    errors: Mutex<BTreeMap<Bytes, String>>,
    /// The log lines of the last minute, by sink and text.
    logged: Mutex<BTreeMap<(u64, &'static str), Instant>>,
}

impl Outages {
    /// The error of one of the sink's lanes.
    pub fn error_of(&self, sink: &Sink) -> Option<String> {
        let errors = self.errors.lock();
        sink.lanes()
            .iter()
            .find_map(|lane| errors.get(lane))
            .cloned()
    }

    pub(crate) fn begin(&self, sink: &Sink, lane: &Bytes, error: String) {
        self.warn(
            sink,
            "a sink is down, and its messages wait: see `flotte ctl sinks`",
            &error,
        );
        self.errors.lock().insert(lane.clone(), error);
    }

    pub(crate) fn end(&self, lane: &Bytes) {
        self.errors.lock().remove(lane);
    }

    /// Logs a text at most once a minute for each sink.
    pub(crate) fn warn(&self, sink: &Sink, text: &'static str, why: &str) {
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < LOG_EVERY);
        logged.entry((sink.record.id, text)).or_insert_with(|| {
            warn!(sink = sink.record.name, why, "{text}");
            Instant::now()
        });
    }
}
