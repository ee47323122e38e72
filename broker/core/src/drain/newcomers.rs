//! Starts a rebalance after a node has joined, if `cluster.rebalance_after_join` asks for that. Every node follows the members,
//! so the rebalance survives a change of the meta leader while replicas move. Only the leader starts it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::handle::{NodeStatus, State, Status};
use flotte_cluster::id::NodeId;
use tokio::time::Instant;
use tracing::info;

use super::rebalance;
use crate::state::Shared;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long no replica must move. The next move may begin in this time, and a load balancer learns of the new node.
const CALM_MIN: Duration = Duration::from_secs(5);

/// Runs for as long as the node does.
pub async fn rebalance_after_joins(shared: Arc<Shared>) {
    let cluster = shared.cluster();
    cluster.up().await;
    let mut newcomers = Newcomers::new(&cluster.status());
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        if newcomers.is_due(&cluster.status(), Instant::now()) {
            info!("a node has joined and has its replicas: rebalancing the clients");
            rebalance::begin(&shared);
        }
    }
}

/// Tells new members from those that only restart.
struct Newcomers {
    /// The members that need no rebalance.
    known: BTreeSet<NodeId>,
    /// Since when a new member serves while no replica moves.
    calm_since: Option<Instant>,
}

impl Newcomers {
    fn new(status: &Status) -> Self {
        Self {
            known: status.nodes.iter().map(|node| node.id).collect(),
            calm_since: None,
        }
    }

    /// Whether this node must start a rebalance now. The other nodes forget the new members at about the same time.
    fn is_due(&mut self, status: &Status, now: Instant) -> bool {
        let serves = |node: &&NodeStatus| node.up && !node.draining && !node.leaving;
        let serving = status.nodes.iter().filter(serves).map(|node| node.id);
        let new: Vec<NodeId> = serving.filter(|id| !self.known.contains(id)).collect();
        let leader = status.nodes.iter().find(|node| node.leader);
        let is_calm = status.state == State::Up && status.moving.is_empty() && leader.is_some();
        if new.is_empty() || !is_calm {
            self.calm_since = None;
            return false;
        }
        if now < *self.calm_since.get_or_insert(now) + CALM_MIN {
            return false;
        }
        self.calm_since = None;
        self.known.extend(new);
        leader.is_some_and(|leader| leader.id == status.node_id)
    }
}

#[cfg(test)]
mod tests {
    use flotte_cluster::id::GroupId;

    use super::*;

    /// The view of node 1, which has restarted before.
    fn status(nodes: u64, leader: u64) -> Status {
        let node = |id| NodeStatus {
            id: NodeId(id),
            name: format!("n{id}"),
            address: String::new(),
            zone: None,
            incarnation: 2,
            up: true,
            since_ms: 0,
            leaving: false,
            draining: false,
            leader: id == leader,
            voter: true,
            connected: true,
            feature_level: Status::default().feature_level,
            down_after_ms: 0,
        };
        Status {
            node_id: NodeId(1),
            incarnation: 2,
            state: State::Up,
            nodes: (1..=nodes).map(node).collect(),
            ..Status::default()
        }
    }

    /// How many rebalances begin in a minute with this status.
    fn rebalances(newcomers: &mut Newcomers, status: &Status) -> usize {
        let begin = Instant::now();
        let times = (0..60).map(|second| begin + Duration::from_secs(second));
        times.filter(|now| newcomers.is_due(status, *now)).count()
    }

    #[test]
    fn one_rebalance_follows_when_the_new_member_serves_and_has_its_replicas() {
        let mut newcomers = Newcomers::new(&status(3, 2));
        let (mut down, mut moving) = (status(4, 2), status(4, 2));
        down.nodes[3].up = false;
        moving.moving = vec![GroupId(1)];
        for waiting in [down, moving, status(4, 0)] {
            assert_eq!(rebalances(&mut newcomers, &waiting), 0);
        }
        assert_eq!(rebalances(&mut newcomers, &status(4, 1)), 1);
    }

    #[test]
    fn a_restart_or_a_later_election_starts_none() {
        let mut newcomers = Newcomers::new(&status(3, 1));
        let mut down = status(3, 1);
        down.nodes[2].up = false;
        for quiet in [down, status(3, 1), status(4, 2), status(4, 1)] {
            assert_eq!(rebalances(&mut newcomers, &quiet), 0);
        }
    }

    #[test]
    fn the_founding_starts_none() {
        let mut first = status(3, 1);
        first.incarnation = 1;
        assert_eq!(rebalances(&mut Newcomers::new(&first), &first), 0);
    }
}
