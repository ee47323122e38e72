//! QoS 0 publishes that a node has not finished when their connection ends.

use std::time::{Duration, Instant};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Cluster, Launch, Packet, Version, admin, block_on, connect, fresh, props, publish, will,
};

use crate::common::{on_shared, reconnect};

/// A node drops the publishes if it stalls for longer.
const QUICK: Duration = Duration::from_millis(250);

/// Runs `round` until it has been quick enough six times.
async fn quick_rounds(round: impl AsyncFn(usize) -> bool) {
    let (mut checked, end) = (0, Instant::now() + 4 * START_LIMIT);
    while checked < 6 {
        assert!(Instant::now() < end, "only {checked} rounds were quick");
        checked += usize::from(round(checked).await);
    }
}

#[test]
fn a_publish_that_waits_for_the_previous_will_comes_between_the_wills() {
    on_shared(async |cluster| {
        quick_rounds(async |round| {
            let (topic, mut devices) = (fresh("state"), Vec::new());
            let mut reader = reconnect(cluster.mqtt(0), Version::V5, connect(fresh("r"))).await;
            reader.subscribe(&topic, 1).await;
            let hello = connect(&topic).will(will(&topic, "off").qos(1).retain());
            for number in 0..3 {
                let (node, began) = (cluster.mqtt(round * number % 3), Instant::now());
                let mut device = reconnect(node, Version::V5, hello.clone()).await;
                if began.elapsed() >= QUICK {
                    return false;
                }
                device
                    .send(publish(&topic).retain().payload(format!("on{number}")))
                    .await;
                devices.push(device);
            }
            for payload in ["on0", "off", "on1", "off", "on2"] {
                reader.take(payload).await;
            }
            true
        })
        .await;
    });
}

#[test]
fn a_burst_arrives_whole_also_with_the_alias_of_a_dropped_publish() {
    on_shared(async |cluster| {
        quick_rounds(async |round| {
            let topic = fresh("burst");
            let mut reader = reconnect(cluster.mqtt(0), Version::V5, connect(fresh("r"))).await;
            reader.subscribe(&topic, 0).await;
            let mut first = reconnect(cluster.mqtt(1), Version::V5, connect(&topic)).await;
            let alias = || props().u16(prop::TOPIC_ALIAS, 1);
            // Reading pauses after each 64 of these.
            let mut burst = publish(fresh("other"))
                .retain()
                .props(alias())
                .encode(Version::V5)
                .repeat(130);
            burst.extend(publish(&topic).qos1(1).props(alias()).encode(Version::V5));
            burst.extend(
                publish("")
                    .props(alias())
                    .payload("last")
                    .encode(Version::V5),
            );
            let began = Instant::now();
            first.send(burst).await;
            let _next = reconnect(cluster.mqtt(round % 3), Version::V5, connect(&topic)).await;
            let is_quick = began.elapsed() < QUICK;
            while is_quick && reader.recv_publish().await.payload() != b"last" {}
            is_quick
        })
        .await;
    });
}

#[test]
fn publishes_beyond_the_rate_limit_are_dropped_and_counted() {
    block_on(async {
        let node = Launch::new("limited")
            .env("FLOTTE_LIMITS__PUBLISH_RATE", 1)
            .start();
        let mut reader = reconnect(node.mqtt(), Version::V5, connect("r")).await;
        reader.subscribe("t", 0).await;
        let mut first = Client::connect(node.mqtt(), Version::V5, connect("c")).await;
        first
            .send(publish("t").encode(Version::V5).repeat(100))
            .await;
        reader.take("").await;
        let _next = Client::connect(node.mqtt(), Version::V5, connect("c")).await;
        first.expect_refused(&[0x8E]).await;
        let lost = 99 - reader.collect_to_fence().await.len();
        let counted = admin::metric(node.admin(), "flotte_publishes_abandoned_total");
        assert!(lost > 0);
        assert_eq!(counted, Some(lost as f64));
    });
}

#[test]
fn a_will_waits_for_the_retained_message_on_a_stalled_link() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let (here, hung) = (cluster.leader(), cluster.follower());
        let open = async |node, hello| reconnect(cluster.mqtt(node), Version::V5, hello).await;
        let mut witness = open(here, connect("witness")).await;
        witness.subscribe("#", 0).await;
        let mut reader = open(hung, connect("reader")).await;
        reader.subscribe("plain", 0).await;
        reader.subscribe("$share/s/shared", 0).await;
        let mut devices = Vec::new();
        // The hung node leads the groups of some.
        for topic in ["plain", "shared"].repeat(4) {
            devices.push((
                topic,
                open(here, connect(fresh("d")).will(will(topic, "off").retain())).await,
            ));
        }
        cluster.nodes[hung].pause();
        for (topic, device) in &mut devices {
            device.send(publish(*topic).retain().payload("on")).await;
            witness.take("on").await;
        }
        let began = Instant::now();
        drop(devices);
        witness.take("off").await;
        assert!(began.elapsed() >= Duration::from_secs(2));
        cluster.nodes[hung].resume();
    });
}

#[test]
fn a_reconnect_waits_for_the_retained_message_on_a_stalled_link() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let (here, hung) = (cluster.leader(), cluster.follower());
        let open =
            async |node, id: &str| reconnect(cluster.mqtt(node), Version::V5, connect(id)).await;
        let mut reader = open(hung, "reader").await;
        reader.subscribe("t", 0).await;
        cluster.nodes[hung].pause();
        let mut device = open(here, "device").await;
        device.send(publish("t").retain().payload("a")).await;
        device.fence().await;
        let began = Instant::now();
        device.leave().await;
        open(here, "device").await;
        let waited = began.elapsed();
        // The link ends if a slow machine has let the node go Down.
        let is_down = cluster
            .state(here, hung)
            .unwrap()
            .eq_ignore_ascii_case("down");
        assert!(waited >= QUICK / 2 || is_down, "{waited:?}");
        cluster.nodes[hung].resume();
    });
}

#[test]
fn a_new_connection_waits_for_a_qos_0_will_on_a_stalled_link() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let (here, hung) = (cluster.leader(), cluster.follower());
        let open = async |node, hello| reconnect(cluster.mqtt(node), Version::V5, hello).await;
        let mut witness = open(here, connect("witness")).await;
        witness.subscribe("#", 0).await;
        let mut reader = open(hung, connect("reader")).await;
        reader.subscribe("status", 0).await;
        let _first = open(here, connect("device").will(will("status", "off"))).await;
        cluster.nodes[hung].pause();
        let mut second = open(here, connect("device")).await;
        second.send(publish("data").payload("new")).await;
        witness.take("off").await;
        let resumed = async {
            tokio::time::sleep(2 * QUICK).await;
            // The link ends if a slow machine has let the node go Down.
            let is_down = cluster
                .state(here, hung)
                .unwrap()
                .eq_ignore_ascii_case("down");
            let resumed_at = Instant::now();
            cluster.nodes[hung].resume();
            (resumed_at, is_down)
        };
        let arrived = async {
            witness.take("new").await;
            Instant::now()
        };
        let ((resumed_at, is_down), arrived_at) = tokio::join!(resumed, arrived);
        assert!(arrived_at > resumed_at || is_down);
    });
}
