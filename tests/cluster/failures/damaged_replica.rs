//! A replica whose state differs from the others is found, and reported.

use std::path::{Path, PathBuf};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::{steady, wait_node_ready};
use flotte_tests::log::DIFFERS;
use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Cluster, Version, admin, block_on, publish};

use crate::common::{ctl, wait_replicas_agree};

const PAYLOAD: &[u8] = b"a payload that the disk damages";
/// The polynomial of CRC-32. If these bits flip, the checksum stays the same.
const UNNOTICED: [u8; 5] = [0x41, 0x06, 0x71, 0xdb, 0x01];

/// The file of the journal that holds the payload, with its content and the payload's place.
fn find(data_dir: &Path) -> Option<(PathBuf, Vec<u8>, usize)> {
    let mut files = std::fs::read_dir(data_dir.join("journal"))
        .unwrap()
        .flatten();
    files.find_map(|file| {
        let bytes = std::fs::read(file.path()).ok()?;
        let at = bytes
            .windows(PAYLOAD.len())
            .position(|one| one == PAYLOAD)?;
        Some((file.path(), bytes, at))
    })
}

/// Kills a node, and changes the payload in its journal.
fn damage(node: &mut Broker) {
    until_blocking(START_LIMIT, "the payload on disk", || find(node.data_dir()));
    node.kill9();
    let (path, mut bytes, at) = find(node.data_dir()).unwrap();
    let pairs = bytes[at..].iter_mut().zip(UNNOTICED);
    pairs.for_each(|(byte, flip)| *byte ^= flip);
    std::fs::write(path, bytes).unwrap();
}

fn differing(node: &Broker) -> Option<f64> {
    admin::metric(node.admin(), "flotte_replicas_differing")
}

#[test]
fn damage_that_the_checksum_misses_is_reported_until_the_node_is_replaced() {
    let comparing = |launch| steady(launch).env("FLOTTE_CLUSTER__COMPARE_EVERY_S", 1);
    let mut cluster = Cluster::start_with(comparing);
    let victim = cluster.follower();
    block_on(async {
        let mut client = cluster.client(victim, Version::V5).await;
        let retained = publish("status").qos1(1).retain().payload(PAYLOAD);
        client.publish(retained).await;
    });
    wait_replicas_agree(&cluster);

    damage(&mut cluster.nodes[victim]);
    cluster.nodes[victim].restart();
    let (node, other) = (&cluster.nodes[victim], &cluster.nodes[(victim + 1) % 3]);
    node.wait_logged(DIFFERS);
    assert_eq!((differing(node), differing(other)), (Some(1.0), Some(0.0)));
    let (status, _) = ctl(node.admin(), &["status"]);
    assert!(
        status.contains("replica of the meta group differs"),
        "{status}"
    );
    until_blocking(START_LIMIT, "the doctor's finding", || {
        let (findings, code) = ctl(other.admin(), &["doctor"]);
        let mut lines = findings.lines();
        let line = lines.find(|line| line.contains("in its retained messages,"))?;
        assert!(line.contains(node.name()) && code == Some(1), "{findings}");
        Some(())
    });

    cluster.nodes[victim].kill9();
    cluster.nodes[victim].restart_empty();
    wait_node_ready(&cluster.nodes[victim]);
    wait_replicas_agree(&cluster);
}
