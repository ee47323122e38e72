//! A publisher changes nodes while its messages are acknowledged, but not committed (`durability.ack = "local"`).

use std::collections::BTreeSet;

use flotte_tests::broker::START_LIMIT;
use flotte_tests::wire::prop;
use flotte_tests::{Version, block_on, connect, props, publish};

use super::lost_group::id_in;
use super::stalled_order::stallable;
use crate::common::reconnect;

#[test]
fn they_arrive_before_the_messages_of_the_next_connection() {
    block_on(async {
        let rig = stallable(|launch| launch.env("FLOTTE_DURABILITY__TOPIC", "fast=local"));
        let open = async |node, hello| reconnect(rig.cluster.mqtt(node), Version::V5, hello).await;
        let durable = props().u32(prop::SESSION_EXPIRY, 60);
        let mut reader = open(rig.here, connect(id_in(rig.stalled)).props(durable)).await;
        reader.subscribe("+", 1).await;
        reader.patience = START_LIMIT;
        let mut witness = open(rig.other, connect(id_in(rig.working))).await;
        witness.subscribe("safe", 0).await;
        for (says_goodbye, between) in [(false, rig.other), (true, rig.other), (false, rig.here)] {
            let hello = connect(id_in(rig.working));
            let mut first = open(rig.here, hello.clone()).await;
            let fast = |number: u16| publish("fast").qos1(number).payload(number.to_string());
            rig.cluster.nodes[rig.hung].pause();
            // A node has two batches in flight, so most of these wait there.
            for number in 1..=20 {
                first.publish(fast(number)).await;
            }
            if says_goodbye {
                first.leave().await;
            }
            open(between, hello.clone()).await.leave().await;
            let mut next = open(rig.other, hello).await;
            next.send(publish("safe").qos1(1).payload("safe")).await;
            next.send(fast(21)).await;
            witness.take("safe").await;
            rig.cluster.nodes[rig.hung].resume();
            let mut got = Vec::new();
            while got.last() != Some(&21) {
                let message = reader.recv_publish().await;
                reader.acknowledge(&message).await;
                got.extend(String::from_utf8_lossy(&message.payload()).parse::<u16>());
            }
            assert_eq!(got, Vec::from_iter(1..=21));
        }
    });
}

#[test]
fn a_group_that_stays_silent_neither_blocks_the_publisher_nor_loses_them() {
    block_on(async {
        let rig = stallable(|launch| {
            launch
                .env("FLOTTE_DURABILITY__ACK", "local")
                .env("FLOTTE_MQTT__PUBLISH_TIMEOUT_MS", 6_000)
        });
        let open = async |node, hello| reconnect(rig.cluster.mqtt(node), Version::V5, hello).await;
        let durable = props().u32(prop::SESSION_EXPIRY, 60);
        let mut reader = open(rig.here, connect(id_in(rig.stalled)).props(durable)).await;
        reader.subscribe("t", 1).await;
        reader.patience = START_LIMIT;
        let (hello, mut unseen) = (connect(id_in(rig.working)), BTreeSet::new());
        rig.cluster.nodes[rig.hung].pause();
        for node in [rig.here, rig.other] {
            let mut device = open(node, hello.clone()).await;
            device.patience = START_LIMIT;
            for number in 1..=20 {
                let payload = format!("{node}.{number}").into_bytes();
                device
                    .publish(publish("t").qos1(number).payload(payload.clone()))
                    .await;
                unseen.insert(payload);
            }
        }
        rig.cluster.nodes[rig.hung].resume();
        while !unseen.is_empty() {
            let message = reader.recv_publish().await;
            reader.acknowledge(&message).await;
            assert!(unseen.remove(&message.payload()), "a duplicate");
        }
    });
}
