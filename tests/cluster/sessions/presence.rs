//! Devices publish a retained "online" when they connect, and have "offline" as their will. A device that reconnected must
//! never end as "offline". The last message that subscribers see must equal the retained one.

use std::net::SocketAddr;
use std::time::Duration;

use flotte_tests::broker::{Launch, STOP_LIMIT};
use flotte_tests::cluster::{launches, wait_node_ready};
use flotte_tests::{
    Broker, Client, Cluster, Received, Version, block_on, connect, fresh, publish, will,
};
use futures::future::join_all;

use crate::common::{on_shared, reconnect};

const DEVICES: usize = 20;

/// A device's client id, which is also its topic.
fn device(topic: &str, number: usize) -> String {
    format!("{topic}/{number}")
}

/// Connects as soon as the node accepts, and publishes "online" at once.
async fn online(node: SocketAddr, id: &str) -> Client {
    let last = will(id, "offline").qos(1).retain();
    let mut client = reconnect(node, Version::V311, connect(id).will(last)).await;
    client.patience = Duration::from_secs(20);
    client
        .publish(publish(id).qos1(1).retain().payload("online"))
        .await;
    client
}

async fn all_online(nodes: &[SocketAddr], topic: &str) -> Vec<Client> {
    let each = (0..DEVICES).map(|number| {
        let (node, id) = (nodes[number % nodes.len()], device(topic, number));
        async move { online(node, &id).await }
    });
    join_all(each).await
}

/// Subscribes to the retained and live states of all devices.
async fn watcher(node: SocketAddr, topic: &str) -> Client {
    let mut watcher = reconnect(node, Version::V5, connect(fresh("w"))).await;
    watcher.patience = Duration::from_secs(20);
    watcher.subscribe(format!("{topic}/+"), 1).await;
    watcher
}

/// Longer than a will waits for a previous owner.
const SILENCE: Duration = Duration::from_secs(4);

/// The last payload of each device, after a period of silence.
async fn last_words(watcher: Client) -> Vec<String> {
    last_words_before(watcher, SILENCE).await
}

/// Like [`last_words`], but allows a longer silence until all devices but one are offline.
async fn last_words_before(mut watcher: Client, mut silence: Duration) -> Vec<String> {
    let mut words = vec![String::new(); DEVICES];
    while let Ok(packet) = tokio::time::timeout(silence, watcher.next()).await {
        if packet.kind() == 3 {
            watcher.acknowledge(&packet).await;
            words[number_of(&packet)] = String::from_utf8(packet.payload()).expect("text");
            if words.iter().filter(|word| *word == "offline").count() == DEVICES - 1 {
                silence = SILENCE;
            }
        }
    }
    words
}

fn number_of(packet: &Received) -> usize {
    let topic = packet.topic();
    let number = topic.rsplit('/').next().expect("a level");
    number.parse().expect("a number")
}

async fn expect_online(live: Client, node: SocketAddr, topic: &str) {
    assert_eq!(last_words(live).await, vec!["online"; DEVICES], "live");
    let late = watcher(node, topic).await;
    assert_eq!(last_words(late).await, vec!["online"; DEVICES], "retained");
}

#[test]
fn devices_of_a_single_node_that_was_killed_end_online() {
    block_on(async {
        let mut node = Launch::new("returning").start();
        let topic = fresh("d");
        let before = all_online(&[node.mqtt()], &topic).await;
        node.kill9();
        node.restart();
        let live = watcher(node.mqtt(), &topic).await;
        let _devices = all_online(&[node.mqtt()], &topic).await;
        expect_online(live, node.mqtt(), &topic).await;
        drop(before);
    });
}

#[test]
fn devices_of_a_killed_node_end_online_at_the_others() {
    block_on(async {
        let mut cluster = Cluster::start();
        let (victim, topic) = (cluster.follower(), fresh("d"));
        let others = [
            cluster.mqtt((victim + 1) % 3),
            cluster.mqtt((victim + 2) % 3),
        ];
        let before = all_online(&[cluster.mqtt(victim)], &topic).await;
        let live = watcher(others[0], &topic).await;
        cluster.nodes[victim].kill9();
        let _devices = all_online(&others, &topic).await;
        cluster.wait_state((victim + 1) % 3, victim, "down");
        expect_online(live, others[1], &topic).await;
        drop(before);
    });
}

/// The old connection is still open, at another node or the same one.
async fn taken_over(cluster: &Cluster, from: usize, to: usize) {
    let topic = fresh("d");
    let before = all_online(&[cluster.mqtt(from)], &topic).await;
    let live = watcher(cluster.mqtt(2), &topic).await;
    let _devices = all_online(&[cluster.mqtt(to)], &topic).await;
    expect_online(live, cluster.mqtt(1), &topic).await;
    drop(before);
}

