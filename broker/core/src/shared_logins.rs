//! Asks other nodes for the logins that they know, so that their clients need no slow hash here if they die.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::id::NodeId;
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::LoginsRequest;
use flotte_config::auth::Method;
use futures::future::join_all;

use crate::state::Shared;

/// The clients that a node verified within this time before its death are verified again elsewhere.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// Keeps learning the other nodes' logins of one store. Returns at once if this node does not use it, or shares nothing.
pub async fn learn(shared: Arc<Shared>, store: Method) {
    let (shared, cluster) = (&*shared, shared.cluster());
    let mut cursors: HashMap<NodeId, LoginsRequest> = HashMap::new();
    let start = LoginsRequest {
        of_cluster: store == Method::Cluster,
        ..LoginsRequest::default()
    };
    let (mut filled, mut round) = (None, 0);
    while let Some(table) = shared.auth.logins_id(store)
        && cluster.nodes().shares_logins()
    {
        // A new file may have users whose logins did not fit the previous one.
        if filled.replace(table) != Some(table) {
            cursors.clear();
        }
        let mut others = cluster.nodes().other_up_nodes();
        if start.of_cluster && cluster.feature_level() < FeatureLevel::USERS {
            others.clear();
        }
        cursors.retain(|node, _| others.contains(node));
        let asked = partners(cluster.node_id(), others, round)
            .into_iter()
            .map(|node| {
                let cursor = cursors.get(&node).copied().unwrap_or(start);
                async move { (node, catch_up(shared, node, cursor).await) }
            });
        cursors.extend(join_all(asked).await);
        round = round.wrapping_add(1);
        flotte_cluster::tick::pause(ASK_EVERY).await;
    }
}

/// The two nodes to ask in a round. In the ring of ids, these are the next node and the one 2, 4, 8 or more places ahead. Each
/// node passes on what it has learned, so a login reaches all N nodes within about log2(N) rounds. `others` is sorted.
fn partners(me: NodeId, mut others: Vec<NodeId>, round: u32) -> Vec<NodeId> {
    let before = others.partition_point(|id| *id < me);
    others.rotate_left(before);
    if others.len() <= 2 {
        return others;
    }
    let far = 2 << (round % others.len().ilog2());
    vec![others[0], others[far - 1]]
}

/// Reads the logins of one node from `cursor` on. Returns the cursor for the next round.
async fn catch_up(shared: &Shared, node: NodeId, mut cursor: LoginsRequest) -> LoginsRequest {
    while let Some(page) = shared.cluster().nodes().ask_logins(node, cursor).await
        && let Some(next) = page.next
        && !page.logins.is_empty()
    {
        shared.auth.learn_logins(&cursor, &page.logins);
        cursor = next;
    }
    cursor
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_reaches_a_hundred_nodes_in_seven_rounds() {
        let mut knowing = vec![NodeId(40)];
        for round in 0..7 {
            let all = || (0..100).map(NodeId);
            let asked = |me| partners(me, all().filter(|id| *id != me).collect(), round);
            let knows = |id: &NodeId| knowing.contains(id);
            knowing = all()
                .filter(|me| knows(me) || asked(*me).iter().any(knows))
                .collect();
        }
        assert_eq!(knowing.len(), 100);
    }
}
