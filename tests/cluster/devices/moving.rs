//! A pattern is added over retained messages, while clients change and read them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use flotte_tests::broker::fresh_dir;
use flotte_tests::cluster::steady;
use flotte_tests::wire::prop;
use flotte_tests::{Client, Cluster, admin, block_on, connect, fresh, props, publish, until};

use super::operating::{add, items};
use super::{PATIENCE, cluster, come, expect_replay, guest, retain, retain_fleet, until_metric};
use crate::common::{ctl, take};
use crate::failures::lost_group::group_of;

const PATTERN: &str = "s/fleet/{client}/state";

type Messages = BTreeMap<String, String>;

pub(super) async fn until_active(node: SocketAddr) {
    let is_active = async || {
        items(node, "device-topics")
            .iter()
            .all(|one| one["state"] == "active")
            .then_some(())
    };
    until(PATIENCE, "all patterns are active", is_active).await;
}

/// Sends all before it waits for the first acknowledgement. An empty payload deletes.
async fn change(client: &mut Client, all: &mut Messages, changes: &[(String, String)]) {
    for (id, (topic, payload)) in (1..).zip(changes) {
        client
            .send(publish(topic).qos1(id).retain().payload(payload))
            .await;
        all.insert(topic.clone(), payload.clone());
    }
    for (id, _) in (1..).zip(changes) {
        client.recv_ack(4, id).await;
    }
    all.retain(|_, payload| !payload.is_empty());
}

fn topic(number: usize) -> String {
    format!("s/fleet/d{number:04}/state")
}

#[test]
fn messages_move_while_a_gateway_changes_them_and_a_replay_waits() {
    const COUNT: u16 = 2_500;
    let cluster = cluster(3, 1, steady);
    let node = cluster.nodes[0].admin();
    block_on(async {
        let mut all = retain_fleet(cluster.mqtt(0), "s", COUNT).await;
        let mut gateway = guest(cluster.mqtt(1)).await;
        let large =
            ["s/fleet/large/state", "s/other"].map(|topic| (topic.to_owned(), "x".repeat(600_000)));
        change(&mut gateway, &mut all, &large).await;
        let window = props().u16(prop::RECEIVE_MAXIMUM, 1);
        let mut slow = come(cluster.mqtt(2), connect(fresh("slow")).props(window)).await;
        slow.subscribe("s/#", 1).await;
        let adding =
            std::thread::spawn(move || ctl(node, &["device-topics", "add", "--suggested"]));
        let mut round = 0;
        while round < 5 || !adding.is_finished() {
            round += 1;
            // Each topic gets three messages in a row. The last one must stay, and may be a deletion.
            let numbers = (0..8).map(|at| 1 + (round * 97 + at * 311) % usize::from(COUNT));
            let payloads = |number| {
                ["a", "b", if number % 3 == 0 { "" } else { "c" }]
                    .map(|one| (topic(number), one.into()))
            };
            change(
                &mut gateway,
                &mut all,
                &Vec::from_iter(numbers.flat_map(payloads)),
            )
            .await;
        }
        let (said, code) = adding.join().expect("it ends");
        assert!(
            code == Some(0) && said.contains("have yet to move") && said.contains(PATTERN),
            "{said}"
        );
        for at in 0..3 {
            expect_replay(&mut guest(cluster.mqtt(at)).await, "s/#", 1, &all).await;
            until_metric(
                cluster.nodes[at].admin(),
                "flotte_retained_messages",
                all.len() as f64,
            )
            .await;
        }
        // The replay began before the pattern. With the live messages, it gives the same state.
        let (mut seen, mut live) = (Messages::new(), 24 * round);
        while live > 0 || !seen.contains_key("s/other") {
            let one = take(&mut slow, 1).await.remove(0);
            let former = seen.insert(one.topic(), String::from_utf8(one.payload()).expect("text"));
            assert!(
                !one.retain() || former.is_none(),
                "{} is replayed late or twice",
                one.topic()
            );
            live -= usize::from(!one.retain());
        }
        seen.retain(|_, payload| !payload.is_empty());
        assert!(seen == all, "the slow reader has another state");
    });
}

