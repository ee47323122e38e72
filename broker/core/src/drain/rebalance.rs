//! Spreads clients evenly over the nodes. The node that gets the operator's request collects the client counts. It then tells
//! nodes with too many clients to drain some to nodes with too few. Durable sessions from before feature level 4 are not moved,
//! because only their node has their state.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotte_cluster::handle::{Cluster, Load, Shed};
use flotte_cluster::id::NodeId;
use flotte_mqtt::Version;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::drain;
use crate::session::Session;
use crate::state::Shared;

/// Maximum number of passes without progress. Clients may always return to the same node.
const FUTILE_PASSES_MAX: u32 = 10;
/// Timeout of one pass.
const PASS_MAX: Duration = Duration::from_secs(60);
/// Interval between checks of whether a pass is finished.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long all counts must be stable for a pass to finish.
const QUIET: Duration = Duration::from_secs(1);
/// How long to wait for disconnected clients to return. Some clients have a reconnect delay.
const RETURN_MAX: Duration = Duration::from_secs(20);
/// A node spreads its disconnects over this time. A small surplus takes less.
const SHED_TIME: Duration = Duration::from_secs(10);

/// Starts a rebalance, unless this node already coordinates one.
pub fn begin(shared: &Arc<Shared>) {
    if shared.rebalancing.runs.swap(true, Ordering::AcqRel) {
        return;
    }
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        run(shared.cluster()).await;
        shared.rebalancing.runs.store(false, Ordering::Release);
    });
}

/// The id, name and load of each serving node. The load is `None` if the node does not answer.
pub async fn loads(cluster: &Cluster) -> Vec<(NodeId, String, Option<Load>)> {
    let serving = cluster
        .nodes()
        .serving()
        .into_iter()
        .map(|(id, name)| async move {
            let load = cluster.nodes().load(id, None).await;
            (id, name, load)
        });
    futures::future::join_all(serving).await
}

/// Whether the counts differ by less than a tenth, or by at most one client.
pub fn is_even(counts: &[u64]) -> bool {
    let max = counts.iter().max().copied().unwrap_or(0);
    let min = counts.iter().min().copied().unwrap_or(0);
    max - min <= 1 || (max - min) * 10 < max
}

/// Returns this node's load. With `shed`, also starts shedding clients, unless the node already sheds or drains.
pub fn handle_load(shared: &Arc<Shared>, shed: Option<Shed>) -> Load {
    let mut sessions = shared.movable_clients();
    // An MQTT-SN client cannot be referred to another node, and a sleeping one would not even notice.
    sessions.retain(|session| {
        let listener = shared.listeners.0.get(session.listener());
        !listener.is_some_and(|listener| listener.config.is_sn())
    });
    let clients = sessions.len() as u64;
    if let Some(shed) = shed
        && shared.departures.reason().is_none()
    {
        let surplus = clients.saturating_sub(shed.keep);
        let going = pick_clients(sessions, usize::try_from(surplus).unwrap_or(usize::MAX));
        send(shared, going, shed.to);
    }
    Load {
        clients,
        closing: shared.closing.load(Ordering::Acquire) as u64,
        sheds: shared.rebalancing.sheds(),
    }
}

fn send(shared: &Arc<Shared>, going: Vec<Arc<Session>>, to: Vec<NodeId>) {
    let mut sheds = shared.rebalancing.sheds.lock();
    if sheds.is_some() || going.is_empty() {
        return;
    }
    *sheds = Some(to);
    drop(sheds);
    info!(clients = going.len(), "moving clients to less loaded nodes");
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        drain::send_some_away(going, SHED_TIME).await;
        *shared.rebalancing.sheds.lock() = None;
    });
}

/// Picks the clients to move. Prefers MQTT 5.0 clients, because they can be referred to another node. Old connections
/// come first, so that a client is not moved again and again.
fn pick_clients(mut sessions: Vec<Arc<Session>>, count: usize) -> Vec<Arc<Session>> {
    // Skip durable sessions that are not replicated: no other node has them.
    sessions.retain(|session| session.is_durable() || !session.outlives_connection());
    sessions.sort_by_cached_key(|session| {
        let connected_at_ms = session.client_info().map(|info| info.connected_at_ms);
        (
            session.output().lock().version() != Some(Version::V5),
            connected_at_ms,
        )
    });
    sessions.truncate(count);
    sessions
}

async fn run(cluster: &Cluster) {
    let mut progress = Progress::default();
    loop {
        let loads = answers(cluster).await;
        let counts: Vec<u64> = loads.iter().map(|(_, clients)| *clients).collect();
        if is_even(&counts) {
            info!(?counts, "clients are spread evenly");
            return;
        }
        if !progress.allows_a_pass(&counts) {
            warn!(
                "clients are not spread evenly: they return to the same node, or their sessions cannot move"
            );
            return;
        }
        let (sheds, to) = plan(&loads);
        for (node, keep) in sheds {
            let shed = Shed {
                keep,
                to: to.clone(),
            };
            if cluster.nodes().load(node, Some(shed)).await.is_none() {
                warn!(%node, "the node did not answer the request to move clients");
            }
        }
        let before = counts.iter().sum();
        let after = settled(cluster, before).await;
        if !are_back(before, after) {
            warn!(
                before,
                after, "rebalancing stopped: clients have not reconnected"
            );
            return;
        }
    }
}

/// Decides whether another pass is worth its disconnects. A load balancer that picks one of N nodes at random brings only one in N
/// moved clients to a new node. So a large cluster needs many passes, and each helps a little.
#[derive(Debug, Default)]
struct Progress {
    /// The number of clients above the mean, when it last fell.
    surplus: Option<u64>,
    futile_passes: u32,
}

