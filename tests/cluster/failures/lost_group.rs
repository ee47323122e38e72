//! One session group has no majority, and the others work. A publish to that group times out.

use std::convert::identity;
use std::time::{Duration, Instant};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::steady;
use flotte_tests::run::until_blocking;
use flotte_tests::{
    Client, Cluster, Launch, Publish, Version, admin, block_on, connect, fresh, publish,
};

use crate::common::durable;

pub const GROUPS: u32 = 16;
const TIMEOUT: Duration = Duration::from_secs(2);
/// Allows for a debug build on a busy machine.
const TIMEOUT_MAX: Duration = Duration::from_secs(9);

/// The session group of a client id, or the home group of a shared subscription.
pub fn group_of(name: &str) -> u32 {
    let step = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0xedb8_8320);
    let add = |crc: u32, byte: u8| (0..8).fold(crc ^ u32::from(byte), step);
    1 + !name.bytes().fold(u32::MAX, add) % GROUPS
}

/// Returns a new client id that belongs to this session group.
pub fn id_in(group: u32) -> String {
    let mut ids = std::iter::repeat_with(|| fresh("g"));
    ids.find(|id| group_of(id) == group).expect("an id")
}

/// Returns each session group with the node of its only replica.
pub fn homes(cluster: &Cluster) -> Option<Vec<(u32, usize)>> {
    let groups = admin::json(cluster.nodes[0].admin(), "/api/v1/groups")?;
    let home = |group: &serde_json::Value| {
        let mut nodes = cluster.nodes.iter();
        let node = nodes.position(|node| group["leader"] == node.name())?;
        let id = u32::try_from(group["id"].as_u64()?).ok()?;
        (group["replicas"].as_array()?.len() == 1).then_some((id, node))
    };
    groups["items"].as_array()?.iter().map(home).collect()
}

fn patterned(launch: Launch) -> Launch {
    launch.device_topics("fleet/{client}")
}

/// Returns a cluster and two publishers at its first node. The topic "lost" goes to a group whose node is killed, and "busy" to another.
/// The last result is a device topic of the lost group, if `adjust` is [`patterned`].
async fn lose_a_group(adjust: fn(Launch) -> Launch) -> (Cluster, Client, Client, String) {
    let mut cluster = Cluster::start_with(|launch| {
        steady(adjust(launch))
            .env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 1)
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", GROUPS)
            .env("FLOTTE_MQTT__PUBLISH_TIMEOUT_MS", TIMEOUT.as_millis())
    });
    let here = cluster.leader();
    let homes = until_blocking(START_LIMIT, "one replica for each group", || {
        homes(&cluster)
    });
    let away_from = |node| {
        *homes
            .iter()
            .find(|(_, home)| *home != node)
            .expect("a group")
    };
    let (lost, killed) = away_from(here);
    let (busy, _) = away_from(killed);
    let address = cluster.mqtt(here);
    for (group, topic) in [(lost, "lost"), (busy, "busy")] {
        let hello = durable(Version::V5, &id_in(group));
        let mut subscriber = Client::connect(address, Version::V5, hello).await;
        subscriber.subscribe(topic, 1).await;
        subscriber.leave().await;
    }
    let publisher = Client::connect(address, Version::V5, connect(id_in(busy))).await;
    let other = Client::connect(address, Version::V311, connect(id_in(busy))).await;
    cluster.nodes[killed].kill9();
    cluster.nodes.swap(0, here);
    (cluster, publisher, other, format!("fleet/{}", id_in(lost)))
}

#[test]
fn publish_to_a_lost_group_times_out_while_its_client_goes_on_publishing() {
    block_on(async {
        let (_cluster, mut publisher, ..) = lose_a_group(identity).await;
        publisher.send(publish("lost").qos1(1)).await;
        publisher.patience = Duration::from_millis(10);
        let (began, mut ids) = (Instant::now(), 2..publisher.server_receive_maximum());
        let last = loop {
            assert!(
                began.elapsed() < TIMEOUT_MAX,
                "the publish does not time out"
            );
            let message = ids
                .next()
                .map_or(publish("busy"), |id| publish("busy").qos1(id));
            // The node may have closed the connection.
            let _ = publisher.try_send(message).await;
            if let Ok(packet) = publisher.next_or_end().await {
                break packet.expect("a DISCONNECT");
            }
        };
        assert_eq!((last.kind(), last.reason()), (14, 0x83), "{last:?}");
    });
}

