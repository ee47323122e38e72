//! Devices use a new client id at each connect, publish a retained "online", and have a retained "offline" as their will. A will
//! that is held back, because its node dies or stops, reaches subscribers, but must not replace the "online" of the next connection.

use std::net::SocketAddr;
use std::time::Duration;

use flotte_tests::broker::Launch;
use flotte_tests::cluster::wait_node_ready;
use flotte_tests::wire::prop;
use flotte_tests::{Client, Cluster, Version, block_on, connect, fresh, props, publish, will};
use futures::future::join_all;

use crate::common::reconnect;

/// The devices below this number return. The others stay away.
const RETURNING: usize = 8;
/// The devices from this number on publish nothing. Another client writes to their topics while they are connected.
const SILENT: usize = 14;
const DEVICES: usize = 16;
const PATIENCE: Duration = Duration::from_secs(30);
/// The groups publish their wills independently, so a wrong will may come after the last expected one.
const SILENCE: Duration = Duration::from_secs(1);

#[test]
fn wills_of_a_restarted_single_node_yield_to_newer_messages() {
    block_on(async {
        let mut node = Launch::new("held").start();
        // Without a delay, the wills might be published before the devices return.
        let fleet = Fleet::connect(node.mqtt(), 3).await;
        node.kill9();
        node.restart();
        wait_node_ready(&node);
        let live = fleet.watcher(node.mqtt()).await;
        fleet.return_to(node.mqtt(), live).await;
    });
}

#[test]
fn wills_of_a_killed_follower_yield_to_newer_messages() {
    let cluster = Cluster::start();
    let victim = cluster.follower();
    move_away(cluster, victim, |cluster| cluster.nodes[victim].kill9());
}

#[test]
fn wills_of_a_killed_leader_yield_to_newer_messages() {
    let cluster = Cluster::start();
    let victim = cluster.leader();
    move_away(cluster, victim, |cluster| cluster.nodes[victim].kill9());
}

#[test]
fn wills_of_a_drained_node_yield_to_newer_messages() {
    let cluster = Cluster::start_with(|launch| launch.env("FLOTTE_MQTT__WILL_AFTER_DRAIN_S", 3));
    let victim = cluster.follower();
    move_away(cluster, victim, |cluster| {
        cluster.nodes[victim].ask_to_end()
    });
}

/// The node returns before it is declared Down, and after the devices have published at another node.
#[test]
fn wills_of_a_node_that_restarts_at_once_yield_to_newer_messages() {
    let mut cluster = Cluster::start_steady();
    let victim = cluster.follower();
    let other = cluster.mqtt((victim + 1) % 3);
    block_on(async {
        let mut fleet = Fleet::connect(cluster.mqtt(victim), 0).await;
        let live = fleet.watcher(other).await;
        cluster.nodes[victim].kill9();
        let _back = fleet.come_back(other).await;
        cluster.nodes[victim].restart();
        fleet.expect_states(other, live).await;
    });
}

/// The leader that declares the node Down is elected after the devices have returned.
#[test]
fn wills_yield_to_messages_from_before_a_change_of_the_leader() {
    const DOWN_AFTER: Duration = Duration::from_secs(3);
    let mut cluster = Cluster::start_with(|launch| {
        let launch = launch.down_after(DOWN_AFTER);
        launch.env("FLOTTE_CLUSTER__MINORITY_GRACE_MS", 60_000)
    });
    let leader = cluster.leader();
    let (victim, other) = ((leader + 1) % 3, cluster.mqtt((leader + 2) % 3));
    block_on(async {
        let mut fleet = Fleet::connect(cluster.mqtt(victim), 0).await;
        let live = fleet.watcher(other).await;
        // A lease is shorter, so the nodes renew theirs and learn that the victim has seen the messages so far.
        tokio::time::sleep(DOWN_AFTER).await;
        cluster.nodes[victim].kill9();
        let _back = fleet.come_back(other).await;
        cluster.nodes[leader].kill9();
        cluster.nodes[leader].restart();
        fleet.expect_states(other, live).await;
    });
}

