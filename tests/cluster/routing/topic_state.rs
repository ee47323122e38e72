//! A will or a retained message gets its place in line once. Neither its QoS nor a repeat changes that place.

use std::time::{Duration, Instant};

use flotte_tests::broker::{START_LIMIT, fresh_dir};
use flotte_tests::cluster::steady;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, disconnect, fresh, props,
    publish, until, will,
};

use crate::common::{ctl, durable, on_shared, reconnect};

/// A subscriber that takes this many messages at a time.
async fn reader(cluster: &Cluster, filter: &str, expiry_s: u32, window: u16) -> Client {
    let limits = props()
        .u16(prop::RECEIVE_MAXIMUM, window)
        .u32(prop::SESSION_EXPIRY, expiry_s);
    let mut reader = Client::connect(
        cluster.mqtt(0),
        Version::V5,
        connect(fresh("r")).props(limits),
    )
    .await;
    reader.subscribe(filter, 2).await;
    reader
}

#[test]
fn online_follows_the_will_at_any_qos_and_at_any_kind_of_subscriber() {
    on_shared(async |cluster| {
        for (will_qos, qos) in (0..3).flat_map(|will| (0..3).map(move |online| (will, online))) {
            let (topic, mut readers) = (fresh("state"), Vec::new());
            for (expiry_s, window) in [(0, 1), (60, 1), (60, 9)] {
                for filter in [topic.clone(), format!("$share/{expiry_s}-{window}/{topic}")] {
                    readers.push(reader(cluster, &filter, expiry_s, window).await);
                }
            }
            let hello = connect(&topic).will(will(&topic, "offline").qos(will_qos).retain());
            let mut first = Client::connect(cluster.mqtt(1), Version::V5, hello.clone()).await;
            first.publish(publish(&topic).qos1(1).payload("busy")).await;
            let mut open = Vec::new();
            for reader in &mut readers {
                open.push(reader.recv_publish().await);
            }
            first.cut();
            let mut second = Client::connect(cluster.mqtt(1), Version::V5, hello).await;
            second
                .publish(publish(&topic).qos_bits(qos, 1).retain().payload("online"))
                .await;
            second.fence().await;
            for (mut reader, busy) in readers.into_iter().zip(open) {
                reader.acknowledge(&busy).await;
                reader.take("offline").await;
                reader.take("online").await;
                reader.fence().await;
            }
            second.leave().await;
        }
    });
}

#[test]
fn the_repeat_of_a_retained_message_does_not_follow_the_replay_of_a_newer_one() {
    for is_device in [false, true] {
        block_on(async {
            let mut cluster = Cluster::start_with(|launch| {
                if is_device {
                    launch.device_topics("state/{client}")
                } else {
                    launch
                }
            });
            let mut older = cluster.client(2, Version::V5).await;
            older.subscribe("state/#", 2).await;
            let (ids, mut devices) = (
                Vec::from_iter((0..16).map(|number| format!("d{number}"))),
                Vec::new(),
            );
            for id in &ids {
                devices
                    .push(reconnect(cluster.mqtt(1), Version::V5, durable(Version::V5, id)).await);
            }
            // The messages stay in the outbox, because one of their destinations does not answer.
            cluster.nodes[2].pause();
            for (device, id) in devices.iter_mut().zip(&ids) {
                device
                    .send(
                        publish(format!("state/{id}"))
                            .qos2(1)
                            .retain()
                            .payload("old"),
                    )
                    .await;
            }
            until(START_LIMIT, "all are retained", async || {
                let page = admin::json(
                    cluster.nodes[0].admin(),
                    "/api/v1/retained?filter=state/%23",
                )?;
                (page["items"].as_array()?.len() == ids.len()).then_some(())
            })
            .await;
            cluster.nodes[1].kill9();
            cluster.nodes[2].resume();
            let mut other = reconnect(cluster.mqtt(0), Version::V5, connect("other")).await;
            other.patience = START_LIMIT;
            for id in &ids {
                other
                    .publish(
                        publish(format!("state/{id}"))
                            .qos1(1)
                            .retain()
                            .payload("new"),
                    )
                    .await;
            }
            other.subscribe("state/#", 0).await;
            // A publish waits for the outbox of its client.
            for id in &ids {
                let mut device =
                    reconnect(cluster.mqtt(0), Version::V5, durable(Version::V5, id)).await;
                device.patience = START_LIMIT;
                device.publish(publish("done").qos1(2)).await;
            }
            let got = other.collect_to_fence().await;
            let last = std::collections::BTreeMap::from_iter(
                got.iter().map(|one| (one.topic(), one.payload())),
            );
            assert_eq!(Vec::from_iter(last.values()), [b"new"; 16]);
        });
    }
}

