//! An overloaded cluster makes clients wait, closes no connection and still accepts new clients.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotte_tests::{
    Client, Cluster, Launch, Version, block_on, fresh, publish, skip, suback, subscribe,
};
use futures::future::join_all;

use crate::common::durable;
use crate::failures::partitions::{with_three, with_three_of};

const PATIENCE: Duration = Duration::from_secs(60);

async fn durable_client(address: SocketAddr) -> Client {
    let mut client = Client::connect(address, Version::V5, durable(Version::V5, &fresh("c"))).await;
    client.patience = PATIENCE;
    client
}

/// Sends 3 MiB without waiting, then waits for all acknowledgements.
async fn flood(mut publisher: Client, topic: String, qos: u8) {
    for id in 1..=48 {
        publisher
            .send(publish(&topic).qos_bits(qos, id).payload(vec![7; 64 << 10]))
            .await;
    }
    for id in 1..=48 {
        publisher.recv_ack(3 + qos, id).await;
    }
}

#[test]
fn connect_and_subscribe_pass_payloads_on_links_of_100_mbit() {
    with_three(async |netns, cluster, _| {
        if let Err(reason) = (1..=3).try_for_each(|node| netns.throttle(node, 100_000)) {
            skip!(reason);
        }
        let mut floods = Vec::new();
        for qos in [1, 1, 1, 2].repeat(4) {
            let (mut away, topic) = (durable_client(cluster.mqtt(1)).await, fresh("flood"));
            away.subscribe(&topic, 1).await;
            away.leave().await;
            floods.push(flood(durable_client(cluster.mqtt(0)).await, topic, qos));
        }
        let (began, mut newcomers) = (Instant::now(), 0);
        let come = async {
            loop {
                let mut client = durable_client(cluster.mqtt(0)).await;
                client.subscribe(fresh("new"), 1).await;
                newcomers += 1;
            }
        };
        tokio::select! {
            _ = join_all(floods) => {}
            () = come => {}
        }
        // A count holds on a slow machine, too: a newcomer that waits behind the flood takes about as long as the flood.
        println!("{newcomers} newcomers in {:?}", began.elapsed());
        assert!(newcomers >= 6);
    });
}

/// A node that goes Down closes the connections of its clients.
#[test]
fn large_messages_on_links_of_2_mbit_cost_no_node_its_lease() {
    let tune = |launch: Launch| {
        let launch = launch.down_after(Duration::from_secs(4));
        launch.env("FLOTTE_MQTT__PUBLISH_TIMEOUT_MS", PATIENCE.as_millis())
    };
    with_three_of(tune, async |netns, cluster, _| {
        let (mut away, topic) = (durable_client(cluster.mqtt(1)).await, fresh("large"));
        away.subscribe(&topic, 1).await;
        away.leave().await;
        let mut clients = join_all((0..3).map(|node| durable_client(cluster.mqtt(node)))).await;
        if let Err(reason) = (1..=3).try_for_each(|node| netns.throttle(node, 2_000)) {
            skip!(reason);
        }
        let message = publish(&topic).qos_bits(1, 1).payload(vec![7; 1_000 << 10]);
        clients[0].send(message).await;
        clients[0].recv_ack(4, 1).await;
        for client in &mut clients {
            client.subscribe(fresh("still"), 1).await;
        }
    });
}

#[test]
fn subscribes_that_wait_for_their_turn_are_answered_in_order() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let storm = async |_| {
            let (mut client, root) = (cluster.client(0, Version::V5).await, fresh("storm"));
            client.patience = PATIENCE;
            let sizes = [(1, 700), (2, 700), (3, 1)];
            for (id, size) in sizes {
                let filters = (0..size).map(|number| format!("{root}/{id}/{number}"));
                client
                    .send(filters.fold(subscribe(id), |packet, filter| packet.to(filter, 1)))
                    .await;
            }
            for (id, size) in sizes {
                client.recv(suback(id, &vec![1; size])).await;
            }
        };
        join_all((0..3).map(storm)).await;
    });
}
