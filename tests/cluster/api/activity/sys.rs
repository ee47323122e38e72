//! `$SYS/brokers/NODE/clients/ID/connected` and `.../disconnected`.

use flotte_tests::{Client, Version, connect, fresh};
use serde_json::{Value, json};

use super::on_cluster;
use crate::access::acl::{ask, user};
use crate::common::durable;

/// The topic and the payload of the next event about this client.
async fn next_about(watcher: &mut Client, id: &str) -> (String, Value) {
    loop {
        let message = watcher.recv_publish().await;
        let payload: Value = serde_json::from_slice(&message.payload()).expect("JSON");
        if payload["clientid"] == id {
            assert!(!message.retain());
            return (message.topic(), payload);
        }
    }
}

#[test]
fn subscribers_at_any_node_get_connects_and_disconnects_once_and_in_order() {
    on_cluster(async |cluster| {
        let id = fresh("dev");
        let filter = format!("$SYS/brokers/+/clients/{id}/+");
        let mut stranger = cluster.client(1, Version::V5).await;
        assert_eq!(ask(&mut stranger, &filter).await, 0x87);
        let lasting = durable(Version::V5, &fresh("w")).username("ann");
        let lasting = lasting.password(crate::access::acl::PASSWORD);
        let mut watchers = Vec::new();
        for (node, packet, filter) in [
            (1, user("ann", &fresh("w")), filter.clone()),
            (2, user("ann", &fresh("w")), format!("$share/g/{filter}")),
            (2, lasting, filter),
        ] {
            let mut watcher = Client::connect(cluster.mqtt(node), Version::V5, packet).await;
            watcher.subscribe(filter, 1).await;
            watchers.push(watcher);
        }
        for _ in 0..5 {
            let packet = user("bob", &id).keep_alive(30);
            let device = Client::connect(cluster.mqtt(0), Version::V311, packet).await;
            device.leave().await;
        }
        let prefix = format!("$SYS/brokers/n1/clients/{id}");
        for watcher in &mut watchers {
            for _ in 0..5 {
                let (topic, mut came) = next_about(watcher, &id).await;
                assert_eq!(topic, format!("{prefix}/connected"));
                let (topic, left) = next_about(watcher, &id).await;
                assert_eq!(topic, format!("{prefix}/disconnected"));
                assert_eq!(left["reason"], "normal");
                assert_eq!(left["connected_at"], came["connected_at"].take());
                assert!(left["disconnected_at"].as_u64() >= left["connected_at"].as_u64());
                assert!(came["ts"].take().is_u64());
                let expected = json!({
                    "clientid": id, "username": "bob", "ipaddress": "127.0.0.1", "sockport": cluster.mqtt(0).port(),
                    "protocol": "mqtt", "proto_name": "MQTT", "proto_ver": 4, "keepalive": 30, "clean_start": true,
                    "expiry_interval": 0, "connected_at": null, "ts": null,
                });
                assert_eq!(came, expected);
            }
        }
        for watcher in watchers {
            watcher.leave().await;
        }
    });
}

#[test]
fn every_identifier_becomes_exactly_one_topic_level_of_its_own() {
    on_cluster(async |cluster| {
        let watcher = user("ann", &fresh("w"));
        let mut watcher = Client::connect(cluster.mqtt(1), Version::V5, watcher).await;
        let filter = "$SYS/brokers/n3/clients/+/connected";
        watcher.subscribe(filter, 0).await;
        let long = "/".repeat(65_535);
        for (id, level) in [
            ("a/connected", "a%2Fconnected/"),
            ("a%2Fconnected", "a%252Fconnected/"),
            ("+#", "%2B%23/"),
            (&long, "%sha256-"),
        ] {
            let _client = Client::connect(cluster.mqtt(2), Version::V5, connect(id)).await;
            let (topic, _) = next_about(&mut watcher, id).await;
            let start = format!("$SYS/brokers/n3/clients/{level}");
            assert!(topic.starts_with(&start) && topic.len() < 200, "{topic}");
        }
    });
}