/// Ends the node of the devices. Some of them return to another node at once.
fn move_away(mut cluster: Cluster, victim: usize, end: impl FnOnce(&mut Cluster)) {
    let other = cluster.mqtt((victim + 1) % 3);
    block_on(async {
        let fleet = Fleet::connect(cluster.mqtt(victim), 0).await;
        let live = fleet.watcher(other).await;
        end(&mut cluster);
        fleet.return_to(other, live).await;
    });
}

struct Fleet {
    topic: String,
    /// The first connection of each device.
    first: Vec<Client>,
}

impl Fleet {
    async fn connect(node: SocketAddr, delay_s: u32) -> Self {
        let (topic, mut first) = (fresh("d"), Vec::new());
        let mut other = reconnect(node, Version::V5, connect(fresh("o"))).await;
        for number in (0..DEVICES).rev() {
            let topic = format!("{topic}/{number}");
            let mut client = device(node, &topic, delay_s).await;
            match number {
                SILENT.. => say(&mut other, &topic, "expected").await,
                _ => say(&mut client, &topic, "online").await,
            }
            first.push(client);
        }
        first.reverse();
        Fleet { topic, first }
    }

    async fn watcher(&self, node: SocketAddr) -> Client {
        let mut watcher = reconnect(node, Version::V5, connect(fresh("w"))).await;
        watcher.patience = PATIENCE;
        watcher.subscribe(format!("{}/+", self.topic), 1).await;
        watcher
    }

    async fn return_to(mut self, node: SocketAddr, live: Client) {
        let _back = self.come_back(node).await;
        self.expect_states(node, live).await;
    }

    /// Each returning device connects as soon as its first connection has ended.
    async fn come_back(&mut self, node: SocketAddr) -> Vec<Client> {
        let returning = self.first.iter_mut().take(RETURNING).enumerate();
        let each = returning.map(|(number, first)| {
            let topic = format!("{}/{number}", self.topic);
            async move {
                while let Ok(Some(_)) = first.next_or_end().await {}
                let mut client = device(node, &topic, 0).await;
                say(&mut client, &topic, "online").await;
                client
            }
        });
        join_all(each).await
    }

    /// Subscribers get the will of each device once. The devices that returned stay retained as online.
    async fn expect_states(&self, node: SocketAddr, live: Client) {
        let heard = words(live, 0).await;
        let wills = |words: &Vec<String>| words.iter().filter(|word| *word == "offline").count();
        assert!(heard.iter().all(|words| wills(words) == 1), "{heard:?}");
        let retained = words(self.watcher(node).await, RETURNING).await;
        for (number, words) in retained.iter().enumerate() {
            let wanted = if number < RETURNING {
                "online"
            } else {
                "offline"
            };
            assert_eq!(words, &[wanted], "device {number}: {retained:?}");
        }
    }
}

async fn device(node: SocketAddr, topic: &str, delay_s: u32) -> Client {
    let delay = props().u32(prop::WILL_DELAY, delay_s);
    let expiry = props().u32(prop::SESSION_EXPIRY, delay_s * 100);
    let last = will(topic, "offline").qos(1).retain().props(delay);
    let packet = connect(fresh("c")).props(expiry).will(last);
    let mut client = reconnect(node, Version::V5, packet).await;
    client.patience = PATIENCE;
    client
}

async fn say(client: &mut Client, topic: &str, word: &str) {
    let packet = publish(topic).qos1(1).retain().payload(word);
    client.publish(packet).await;
}

/// The payloads for each device, until all from `first_offline` on were offline and no more messages come.
async fn words(mut watcher: Client, first_offline: usize) -> Vec<Vec<String>> {
    let mut words = vec![Vec::new(); DEVICES];
    let is_offline = |words: &Vec<String>| words.iter().any(|word| word == "offline");
    loop {
        let packet = match words[first_offline..].iter().all(is_offline) {
            false => watcher.recv_publish().await,
            true => match tokio::time::timeout(SILENCE, watcher.recv_publish()).await {
                Ok(packet) => packet,
                Err(_) => return words,
            },
        };
        watcher.acknowledge(&packet).await;
        let topic = packet.topic();
        let number = topic.rsplit('/').next().expect("a level");
        let number: usize = number.parse().expect("a number");
        words[number].push(String::from_utf8(packet.payload()).expect("text"));
    }
}
