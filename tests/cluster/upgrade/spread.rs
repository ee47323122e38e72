//! The data that a release spreads over the session groups: a shared queue with lanes, and device topics.

use flotte_tests::{Cluster, Launch, admin, publish};

use crate::backup::{come_back, guest, leave_session};
use crate::common::{numbers, publish_numbers, take};
use crate::routing::lanes::{DEVICES, assert_rounds, lanes_of, report};

/// The first feature level that has both.
pub const LEVEL: u64 = 9;
const SHARE: &str = "$share/laned/reports";
const PATTERN: &str = "fleet/{client}/#";
const OWNERS: [&str; 4] = ["d1", "d2", "d3", "d4"];

/// Earlier releases refuse these keys.
pub fn configure(launch: Launch, level: u64) -> Launch {
    if level < LEVEL {
        return launch;
    }
    launch
        .env("FLOTTE_SHARED__LANES", "laned")
        .device_topics(PATTERN)
}

pub async fn fill(cluster: &Cluster) {
    let node = &cluster.nodes[0];
    leave_session(node, "worker", SHARE, 1).await;
    report(&[node.mqtt()], "reports", 1, 0..2).await;
    lanes_of(node.admin(), SHARE, 2 * DEVICES, 8).await;
    let mut backend = guest(node).await;
    for id in OWNERS {
        let commands = format!("fleet/{id}/cmd");
        leave_session(node, id, &commands, 1).await;
        publish_numbers(&mut backend, &commands, 0..2).await;
        let state = publish(format!("fleet/{id}/state")).qos1(1).retain();
        backend.publish(state.payload(id)).await;
    }
}

/// Asserts that the cluster serves what [`fill`] stored, and that new messages follow it in each queue.
pub async fn holds_all(cluster: &Cluster) {
    let node = &cluster.nodes[1];
    report(&[node.mqtt()], "reports", 1, 2..3).await;
    lanes_of(node.admin(), SHARE, 3 * DEVICES, 8).await;
    let mut worker = come_back(node, "worker").await;
    assert_rounds(
        &numbers(&take(&mut worker, 3 * DEVICES as usize).await),
        0..3,
    );

    let patterns = admin::json(node.admin(), "/api/v1/device-topics").expect("an answer");
    assert_eq!(patterns["items"][0]["pattern"], PATTERN);
    let (mut backend, mut reader) = (guest(node).await, guest(node).await);
    reader.subscribe("fleet/+/state", 1).await;
    for id in OWNERS {
        assert!(reader.take(id).await.retain());
        publish_numbers(&mut backend, &format!("fleet/{id}/cmd"), 2..3).await;
        let mut device = come_back(node, id).await;
        assert_eq!(numbers(&take(&mut device, 3).await), [0, 1, 2]);
    }
}
