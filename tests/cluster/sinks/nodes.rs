//! Nodes that cannot send their lanes.

use std::collections::BTreeSet;
use std::time::Duration;

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::{launches, steady};
use flotte_tests::faults::preload::{Upset, Upsets};
use flotte_tests::run::until_blocking;
use flotte_tests::{Authority, Broker, Cluster, admin, block_on};
use serde_json::{Value, json};

use super::{Hook, column};
use crate::backup::guest;
use crate::common::{ctl, publish_numbers};

/// Enough to reach each lane.
const PUBLISHERS: u64 = 60;

fn publish_from_all(node: &Broker, hook: &Hook) {
    block_on(async {
        for _ in 0..PUBLISHERS {
            publish_numbers(&mut guest(node).await, &hook.topic("a"), 0..3).await;
        }
    });
}

#[test]
fn other_nodes_send_the_lanes_of_a_node_without_the_secret_file() {
    let folders = [Authority::new(), Authority::new(), Authority::new()];
    let nodes = launches(3)
        .into_iter()
        .zip(&folders)
        .map(|(launch, folder)| {
            (steady(launch).env("FLOTTE_SINKS__SECRETS_DIR", folder.dir().display())).spawn()
        });
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    cluster.wait_ready();
    // Only the last node has the file, so the first one must ask both others.
    let (first, last) = (&cluster.nodes[0], &cluster.nodes[2]);
    folders[2].write("headers", "X-Key: secret");
    let hook = Hook::add(last, json!({}));
    hook.change(
        last,
        json!({ "http": { "url": hook.service.url("/in"), "headers_file": "headers" } }),
    );
    let is_named = || {
        ctl(first.admin(), &["status"])
            .0
            .contains("other nodes send the sink")
    };
    until_blocking(START_LIMIT, "the problem", || is_named().then_some(()));
    publish_from_all(first, &hook);
    hook.wait(first, "/delivered", 3 * PUBLISHERS);
    hook.wait(first, "/state", "up");

    folders
        .iter()
        .for_each(|folder| folder.write("headers", "X-Key: secret"));
    publish_from_all(first, &hook);
    hook.wait(first, "/delivered", 6 * PUBLISHERS);
    until_blocking(START_LIMIT, "the end of the problem", || {
        (!is_named()).then_some(())
    });
    hook.records(6 * PUBLISHERS as usize);
}

#[test]
fn a_sink_is_down_while_the_group_of_a_lane_has_no_majority() {
    let mut cluster =
        Cluster::start_with(|launch| steady(launch).env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 2));
    let hook = Hook::add(&cluster.nodes[0], json!({}));
    hook.wait(&cluster.nodes[0], "/state", "up");
    cluster.nodes[2].kill9();
    assert_eq!(
        hook.names(&cluster.nodes[0], "has no majority")["state"],
        "down"
    );
    let up = format!("flotte_sink_up{{sink=\"{}\"}}", hook.name);
    until_blocking(START_LIMIT, &up, || {
        admin::metric(cluster.nodes[0].admin(), &up).filter(|up| *up == 0.0)
    });
    cluster.nodes[2].restart();
    hook.wait(&cluster.nodes[0], "/state", "up");
}

/// A new leader learns with its first commit which entries are committed. Slow disks make that take long.
#[test]
fn a_new_leader_lists_no_dead_letters_until_it_has_all() {
    let upsets = Upsets::new();
    let nodes = launches(3).into_iter().zip(1..);
    let nodes = nodes.map(|(launch, number)| upsets.load(number, steady(launch)).spawn());
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    cluster.wait_ready();
    let fails_below_3 = json!({ "when": "json == 3 or json > 'a'" });
    let hook = Hook::add(&cluster.nodes[0], fails_below_3);
    block_on(async {
        let mut device = guest(&cluster.nodes[0]).await;
        publish_numbers(&mut device, &hook.topic("a"), 0..4).await;
    });
    hook.wait(&cluster.nodes[0], "/delivered", 1);
    cluster.nodes.iter_mut().for_each(Broker::kill9);
    (1..=3).for_each(|node| upsets.set(node, Upset::slow_disk(Duration::from_millis(100))));
    cluster.nodes.iter_mut().for_each(Broker::respawn);
    let letters = hook.get(&cluster.nodes[0], "/dead");
    // A change of the leader may repeat letters.
    let payloads = column(letters["items"].as_array().expect("a list"), "payload");
    let payloads = BTreeSet::from_iter(payloads.iter().filter_map(Value::as_str));
    assert_eq!(payloads, ["0", "1", "2"].into());
}
