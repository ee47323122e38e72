//! The task that sends batches of spans to the collector, one at a time, and remembers how the latest request went.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_process::log_limit::LogLimit;
use flotte_config::Config;
use metrics::{counter, gauge};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::collector::{Collector, Failure, Retry};
use super::queue::{Dropped, Queue};
use super::span::Record;
use super::wire::Encoder;

/// A batch is dropped after this many failed requests.
const ATTEMPTS_MAX: u32 = 5;
/// The pause after a failure doubles from the first to the last.
const PAUSE_FIRST: Duration = Duration::from_millis(500);
const PAUSE_LAST: Duration = Duration::from_secs(30);
/// The longest pause that a collector can ask for.
const ASKED_MAX: Duration = Duration::from_secs(900);
/// How long a node that stops waits for the collector.
const FLUSH_MAX: Duration = Duration::from_secs(2);

pub(super) struct Exporter {
    collector: Collector,
    queue: Arc<Queue>,
    encoder: Encoder,
    health: Mutex<Health>,
    stop: CancellationToken,
    stopped: CancellationToken,
}

#[derive(Default)]
struct Health {
    /// The latest failure, and the number of failures in a row.
    failure: Option<(String, u32)>,
    /// Whether the log has the current failure. Only then does it get the recovery.
    is_logged: bool,
    limit: LogLimit<Warning>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Warning {
    Failed,
    Rejected,
}

impl Exporter {
    pub fn new(config: &Config, collector: Collector, queue: Arc<Queue>) -> Self {
        Exporter {
            collector,
            queue,
            encoder: Encoder::new(&config.otlp, config.node.effective_name().as_str()),
            health: Mutex::default(),
            stop: CancellationToken::new(),
            stopped: CancellationToken::new(),
        }
    }

    pub fn collector(&self) -> &Collector {
        &self.collector
    }

    pub fn outage(&self) -> Option<String> {
        let (failure, _) = self.health.lock().failure.clone()?;
        Some(format!(
            "otlp: the latest export to {} failed ({failure}); traces may be lost, messages are not: check the collector and `[otlp]`",
            self.collector.url()
        ))
    }

    pub async fn flush(&self) {
        self.stop.cancel();
        let stopped = tokio::time::timeout(FLUSH_MAX, self.stopped.cancelled()).await;
        if stopped.is_err() || self.queue.waiting() > 0 {
            warn!("the node stops before the collector has taken all spans");
        }
    }

    /// At the start and after a failure, a request goes out even without spans. So the status does not depend on traffic.
    pub async fn run(self: Arc<Self>) {
        let _stopped = self.stopped.clone().drop_guard();
        loop {
            let is_taken = self.export(self.queue.take_batch()).await;
            if is_taken {
                self.stop.run_until_cancelled(self.queue.gathered()).await;
            }
            if self.stop.is_cancelled() && (!is_taken || self.queue.waiting() == 0) {
                return;
            }
        }
    }

    /// Returns whether the collector took the batch. Pauses after each failure.
    async fn export(&self, batch: Vec<Record>) -> bool {
        let (spans, request) = (batch.len(), self.encoder.request(batch));
        for attempt in 1..=ATTEMPTS_MAX {
            let is_stopping = self.stop.is_cancelled();
            let failure = match self.collector.export(request.clone()).await {
                Ok(rejected) => {
                    self.handle_success(spans, rejected.min(spans));
                    return true;
                }
                Err(failure) => failure,
            };
            let pause = tokio::time::sleep(self.handle_failure(&failure));
            let is_final = failure.retry == Retry::Never || attempt == ATTEMPTS_MAX;
            let gives_up = is_final || is_stopping || spans == 0;
            if gives_up {
                self.queue.count(Dropped::ExportFailed, spans);
            }
            self.stop.run_until_cancelled(pause).await;
            if gives_up {
                break;
            }
        }
        false
    }

    fn handle_success(&self, spans: usize, rejected: usize) {
        gauge!("flotte_otlp_up").set(1);
        counter!("flotte_otlp_spans_exported_total").increment((spans - rejected) as u64);
        self.queue.count(Dropped::Rejected, rejected);
        let (url, mut health) = (self.collector.url(), self.health.lock());
        health.failure = None;
        if std::mem::take(&mut health.is_logged) {
            info!(%url, "the collector takes spans again");
        }
        if rejected > 0
            && let Some(times) = health.limit.handle(Warning::Rejected, Instant::now())
        {
            warn!(%url, rejected, times, "the collector rejects spans: see its log");
        }
    }

    /// Returns the pause before the next request.
    fn handle_failure(&self, failure: &Failure) -> Duration {
        gauge!("flotte_otlp_up").set(0);
        let (url, mut health) = (self.collector.url(), self.health.lock());
        let before = health.failure.take().map_or(0, |(_, count)| count);
        health.failure = Some((failure.why.clone(), before.saturating_add(1)));
        if let Some(times) = health.limit.handle(Warning::Failed, Instant::now()) {
            health.is_logged = true;
            warn!(%url, error = %failure.why, times, "cannot export spans");
        }
        let step = PAUSE_FIRST.saturating_mul(2_u32.saturating_pow(before));
        // The jitter keeps the nodes of a cluster apart.
        let pause = step.min(PAUSE_LAST).mul_f64(rand::random_range(0.5..=1.0));
        match failure.retry {
            Retry::After(asked) => pause.max(asked.min(ASKED_MAX)),
            Retry::Never => pause,
        }
    }
}
