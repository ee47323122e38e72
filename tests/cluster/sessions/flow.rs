//! What a client gets when it acknowledges late or not at all, and after its broker was suspended.

use std::time::{Duration, Instant};

use flotte_tests::faults::preload::{Upset, Upsets};
use flotte_tests::wire::prop;
use flotte_tests::{Broker, Client, Launch, Version, block_on, connect, props, publish};

use crate::common::{VERSIONS, durable, numbers, publish_numbers, reconnect, take};

/// Leaves the durable session `device`, which subscribes to `t`, and returns a publisher.
async fn offline_device(node: &Broker, version: Version) -> Client {
    let mut device = reconnect(node.mqtt(), version, durable(version, "device")).await;
    device.subscribe("t", 1).await;
    device.leave().await;
    reconnect(node.mqtt(), Version::V5, connect("publisher")).await
}

/// A live session goes on. A durable one is disconnected, because its packet ids follow from its queue.
#[test]
fn one_missing_acknowledgement_blocks_no_later_message() {
    const IDS: u64 = 32_766;
    const ALL: u64 = 33_000;
    block_on(async {
        let node = Launch::new("unacknowledged").start();
        let mut publisher = offline_device(&node, Version::V5).await;
        let come = || reconnect(node.mqtt(), Version::V5, durable(Version::V5, "device"));
        let (mut lasting, mut live) = (
            come().await,
            reconnect(node.mqtt(), Version::V311, connect("live")).await,
        );
        live.subscribe("t", 1).await;
        publish_numbers(&mut publisher, "t", 0..1).await;
        let open = [live.recv_publish().await, lasting.recv_publish().await];
        for first in (1..ALL).step_by(1_000) {
            let sent = first..ALL.min(first + 1_000);
            publish_numbers(&mut publisher, "t", sent.clone()).await;
            for (client, end) in [(&mut live, sent.end), (&mut lasting, sent.end.min(IDS))] {
                let got = take(client, (end - first) as usize).await;
                assert!(numbers(&got).into_iter().eq(first..end));
            }
        }
        live.acknowledge(&open[0]).await;
        live.fence().await;
        lasting.expect_refused(&[0x97]).await;
        node.wait_logged("one message was not acknowledged");
        let again = take(&mut come().await, (1 + ALL - IDS) as usize).await;
        assert!(again[0].dup() && again[0].packet_id() == open[1].packet_id());
        assert!(
            numbers(&again)
                .into_iter()
                .eq([0].into_iter().chain(IDS..ALL))
        );
    });
}

#[test]
fn a_ping_waits_behind_few_messages_of_a_backlog() {
    for version in VERSIONS {
        block_on(async {
            let node = Launch::new("paced").start();
            let mut publisher = offline_device(&node, version).await;
            publish_numbers(&mut publisher, "t", 0..1_500).await;
            let began = Instant::now();
            let packet = durable(version, "device").keep_alive(20);
            let mut device = reconnect(node.mqtt(), version, packet).await;
            let mut got = vec![device.recv_publish().await];
            got.extend(device.collect_to_fence().await);
            // The window of a silent client doubles every 300 ms, which the node measures in ticks of 100 ms.
            let doublings = (began.elapsed().as_millis() / 200).min(9);
            assert!(got.len() <= 100 << doublings, "{} messages", got.len());
            // So a client that acknowledges in large batches gets its whole window.
            while got.len() < 1_024 {
                got.push(device.recv_publish().await);
            }
            for message in &got {
                device.acknowledge(message).await;
            }
            got.extend(take(&mut device, 1_500 - 1_024).await);
            assert!(numbers(&got).into_iter().eq(0..1_500));
        });
    }
}

#[test]
fn a_queue_of_one_keeps_the_newest_command_beside_an_open_one() {
    block_on(async {
        let node = Launch::new("newest")
            .env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", 1)
            .start();
        let mut publisher = reconnect(node.mqtt(), Version::V5, connect("publisher")).await;
        for packet in [connect("live"), durable(Version::V5, "lasting")] {
            let topic = packet.id();
            let mut device = reconnect(node.mqtt(), Version::V5, packet).await;
            device.subscribe(&topic, 1).await;
            publish_numbers(&mut publisher, &topic, 0..1).await;
            let open = device.recv_publish().await;
            publish_numbers(&mut publisher, &topic, 1..5).await;
            device.acknowledge(&open).await;
            device.take("4").await;
        }
    });
}

#[test]
fn messages_expire_while_the_machine_is_suspended() {
    const SUSPENDED: Duration = Duration::from_secs(5);
    let upsets = Upsets::new();
    let node = upsets.load(1, Launch::new("suspended")).start();
    block_on(async {
        let mut publisher = offline_device(&node, Version::V5).await;
        let stale = publish("t").qos1(1).payload("stale");
        publisher
            .publish(stale.props(props().u32(prop::MESSAGE_EXPIRY, 4)))
            .await;
        publisher
            .publish(publish("t").qos1(2).payload("lasting"))
            .await;
        node.pause();
        // The signal needs a moment, and the monotonic clock must not run backwards.
        tokio::time::sleep(SUSPENDED + Duration::from_millis(500)).await;
        upsets.set(1, Upset::suspended(SUSPENDED));
        node.resume();
        let mut device = reconnect(node.mqtt(), Version::V5, durable(Version::V5, "device")).await;
        device.take("lasting").await;
    });
}
