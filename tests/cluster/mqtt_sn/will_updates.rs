//! WILLTOPICUPD and WILLMSGUPD. A takeover makes the will fire.

use flotte_tests::cluster::launches;
use flotte_tests::release::Release;

use super::*;
use crate::large::without_replica::{sparse, start};

const TOPIC_TAKEN: &[u8] = b"\x03\x1b\x00";
const TOPIC_REFUSED: &[u8] = b"\x03\x1b\x03";
const MESSAGE_TAKEN: &[u8] = b"\x03\x1d\x00";
const MESSAGE_REFUSED: &[u8] = b"\x03\x1d\x03";

async fn take_over(cluster: &Cluster, id: &str) -> Client {
    Client::connect(cluster.mqtt(2), Version::V5, connect(id)).await
}

#[test]
fn a_client_changes_the_topic_and_the_message_of_its_will_one_by_one() {
    on_shared(async |cluster| {
        let mut far = watcher(cluster, "upd/#").await;
        let (at, id) = (gateway(cluster, 0), fresh("d"));
        let device = Device::with_will(at, CLEAN, 60, &id, "upd/old").await;
        device.ask(b"\x0a\x1a\x40upd/new", TOPIC_TAKEN).await;
        take_over(cluster, &id).await;
        let will = far.take("bye").await;
        assert_eq!((will.topic().as_str(), will.qos()), ("upd/new", 2));

        let device = Device::connected(at, CLEAN, &id).await;
        device.ask(b"\x07\x1cearly", MESSAGE_REFUSED).await;
        device.ask(b"\x0b\x1a\x20upd/late", TOPIC_TAKEN).await;
        device.ask(b"\x06\x1clate", MESSAGE_TAKEN).await;
        take_over(cluster, &id).await;
        assert_eq!(far.take("late").await.topic(), "upd/late");

        let device = Device::with_will(at, CLEAN, 60, &id, "upd/removed").await;
        device.ask(b"\x02\x1a", TOPIC_TAKEN).await;
        // A will would come before this message.
        let mut next = take_over(cluster, &id).await;
        next.publish(publish("upd/end").qos1(1).payload("end"))
            .await;
        far.take("end").await;
    });
}

#[test]
fn a_refused_update_leaves_the_will_and_the_connection_and_is_explained() {
    on_shared(async |cluster| {
        let mut far = watcher(cluster, "kept/will").await;
        let id = fresh("d");
        let device = Device::with_will(gateway(cluster, 0), CLEAN, 60, &id, "kept/will").await;
        for topic in ["meters/a", "$SYS/a", "a/#", "a\0"] {
            let update = frame(0x1a, &[b"\x20", topic.as_bytes()]);
            device.ask(&update, TOPIC_REFUSED).await;
        }
        let long = [&b"\x01\x07\xd4\x1c"[..], &[b'l'; 2_000]].concat();
        device.ask(&long, MESSAGE_REFUSED).await;
        device.ask(b"\x02\x16", PINGRESP).await;
        let path = format!("/api/v1/clients/{id}/events");
        until(PATIENCE, "the reasons", || async {
            let events = admin::json(cluster.nodes[0].admin(), &path)?.to_string();
            let reasons = ["meters/a is not allowed", "session.will_max_bytes"];
            reasons.iter().all(|why| events.contains(why)).then_some(())
        })
        .await;
        take_over(cluster, &id).await;
        far.take("bye").await;
    });
}

#[test]
fn the_rules_of_its_user_apply_to_an_updated_will() {
    on_shared(async |cluster| {
        let mut far = watcher(cluster, "meters/will").await;
        let id = fresh("meter-");
        let device = Device::connected(cluster.nodes[0].listener("strict"), CLEAN, &id).await;
        device.ask(b"\x0e\x1a\x20meters/will", TOPIC_TAKEN).await;
        Device::connected(device.gateway, CLEAN, &id).await;
        far.take("").await;
    });
}

/// Two wills of this size fit into the quota of their user, in whichever groups they are.
#[test]
fn the_quota_of_an_updated_will_counts_the_groups_of_other_nodes() {
    const CONGESTION: &[u8] = b"\x03\x1d\x01";
    let cluster = start(3, |_, launch| {
        let launch = sparse(launch, 8).env("FLOTTE_SESSION__WILLS_MAX_BYTES_PER_USER", 6_000);
        launch.arg("--sn-bind").arg("127.0.0.1:0")
    });
    block_on(async {
        let (mut devices, large) = (
            Vec::new(),
            [&b"\x01\x07\xd4\x1c"[..], &[b'l'; 2_000]].concat(),
        );
        for number in 0..9 {
            let (at, id) = (gateway(&cluster, number % 3), format!("d{number}"));
            devices.push(Device::with_will(at, CLEAN, 60, &id, "will").await);
        }
        for (number, device) in devices.iter().enumerate() {
            let answer = if number < 2 {
                MESSAGE_TAKEN
            } else {
                CONGESTION
            };
            device.ask(&large, answer).await;
        }
    });
}

#[test]
fn a_client_of_mqtt_cannot_use_the_packet_of_the_gateway() {
    on_shared(async |cluster| {
        let mut client = cluster.client(0, Version::V5).await;
        client
            .send_raw(b"\xf0\x11\x18\x0f\x15\x00\x07mqtt-sn\x16\x00\x02\x02\x1a")
            .await;
        client.expect_refused(&[0x82]).await;
    });
}

#[test]
#[ignore = "builds 0.1.0: tests/run --long runs it"]
fn updates_are_refused_beside_a_node_of_0_1_0() {
    let Some(old) = Release::V0_1_0.binary_or_skip() else {
        return;
    };
    block_on(async {
        let mut launches = launches(3);
        let last = launches.remove(2).program(&old);
        let with_gateway = |launch: Launch| launch.arg("--sn-bind").arg("127.0.0.1:0");
        let all = launches.into_iter().map(with_gateway).chain([last]);
        let mut cluster = Cluster {
            nodes: all.map(|launch| steady(launch).spawn()).collect(),
        };
        cluster.wait_ready();
        let (id, mut far) = (fresh("d"), watcher(&cluster, "upgrade/will").await);
        let device = Device::with_will(gateway(&cluster, 0), CLEAN, 60, &id, "upgrade/will").await;
        device.ask(b"\x05\x1cnew", MESSAGE_REFUSED).await;
        take_over(&cluster, &id).await;
        far.take("bye").await;
    });
}
