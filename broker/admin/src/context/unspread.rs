//! Finds the work that more nodes do not make lighter. The leader of a group finds its queues, and the meta leader finds patterns
//! of device topics and nodes with few clients. Each tells all nodes, so the status of any node is complete without a request.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use flotte_api::nodes::Verdict;
use flotte_api::output::shell_word;
use flotte_api::status::Unspread;
use flotte_cluster::handle::{Growing, Status};
use flotte_cluster::level::FeatureLevel;
use flotte_core::drain::rebalance;
use flotte_core::state::Shared;
use flotte_mqtt::topic::SubscriptionFilter;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tracing::info;

use super::Context;
use crate::checks::device_topics::{BUSY_CHANGES_A_SECOND, ITEMS_MIN, suggestion};
use crate::queries::{self, Query};

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// A node repeats its report this often. The report counts three times as long.
const REPORT_EVERY: Duration = Duration::from_secs(10);
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// The search for patterns walks over all retained messages.
const SEARCH_EVERY: Duration = Duration::from_secs(600);
/// Counting the clients walks over all sessions.
const COUNT_EVERY: Duration = Duration::from_secs(30);
/// With fewer clients for each node, it does not matter where they are.
const CLIENTS_MIN: u64 = 10;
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
    was_busy: bool,
    found: Option<Unspread>,
}

/// The meta leader's last count of the clients.
struct Count {
    at: Instant,
    nodes: usize,
    found: Option<Unspread>,
}

/// The changes in the meta group at each look since one search ago. A fleet may write in bursts, which one sample would miss.
#[derive(Default)]
struct Totals(VecDeque<(Instant, u64)>);

impl Totals {
    /// Returns the changes a second.
    fn rate(&mut self, total: u64, now: Instant) -> f64 {
        self.0
            .retain(|(at, before)| now - *at <= SEARCH_EVERY && *before <= total);
        let (since, first) = self.0.front().copied().unwrap_or((now, total));
        self.0.push_back((now, total));
        total.saturating_sub(first) as f64 / (now - since).max(LOOK_EVERY).as_secs_f64()
    }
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
    let (mut count, mut totals) = (None, Totals::default());
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let (cluster, mut items) = (shared.cluster(), Vec::new());
        if cluster.shares().has_more_nodes_than_replicas()
            && cluster.feature_level() >= FeatureLevel::ADDED_LANES
        {
            items = queues(shared);
            let rate = totals.rate(cluster.patterns().meta_load().changes, Instant::now());
            search = search_patterns(shared, search, rate).await;
            items.extend(search.as_ref().and_then(|one| one.found.clone()));
            count = count_clients(shared, count).await;
            items.extend(count.as_ref().and_then(|one| one.found.clone()));
        }
        if items == reported && (items.is_empty() || reported_at.elapsed() < REPORT_EVERY) {
            continue;
        }
        for Unspread { what, command } in items.iter().filter(|one| !reported.contains(one)) {
            info!(what, command, "some work does not spread over the nodes");
        }
        let node = cluster.nodes().node_name();
        let report = Report { node, items };
        queries::ask_all_within(shared, &report, ANSWER_MAX).await;
        (reported, reported_at) = (report.items, Instant::now());
    }
}