#[test]
fn a_move_waits_for_a_silent_group_and_goes_on_after_a_power_cut() {
    // The topics that are changed during the move are in two groups.
    let mut cluster = cluster(3, 1, |launch| {
        steady(launch).env("FLOTTE_RETAINED__MAX_MESSAGES", 301)
    });
    let (away, other) = (cluster.follower(), cluster.leader());
    let node = cluster.nodes[other].admin();
    let status = admin::json(node, "/api/v1/status").expect("an answer");
    let is_here = |group| {
        status["groups"]
            .as_array()
            .expect("a list")
            .iter()
            .any(|one| one["id"] == group)
    };
    let near = (1..).filter(|number| is_here(group_of(&format!("d{number:04}"))));
    let topics = Vec::from_iter(near.take(6).map(topic));
    let mut all = block_on(retain_fleet(cluster.mqtt(other), "s", 300));
    block_on(async {
        let id = crate::failures::lost_group::id_in(
            (1..).find(|group| is_here(*group)).expect("a group"),
        );
        let mut client = come(cluster.mqtt(other), connect(id)).await;
        let large = topics[4..]
            .iter()
            .map(|topic| (topic.clone(), "x".repeat(600_000)));
        change(&mut client, &mut all, &Vec::from_iter(large)).await;
        cluster.nodes[away].stop();
        let answer = add(node, PATTERN);
        assert!(
            answer.0 == 202 && answer.1.contains("\"left\":300"),
            "{answer:?}"
        );
        cluster.nodes[other].wait_logged("moving the retained messages");
        let changes = topics.iter().zip(["", "new"].into_iter().cycle());
        let changes =
            Vec::from_iter(changes.map(|(topic, payload)| (topic.clone(), payload.to_owned())));
        for _ in 0..2 {
            change(&mut client, &mut all, &changes).await;
        }
        change(&mut client, &mut all, &[("s/other".into(), "fits".into())]).await;
        for topic in &topics {
            let wanted = all
                .get(topic)
                .map(|payload| (topic.clone(), payload.clone()));
            expect_replay(&mut client, topic, 1, &wanted.into_iter().collect()).await;
        }
    });
    assert_eq!(add(node, PATTERN).0, 202);
    let answer = add(node, "other/{client}");
    assert!(
        answer.0 == 409 && answer.1.contains("is still being added"),
        "{answer:?}"
    );
    let file = fresh_dir("moving").join("flotte.backup");
    let backup = || ctl(node, &["backup", file.to_str().expect("text")]);
    assert!(backup().0.contains("retained messages are moving"));
    assert!(ctl(node, &["device-topics"]).0.contains("adding, 300 left"));

    for at in (0..3).filter(|at| *at != away) {
        cluster.nodes[at].kill9();
    }
    cluster
        .nodes
        .iter_mut()
        .for_each(flotte_tests::Broker::respawn);
    cluster.wait_ready();
    block_on(async {
        until_active(cluster.nodes[away].admin()).await;
        expect_replay(&mut guest(cluster.mqtt(away)).await, "s/#", 1, &all).await;
    });
}

#[test]
fn the_next_leader_finishes_a_move() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader();
    let other = (leader + 1) % 3;
    block_on(async {
        let all = retain_fleet(cluster.mqtt(other), "s", 3_000).await;
        assert_eq!(add(cluster.nodes[other].admin(), PATTERN).0, 202);
        cluster.nodes[leader].kill9();
        until_active(cluster.nodes[other].admin()).await;
        let mut client = guest(cluster.mqtt(other)).await;
        retain(&mut client, "other", "x").await;
        expect_replay(&mut client, "s/#", 1, &all).await;
    });
}