#[test]
fn the_retained_messages_of_a_client_keep_their_order_when_their_qos_changes() {
    block_on(async {
        let cluster = Cluster::start_with(|launch| steady(launch).device_topics("own/{client}"));
        for pattern in ["own/ID", "own/not-ID", "any/ID"] {
            for (first, levels) in [("a", [1, 0, 0, 1]), ("", [2, 0, 1, 0]), ("a", [0, 1, 0, 0])] {
                for reconnects in [false, true] {
                    retain_in_order(&cluster, pattern, first, levels, reconnects).await;
                }
            }
        }
    });
}

async fn retain_in_order(
    cluster: &Cluster,
    pattern: &str,
    first: &str,
    levels: [u8; 4],
    reconnects: bool,
) {
    let id = fresh("d");
    let (topic, mut readers) = (pattern.replace("ID", &id), Vec::new());
    for expiry_s in [0, 60] {
        for filter in [topic.clone(), format!("$share/{expiry_s}/{topic}")] {
            readers.push(reader(cluster, &filter, expiry_s, 1).await);
        }
    }
    let mut device = reconnect(cluster.mqtt(1), Version::V5, connect(&id)).await;
    device
        .publish(publish(&topic).qos1(1).payload("busy"))
        .await;
    let mut open = Vec::new();
    for reader in &mut readers {
        open.push(reader.recv_publish().await);
    }
    let payloads = [first, "b", "c", "d"];
    for (payload, qos) in payloads.into_iter().zip(levels) {
        if reconnects {
            device.fence().await;
            device.leave().await;
            device = reconnect(cluster.mqtt(1), Version::V5, connect(&id)).await;
        }
        device
            .publish(publish(&topic).qos_bits(qos, 1).retain().payload(payload))
            .await;
    }
    if reconnects {
        device.fence().await;
        device.leave().await;
        device = reconnect(cluster.mqtt(1), Version::V5, connect(&id)).await;
    }
    // P9: this must not pass the retained messages of its QoS.
    device.publish(publish(&topic).payload("plain")).await;
    device.fence().await;
    for (mut reader, busy) in readers.into_iter().zip(open) {
        reader.acknowledge(&busy).await;
        for payload in payloads.into_iter().chain(["plain"]) {
            reader.take(payload).await;
        }
    }
}

#[test]
fn a_will_follows_the_last_retained_message_of_its_connection() {
    on_shared(async |cluster| {
        for (will_qos, qos) in [(0, 1), (1, 0)] {
            let topic = fresh("state");
            let mut readers = [
                reader(cluster, &topic, 0, 1).await,
                reader(cluster, &topic, 60, 1).await,
            ];
            let mut witness = reader(cluster, &topic, 0, 99).await;
            let hello = connect(&topic).will(will(&topic, "offline").qos(will_qos).retain());
            let mut device = Client::connect(cluster.mqtt(1), Version::V5, hello).await;
            for _ in 0..20 {
                device
                    .publish(publish(&topic).qos_bits(qos, 1).retain().payload("online"))
                    .await;
            }
            device.fence().await;
            device.cut();
            for reader in std::iter::once(&mut witness).chain(&mut readers) {
                for payload in ["online"; 20].into_iter().chain(["offline"]) {
                    reader.take(payload).await;
                }
            }
        }
    });
}

