//! Upgrades from 0.1.0, which stores retained messages and wills. Its durable sessions belong to one node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::{launches, steady};
use flotte_tests::release::Release;
use flotte_tests::run::until_blocking;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, block_on, connect, fresh, publish, skip,
};

use super::{feature_level, fixture, start_in, status, unpack};
use crate::common::{durable, reconnect};
use crate::membership::recovery::recover;
use crate::operations::rolling_restart::{restart_all, restart_one, under_load};

/// The data directories of three nodes of 0.1.0, n1 to n3, which were killed at the same moment. They had accepted
/// `old/0` to `old/19`, then 40 messages of 900 kB on `old/busy`, which caused a snapshot and a log purge. After that came
/// `old/10` to `old/19` once more, an empty `old/0`, and `old/properties`. A client with a will on `old/will` was connected.
const DIRECTORIES: &str = "0.1.0.tar.xz";
/// The data directory of a single node of 0.1.0, which retained `through it` on `kept`. A non-member then proposed
/// command 99 to a session group. The node exited with code 73, and did so again at its next start.
const STOPPED: &str = "0.1.0-stopped.tar.xz";
const CLUSTER_ID: &str = "000b1dfc228bda1b";
const NODE_IDS: [&str; 3] = ["0013ca9283dd35ff", "000ef1ce5d77a6c7", "000b1dfc228bda1b"];

/// Topics and the prefixes of their payloads.
fn retained_by_0_1_0() -> BTreeMap<String, String> {
    let first = (1..10).map(|number| (format!("old/{number}"), format!("first {number}")));
    let second = (10..20).map(|number| (format!("old/{number}"), format!("second {number}")));
    let others = [("busy", "39 xxx"), ("properties", "kept"), ("will", "gone")];
    let others = others.map(|(topic, payload)| (format!("old/{topic}"), payload.to_owned()));
    first.chain(second).chain(others).collect()
}

#[test]
fn data_directories_open_whole() {
    let Some(dir) = unpacked(DIRECTORIES) else {
        skip!("there is no xz");
    };
    let cluster = start_in(&dir, |launch| launch);
    for node in &cluster.nodes {
        let status = status(node);
        assert_eq!(status["cluster_id"], CLUSTER_ID, "{status:#}");
        let members = status["nodes"].as_array().expect("a list");
        let ids: Vec<_> = members.iter().map(|member| &member["id"]).collect();
        assert_eq!(ids, NODE_IDS, "{status:#}");
    }
    block_on(async {
        // The client with the will never reconnected.
        let mut mourner = cluster.client(0, Version::V5).await;
        mourner.subscribe("old/will", 1).await;
        mourner.take("gone").await;
        for node in 0..3 {
            holds_all(&cluster, node).await;
        }
    });
}

#[test]
fn a_survivor_is_recovered() {
    let Some(dir) = unpacked(DIRECTORIES) else {
        skip!("there is no xz");
    };
    let survivor = launches(3).remove(0).data_dir(&dir.join("n1")).spawn();
    assert_eq!(recover(&survivor, &[])["cluster_id"], CLUSTER_ID);
    let level = status(&survivor)["feature_level"].as_u64();
    assert!(level >= Some(4), "no old member holds the level down");
    let nodes = vec![survivor];
    let cluster = Cluster { nodes };
    block_on(async {
        let mut mourner = cluster.client(0, Version::V5).await;
        mourner.subscribe("old/will", 1).await;
        mourner.take("gone").await;
        holds_all(&cluster, 0).await;
    });
}

#[test]
fn a_log_that_stops_0_1_0_does_not_stop_this_version() {
    let Some(dir) = unpacked(STOPPED) else {
        skip!("there is no xz");
    };
    block_on(async {
        let mut node = Launch::new("stopped").data_dir(&dir).start();
        for _ in 0..2 {
            let mut reader = Client::connect(node.mqtt(), Version::V5, connect(fresh("r"))).await;
            reader.subscribe("kept", 1).await;
            reader.take("through it").await;
            node.wait_logged("no version can apply");
            node.kill9();
            node.restart();
        }
    });
}

