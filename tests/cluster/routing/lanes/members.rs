//! Members that are slow or hang, although each lane assigns them messages by itself.

use std::time::Duration;

use flotte_tests::block_on;

use super::*;

const FILTER: &str = "$share/g/t";

fn single(keys: &[(&str, &str)]) -> Broker {
    let launch = laned(Launch::new("n1"));
    let set = |launch: Launch, (key, value): &(&str, &str)| launch.env(key, value);
    keys.iter().fold(launch, set).start()
}

/// Leaves a member behind, and a backlog of these rounds in all lanes.
async fn backlog(node: &Broker, qos: u8, rounds: u64) {
    let mut member = come(node.mqtt(), "slow").await;
    member.subscribe(FILTER, qos).await;
    member.leave().await;
    report(&[node.mqtt()], "t", qos, 0..rounds).await;
    lanes_of(node.admin(), FILTER, rounds * DEVICES, 8).await;
}

#[test]
fn the_limits_of_a_members_session_drop_no_qos_2_message() {
    block_on(async {
        let node = single(&[(
            "FLOTTE_SESSION__QUEUE",
            "client=slow;max_messages=10;overflow=drop-new",
        )]);
        backlog(&node, 2, 10).await;
        let mut member = worker(node.mqtt(), "slow", 32).await;
        assert_rounds(&numbers(&take(&mut member, 240).await), 0..10);
    });
}

#[test]
fn a_member_that_acknowledges_nothing_keeps_only_what_it_was_sent() {
    let cases = [(1, 1), (2, 1), (1, 16)].map(async |(qos, window)| {
        let node = single(&[]);
        backlog(&node, qos, 10).await;
        let mut hung = worker(node.mqtt(), "slow", window).await;
        let mut got = Vec::new();
        for _ in 0..window {
            got.extend(numbers(&[hung.recv_publish().await]));
        }
        let mut other = come(node.mqtt(), "other").await;
        other.subscribe(FILTER, qos).await;
        got.extend(numbers(&take(&mut other, 240 - usize::from(window)).await));
        assert_eq!(BTreeSet::from_iter(got).len(), 240);
    });
    block_on(join_all(cases));
}

#[test]
fn a_member_that_subscribes_again_and_again_gets_only_one_window_of_qos_2_messages() {
    block_on(async {
        let node = single(&[]);
        backlog(&node, 2, 10).await;
        let mut hung = worker(node.mqtt(), "hung", 16).await;
        hung.subscribe(FILTER, 2).await;
        for _ in 0..16 {
            hung.recv_publish().await;
        }
        for _ in 0..5 {
            part(&mut hung, FILTER).await;
            hung.subscribe(FILTER, 2).await;
        }
        part(&mut hung, FILTER).await;
        take(&mut come(node.mqtt(), "slow").await, 240 - 16).await;
    });
}

/// The last lanes hear nothing of the member for more than ten seconds, while it works through the first ones.
#[test]
fn a_slow_member_keeps_its_topic() {
    block_on(async {
        let node = single(&[("FLOTTE_SHARED__STRATEGY", "hash-topic")]);
        backlog(&node, 1, 20).await;
        let mut slow = worker(node.mqtt(), "slow", 16).await;
        let mut got = vec![slow.recv_publish().await];
        // The hash gives the topic to `slow`.
        let mut idle = come(node.mqtt(), "idle").await;
        idle.subscribe(FILTER, 1).await;
        for at in 0..26 {
            // This is the member's work.
            tokio::time::sleep(Duration::from_millis(500)).await;
            slow.acknowledge(&got[at]).await;
            got.push(slow.recv_publish().await);
        }
        assert!(idle.collect_to_fence().await.is_empty());
        slow.acknowledge(&got[26]).await;
        got.extend(take(&mut slow, 480 - 27).await);
        assert_rounds(&numbers(&got), 0..20);
    });
}