fn queues(shared: &Shared) -> Vec<Unspread> {
    let mut all = shared.cluster().shares().lacking_lanes();
    all.retain(|(text, _)| {
        let filter = SubscriptionFilter::try_from(text.as_str());
        shared.cluster().shares().possible_lanes() > 0
            && filter.is_ok_and(|filter| shared.router.allows_lanes(&filter))
    });
    let is_automatic = shared.config.shared.lanes_after_s > 0;
    let named = all.iter().filter(|(text, _)| text.len() <= NAME_BYTES_MAX);
    let named = named.take(QUEUES_MAX).map(|(text, growing)| {
        let outlook = match growing {
            Growing::Automatic if is_automatic => {
                ". It gets them after `shared.lanes_after_s`, unless `shared.no_lanes` names it. Lanes keep no order \
                 between publishers"
            }
            Growing::Unwanted => {
                ". It does not get them by itself, because a member takes few jobs at a time. Lanes would make such members \
                 get jobs out of order. If one queue suits them better, name it in `shared.no_lanes`"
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

fn leads(status: &Status) -> bool {
    (status.nodes.iter()).any(|node| node.leader && node.id == status.node_id)
}

/// Returns `None` unless this node leads the meta group.
async fn count_clients(shared: &Shared, last: Option<Count>) -> Option<Count> {
    let cluster = shared.cluster();
    leads(&cluster.status()).then_some(())?;
    let nodes = cluster.nodes().serving().len();
    let is_current = |one: &Count| one.nodes == nodes && one.at.elapsed() < COUNT_EVERY;
    if last.as_ref().is_some_and(is_current) {
        return last;
    }
    let loads = rebalance::loads(cluster).await.into_iter();
    let counts = loads.filter_map(|(_, name, load)| Some((name, load?.clients)));
    Some(Count {
        found: uneven_clients(&Vec::from_iter(counts)),
        at: Instant::now(),
        nodes,
    })
}

/// Takes the name of each node, and the number of its clients.
fn uneven_clients(counts: &[(String, u64)]) -> Option<Unspread> {
    let all: u64 = counts.iter().map(|(_, count)| count).sum();
    let mean = all.checked_div(counts.len() as u64)?;
    let few = counts.iter().filter(|(_, count)| 2 * count < mean);
    let names = Vec::from_iter(few.map(|(name, _)| name.as_str())).join(", ");
    (mean >= CLIENTS_MIN && !names.is_empty()).then(|| Unspread {
        what: format!(
            "clients stay where they have connected, and less than half of the mean are at {names}. Their load balancer must \
             know every node"
        ),
        command: "flotte ctl rebalance".into(),
    })
}

/// Searches again after a join, a new pattern, or when the meta group has doubled or become busy. Returns `None` unless this node
/// leads that group.
async fn search_patterns(shared: &Shared, last: Option<Search>, rate: f64) -> Option<Search> {
    let (cluster, status) = (shared.cluster(), shared.cluster().status());
    leads(&status).then_some(())?;
    let (load, is_busy) = (
        cluster.patterns().meta_load(),
        rate >= BUSY_CHANGES_A_SECOND,
    );
    let patterns = cluster.device_topics().topics().patterns().len();
    let (shape, items) = ((status.nodes.len(), patterns), load.retained + load.routes);
    let is_current = |one: &Search| {
        let has_grown = items > 2 * one.items
            || one.items < ITEMS_MIN && items >= ITEMS_MIN
            || is_busy && !one.was_busy;
        one.shape == shape && !has_grown && one.at.elapsed() < SEARCH_EVERY
    };
    if last.as_ref().is_some_and(is_current) {
        return last;
    }
    let found = suggestion(shared, Some(rate)).await;
    let found = found.filter(|one| one.verdict == Verdict::Warn);
    Some(Search {
        at: Instant::now(),
        shape,
        items,
        was_busy: is_busy,
        found: found.map(|one| Unspread {
            what: one.finding,
            command: "flotte ctl device-topics add --suggested".into(),
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_few_clients_are_named_unless_the_fleet_is_small() {
        let named = |counts: [u64; 4]| {
            let names = ["a", "b", "c", "d"].map(String::from);
            uneven_clients(&Vec::from_iter(names.into_iter().zip(counts))).map(|one| one.what)
        };
        assert!(named([60, 50, 0, 5]).is_some_and(|what| what.contains("at c, d.")));
        assert_eq!(named([60, 50, 40, 30]), None);
        assert_eq!(named([30, 0, 0, 0]), None);
    }

    #[test]
    fn bursts_count_by_their_average() {
        let (mut totals, start) = (Totals::default(), Instant::now());
        for second in (0..1_500).step_by(2) {
            let rate = totals.rate(second / 16 * 1_600, start + Duration::from_secs(second));
            assert!(second < 16 || (50.0..110.0).contains(&rate), "{second}");
        }
    }
}
