//! The lanes that this node cannot deliver, with their last errors.

use std::collections::BTreeMap;
use std::time::Instant;

use bytes::Bytes;
use flotte_cluster::log_limit::LOG_EVERY;
use flotte_cluster::sinks::Sink;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::warn;

#[derive(Debug, Default)]
pub struct Outages {
    /// A pump removes its entry when it ends.
    errors: Mutex<BTreeMap<Bytes, Outage>>,
    /// The log lines of the last minute, by sink and text.
    logged: Mutex<BTreeMap<(u64, &'static str), Instant>>,
}

#[derive(Debug)]
struct Outage {
    error: String,
    suspect: Option<Suspect>,
}

/// The first message of a lane, once it has failed alone.
#[derive(Debug, Clone)]
pub(crate) struct Suspect {
    pub number: u64,
    /// The id of its record.
    pub id: String,
    /// Cancelled when an operator makes it a dead letter.
    pub skip: CancellationToken,
}

impl Outages {
    /// The error of one of the sink's lanes.
    pub fn error_of(&self, sink: &Sink) -> Option<String> {
        let errors = self.errors.lock();
        let outage = sink.lanes().iter().find_map(|lane| errors.get(lane));
        outage.map(|outage| outage.error.clone())
    }

    /// Tells each lane of the sink to make a dead letter of the record that has failed alone. Returns the ids of those records.
    pub fn skip(&self, sink: &Sink) -> Vec<String> {
        let errors = self.errors.lock();
        let suspects = (sink.lanes().iter()).filter_map(|lane| errors.get(lane)?.suspect.as_ref());
        let skip = |suspect: &Suspect| {
            suspect.skip.cancel();
            suspect.id.clone()
        };
        suspects.map(skip).collect()
    }

    pub(crate) fn begin(&self, sink: &Sink, lane: &Bytes, error: String, suspect: Option<Suspect>) {
        self.warn(
            sink,
            "a sink is down, and its messages wait: see `flotte ctl sinks`",
            &error,
        );
        self.errors
            .lock()
            .insert(lane.clone(), Outage { error, suspect });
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
