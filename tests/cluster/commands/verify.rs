//! `flotte verify` passes when nodes are killed, and fails when a node loses its data.

use std::time::Duration;

use flotte_tests::broker::START_LIMIT;
use flotte_tests::run::until_blocking;
use flotte_tests::{Cluster, Launch, Verify, admin};
use serde_json::{Value, json};

/// How long the load runs between two kills.
const WHILE: Duration = Duration::from_secs(3);

/// Ends the run and asserts that nothing was lost.
fn nothing_is_lost(verify: Verify) {
    verify.settle();
    let (code, result) = verify.result();
    assert_eq!(code, Some(0), "{result:#}");
    assert_eq!(result["under_way"], 0, "{result:#}");
    assert!(count(&result["reconnects"]) > 0, "{result:#}");
}

fn count(value: &Value) -> u64 {
    value.as_u64().expect("a number")
}

#[test]
fn a_killed_single_node_loses_nothing() {
    let mut node = Launch::new("verified").start();
    let verify = Verify::start(&[node.mqtt()], &[]);
    for _ in 0..2 {
        std::thread::sleep(WHILE);
        node.kill9();
        node.restart();
    }
    std::thread::sleep(WHILE);
    nothing_is_lost(verify);
}

#[test]
fn three_nodes_lose_nothing_when_each_is_killed_in_turn() {
    let mut cluster = Cluster::start();
    let addresses = [0, 1, 2].map(|node| cluster.mqtt(node));
    let verify = Verify::start(&addresses, &["--live", "2"]);
    for node in 0..3 {
        std::thread::sleep(WHILE);
        cluster.nodes[node].kill9();
        cluster.wait_state((node + 1) % 3, node, "down");
        cluster.nodes[node].restart();
        cluster.wait_ready();
    }
    nothing_is_lost(verify);
}

/// The last tick of each publisher coincides with the end of the run. Several runs cover both orders.
#[test]
fn nothing_is_published_after_the_end_of_the_load() {
    let node = Launch::new("ticking").start();
    let second = ["--duration", "1", "--rate", "1"];
    for verify in [(); 10].map(|()| Verify::start(&[node.mqtt()], &second)) {
        let (code, result) = verify.result();
        assert_eq!(
            (code, count(&result["under_way"])),
            (Some(0), 0),
            "{result}"
        );
    }
}

#[test]
fn a_restart_with_an_empty_disk_is_detected() {
    let mut node = Launch::new("forgetful").start();
    // With empty queues, a restart loses a message only if a publisher is back before a subscriber.
    let verify = with_a_banned_subscriber(&node, 5);
    node.kill9();
    node.restart_empty();
    until_blocking(START_LIMIT, "the subscriber is back", || {
        let page = admin::json(node.admin(), "/api/v1/clients?contains=-s0&state=connected")?;
        page["items"].get(0).cloned()
    });
    verify.settle();
    let (code, result) = verify.result();
    assert_eq!(code, Some(1), "{result:#}");
    assert!(count(&result["sessions_lost"]["count"]) > 0, "{result:#}");
    assert!(count(&result["lost"]["count"]) > 0, "{result:#}");
}

/// A ban keeps the subscriber away, so its messages stay in its queue.
/// Starts a run and bans its subscriber. Returns when acknowledged messages wait in that subscriber's queue.
fn with_a_banned_subscriber(node: &flotte_tests::Broker, patience_s: u64) -> Verify {
    let few = ["--publishers", "1", "--subscribers", "1", "--rate", "200"];
    let verify = Verify::start_with_patience(&[node.mqtt()], &few, patience_s);
    let subscriber = |state: &str| {
        let page = admin::json(
            node.admin(),
            &format!("/api/v1/clients?contains=-s0&state={state}"),
        )?;
        page["items"].get(0).cloned()
    };
    until_blocking(START_LIMIT, "the ban of the subscriber", || {
        let ban = json!({ "kind": "client", "value": subscriber("connected")?["client_id"] });
        let (status, _) = admin::post(node.admin(), "/api/v1/bans", &ban)?;
        (status < 300).then_some(())
    });
    let queued = || subscriber("offline")?["queued"].as_u64();
    let before = until_blocking(START_LIMIT, "the subscriber is offline", queued);
    // This is more than the publisher's window, so the publisher has acknowledgements for some.
    until_blocking(START_LIMIT, "its queue grows", || {
        queued().filter(|now| *now > before + 50)
    });
    verify
}

#[test]
fn queued_messages_are_undecided_if_their_subscriber_cannot_connect() {
    let node = Launch::new("undecided").start();
    let verify = with_a_banned_subscriber(&node, 1);
    verify.settle();
    let (code, result) = verify.result();
    assert_eq!(count(&result["lost"]["count"]), 0, "{result:#}");
    assert!(count(&result["undecided"]) > 0, "{result:#}");
    assert!(code == Some(1) && result["kept"] == false, "{result:#}");
}

#[test]
fn queued_messages_are_not_lost_when_the_wait_is_interrupted() {
    let node = Launch::new("impatient").start();
    let verify = with_a_banned_subscriber(&node, 20);
    verify.settle();
    verify.stop_waiting();
    let (code, result) = verify.result();
    assert_eq!(
        (code, count(&result["lost"]["count"])),
        (Some(0), 0),
        "{result:#}"
    );
    assert!(count(&result["unchecked"]) > 0, "{result:#}");
}
