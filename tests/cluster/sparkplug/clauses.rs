//! One test for each clause `tck-id-conformance-mqtt-*` of Sparkplug 3.0, named after it. Each runs with MQTT 3.1.1 and 5.0, with
//! the edge node and the host application at different nodes.

use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotte_tests::wire::prop;
use flotte_tests::{disconnect, props};

use super::*;
use crate::common::{VERSIONS, on_shared};

const ONLINE: &str = r#"{"online":true,"timestamp":1}"#;
const OFFLINE: &str = r#"{"online":false,"timestamp":1}"#;

async fn publishes_at(cluster: &Cluster, qos: u8) {
    for version in VERSIONS {
        let edge = Edge::new();
        let filter = format!("spBv1.0/{}/#", edge.group);
        let mut host = subscriber(cluster.mqtt(2), version, &filter).await;
        let mut client = cluster.client(0, version).await;
        let all = [
            "NBIRTH", "DBIRTH/d", "NDATA", "DDATA/d", "DDEATH/d", "NDATA",
        ];
        for (what, id) in all.into_iter().zip(1..) {
            client.send(edge.message(what, 0).qos_bits(qos, id)).await;
        }
        for (what, id) in all.into_iter().zip(1..) {
            let got = host.take(payload(0)).await;
            assert_eq!((got.topic(), got.qos()), (edge.topic(what), qos));
            if qos == 1 {
                client.recv_ack(4, id).await;
            }
        }
    }
}

/// The STATE of a host application is a retained will at QoS 1.
async fn publishes_wills(cluster: &Cluster) {
    for version in VERSIONS {
        let topic = format!("spBv1.0/STATE/{}", fresh("h"));
        let mut edge = subscriber(cluster.mqtt(0), version, &topic).await;
        let packet = connect(fresh("h")).will(will(&topic, OFFLINE).qos(1).retain());
        let host = Client::connect(cluster.mqtt(1), version, packet.clone()).await;
        // A DISCONNECT discards the will.
        host.leave().await;
        let mut host = Client::connect(cluster.mqtt(1), version, packet).await;
        host.publish(publish(&topic).payload(ONLINE).qos1(1).retain())
            .await;
        edge.take(ONLINE).await;
        host.cut();
        assert_eq!(edge.take(OFFLINE).await.qos(), 1);
        let mut late = subscriber(cluster.mqtt(2), version, &topic).await;
        let got = late.take(OFFLINE).await;
        assert_eq!((got.retain(), got.qos()), (true, 1));
    }
}

async fn retains(cluster: &Cluster) {
    for version in VERSIONS {
        let root = format!("spBv1.0/{}", fresh("STATE"));
        let mut host = cluster.client(0, version).await;
        // `a` is deleted, `b` is not retained, and `c` is replaced.
        for (name, text) in [("a", ONLINE), ("a", ""), ("c", OFFLINE), ("c", ONLINE)] {
            let message = publish(format!("{root}/{name}")).payload(text);
            host.publish(message.qos1(1).retain()).await;
        }
        host.publish(publish(format!("{root}/b")).payload(ONLINE).qos1(1))
            .await;
        let mut edge = subscriber(cluster.mqtt(1), version, &format!("{root}/+")).await;
        let got = edge.take(ONLINE).await;
        assert_eq!((got.topic(), got.retain()), (format!("{root}/c"), true));
        host.publish(publish(got.topic()).payload(OFFLINE).qos1(1).retain())
            .await;
        assert!(!edge.take(OFFLINE).await.retain());
    }
}

#[test]
fn conformance_mqtt_qos0() {
    on_shared(async |cluster| publishes_at(cluster, 0).await);
}

#[test]
fn conformance_mqtt_qos1() {
    on_shared(async |cluster| publishes_at(cluster, 1).await);
}

#[test]
fn conformance_mqtt_will_messages() {
    on_shared(publishes_wills);
}

#[test]
fn conformance_mqtt_retained() {
    on_shared(retains);
}

#[test]
fn conformance_mqtt_aware_basic() {
    on_aware(async |cluster| {
        publishes_at(cluster, 0).await;
        publishes_at(cluster, 1).await;
        publishes_wills(cluster).await;
        retains(cluster).await;
    });
}

