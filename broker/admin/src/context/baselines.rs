//! Earlier counters of the clients. `/top` computes rates from them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_core::session::{Counters, EarlierCounters};
use parking_lot::Mutex;

use crate::erased;
use crate::reading::Reading;

/// The shortest time over which a rate is measured. A request without a baseline waits this long.
pub(crate) const SPAN_MIN: Duration = Duration::from_millis(500);
/// A baseline is freed at this age.
const SPAN_MAX: Duration = Duration::from_secs(15);
/// The shortest time between two baselines.
const BASELINE_EVERY: Duration = Duration::from_secs(1);

/// The two latest baselines, the newer one first. One of them is old enough for the next request.
#[derive(Default)]
pub(crate) struct Baselines(Mutex<Vec<Arc<Baseline>>>);

impl Baselines {
    pub(crate) fn usable(&self) -> Option<Arc<Baseline>> {
        let all = self.0.lock();
        all.iter().find(|one| one.at.elapsed() >= SPAN_MIN).cloned()
    }

    /// Keeps a new baseline for [`SPAN_MAX`], if one is due.
    pub(crate) fn keep(self: &Arc<Self>, at: Instant, baseline: impl FnOnce() -> Arc<Baseline>) {
        let is_due = |all: &[Arc<Baseline>]| {
            all.first()
                .is_none_or(|newest| at >= newest.at + BASELINE_EVERY)
        };
        if !is_due(&self.0.lock()) {
            return;
        }
        let baseline = baseline();
        let mut all = self.0.lock();
        if is_due(&all) {
            all.truncate(1);
            all.insert(0, baseline);
            let baselines = Arc::clone(self);
            erased::detach(async move {
                tokio::time::sleep(SPAN_MAX).await;
                baselines.0.lock().retain(|one| one.at > at);
            });
        }
    }
}

/// The counters of the sessions at one moment.
pub(crate) struct Baseline {
    pub(crate) at: Instant,
    counters: EarlierCounters,
}

impl Baseline {
    pub(crate) fn of(at: Instant, readings: &[Reading]) -> Self {
        let mut counters = EarlierCounters::default();
        for one in readings {
            counters.insert(&one.session, one.counters, one.is_partial);
        }
        Self { at, counters }
    }

    pub(crate) fn change_of(&self, one: &Reading) -> Counters {
        (self.counters).change_of(&one.session, one.counters, one.is_partial)
    }
}
