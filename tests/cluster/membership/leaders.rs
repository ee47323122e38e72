//! All nodes share the work of leading the session groups.

use std::time::Duration;

use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Cluster, admin};

/// The value of `flotte_raft_role` at a leader.
const LEADER: f64 = 3.0;

pub fn groups_led(node: &Broker) -> Option<usize> {
    let series: [String; 8] =
        std::array::from_fn(|at| format!("flotte_raft_role{{group=\"{}\"}}", at + 1));
    let roles = admin::metrics(node.admin(), series.each_ref().map(String::as_str))?;
    Some(roles.iter().filter(|role| **role == LEADER).count())
}

#[test]
fn a_restarted_node_leads_its_share_of_the_groups_again() {
    let mut cluster = Cluster::start();
    assert_eq!(cluster.nodes[0].sigterm(), Some(0));
    cluster.nodes[0].restart();
    until_blocking(
        Duration::from_secs(90),
        "two or three groups at each node",
        || {
            cluster
                .nodes
                .iter()
                .all(|node| matches!(groups_led(node), Some(2 | 3)))
                .then_some(())
        },
    );
}
