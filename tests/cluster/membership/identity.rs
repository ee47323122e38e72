//! Node identity: a name that is in use, and a node that is removed while it is frozen.
//! In both cases the node stays out of the cluster and reports why.

use std::time::Duration;

use flotte_tests::broker::{START_LIMIT, STOP_LIMIT};
use flotte_tests::cluster::{NODE_DOWN_AFTER, wait_node_ready};
use flotte_tests::ports::free_address;
use flotte_tests::run::until_blocking;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, fresh, publish,
};
use serde_json::{Value, json};

/// Exit code of a node that the cluster refuses, and of a start with its data directory afterwards.
const REFUSED: Option<i32> = Some(1);
const BAD_DATA_DIR: Option<i32> = Some(73);

fn status(node: &Broker) -> Value {
    admin::json(node.admin(), "/api/v1/status").expect("a status")
}

fn members(node: &Broker) -> Option<usize> {
    let status = admin::json(node.admin(), "/api/v1/status")?;
    status["nodes"].as_array().map(Vec::len)
}

/// Index in the log of the meta group.
fn log_index(node: &Broker) -> u64 {
    let status = status(node);
    let groups = status["groups"].as_array().expect("groups");
    let meta = groups.iter().find(|group| group["id"] == 0);
    meta.and_then(|meta| meta["applied"].as_u64())
        .expect("an index")
}

/// A node that joins the cluster of `other`. Its ports are known before it is ready.
fn joining(name: &str, other: &Broker) -> Launch {
    Launch::new(name)
        .bind("mqtt", free_address())
        .bind("admin", free_address())
        .bind("cluster", free_address())
        .arg("--join")
        .arg(other.cluster().to_string())
}

async fn serves(node: &Broker) {
    let topic = fresh("serves");
    let mut subscriber = Client::connect(node.mqtt(), Version::V5, connect(fresh("s"))).await;
    subscriber.subscribe(&topic, 1).await;
    let mut publisher = Client::connect(node.mqtt(), Version::V311, connect(fresh("p"))).await;
    publisher
        .publish(publish(&topic).payload("x").qos1(1))
        .await;
    subscriber.take("x").await;
}

/// `node.name` defaults to the host name, so two nodes on one machine get the same name.
#[test]
fn a_node_with_a_name_in_use_waits_and_reports_why() {
    let first = Launch::new("same").bind("cluster", free_address()).start();
    wait_node_ready(&first);
    let second = joining("same", &first).spawn();
    let words = "a member of this name is up";
    until_blocking(START_LIMIT, "the second one says why", || {
        let (_, said) = admin::get(second.admin(), "/readyz")?;
        (said.contains(words) && said.contains("node.name")).then_some(())
    });
    until_blocking(START_LIMIT, words, || second.logged(words).then_some(()));
    // Well past the time after which the leader would have declared it Down.
    let until = std::time::Instant::now() + NODE_DOWN_AFTER * 3 / 2;
    while std::time::Instant::now() < until {
        assert_eq!(members(&first), Some(1));
        assert!(admin::is_ready(first.admin()), "{}", first.log());
        std::thread::sleep(Duration::from_millis(100));
    }
    block_on(serves(&first));
}

/// The cluster keeps its quorum without the old node, so the new node replaces it once it is down.
#[test]
fn a_node_replaces_a_down_member_of_the_same_name() {
    let mut cluster = Cluster::start();
    let other = cluster.follower();
    let asked = (0..3).find(|node| *node != other).expect("three nodes");
    let name = cluster.nodes[other].name().to_owned();
    let mut second = joining(&name, &cluster.nodes[asked]).spawn();
    until_blocking(START_LIMIT, "the second one says why", || {
        second.logged("a member of this name is up").then_some(())
    });
    block_on(serves(&cluster.nodes[other]));
    assert_eq!(members(&cluster.nodes[other]), Some(3));
    cluster.nodes[other].kill9();
    second.wait_ready();
    wait_node_ready(&second);
    assert_eq!(members(&cluster.nodes[asked]), Some(3));
    block_on(serves(&second));
}

/// A node removed by force cannot learn of its removal from the Raft log. It must not retry its proposals for ever.
#[test]
fn a_node_that_was_removed_while_it_was_frozen_ends_soon_and_says_why() {
    let mut cluster = Cluster::start();
    let frozen = cluster.follower();
    let asked = (0..3).find(|node| *node != frozen).expect("three nodes");
    let name = cluster.nodes[frozen].name().to_owned();
    block_on(serves(&cluster.nodes[frozen]));
    cluster.nodes[frozen].pause();
    let body = json!({ "node": name, "force": true });
    let answer = admin::post(cluster.nodes[asked].admin(), "/api/v1/cluster/leave", &body);
    assert_eq!(
        answer.as_ref().map(|(code, _)| *code),
        Some(200),
        "{answer:?}"
    );
    let before = log_index(&cluster.nodes[asked]);
    cluster.nodes[frozen].resume();
    let end = cluster.nodes[frozen].wait_end(START_LIMIT);
    let log = cluster.nodes[frozen].log();
    assert_eq!(end.code(), REFUSED, "{log}");
    assert!(log.contains("the cluster refuses this node"), "{log}");
    let grown = log_index(&cluster.nodes[asked]) - before;
    assert!(grown < 50, "the log grew by {grown} entries");
    cluster.nodes[frozen].respawn();
    let end = cluster.nodes[frozen].wait_end(STOP_LIMIT);
    assert_eq!(end.code(), BAD_DATA_DIR, "{}", cluster.nodes[frozen].log());
    block_on(serves(&cluster.nodes[asked]));
}
