//! Remote sessions: clients use their sessions at nodes that hold no replica of the session group.

use std::net::SocketAddr;
use std::time::Duration;

use flotte_tests::cluster::{launches, wait_node_ready};
use flotte_tests::ports::free_address;
use flotte_tests::{Broker, Client, Cluster, Launch, Version, block_on, fresh, publish};

use crate::common::{Stubborn, durable, reconnect, take_all_numbers};

async fn come(node: SocketAddr, version: Version, id: &str) -> Client {
    let mut client = reconnect(node, version, durable(version, id)).await;
    client.patience = Duration::from_secs(30);
    client
}

async fn say(nodes: &[&Broker], topic: &str, numbers: std::ops::Range<u64>) {
    for (number, node) in numbers.zip(nodes.iter().cycle()) {
        let mut publisher = Stubborn::connect(node.mqtt(), Version::V311).await;
        publisher.publish(topic, number).await;
    }
}

#[test]
fn clients_of_five_nodes_get_every_message_when_one_node_is_killed() {
    block_on(async {
        let nodes = launches(5).into_iter().map(Launch::spawn).collect();
        let mut cluster = Cluster { nodes };
        cluster.wait_ready();
        let topic = fresh("t");
        let mut clients = Vec::new();
        for number in 0..15 {
            let id = fresh("d");
            let mut client = come(cluster.mqtt(number % 5), Version::V5, &id).await;
            client.subscribe(&topic, 1 + number as u8 % 2).await;
            clients.push((number % 5, id, client));
        }
        let all: Vec<&Broker> = cluster.nodes.iter().collect();
        say(&all, &topic, 0..20).await;
        for (_, _, client) in &mut clients {
            take_all_numbers(client, 19).await;
        }
        // This message is large enough to be sent in chunks.
        let large = "x".repeat(900_000);
        let mut publisher = come(cluster.mqtt(1), Version::V5, &fresh("p")).await;
        publisher
            .publish(publish(&topic).qos1(1).payload(&large))
            .await;
        for (_, _, client) in &mut clients {
            client.take(&large).await;
        }
        cluster.nodes[4].kill9();
        let left: Vec<&Broker> = cluster.nodes[..4].iter().collect();
        say(&left, &topic, 20..40).await;
        for (node, id, client) in &mut clients {
            if *node == 4 {
                *client = come(cluster.mqtt(0), Version::V5, id).await;
                assert!(client.session_present());
            }
        }
        say(&left, &topic, 40..50).await;
        for (_, _, client) in &mut clients {
            let mut next = 20;
            while next < 50 {
                let message = client.recv_publish().await;
                client.acknowledge(&message).await;
                if message.dup() && message.payload() == large.as_bytes() {
                    // It was acknowledged right before the node died.
                    continue;
                }
                let number: u64 = String::from_utf8(message.payload())
                    .unwrap()
                    .parse()
                    .unwrap();
                // A publisher may have repeated one.
                assert!(number <= next, "{number} came before {next}");
                next = next.max(number + 1);
            }
        }
    });
}

#[test]
fn deliveries_continue_while_replicas_move_away() {
    block_on(async {
        let launch = |name| {
            Launch::new(name)
                .bind("cluster", free_address())
                .env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 2)
        };
        let first = launch("a1").start();
        wait_node_ready(&first);
        let topic = fresh("t");
        let mut clients = Vec::new();
        for _ in 0..12 {
            let mut client = come(first.mqtt(), Version::V5, &fresh("d")).await;
            client.subscribe(&topic, 1).await;
            clients.push(client);
        }
        let mut others = Vec::new();
        let mut publisher = Stubborn::connect(first.mqtt(), Version::V5).await;
        let mut numbers = 0..;
        for name in ["a2", "a3", "a4", "a5"] {
            let join = first.cluster().to_string();
            others.push(launch(name).arg("--join").arg(join).start());
            for number in numbers.by_ref().take(20) {
                publisher.publish(&topic, number).await;
            }
        }
        others.iter().for_each(wait_node_ready);
        let far = || {
            let status = flotte_tests::admin::json(first.admin(), "/api/v1/status")?;
            (status["groups"].as_array()?.len() < 9).then_some(())
        };
        flotte_tests::run::until_blocking(Duration::from_secs(60), "replicas that moved", far);
        for number in numbers.by_ref().take(20) {
            publisher.publish(&topic, number).await;
        }
        for client in &mut clients {
            take_all_numbers(client, 99).await;
        }
    });
}
