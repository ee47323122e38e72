//! A node gives the memory of a peak back to the operating system.

use std::time::Duration;

use flotte_tests::cluster::no_chunks;
use flotte_tests::{Client, Launch, Version, block_on, connect, publish, until};

use crate::common::{durable, take};

/// The payloads are small, because any allocator gives large blocks back.
const PAYLOAD_BYTES: usize = 12 << 10;
const SESSIONS: usize = 4;
const ROUNDS: usize = 60;
const WINDOW: u16 = 50;

#[test]
fn the_memory_of_drained_queues_is_given_back_within_a_minute() {
    block_on(async {
        let node = no_chunks(Launch::new("peak"))
            .env("FLOTTE_SESSION__QUEUE_MEMORY", "1 GiB")
            .start();
        let names = Vec::from_iter((0..SESSIONS).map(|number| format!("away-{number}")));
        let returns = async |name: &str| {
            Client::connect(node.mqtt(), Version::V5, durable(Version::V5, name)).await
        };
        let mut publisher = Client::connect(node.mqtt(), Version::V5, connect("p")).await;
        let before = node.resident_kib();
        for name in &names {
            let mut client = returns(name).await;
            client.subscribe(name, 1).await;
            client.leave().await;
            for _ in 0..ROUNDS {
                for id in 1..=WINDOW {
                    let message = publish(name).qos1(id).payload(vec![b'x'; PAYLOAD_BYTES]);
                    publisher.send(message).await;
                }
                for id in 1..=WINDOW {
                    publisher.recv_ack(4, id).await;
                }
            }
        }
        let peak = node.resident_kib() - before;
        assert!(peak > 120 << 10, "the queues take only {peak} KiB");
        for name in &names {
            let mut client = returns(name).await;
            take(&mut client, ROUNDS * usize::from(WINDOW)).await;
            client.leave().await;
        }
        until(Duration::from_secs(60), "less memory", async || {
            (node.resident_kib() < before + peak / 2).then_some(())
        })
        .await;
    });
}
