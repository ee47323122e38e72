//! The data that came with feature level 10: users and roles, sinks, and queues in chunks.

use flotte_tests::broker::START_LIMIT;
use flotte_tests::faults::disk;
use flotte_tests::run::until_blocking;
use flotte_tests::{Client, Cluster, Launch, Version, admin, connect, publish};
use serde_json::json;

use crate::backup::{come, come_back, guest, leave_session};
use crate::common::{numbers, publish_numbers, take};
use crate::sinks::Hook;

pub const LEVEL: u64 = 10;
const SINK: &str = "archive";
/// The first half of these messages is in a snapshot, and the second half only in the log.
const QUEUED: u64 = 80;

/// Earlier releases refuse these keys.
pub fn with_users(launch: Launch, level: u64) -> Launch {
    if level < LEVEL {
        return launch;
    }
    launch
        .env("FLOTTE_AUTH__CLUSTER", "{}")
        .env("FLOTTE_AUTH__ALLOW_ANONYMOUS", true)
        .env("FLOTTE_ACL__DEFAULT", "allow")
}

pub async fn fill(cluster: &Cluster) {
    let node = &cluster.nodes[0];
    let rules = json!([{ "effect": "deny", "topics": ["closed/#"] }]);
    let role = json!({ "name": "pumps", "rules": rules });
    let user = json!({ "name": "pump", "password": "an old password", "roles": ["pumps"] });
    for (path, body) in [("/api/v1/roles", role), ("/api/v1/users", user)] {
        let answer = admin::post(node.admin(), path, &body).expect("an answer");
        assert_eq!(answer.0, 201, "{answer:?}");
    }
    let topic = Hook::add_named(node, SINK, json!({ "paused": true })).topic("a");
    leave_session(node, "long", &topic, 1).await;
    let mut backend = guest(node).await;
    publish_numbers(&mut backend, &topic, 0..QUEUED / 2).await;
    // A device topic passes through the log of its owner's group. So many bytes cause a snapshot there.
    for _ in 0..70 {
        let ballast = publish("fleet/long/ballast").qos1(1);
        backend.publish(ballast.payload(vec![0; 500 << 10])).await;
    }
    for node in &cluster.nodes {
        until_blocking(START_LIMIT, "a snapshot", || {
            admin::metric(node.admin(), "flotte_raft_snapshot_bytes").filter(|bytes| *bytes > 0.0)
        });
        assert!(!disk::named(&node.data_dir().join("snapshots/chunks"), ".chunk").is_empty());
    }
    publish_numbers(&mut backend, &topic, QUEUED / 2..QUEUED).await;
}

/// Asserts that the cluster serves what [`fill`] stored, and that a new message follows it in each queue.
pub async fn holds_all(cluster: &Cluster) {
    let node = &cluster.nodes[1];
    let login = |password| connect("pump").username("pump").password(password);
    let mut stranger = Client::dial(node.mqtt(), Version::V5).await;
    stranger.send(login("a guess")).await;
    assert_ne!(stranger.recv_kind(2).await.reason(), 0);
    let mut pump = come(node, login("an old password")).await;
    pump.send(publish("closed/door").qos1(1)).await;
    assert_eq!(pump.recv_kind(4).await.reason(), 0x87);

    let hook = Hook::take_over(node, SINK);
    hook.expect(0..QUEUED);
    publish_numbers(&mut pump, &hook.topic("a"), QUEUED..QUEUED + 1).await;
    let mut long = come_back(node, "long").await;
    let queued = numbers(&take(&mut long, QUEUED as usize + 1).await);
    assert_eq!(queued, Vec::from_iter(0..=QUEUED));
    hook.expect(0..=QUEUED);
}