/// Unpacks an archive into a new directory. Returns `None` if xz is not installed.
fn unpacked(archive: &str) -> Option<PathBuf> {
    Command::new("xz").arg("--version").output().ok()?;
    Some(unpack(&fixture(archive)))
}

/// Asserts that a node delivers exactly the messages that 0.1.0 retained.
async fn holds_all(cluster: &Cluster, node: usize) {
    let mut missing = retained_by_0_1_0();
    let mut reader = cluster.client(node, Version::V5).await;
    reader.subscribe("old/#", 1).await;
    while !missing.is_empty() {
        let message = reader.recv_publish().await;
        reader.acknowledge(&message).await;
        let topic = message.topic();
        let wanted = missing.remove(&topic);
        let wanted = wanted.unwrap_or_else(|| panic!("{topic} should not be there, or not twice"));
        assert!(message.payload().starts_with(wanted.as_bytes()), "{topic}");
        if topic == "old/properties" {
            let has = |text: &[u8]| message.bytes.windows(text.len()).any(|part| part == text);
            assert!(
                has(b"by the first release") && has(b"text/plain"),
                "{message:?}"
            );
        }
    }
    reader.fence().await;
}

/// Old and new nodes form one cluster during the upgrade. New features are enabled once the last node is upgraded.
#[test]
#[ignore = "builds 0.1.0: tests/run --long runs it"]
fn a_rolling_upgrade_loses_nothing_and_nobody() {
    let Some(old) = Release::V0_1_0.binary_or_skip() else {
        return;
    };
    block_on(async {
        let cluster = Cluster::start_with(|launch| steady(launch).program(&old));
        let before = feature_level(&cluster.nodes[0]);
        let cluster = under_load(cluster, async |cluster| {
            restart_all(cluster, Broker::take_binary_under_test).await
        })
        .await;
        for node in &cluster.nodes {
            let what = format!("a higher feature level than {before} at {}", node.name());
            until_blocking(START_LIMIT, &what, || {
                (feature_level(node) > before).then_some(())
            });
        }
    });
}

/// Node-local sessions end when the cluster starts to replicate sessions. CONNACK must not report them as present.
#[test]
#[ignore = "builds 0.1.0: tests/run --long runs it"]
fn node_local_durable_sessions_end_with_the_upgrade() {
    let Some(old) = Release::V0_1_0.binary_or_skip() else {
        return;
    };
    block_on(async {
        let mut cluster = Cluster::start_with(|launch| steady(launch).program(&old));
        for node in 0..2 {
            cluster = restart_one(cluster, node, Broker::take_binary_under_test).await;
        }
        let (stays, leaves, topic) = (fresh("stays"), fresh("leaves"), fresh("t"));
        let first = cluster.mqtt(0);
        let mut connected = Client::connect(first, Version::V5, durable(Version::V5, &stays)).await;
        connected.subscribe(&topic, 1).await;
        let mut away = Client::connect(first, Version::V5, durable(Version::V5, &leaves)).await;
        away.subscribe(&topic, 1).await;
        away.leave().await;
        let cluster = restart_one(cluster, 2, Broker::take_binary_under_test).await;
        connected.patience = START_LIMIT;
        let goodbye = connected.recv_kind(14).await;
        assert_eq!(goodbye.reason(), 0x9c, "{goodbye:?}");
        let counted = "sessions=2 connected=1";
        until_blocking(START_LIMIT, "the log says how many end", || {
            cluster.nodes[0].logged(counted).then_some(())
        });
        for id in [&stays, &leaves] {
            let mut client =
                reconnect(cluster.mqtt(1), Version::V5, durable(Version::V5, id)).await;
            assert!(!client.session_present(), "{id}");
            client.subscribe(&topic, 1).await;
            client.leave().await;
        }
        let mut publisher = cluster.client(2, Version::V5).await;
        publisher
            .publish(publish(&topic).qos_bits(1, 1).payload("kept"))
            .await;
        for id in [&stays, &leaves] {
            let mut client = reconnect(first, Version::V5, durable(Version::V5, id)).await;
            assert!(client.session_present(), "{id}");
            client.take("kept").await;
        }
    });
}