/// The client leaves without waiting for anything. The last birth is stored, and the original is not retained.
#[test]
fn conformance_mqtt_aware_store() {
    on_aware(async |cluster| {
        for version in VERSIONS {
            let edge = Edge::new();
            let mut client = cluster.client(0, version).await;
            for (what, bd_seq) in [("NBIRTH", 1), ("NBIRTH", 2), ("DBIRTH/d", 3)] {
                client.send(edge.message(what, bd_seq)).await;
            }
            client.send(disconnect()).await;
            client.cut();
            edge.wait_listed(&cluster.nodes[1], "e online, d online");
            for (what, bd_seq) in [("NBIRTH", 2), ("DBIRTH/d", 3)] {
                let path = format!("/api/v1/retained?topic={}", edge.certificate(what));
                let stored = admin::json(cluster.nodes[1].admin(), &path).expect("a certificate");
                assert_eq!(stored["payload_base64"], STANDARD.encode(payload(bd_seq)));
                let path = format!("/api/v1/retained?topic={}", edge.topic(what));
                let original = admin::get(cluster.nodes[1].admin(), &path);
                assert_eq!(original.expect("an answer").0, 404);
            }
        }
    });
}

/// A subscriber gets each new birth live, with the properties of the original.
async fn is_published_as_certificate(cluster: &Cluster, what: &str) {
    for version in VERSIONS {
        let edge = Edge::new();
        let mut host = subscriber(cluster.mqtt(2), version, &edge.certificate(what)).await;
        let mut client = cluster.client(0, Version::V5).await;
        for bd_seq in [0, 1] {
            let typed = props().text(prop::CONTENT_TYPE, "protobuf");
            client.send(edge.message(what, bd_seq).props(typed)).await;
            let got = host.take(payload(bd_seq)).await;
            assert_eq!(got.topic(), edge.certificate(what));
            assert!(!version.is_v5() || got.prop(prop::CONTENT_TYPE).len() == 1);
        }
    }
}

async fn is_retained_as_certificate(cluster: &Cluster, what: &str) {
    for version in VERSIONS {
        let edge = Edge::new();
        let mut client = cluster.client(0, version).await;
        client.send(edge.message(what, 5)).await;
        client.fence().await;
        let mut host = subscriber(cluster.mqtt(1), version, &edge.certificate(what)).await;
        assert!(host.take(payload(5)).await.retain());
    }
}

#[test]
fn conformance_mqtt_aware_nbirth_mqtt_topic() {
    on_aware(async |cluster| is_published_as_certificate(cluster, "NBIRTH").await);
}

#[test]
fn conformance_mqtt_aware_nbirth_mqtt_retain() {
    on_aware(async |cluster| is_retained_as_certificate(cluster, "NBIRTH").await);
}

#[test]
fn conformance_mqtt_aware_dbirth_mqtt_topic() {
    on_aware(async |cluster| is_published_as_certificate(cluster, "DBIRTH/d").await);
}

#[test]
fn conformance_mqtt_aware_dbirth_mqtt_retain() {
    on_aware(async |cluster| is_retained_as_certificate(cluster, "DBIRTH/d").await);
}

/// Both as a PUBLISH and as a will. The other bytes of the payload stay.
#[test]
fn conformance_mqtt_aware_ndeath_timestamp() {
    let now_ms = || {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        since.expect("after 1970").as_millis()
    };
    on_aware(async |cluster| {
        for (version, is_will) in VERSIONS.into_iter().flat_map(|v| [(v, false), (v, true)]) {
            let edge = Edge::new();
            let mut host = subscriber(cluster.mqtt(2), version, &edge.topic("NDEATH")).await;
            let packet = edge.connect(&fresh("e"), 9);
            let mut client = Client::connect(cluster.mqtt(0), version, packet).await;
            let before = now_ms();
            match is_will {
                true => client.cut(),
                false => client.send(edge.message("NDEATH", 9)).await,
            }
            let got = host.recv_publish().await.payload();
            // The key of field 1, and a varint of six bytes.
            let (stamp, rest) = got.split_at(7);
            assert_eq!((stamp[0], rest), (0x08, &payload(9)[2..]));
            let digits = stamp[1..].iter().rev();
            let at = digits.fold(0, |sum, byte| sum << 7 | u128::from(byte & 0x7f));
            assert!((before..=now_ms()).contains(&at), "{at} is not now");
        }
    });
}

#[test]
fn a_cluster_that_is_not_aware_stores_and_changes_nothing() {
    on_shared(async |cluster| {
        let edge = Edge::new();
        let mut host = subscriber(cluster.mqtt(0), Version::V5, &edge.topic("NDEATH")).await;
        host.subscribe("$sparkplug/#", 1).await;
        let client = edge.born(cluster.mqtt(0), &fresh("e"), 0, &["d"]).await;
        client.cut();
        assert_eq!(host.take(payload(0)).await.topic(), edge.topic("NDEATH"));
        let page = admin::json(cluster.nodes[0].admin(), "/api/v1/sparkplug").expect("a page");
        assert_eq!(page["items"], serde_json::json!([]));
        assert!(page["missing"].to_string().contains("sparkplug.aware"));
    });
}