#[test]
fn a_durable_client_may_change_the_qos_and_disconnect_at_once() {
    on_shared(async |cluster| {
        let topic = fresh("state");
        let mut reader = reader(cluster, &topic, 60, 9).await;
        let mut device =
            reconnect(cluster.mqtt(1), Version::V5, durable(Version::V5, &topic)).await;
        for (payload, qos) in [("a", 0), ("b", 2), ("c", 1)] {
            device
                .send(
                    publish(&topic)
                        .qos_bits(qos, qos.into())
                        .retain()
                        .payload(payload),
                )
                .await;
        }
        device.send(disconnect()).await;
        for payload in ["a", "b", "c"] {
            assert_eq!(reader.recv_publish().await.payload(), payload.as_bytes());
        }
    });
}

#[test]
fn a_connection_without_a_will_does_not_overtake_the_previous_one() {
    on_shared(async |cluster| {
        let topic = fresh("state");
        let mut reader = reader(cluster, &topic, 60, 1).await;
        let hello = connect(&topic).will(will(&topic, "offline").qos(1));
        let mut first = Client::connect(cluster.mqtt(1), Version::V5, hello).await;
        first.publish(publish(&topic).qos1(1).payload("busy")).await;
        let busy = reader.recv_publish().await;
        for (payload, qos) in [("a", 1), ("b", 0), ("c", 1)] {
            first
                .publish(publish(&topic).qos_bits(qos, 1).payload(payload))
                .await;
        }
        first.leave().await;
        let mut second = Client::connect(cluster.mqtt(0), Version::V5, connect(&topic)).await;
        second.publish(publish(&topic).payload("d")).await;
        second.fence().await;
        reader.acknowledge(&busy).await;
        for payload in ["a", "b", "c", "d"] {
            reader.take(payload).await;
        }
    });
}

/// How often a node syncs for 200 ordered messages of QoS 0, one after the other.
async fn syncs_of_ordered(nodes: &[Broker]) -> f64 {
    let count = |node: &Broker| admin::metric(node.admin(), "flotte_fsync_seconds_count");
    let syncs = || {
        nodes
            .iter()
            .map(|node| count(node).expect("syncs"))
            .sum::<f64>()
    };
    let mut reader = reconnect(nodes[0].mqtt(), Version::V5, durable(Version::V5, "r")).await;
    reader.subscribe("level", 1).await;
    let hello = connect("s").will(will("level", "0").qos(1));
    let mut sensor = Client::connect(nodes[0].mqtt(), Version::V5, hello).await;
    let before = syncs();
    for _ in 0..200 {
        sensor.send(publish("level").payload("7")).await;
        reader.take("7").await;
    }
    syncs() - before
}

#[test]
fn a_single_node_does_not_sync_each_ordered_qos_0_message() {
    block_on(async {
        let syncs = syncs_of_ordered(&[Launch::new("home").start()]).await;
        assert!(syncs < 50.0, "{syncs}");
    });
}

/// After a power cut, the other nodes would be ahead of that replica.
#[test]
fn the_only_replica_in_a_cluster_syncs_each_ordered_qos_0_message() {
    block_on(async {
        let cluster = Cluster::start_with(|launch| {
            steady(launch).env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 1)
        });
        let syncs = syncs_of_ordered(&cluster.nodes).await;
        assert!(syncs >= 200.0, "{syncs}");
    });
}

