//! Device topics: all of MQTT holds for them, at nodes with and without a replica of their group, and the meta group stays out.

mod failures;
mod moving;
mod operating;
mod protocol;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use flotte_tests::cluster::{launches, steady};
use flotte_tests::{
    Client, Cluster, Connect, Launch, Shared, Version, admin, connect, fresh, publish, until,
};

use crate::common::{durable, reconnect, take};

const PATTERNS: &str = "+/fleet/{client}/cmd/#,+/fleet/{client}/status,+/fleet/{client}/state";
const PATIENCE: Duration = Duration::from_secs(30);

fn patterned(launch: Launch) -> Launch {
    launch.device_topics(PATTERNS)
}

/// Three nodes without patterns, which may get some.
fn unpatterned() -> Cluster {
    Cluster::start_steady()
}

/// A cluster with this many nodes and replicas of each session group.
fn cluster(nodes: usize, replicas: u32, adjust: impl Fn(Launch) -> Launch) -> Cluster {
    let launch =
        |launch: Launch| adjust(launch.env("FLOTTE_CLUSTER__REPLICATION_FACTOR", replicas));
    let nodes = launches(nodes).into_iter().map(launch).map(Launch::spawn);
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    cluster.wait_ready();
    cluster
}

/// Runs a test on three nodes with one replica of each group. So of any two nodes, at least one lacks a device's group.
fn on_spread(body: impl AsyncFnOnce(&Cluster)) {
    static SHARED: Shared = Shared::new(|| {
        cluster(3, 1, |launch| {
            let launch =
                steady(patterned(launch)).env("FLOTTE_LISTENER__TENANT__BIND", "127.0.0.1:0");
            launch.env("FLOTTE_LISTENER__TENANT__MOUNTPOINT", "mounted")
        })
    });
    SHARED.run(body);
}

async fn come(node: SocketAddr, packet: Connect) -> Client {
    let mut client = reconnect(node, Version::V5, packet).await;
    client.patience = PATIENCE;
    client
}

async fn guest(node: SocketAddr) -> Client {
    come(node, connect(fresh("g"))).await
}

async fn device(node: SocketAddr, id: &str) -> Client {
    come(node, durable(Version::V5, id)).await
}

async fn retain(client: &mut Client, topic: &str, payload: &str) {
    client
        .publish(publish(topic).qos1(1).retain().payload(payload))
        .await;
}

/// Retains a state for each of `count` devices, many at once. Returns the topics with their payloads, in the order of a replay.
async fn retain_fleet(node: SocketAddr, site: &str, count: u16) -> BTreeMap<String, String> {
    let (mut gateway, mut all) = (guest(node).await, BTreeMap::new());
    for window in Vec::from_iter(1..=count).chunks(50) {
        for id in window {
            let (topic, payload) = (format!("{site}/fleet/d{id:04}/state"), id.to_string());
            gateway
                .send(publish(&topic).qos1(*id).retain().payload(&payload))
                .await;
            all.insert(topic, payload);
        }
        for id in window {
            gateway.recv_ack(4, *id).await;
        }
    }
    all
}

/// Subscribes, and expects exactly these retained messages, in order.
async fn expect_replay(
    client: &mut Client,
    filter: &str,
    qos: u8,
    wanted: &BTreeMap<String, String>,
) {
    client.subscribe(filter, qos).await;
    for (got, (topic, payload)) in take(client, wanted.len()).await.iter().zip(wanted) {
        assert_eq!((&got.topic(), got.retain()), (topic, true));
        assert!(
            got.payload() == payload.as_bytes(),
            "the payload of {topic}"
        );
    }
    client.fence().await;
}

async fn until_metric(node: SocketAddr, series: &str, wanted: f64) {
    let is_so = async || (admin::metric(node, series)? == wanted).then_some(());
    until(PATIENCE, &format!("{series} is {wanted}"), is_so).await;
}
