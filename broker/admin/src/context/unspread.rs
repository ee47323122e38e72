//! Finds the work that more nodes do not make lighter. The leader of a group finds its queues, and the meta leader finds patterns
//! of device topics. Each tells all nodes, so the status of any node is complete without a request.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotte_api::nodes::Verdict;
use flotte_api::output::shell_word;
use flotte_api::status::Unspread;
use flotte_cluster::handle::Growing;
use flotte_cluster::level::FeatureLevel;
use flotte_core::state::Shared;
use flotte_mqtt::topic::SubscriptionFilter;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::Context;
use crate::checks::device_topics::suggestion;
use crate::queries::{self, Query};

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// A node repeats its report this often. The report counts three times as long.
const REPORT_EVERY: Duration = Duration::from_secs(10);
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// The search for patterns walks over all retained messages.
const SEARCH_EVERY: Duration = Duration::from_secs(600);
/// The most queues that one node names, and the longest name.
const QUEUES_MAX: usize = 20;
const NAME_BYTES_MAX: usize = 1_024;

/// The latest report of each node, by name.
#[derive(Default)]
pub(crate) struct UnspreadWork(Mutex<BTreeMap<String, (Instant, Vec<Unspread>)>>);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Report {
    node: String,
    items: Vec<Unspread>,
}

/// The meta leader's last search for patterns.
struct Search {
    at: Instant,
    /// The numbers of members and of patterns at that time.
    shape: (usize, usize),
    /// The number of retained messages and routes.
    items: usize,
    found: Option<Unspread>,
}

impl UnspreadWork {
    pub(crate) fn all(&self) -> Vec<Unspread> {
        let mut reports = self.0.lock();
        reports.retain(|_, (at, _)| at.elapsed() < 3 * REPORT_EVERY);
        let items = reports
            .values()
            .flat_map(|(_, items)| items.iter().cloned());
        Vec::from_iter(BTreeSet::from_iter(items))
    }
}

impl Query for Report {
    const NAME: &'static str = "unspread";
    type Answer = ();

    async fn answer(self, context: Context) {
        let mut reports = context.vitals.unspread.0.lock();
        reports.insert(self.node, (Instant::now(), self.items));
    }
}

/// Runs until the runtime stops.
pub(crate) async fn keep_looking(shared: &Shared) {
    let (mut search, mut reported, mut reported_at) = (None, Vec::new(), Instant::now());
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let (cluster, mut items) = (shared.cluster(), Vec::new());
        if cluster.has_more_nodes_than_replicas()
            && cluster.feature_level() >= FeatureLevel::ADDED_LANES
        {
            items = queues(shared);
            search = search_patterns(shared, search).await;
            items.extend(search.as_ref().and_then(|one| one.found.clone()));
        }
        if items == reported && (items.is_empty() || reported_at.elapsed() < REPORT_EVERY) {
            continue;
        }
        for Unspread { what, command } in items.iter().filter(|one| !reported.contains(one)) {
            info!(what, command, "some work does not spread over the nodes");
        }
        let node = cluster.node_name();
        let report = Report { node, items };
        queries::ask_all_within(shared, &report, ANSWER_MAX).await;
        (reported, reported_at) = (report.items, Instant::now());
    }
}

fn queues(shared: &Shared) -> Vec<Unspread> {
    let mut all = shared.cluster().lacking_lanes();
    all.retain(|(text, _)| {
        let filter = SubscriptionFilter::try_from(text.as_str());
        shared.cluster().possible_lanes() > 0
            && filter.is_ok_and(|filter| shared.router.allows_lanes(&filter))
    });
    let is_automatic = shared.config.shared.lanes_after_s > 0;
    let named = all.iter().filter(|(text, _)| text.len() <= NAME_BYTES_MAX);
    let named = named.take(QUEUES_MAX).map(|(text, growing)| {
        let outlook = match growing {
            Growing::Automatic if is_automatic => {
                ". It gets them after `shared.lanes_after_s`, unless `shared.no_lanes` names it. Lanes keep the order of each \
                 publisher, but none between publishers"
            }
            _ => "",
        };
        Unspread {
            what: format!("the queue of `{text}` has no lanes, so one session group does all its work{outlook}"),
            command: format!("flotte ctl shares lanes {}", shell_word(text)),
        }
    });
    let mut items = Vec::from_iter(named);
    items.extend((items.len() < all.len()).then(|| Unspread {
        what: "further shared queues have no lanes".into(),
        command: "flotte ctl shares".into(),
    }));
    items
}

/// Searches again after a join, a new pattern, or when the meta group has doubled. Returns `None` unless this node leads that group.
async fn search_patterns(shared: &Shared, last: Option<Search>) -> Option<Search> {
    let (cluster, status) = (shared.cluster(), shared.cluster().status());
    let leader = status.nodes.iter().find(|node| node.leader)?;
    (leader.id == status.node_id).then_some(())?;
    let load = cluster.meta_load();
    let patterns = cluster.device_topics().topics().patterns().len();
    let (shape, items) = ((status.nodes.len(), patterns), load.retained + load.routes);
    let is_current = |one: &Search| {
        one.shape == shape && items <= 2 * one.items && one.at.elapsed() < SEARCH_EVERY
    };
    if last.as_ref().is_some_and(is_current) {
        return last;
    }
    let found = suggestion(shared).await;
    let found = found.filter(|one| one.verdict == Verdict::Warn);
    Some(Search {
        at: Instant::now(),
        shape,
        items,
        found: found.map(|one| Unspread {
            what: one.finding,
            command: "flotte ctl device-topics add --suggested".into(),
        }),
    })
}
