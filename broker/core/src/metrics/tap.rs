//! Copies a few metrics on their way to the Prometheus recorder, which can be read only by rendering all of them. The copies have
//! finer buckets, and cost one atomic addition for each observation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{
    Counter, CounterFn, Gauge, Histogram, HistogramFn, Key, KeyName, Label, Metadata, Recorder,
    SharedString, Unit,
};

/// Buckets for each doubling of a duration. The middle of a bucket is then within 5 % of its values.
const STEPS: f64 = 8.0;
/// The lower end of the first bucket.
const LEAST_S: f64 = 1e-6;
/// Enough for two minutes.
const BUCKETS: usize = 27 * STEPS as usize;

/// The copies of this process. Like the recorder, they are global.
pub static TAPPED: Tapped = Tapped {
    ack: Observations::new(),
    deliver: Observations::new(),
    commit: Observations::new(),
    fsync: Observations::new(),
    proposals: AtomicU64::new(0),
    leases_lost: AtomicU64::new(0),
    damaged_files: AtomicU64::new(0),
    clients_refused: AtomicU64::new(0),
    proxies_refused: AtomicU64::new(0),
    admin_requests_refused: AtomicU64::new(0),
    backlog_expired: AtomicU64::new(0),
    backlog_taken: AtomicU64::new(0),
};

/// The copied metrics, summed over their labels.
pub struct Tapped {
    /// The time until a publish is acknowledged.
    pub ack: Observations,
    /// The time until a publish is written to local subscribers.
    pub deliver: Observations,
    /// The time until an entry is committed and applied.
    pub commit: Observations,
    /// The time of a sync of the journal.
    pub fsync: Observations,
    /// Batches proposed to the leaders on this node since it started.
    pub proposals: AtomicU64,
    pub leases_lost: AtomicU64,
    pub damaged_files: AtomicU64,
    /// Clients that a limit has kept out. Memory and open files do not count.
    pub clients_refused: AtomicU64,
    /// Connections without a valid PROXY header.
    pub proxies_refused: AtomicU64,
    pub admin_requests_refused: AtomicU64,
    /// Messages that have expired with their session.
    pub backlog_expired: AtomicU64,
    /// Messages that were lost because another user took their client id.
    pub backlog_taken: AtomicU64,
}

/// The durations that were observed since they were last taken.
pub struct Observations([AtomicU64; BUCKETS]);

/// The durations of one interval.
pub struct Timings([u64; BUCKETS]);

impl Observations {
    const fn new() -> Self {
        Self([const { AtomicU64::new(0) }; BUCKETS])
    }

    /// Ends the interval. So there can be only one reader.
    pub fn take(&self) -> Timings {
        Timings(std::array::from_fn(|at| {
            self.0[at].swap(0, Ordering::Relaxed)
        }))
    }

    fn record(&self, seconds: f64) {
        // The cast turns negative numbers into 0.
        let bucket = ((seconds / LEAST_S).log2() * STEPS) as usize;
        self.0[bucket.min(BUCKETS - 1)].fetch_add(1, Ordering::Relaxed);
    }
}

impl Timings {
    /// The percentile by nearest rank, in seconds. `None` without observations.
    pub fn percentile_s(&self, percent: u64) -> Option<f64> {
        let rank = (self.0.iter().sum::<u64>() * percent).div_ceil(100).max(1);
        let mut seen = 0;
        let bucket = self.0.iter().position(|count| {
            seen += count;
            seen >= rank
        })?;
        Some(LEAST_S * ((bucket as f64 + 0.5) / STEPS).exp2())
    }
}

/// Passes everything on to the recorder that it wraps.
pub(super) struct Tap<R>(pub R);

impl<R: Recorder> Recorder for Tap<R> {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.0.describe_counter(name, unit, help);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.0.describe_gauge(name, unit, help);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, help: SharedString) {
        self.0.describe_histogram(name, unit, help);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let counter = self.0.register_counter(key, metadata);
        let copy = match (key.name(), key.labels().next().map(Label::value)) {
            ("flotte_raft_proposals_total", _) => &TAPPED.proposals,
            ("flotte_leases_lost_total", _) => &TAPPED.leases_lost,
            ("flotte_damaged_files_total", _) => &TAPPED.damaged_files,
            ("flotte_connects_total", Some("too_many" | "pending_full" | "kept" | "will")) => {
                &TAPPED.clients_refused
            }
            ("flotte_connects_total", Some("proxy")) => &TAPPED.proxies_refused,
            ("flotte_admin_requests_refused_total", _) => &TAPPED.admin_requests_refused,
            ("flotte_backlog_expired_total", _) => &TAPPED.backlog_expired,
            ("flotte_backlog_taken_total", _) => &TAPPED.backlog_taken,
            _ => return counter,
        };
        Counter::from_arc(Arc::new(Tee(counter, copy)))
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.0.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        let histogram = self.0.register_histogram(key, metadata);
        let copy = match key.name() {
            "flotte_publish_ack_seconds" => &TAPPED.ack,
            "flotte_publish_deliver_seconds" => &TAPPED.deliver,
            "flotte_commit_seconds" => &TAPPED.commit,
            "flotte_fsync_seconds" => &TAPPED.fsync,
            _ => return histogram,
        };
        Histogram::from_arc(Arc::new(Tee(histogram, copy)))
    }
}

struct Tee<M, C: 'static>(M, &'static C);

impl CounterFn for Tee<Counter, AtomicU64> {
    fn increment(&self, more: u64) {
        self.0.increment(more);
        self.1.fetch_add(more, Ordering::Relaxed);
    }

    /// The copy is a sum of several series, so it follows only increments.
    fn absolute(&self, value: u64) {
        self.0.absolute(value);
    }
}

impl HistogramFn for Tee<Histogram, Observations> {
    fn record(&self, seconds: f64) {
        self.0.record(seconds);
        self.1.record(seconds);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_within_five_percent_and_of_one_interval() {
        let observations = Observations::new();
        (1..=1_000).for_each(|ms| observations.record(f64::from(ms) / 1e3));
        let timings = observations.take();
        for (percent, exact) in [(1, 0.01), (50, 0.5), (99, 0.99)] {
            let found = timings.percentile_s(percent).unwrap();
            assert!((found / exact - 1.0).abs() < 0.05, "p{percent}: {found}");
        }
        assert_eq!(observations.take().percentile_s(50), None);
    }

    #[test]
    fn extreme_durations_count_in_the_outer_buckets() {
        let observations = Observations::new();
        observations.record(0.0);
        observations.record(1e9);
        let timings = observations.take();
        assert!(timings.percentile_s(50).unwrap() < 2e-6);
        assert!(timings.percentile_s(99).unwrap() > 120.0);
    }
}