#[test]
fn publish_to_a_lost_group_times_out_while_another_group_has_a_backlog() {
    times_out_beside_a_backlog(identity, |_| publish("lost").qos1(1));
}

#[test]
fn retained_message_of_a_lost_group_times_out_while_another_group_has_a_backlog() {
    times_out_beside_a_backlog(patterned, |topic| {
        publish(topic).qos1(1).retain().payload("online")
    });
}

#[test]
fn retained_qos_0_message_of_a_lost_group_times_out() {
    times_out_beside_a_backlog(patterned, |topic| publish(topic).retain().payload("online"));
}

#[test]
fn qos_0_messages_for_a_lost_group_do_not_hold_up_their_publisher() {
    block_on(async {
        let (_cluster, mut publisher, _, topic) = lose_a_group(patterned).await;
        let message = publish(&topic).payload(vec![7; 32 << 10]);
        let flood = async {
            for _ in 0..128 {
                publisher.send(message.clone()).await;
            }
            publisher.patience = TIMEOUT_MAX;
            publisher.publish(publish("busy").qos1(1)).await;
        };
        let ended = tokio::time::timeout(TIMEOUT_MAX, flood).await;
        assert!(ended.is_ok(), "the node reads no more from the publisher");
    });
}

#[test]
fn a_retained_message_for_a_lost_group_holds_up_neither_a_closed_connection_nor_the_api() {
    block_on(async {
        let (mut cluster, mut publisher, mut watcher, topic) = lose_a_group(patterned).await;
        let admin = cluster.nodes[0].admin();
        publisher.send(publish(&topic).retain().payload("x")).await;
        publisher.send(publish("later").payload("y")).await;
        let hello = connect(&publisher.name);
        publisher.cut();
        watcher.patience = 4 * TIMEOUT_MAX;
        watcher.subscribe("later", 0).await;
        watcher.take("y").await;
        let mut watcher = Client::connect(cluster.mqtt(0), Version::V5, hello).await;
        watcher.patience = 4 * TIMEOUT_MAX;
        // No replay.
        watcher.subscribe(&topic, 0b10_0000).await;
        let message = serde_json::json!({ "topic": topic, "payload": "z" });
        let (code, said) = admin::post(admin, "/api/v1/publish", &message).expect("an answer");
        assert!(
            code == 503 && said.contains("device topic"),
            "{code}: {said}"
        );
        let killed = cluster.nodes.iter_mut().find(|node| !node.is_started());
        killed.expect("the killed node").restart();
        assert!(!watcher.take("x").await.retain());
    });
}

/// A QoS 2 publish stays in the client's outbox until it is retained. The next connection must not publish before that.
#[test]
fn a_publish_behind_an_outbox_message_for_a_lost_group_times_out() {
    block_on(async {
        let (cluster, publisher, _, topic) = lose_a_group(patterned).await;
        for message in [publish(&topic).qos2(1).retain(), publish("other")] {
            let packet = durable(Version::V5, &publisher.name);
            let mut client = Client::connect(cluster.mqtt(0), Version::V5, packet).await;
            client.send(message.payload("x")).await;
            (client.patience, client.wants_reasons) = (TIMEOUT_MAX, true);
            client.expect_refused(&[0x83]).await;
        }
    });
}

/// `stuck` gets a device topic of the lost group.
fn times_out_beside_a_backlog(adjust: fn(Launch) -> Launch, stuck: fn(&str) -> Publish) {
    block_on(async {
        let (_cluster, mut publisher, mut other, topic) = lose_a_group(adjust).await;
        let message = publish("busy").payload(vec![7; 32 << 10]);
        let flood = async {
            for id in (1..=u16::MAX).cycle() {
                other.send(message.clone().qos1(id)).await;
            }
        };
        let time_out = async {
            publisher.send(stuck(&topic)).await;
            (publisher.patience, publisher.wants_reasons) = (TIMEOUT_MAX, true);
            publisher.expect_refused(&[0x83]).await;
        };
        tokio::select! {
            () = flood => {}
            () = time_out => {}
        }
    });
}
