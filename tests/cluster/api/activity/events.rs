//! The recent events of a client.

use flotte_tests::run::{patience, until_blocking};
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Cluster, Launch, Version, admin, block_on, connect, fresh, props, publish, unsubscribe,
    will,
};
use serde_json::Value;

use super::{all_items, column, on_cluster};
use crate::access::acl::{ask, user};
use crate::common::{ctl, durable, publish_numbers};

/// Waits until the client has `count` events, and returns them oldest first. Small pages test the cursor.
fn events(cluster: &Cluster, id: &str, count: usize) -> Vec<Value> {
    until_blocking(patience(), &format!("{count} events of {id}"), || {
        let mut all = all_items(&cluster.nodes[2], &format!("/clients/{id}/events?limit=2&"));
        all.reverse();
        (all.len() >= count).then_some(all)
    })
}

fn summary(events: &[Value]) -> Vec<String> {
    let pairs = column(events, "kind").into_iter();
    let pairs = pairs.zip(column(events, "reason"));
    let line = |(kind, reason)| format!("{kind} {reason}").trim_end().to_owned();
    pairs.map(line).collect()
}

#[track_caller]
fn assert_says(event: &Value, words: &str) {
    let detail = event["detail"].as_str().unwrap_or_default();
    assert!(detail.contains(words), "no {words:?} in {event:#}");
}

#[test]
fn the_story_of_a_client_is_told_by_any_node_after_it_has_left() {
    on_cluster(async |cluster| {
        let id = fresh("story");
        let mut stranger = Client::dial(cluster.mqtt(0), Version::V5).await;
        stranger.send(user("bob", &id).password("hunter2")).await;
        assert_eq!(stranger.recv_kind(2).await.reason(), 0x86);
        let mut first = Client::connect(cluster.mqtt(0), Version::V5, user("bob", &id)).await;
        assert_eq!(ask(&mut first, "open/story").await, 1);
        assert_eq!(ask(&mut first, "closed/#").await, 0x87);
        first.send(unsubscribe(9).from("open/story")).await;
        first.recv_kind(11).await;
        for _ in 0..1_000 {
            first.send(publish("part/a/secret")).await;
        }
        first.fence().await;
        let mut second = Client::connect(cluster.mqtt(1), Version::V311, user("bob", &id)).await;
        first.expect_refused(&[0x8E]).await;
        admin::delete(cluster.nodes[0].admin(), &format!("/api/v1/clients/{id}"));
        second.expect_closed().await;

        let all = events(cluster, &id, 9);
        let expected = [
            "refused login",
            "connected",
            "subscribed",
            "subscribe_refused rule",
            "unsubscribed",
            "publish_refused rule",
            "disconnected taken_over",
            "connected",
            "disconnected kicked",
        ];
        assert_eq!(summary(&all), expected);
        assert_eq!(column(&all, "node")[6..], ["n1", "n2", "n2"]);
        assert_says(&all[0], "of user bob failed (method: password-file)");
        assert_says(&all[3], "closed/# was refused: no rule allows it");
        assert_says(&all[5], "part/a/secret was refused: rule 1");
        assert_eq!(all[5]["count"], 1_000);
        let addresses = column(&all, "address");
        assert_eq!(addresses[6], addresses[1]);
        assert_says(&all[6], &format!("from {} at node n2", addresses[7]));
        let (text, code) = ctl(cluster.nodes[1].admin(), &["clients", "events", &id]);
        assert_eq!((text.lines().count(), code), (10, Some(0)), "{text}");
        assert!(text.contains("an operator closed") && !text.contains("hunter2"));
    });
}

#[test]
fn each_way_to_end_a_connection_has_its_reason() {
    on_cluster(async |cluster| {
        let ids = ["silent", "garbled", "cut"].map(fresh);
        let join = |packet| Client::connect(cluster.mqtt(1), Version::V5, packet);
        let mut silent = join(connect(&ids[0]).keep_alive(1)).await;
        let mut garbled = join(connect(&ids[1])).await;
        garbled.send_raw(&[0, 0]).await;
        join(connect(&ids[2]).will(will("open/will", "w")))
            .await
            .cut();
        silent.expect_refused(&[0x8D]).await;
        for (id, expected) in ids.iter().zip([
            &["disconnected keep_alive"][..],
            &["invalid_packet malformed_packet", "disconnected protocol"],
            &["disconnected lost", "will published"],
        ]) {
            let all = events(cluster, id, 1 + expected.len());
            assert_eq!(summary(&all)[1..], *expected);
        }
        assert!(events(cluster, "nobody", 0).is_empty());
        let asked = "/api/v1/clients/x/events?cursor=x";
        assert_eq!(admin::get(cluster.nodes[0].admin(), asked).unwrap().0, 400);
    });
}

#[test]
fn drops_are_summed_up_by_reason_and_outlive_the_session() {
    on_cluster(async |cluster| {
        let (id, topic) = (fresh("slow"), format!("part/{}", fresh("t")));
        let limits = props().u16(prop::RECEIVE_MAXIMUM, 1);
        let packet = connect(&id).props(limits);
        let mut slow = Client::connect(cluster.mqtt(0), Version::V5, packet).await;
        slow.subscribe(format!("{topic}/#"), 1).await;
        let mut publisher = cluster.client(1, Version::V5).await;
        publish_numbers(&mut publisher, &topic, 0..500).await;
        let all = events(cluster, &id, 3);
        assert_eq!(summary(&all)[2..], ["dropped queue_full"]);
        assert_eq!(all[2]["count"], 480);
        slow.cut();
        let all = events(cluster, &id, 5);
        let last = [
            "dropped queue_full",
            "disconnected lost",
            "dropped session_end",
        ];
        assert_eq!(summary(&all)[2..], last);
        assert_eq!([&all[2]["count"], &all[4]["count"]], [480, 20]);
    });
}

#[test]
fn the_full_queue_of_a_connected_durable_client_makes_events_too() {
    on_cluster(async |cluster| {
        let (id, topic) = (fresh("slow"), format!("open/{}", fresh("t")));
        let mut slow =
            Client::connect(cluster.mqtt(0), Version::V5, durable(Version::V5, &id)).await;
        slow.subscribe(&topic, 1).await;
        let mut publisher = cluster.client(1, Version::V5).await;
        publish_numbers(&mut publisher, &topic, 0..100).await;
        until_blocking(patience(), "80 drops", || {
            let all = events(cluster, &id, 3);
            let drops = all.iter().filter(|event| event["reason"] == "queue_full");
            let count: u64 = drops.filter_map(|event| event["count"].as_u64()).sum();
            (count == 80).then_some(())
        });
    });
}

#[test]
fn a_node_without_a_ring_keeps_nothing_and_publishes_no_client_events() {
    let node = Launch::new("quiet").env("FLOTTE_ADMIN__EVENTS_MAX_BYTES", 0);
    let node = node.start();
    block_on(async {
        let mut watcher = Client::connect(node.mqtt(), Version::V5, connect("w")).await;
        watcher.subscribe("$SYS/brokers/#", 0).await;
        let mut client = Client::connect(node.mqtt(), Version::V5, connect("c")).await;
        client.send(publish("$refused")).await;
        client.fence().await;
        assert!(all_items(&node, "/clients/c/events?").is_empty());
        client.leave().await;
        assert_eq!(
            admin::metric(node.admin(), "flotte_events_bytes"),
            Some(0.0)
        );
        watcher.fence().await;
    });
}
