//! Suggests patterns of device topics if the meta group is large or busy. Every node pays for all that this group holds.

use std::time::{Duration, Instant};

use flotte_api::nodes::Verdict;
use flotte_cluster::level::FeatureLevel;
use flotte_core::state::Shared;

use super::judgement::Judgement;
use crate::erased;

/// With fewer retained messages and routes, nothing is suggested.
pub(crate) const ITEMS_MIN: usize = 1_000;
const LARGE_ITEMS: usize = 100_000;
const LARGE_BYTES: u64 = 64 << 20;
pub(crate) const BUSY_CHANGES_A_SECOND: f64 = 25.0;
/// How long the meta group is watched.
const WATCH: Duration = Duration::from_secs(1);

/// Returns `None` if there is nothing to suggest. `rate` is the changes a second of the meta group, if the caller knows that.
pub(crate) async fn suggestion(shared: &Shared, rate: Option<f64>) -> Option<Judgement> {
    let cluster = shared.cluster().clone();
    let before = cluster.patterns().meta_load();
    let items = before.retained + before.routes;
    if items < ITEMS_MIN || cluster.feature_level() < FeatureLevel::DEVICE_TOPICS {
        return None;
    }
    let patterns = erased::spawn_blocking(move || cluster.patterns().suggest());
    let patterns = patterns.await.ok().filter(|all| !all.is_empty())?;
    let mut finding = format!(
        "every node holds {} retained messages and {} routes",
        before.retained, before.routes
    );
    if items < LARGE_ITEMS && before.retained_bytes < LARGE_BYTES {
        let rate = match rate {
            Some(rate) => rate,
            None => watch_rate(shared).await,
        };
        if rate < BUSY_CHANGES_A_SECOND {
            return None;
        }
        finding += &format!(", and writes {rate:.0} changes of them a second");
    }
    let patterns = Vec::from_iter(patterns.iter().map(|one| format!("`{one}`"))).join(", ");
    let finding = format!("{finding}; many of them fit {patterns}");
    let advice = "if `{client}` is a client id there, make them device topics with `flotte ctl device-topics add --suggested`";
    // A node that has a replica of every group holds everything anyway.
    let verdict = if before.is_spread {
        Verdict::Warn
    } else {
        Verdict::Ok
    };
    Some(Judgement::ok("device_topics", finding).turned(verdict, advice))
}

async fn watch_rate(shared: &Shared) -> f64 {
    let total = || shared.cluster().patterns().meta_load().changes;
    let (began, first) = (Instant::now(), total());
    tokio::time::sleep(WATCH).await;
    total().saturating_sub(first) as f64 / began.elapsed().as_secs_f64()
}