impl Progress {
    /// Progress is at least half of what such a load balancer achieves in a pass. So the number of passes is limited.
    fn allows_a_pass(&mut self, counts: &[u64]) -> bool {
        let nodes = counts.len().max(1) as u64;
        let mean = counts.iter().sum::<u64>() / nodes;
        let surplus = counts.iter().map(|count| count.saturating_sub(mean)).sum();
        match self.surplus {
            Some(before) if surplus * 2 * nodes >= before * (2 * nodes - 1) => {
                self.futile_passes += 1;
            }
            _ => self.surplus = Some(surplus),
        }
        self.futile_passes < FUTILE_PASSES_MAX
    }
}

async fn answers(cluster: &Cluster) -> Vec<(NodeId, u64)> {
    let loads = loads(cluster).await.into_iter();
    loads
        .filter_map(|(id, _, load)| Some((id, load?.clients)))
        .collect()
}

/// Returns how many clients each overloaded node keeps, and the nodes that receive the surplus.
fn plan(loads: &[(NodeId, u64)]) -> (Vec<(NodeId, u64)>, Vec<NodeId>) {
    let total: u64 = loads.iter().map(|(_, clients)| clients).sum();
    let nodes = loads.len().max(1) as u64;
    let mut fullest_first = loads.to_vec();
    fullest_first.sort_by_key(|(_, clients)| Reverse(*clients));
    let (mut sheds, mut to) = (Vec::new(), Vec::new());
    for (place, (id, clients)) in (0..).zip(fullest_first) {
        // The shares add up to the total. The fullest nodes keep the remainder, so that the fewest clients move.
        let share = total / nodes + u64::from(place < total % nodes);
        if clients > share {
            sheds.push((id, share));
        } else if clients < share {
            to.push(id);
        }
    }
    (sheds, to)
}

/// Whether at least 95 % of the clients are connected again. If not, another pass would only lose more clients.
fn are_back(before: u64, after: u64) -> bool {
    before.saturating_sub(after) * 20 <= before
}

/// Waits until no node sheds clients and the counts are stable. Returns the total number of clients.
async fn settled(cluster: &Cluster, before: u64) -> u64 {
    let begin = Instant::now();
    let mut last = (Vec::new(), begin);
    while begin.elapsed() < PASS_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now: Vec<Option<Load>> = loads(cluster).await.into_iter().map(|one| one.2).collect();
        if now != last.0 {
            last = (now, Instant::now());
        }
        let quiet = last.1.elapsed();
        let sheds = last.0.iter().flatten().any(|load| load.sheds);
        let quiet_min = match are_back(before, total(&last.0)) {
            true => QUIET,
            false => RETURN_MAX,
        };
        if !sheds && quiet >= quiet_min {
            break;
        }
    }
    total(&last.0)
}

fn total(loads: &[Option<Load>]) -> u64 {
    loads.iter().flatten().map(|load| load.clients).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebalancing_stops_if_over_five_percent_do_not_reconnect() {
        assert!(are_back(100, 95) && are_back(3, 3) && are_back(5, 9));
        assert!(!are_back(100, 94) && !are_back(6, 5));
    }

    /// The passes after which a rebalance ends. `to` gives the node of each moved client, from its node and a running number.
    fn passes(counts: &mut [u64], to: impl Fn(usize, usize) -> usize) -> u32 {
        let (mut progress, mut passes, mut moved) = (Progress::default(), 0, 0);
        while !is_even(counts) && progress.allows_a_pass(counts) {
            let loads: Vec<_> = (0..).map(NodeId).zip(counts.iter().copied()).collect();
            for (NodeId(node), keep) in plan(&loads).0 {
                let node = usize::try_from(node).unwrap();
                for _ in keep..loads[node].1 {
                    counts[node] -= 1;
                    counts[to(node, moved)] += 1;
                    moved += 1;
                }
            }
            passes += 1;
        }
        passes
    }

    #[test]
    fn the_twelfth_node_gets_its_share_through_a_load_balancer() {
        let mut counts = [1200; 12];
        counts[11] = 0;
        let passes = passes(&mut counts, |_, moved| moved % 12);
        assert!(is_even(&counts) && passes > 10, "{counts:?} in {passes}");
    }

    #[test]
    fn ten_passes_are_made_for_clients_that_return_to_their_node() {
        assert_eq!(passes(&mut [900, 900, 0], |node, _| node), 10);
    }

    #[test]
    fn counts_within_ten_percent_are_even() {
        assert!(is_even(&[]) && is_even(&[7]) && is_even(&[0, 1]));
        assert!(is_even(&[100, 91, 95]));
        assert!(!is_even(&[100, 90]) && !is_even(&[2, 0]));
    }

    #[test]
    fn overloaded_nodes_shed_their_surplus_to_nodes_below_the_mean() {
        let loads = [(NodeId(1), 9), (NodeId(2), 0), (NodeId(3), 4)];
        let (sheds, to) = plan(&loads);
        assert_eq!((sheds, to), (vec![(NodeId(1), 5)], vec![NodeId(2)]));
        let (sheds, to) = plan(&[(NodeId(1), 2), (NodeId(2), 0), (NodeId(3), 0)]);
        assert_eq!((sheds, to), (vec![(NodeId(1), 1)], vec![NodeId(2)]));
    }

    #[test]
    fn uneven_counts_always_have_a_sender_and_a_receiver() {
        for number in 0..8 * 8 * 8 * 8 {
            let counts = [1, 8, 64, 512].map(|unit| number / unit % 8);
            let loads: Vec<_> = (1..).map(NodeId).zip(counts).collect();
            let (sheds, to) = plan(&loads);
            let moves = !sheds.is_empty() && !to.is_empty();
            assert_eq!(moves, !is_even(&counts), "{counts:?}");
        }
    }
}