#[test]
fn devices_that_take_themselves_over_end_online() {
    on_shared(async |cluster| {
        tokio::join!(taken_over(cluster, 0, 1), taken_over(cluster, 1, 1));
    });
}

/// A stopping node delays its clients' wills. A will is published only if its client does not reconnect in time.
#[test]
fn the_will_of_a_drained_client_is_published_if_it_stays_offline() {
    const AWAY_S: u32 = 10;
    block_on(async {
        let launches = launches(3).into_iter();
        let launches = launches.map(|launch| {
            launch
                .env("FLOTTE_MQTT__WILL_AFTER_DRAIN_S", AWAY_S)
                .spawn()
        });
        let mut cluster = Cluster {
            nodes: launches.collect(),
        };
        cluster.wait_ready();
        let topic = fresh("d");
        let before = all_online(&[cluster.mqtt(0)], &topic).await;
        let mut live = watcher(cluster.mqtt(1), &topic).await;
        for _ in 0..DEVICES {
            let message = live.recv_publish().await;
            live.acknowledge(&message).await;
        }
        assert_eq!(cluster.nodes[0].sigterm(), Some(0));
        drop(before);
        let (returns, stays_away) = (device(&topic, 1), device(&topic, 2));
        let back = connect(&returns).will(will(&returns, "offline").qos(1).retain());
        let _back = reconnect(cluster.mqtt(2), Version::V311, back).await;
        let silence = Duration::from_secs(u64::from(AWAY_S) + 5);
        let words = last_words_before(live, silence).await;
        assert_eq!(words[1], "", "it returned in time");
        assert_eq!(words[2], "offline", "{stays_away} did not");
        let unsaid = words.iter().filter(|word| word.is_empty());
        assert_eq!(unsaid.count(), 1, "{words:?}");
    });
}

/// Clients cannot reconnect while a single node is down, so downtime does not count towards the will delay.
#[test]
fn a_restart_of_a_single_node_gives_its_clients_time_to_return() {
    const AWAY_S: u32 = 3;
    block_on(async {
        let launch = Launch::new("away")
            .env("FLOTTE_MQTT__WILL_AFTER_DRAIN_S", AWAY_S)
            .down_after(Duration::from_secs(3));
        let mut node = launch.start();
        let topic = fresh("d");
        let before = all_online(&[node.mqtt()], &topic).await;
        assert_eq!(node.sigterm(), Some(0));
        drop(before);
        tokio::time::sleep(Duration::from_secs(u64::from(AWAY_S) + 1)).await;
        node.restart();
        wait_node_ready(&node);
        let live = watcher(node.mqtt(), &topic).await;
        let _back = online(node.mqtt(), &device(&topic, 0)).await;
        // Longer than the node needs to establish since when clients have been able to reconnect.
        let words = last_words_before(live, Duration::from_secs(12)).await;
        assert_eq!(words[0], "online");
        assert_eq!(words[1..], vec!["offline"; DEVICES - 1], "they stayed away");
    });
}

#[test]
fn a_full_cluster_restart_publishes_no_wills_of_returning_clients() {
    restart_all(Duration::ZERO);
}

/// The nodes without clients have drained before the last node is told to stop.
#[test]
fn a_full_cluster_restart_with_one_late_signal_publishes_no_wills() {
    restart_all(Duration::from_millis(400));
}

fn restart_all(last_signal_after: Duration) {
    block_on(async {
        let mut cluster = Cluster::start_steady();
        let topic = fresh("d");
        let nodes = [0, 1, 2].map(|node| cluster.mqtt(node));
        // All clients use one node. The other nodes finish draining sooner, but are needed to commit these disconnects.
        let before = all_online(&nodes[..1], &topic).await;
        cluster.nodes[1..].iter().for_each(Broker::ask_to_end);
        tokio::time::sleep(last_signal_after).await;
        cluster.nodes[0].ask_to_end();
        for node in &mut cluster.nodes {
            assert_eq!(node.wait_end(STOP_LIMIT).code(), Some(0), "{}", node.log());
        }
        drop(before);
        cluster.nodes.iter_mut().for_each(Broker::respawn);
        cluster.wait_ready();
        let mut live = watcher(nodes[0], &topic).await;
        let _devices = all_online(&nodes, &topic).await;
        let mut heard = 0;
        while let Ok(message) = tokio::time::timeout(Duration::from_secs(4), live.next()).await {
            if message.kind() == 3 {
                live.acknowledge(&message).await;
                heard += 1;
                assert_eq!(message.payload(), b"online", "{}", message.topic());
            }
        }
        assert!(heard >= 2 * DEVICES, "{heard} retained and live messages");
    });
}
