//! Backups of a shared queue that has lanes.

use flotte_tests::block_on;

use super::{backup, come_back, leave_session, restore, shaped};
use crate::common::{numbers, take};
use crate::routing::lanes::{DEVICES, assert_rounds, laned, lanes_of, report};

/// Each cluster adds two rounds to the backup of the previous one.
#[test]
fn each_publisher_keeps_its_order_in_clusters_with_other_numbers_of_groups() {
    const FILTER: &str = "$share/g/reports";
    block_on(async {
        let mut file: Option<std::path::PathBuf> = None;
        for ((nodes, groups, lanes), round) in [(3, 8, 8), (1, 3, 2), (1, 1, 0)]
            .into_iter()
            .zip((0..).step_by(2))
        {
            let cluster = shaped(nodes, groups, 3, laned);
            let node = &cluster.nodes[0];
            match &file {
                Some(file) => drop(restore(node, file)),
                None => leave_session(node, "member", FILTER, 1).await,
            }
            report(&[node.mqtt()], "reports", 1, round..round + 2).await;
            let count = (round + 2) * DEVICES;
            lanes_of(node.admin(), FILTER, count, lanes).await;
            file = Some(backup(node));
            let mut member = come_back(node, "member").await;
            assert_rounds(
                &numbers(&take(&mut member, count as usize).await),
                0..round + 2,
            );
        }
    });
}
