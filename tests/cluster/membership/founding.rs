//! Cluster formation under faults: incomplete peer lists, kills during founding, an outdated disk, a node of another cluster.

use std::net::SocketAddr;
use std::time::Duration;

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::wait_node_ready;
use flotte_tests::faults::disk;
use flotte_tests::ports::free_address;
use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Cluster, Launch, Version, admin, block_on, fresh, publish};
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;

use crate::large::is_long;

const NODES: usize = 5;
/// Exit code of a node that the cluster refuses.
const REFUSED: Option<i32> = Some(1);
/// Exit code of every later start with the refused node's data directory.
const BAD_DATA_DIR: Option<i32> = Some(73);

fn status(node: &Broker) -> Value {
    admin::json(node.admin(), "/api/v1/status").expect("a status")
}

/// Five nodes that each know only the next two: no list is complete, and all overlap.
fn overlapping() -> Vec<Launch> {
    let cluster: Vec<SocketAddr> = (0..NODES).map(|_| free_address()).collect();
    let launch = |place: usize| {
        let launch = Launch::new(&format!("n{}", place + 1))
            .bind("mqtt", free_address())
            .bind("admin", free_address())
            .bind("cluster", cluster[place])
            .arg("--bootstrap-expect")
            .arg(NODES.to_string());
        (1..=2).fold(launch, |launch, next| {
            let other = cluster[(place + next) % NODES];
            launch.arg("--join").arg(other.to_string())
        })
    };
    (0..NODES).map(launch).collect()
}

/// Starts five nodes in a seeded random order, kills some during founding, and asserts that they form one cluster.
fn found_with_kills(seed: u64) {
    eprintln!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut launches: Vec<Launch> = overlapping();
    launches.shuffle(&mut random);
    let mut nodes = Vec::new();
    for launch in launches {
        nodes.push(launch.spawn());
        std::thread::sleep(Duration::from_millis(random.random_range(0..300)));
    }
    // The kills are spread from the start of founding until well after its end.
    for _ in 0..4 {
        std::thread::sleep(Duration::from_millis(random.random_range(0..700)));
        let victim = &mut nodes[random.random_range(0..NODES)];
        victim.kill9();
        victim.respawn();
    }
    let mut cluster = Cluster { nodes };
    cluster.wait_ready();
    let ids: Vec<Value> = cluster
        .nodes
        .iter()
        .map(|node| status(node)["cluster_id"].clone())
        .collect();
    assert!(ids.iter().all(|id| *id == ids[0]), "seed {seed}: {ids:?}");
    for node in &cluster.nodes {
        let what = format!("seed {seed}: {} sees {NODES} members", node.name());
        until_blocking(START_LIMIT, &what, || {
            let status = admin::json(node.admin(), "/api/v1/status")?;
            (status["nodes"].as_array()?.len() == NODES).then_some(())
        });
    }
}

#[test]
fn five_nodes_with_overlapping_lists_make_one_cluster() {
    for seed in 1..=if is_long() { 3 } else { 1 } {
        found_with_kills(seed);
    }
}

/// A node's disk is restored from an old copy, so it lacks data that the node has acknowledged since.
/// The node is refused and logs why. The other nodes continue without it.
#[test]
fn an_older_copy_of_a_disk_is_refused() {
    let mut cluster = Cluster::start();
    assert_eq!(cluster.nodes[2].sigterm(), Some(0));
    let older = disk::snapshot(&cluster.nodes[2]);
    for _ in 0..2 {
        cluster.nodes[2].restart();
        wait_node_ready(&cluster.nodes[2]);
        assert_eq!(cluster.nodes[2].sigterm(), Some(0));
    }
    disk::restore(&cluster.nodes[2], &older);
    cluster.nodes[2].respawn();
    let end = cluster.nodes[2].wait_end(START_LIMIT);
    let log = cluster.nodes[2].log();
    assert_eq!(end.code(), REFUSED, "{log}");
    let said = log.lines().filter(|line| line.contains("refuses"));
    let words = ["older copy", "old disk was restored"];
    let word = words.into_iter().find(|word| log.contains(word));
    assert!(said.count() > 0 && word.is_some(), "{log}");
    // A supervisor keeps restarting the node. If each start raised the incarnation, the old disk would soon look current.
    for start in 2..=5 {
        cluster.nodes[2].respawn();
        let end = cluster.nodes[2].wait_end(START_LIMIT);
        let log = cluster.nodes[2].log();
        assert_eq!(end.code(), BAD_DATA_DIR, "start {start}: {log}");
        let again = log.lines().filter(|line| line.contains("does not start"));
        let again = again.filter(|line| word.is_some_and(|word| line.contains(word)));
        assert_eq!(again.count(), start - 1, "the same words: {log}");
    }
    cluster.leader();
    cluster.wait_state(0, 2, "down");
    block_on(async {
        let topic = fresh("others");
        let mut subscriber = cluster.client(0, Version::V5).await;
        subscriber.subscribe(&topic, 1).await;
        let mut publisher = cluster.client(1, Version::V5).await;
        publisher
            .publish(publish(&topic).qos1(1).payload("x"))
            .await;
        subscriber.take("x").await;
    });
}

/// A node with the data of another cluster is refused, and both sides name the other and the two clusters.
#[test]
fn a_node_of_another_cluster_is_named_on_both_sides() {
    let member = Launch::new("member")
        .bind("cluster", free_address())
        .start();
    let mut stranger = Launch::new("stranger")
        .bind("cluster", free_address())
        .start();
    let ids = [&member, &stranger].map(|node| status(node)["cluster_id"].clone());
    let [ours, theirs] = ids.map(|id| id.as_str().expect("an id").to_owned());
    assert_eq!(stranger.sigterm(), Some(0));
    // Restart the stranger at its address with `--join`. It connects to the member, and the member connects back.
    let stranger = Launch::new("stranger")
        .data_dir(stranger.data_dir())
        .bind("cluster", stranger.cluster())
        .arg("--join")
        .arg(member.cluster().to_string())
        .start();
    for node in [&member, &stranger] {
        let what = format!("{} names both clusters", node.name());
        until_blocking(START_LIMIT, &what, || {
            let named = |id: &str| node.logged(id) && node.logged("another cluster");
            (named(&ours) && named(&theirs)).then_some(())
        });
    }
}