#[test]
fn delivered_qos_0_does_not_fill_a_queue_that_a_reload_has_made_small() {
    block_on(async {
        let file = fresh_dir("small-queue").join("flotte.toml");
        std::fs::write(&file, "").unwrap();
        let node = Launch::new("home")
            .env("FLOTTE_CONFIG", file.display())
            .start();
        let mut reader = reconnect(node.mqtt(), Version::V5, durable(Version::V5, "r")).await;
        reader.subscribe("level", 1).await;
        std::fs::write(&file, "[session]\nqueue_max_messages = 60\n").unwrap();
        assert_eq!(ctl(node.admin(), &["reload"]).1, Some(0));
        let hello = connect("s").will(will("level", "0").qos(1));
        let mut sensor = Client::connect(node.mqtt(), Version::V5, hello).await;
        // Half of the queue holds 450 ms of this stream. That is less than a lazy outcome waits.
        for _ in 0..60 {
            sensor.send(publish("level").payload("7")).await;
            reader.take("7").await;
            tokio::time::sleep(Duration::from_millis(15)).await;
        }
    });
}

#[test]
fn a_gateway_may_change_the_qos_on_many_topics_at_once() {
    on_shared(async |cluster| {
        let id = fresh("gateway");
        let mut reader = reader(cluster, &format!("{id}/#"), 60, 1).await;
        let mut gateway = reconnect(cluster.mqtt(1), Version::V5, connect(&id)).await;
        for number in 0..100 {
            let state = publish(format!("{id}/{number}")).retain();
            gateway.publish(state.qos1(1).payload("a")).await;
        }
        for number in 0..100 {
            gateway
                .send(publish(format!("{id}/{number}")).retain().payload("b"))
                .await;
        }
        gateway.publish(publish(&id).qos1(1).payload("c")).await;
        gateway.leave().await;
        let mut next = reconnect(cluster.mqtt(2), Version::V5, connect(&id)).await;
        next.publish(publish(format!("{id}/99")).payload("d")).await;
        for payload in ["a"; 100].into_iter().chain(["b"; 100]).chain(["c", "d"]) {
            reader.take(payload).await;
        }
    });
}

#[test]
fn a_client_that_reconnects_at_once_does_not_overtake_its_retained_messages() {
    on_shared(async |cluster| {
        let (mut checked, end) = (0, Instant::now() + 4 * START_LIMIT);
        while checked < 30 {
            assert!(Instant::now() < end, "only {checked} reconnects were quick");
            let topic = fresh("state");
            let mut reader = reader(cluster, &topic, 60, 1).await;
            let mut first =
                reconnect(cluster.mqtt(checked % 3), Version::V5, connect(&topic)).await;
            first
                .publish(publish(&topic).qos1(1).retain().payload("a"))
                .await;
            let open = reader.recv_publish().await;
            let began = Instant::now();
            first.send(publish(&topic).retain().payload("b")).await;
            first.leave().await;
            let mut next = reconnect(cluster.mqtt(1), Version::V5, connect(&topic)).await;
            // No CONNACK waits for a stalled node.
            if began.elapsed() < Duration::from_millis(250) {
                next.publish(publish(&topic).payload("c")).await;
                next.fence().await;
                reader.acknowledge(&open).await;
                reader.take("b").await;
                reader.take("c").await;
                checked += 1;
            }
        }
    });
}

#[test]
fn a_deletion_orders_its_topic_however_many_deletions_follow() {
    block_on(async {
        let node = Launch::new("deletions").start();
        let slow = connect("r").props(props().u16(prop::RECEIVE_MAXIMUM, 1));
        let mut reader = reconnect(node.mqtt(), Version::V5, slow).await;
        reader.subscribe("t", 1).await;
        let mut gateway = Client::connect(node.mqtt(), Version::V5, connect("g")).await;
        gateway.publish(publish("t").qos1(1).payload("busy")).await;
        let busy = reader.recv_publish().await;
        gateway.publish(publish("t").qos1(1).retain()).await;
        for batch in 0..70 {
            for id in 1..=60 {
                gateway
                    .send(publish(format!("{batch}/{id}")).qos1(id).retain())
                    .await;
            }
            for _ in 0..60 {
                gateway.next().await;
            }
        }
        gateway.send(publish("t").retain().payload("new")).await;
        gateway.fence().await;
        reader.acknowledge(&busy).await;
        reader.take("").await;
        reader.take("new").await;
    });
}
