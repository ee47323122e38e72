//! Backpressure on a link whose receiving node is slower than the publishers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flotte_tests::cluster::steady;
use flotte_tests::packets::Packet as _;
use flotte_tests::{Cluster, Version, admin, fresh, publish};

/// Just below the threshold for large messages, so these messages use the common lane.
const PAYLOAD_BYTES: usize = 200 << 10;
/// Shorter than T, so that the node is not declared Down.
const PAUSE: Duration = Duration::from_millis(1_500);

/// Links do not acknowledge QoS 0, so only the write itself can free capacity for a waiting publisher.
#[tokio::test(flavor = "multi_thread")]
async fn a_publisher_that_filled_a_link_with_qos_0_resumes_when_the_link_drains() {
    let cluster = Cluster::start_steady();
    let (flood, calm) = (fresh("flood"), fresh("calm"));
    let mut deaf = cluster.client(2, Version::V5).await;
    deaf.subscribe(&flood, 0).await;
    let mut reader = cluster.client(2, Version::V5).await;
    reader.subscribe(&calm, 1).await;
    let mut publisher = cluster.client(0, Version::V5).await;
    let dropped = || admin::metric(cluster.nodes[0].admin(), "flotte_link_dropped_total");
    for round in 1..=10_u16 {
        cluster.nodes[2].pause();
        let over = Arc::new(AtomicBool::new(false));
        let is_over = Arc::clone(&over);
        let message = publish(&flood).payload(vec![0; PAYLOAD_BYTES]);
        let flooding = tokio::spawn(async move {
            let message = message.encode(Version::V5);
            while !is_over.load(Ordering::Relaxed) {
                publisher.send_raw(&message).await;
            }
            publisher
        });
        tokio::time::sleep(PAUSE).await;
        cluster.nodes[2].resume();
        over.store(true, Ordering::Relaxed);
        publisher = flooding.await.expect("it is read again");
        publisher.fence().await;
        let last = publish(&calm).qos1(round).payload("after");
        publisher.publish(last).await;
        reader.take("after").await;
        if dropped().is_some_and(|dropped| dropped > 0.0) {
            return;
        }
    }
    panic!("the link was never full");
}

/// The link's task acknowledges such publishes itself. The connection must notice that, or it would report a timeout.
#[tokio::test(flavor = "multi_thread")]
async fn publishes_one_by_one_outlast_the_timeout_for_a_single_publish() {
    const TIMEOUT: Duration = Duration::from_millis(3_500);
    const LONGER: Duration = TIMEOUT.saturating_add(Duration::from_secs(1));
    let cluster = Cluster::start_with(|launch| {
        steady(launch).env("FLOTTE_MQTT__PUBLISH_TIMEOUT_MS", TIMEOUT.as_millis())
    });
    let topic = fresh("single");
    let mut reader = cluster.client(1, Version::V5).await;
    reader.subscribe(&topic, 1).await;
    let mut publisher = cluster.client(0, Version::V5).await;
    let began = Instant::now();
    while began.elapsed() < LONGER {
        publisher
            .publish(publish(&topic).qos1(1).payload("x"))
            .await;
        reader.take("x").await;
        publisher.expect_silence(TIMEOUT / 20).await;
    }
    publisher.expect_silence(LONGER).await;
    publisher.fence().await;
}
