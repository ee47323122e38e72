//! Limits on connections, connect rate, publish rate and memory. Clients within the limits are not affected,
//! and no accepted message is dropped.

use std::path::Path;
use std::time::{Duration, Instant};

use flotte_tests::broker::fresh_dir;
use flotte_tests::cluster::steady;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Packet, Version, admin, block_on, connect, figure, fresh,
    pingreq, publish, subscribe, until,
};

const BUSY: u8 = 0x89;
const BANNED: u8 = 0x8a;
const QUOTA_EXCEEDED: u8 = 0x97;
const RATE_EXCEEDED: u8 = 0x9f;

async fn client(node: &Broker) -> Client {
    Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await
}

/// Returns the CONNACK code, or `None` if the connection ends without a CONNACK.
async fn answer(node: &Broker, version: Version, id: &str) -> (Option<u8>, Client) {
    let mut client = Client::dial(node.mqtt(), version).await;
    client.send(connect(id)).await;
    let packet = client.next_or_end().await.expect("an answer, or the end");
    (packet.map(|packet| packet.reason()), client)
}

/// A client of this version is refused with this code, and the connection ends.
async fn is_refused(node: &Broker, version: Version, id: &str, code: u8) {
    let (reason, mut client) = answer(node, version, id).await;
    assert_eq!(reason, Some(code), "{version:?}");
    client.expect_closed().await;
}

async fn becomes_welcome(node: &Broker, what: &str) {
    let welcome = || async {
        let (reason, _) = answer(node, Version::V5, &fresh("c")).await;
        (reason == Some(0)).then_some(())
    };
    until(Duration::from_secs(10), what, welcome).await;
}

fn refusals(node: &Broker, result: &str) -> f64 {
    let series = format!("flotte_connects_total{{result=\"{result}\"}}");
    admin::metric(node.admin(), &series).unwrap_or_default()
}

#[test]
fn a_client_over_the_connection_limit_is_refused() {
    let node = Launch::new("few")
        .env("FLOTTE_LIMITS__MAX_CONNECTIONS", 2)
        .start();
    block_on(async {
        let (_first, second) = (client(&node).await, client(&node).await);
        is_refused(&node, Version::V5, "third", QUOTA_EXCEEDED).await;
        is_refused(&node, Version::V311, "third", 3).await;
        assert_eq!(refusals(&node, "too_many"), 2.0);
        node.wait_logged("clients refused: `limits.max_connections`");
        node.wait_logged("% of `limits.max_connections`");
        // Connections over the limit use no slot, even if they never send CONNECT.
        let mut silent = Vec::new();
        for _ in 0..20 {
            silent.push(Client::dial(node.mqtt(), Version::V5).await);
        }
        // Once this client is answered, the node has seen all the silent connections.
        is_refused(&node, Version::V5, "third", QUOTA_EXCEEDED).await;
        second.leave().await;
        becomes_welcome(&node, "a free slot").await;
    });
}

#[test]
fn clients_over_the_connect_rate_are_refused() {
    let node = Launch::new("rate")
        .env("FLOTTE_LIMITS__CONNECT_RATE", 5)
        .start();
    block_on(async {
        let mut clients = Vec::new();
        for _ in 0..30 {
            let mut client = Client::dial(node.mqtt(), Version::V5).await;
            client.send(connect(fresh("c"))).await;
            clients.push(client);
        }
        let (mut taken, mut refused) = (0, 0);
        for client in &mut clients {
            match client.recv_kind(2).await.reason() {
                0 => taken += 1,
                RATE_EXCEEDED => refused += 1,
                other => panic!("unexpected answer: {other:02x?}"),
            }
        }
        assert!(taken >= 5 && refused > 0, "{taken} {refused}");
        assert_eq!(refusals(&node, "rate"), f64::from(refused));
        becomes_welcome(&node, "the next second").await;
    });
}

#[test]
fn a_publisher_over_the_message_rate_is_throttled_and_loses_nothing() {
    const MESSAGES: u16 = 60;
    let node = Launch::new("paced")
        .env("FLOTTE_LIMITS__PUBLISH_RATE", 20)
        .start();
    block_on(async {
        let mut reader = client(&node).await;
        reader.subscribe("fast", 1).await;
        let mut fast = client(&node).await;
        let began = Instant::now();
        for id in 1..=MESSAGES {
            fast.send(publish("fast").qos1(id).payload(id.to_string()))
                .await;
        }
        for id in 1..=MESSAGES {
            fast.recv_ack(4, id).await;
        }
        // A burst of 20, then 40 more at 20 per second.
        assert!(began.elapsed() >= Duration::from_millis(1_800), "too fast");
        figure(
            "60 messages at 20 a second, s",
            began.elapsed().as_secs_f64(),
        );
        for id in 1..=MESSAGES {
            reader.take(id.to_string()).await;
        }
        let held = admin::metric(node.admin(), "flotte_publishes_held_total{reason=\"rate\"}");
        assert!(held > Some(0.0), "{held:?}");
        fast.fence().await;
        // The ping waits for a minute behind these messages. Another client does not.
        for _ in 0..1_200 {
            fast.send(publish("fast").payload("more")).await;
        }
        fast.send(pingreq()).await;
        reader.take("more").await;
        let mut other = client(&node).await;
        other.publish(publish("other").qos1(1)).await;
        fast.expect_silence(Duration::from_millis(50)).await;
    });
}

/// MQTT 3.1.1 cannot tell a client its window. A paused node holds the acknowledgements back.
#[test]
fn a_publisher_beyond_the_receive_maximum_is_not_read_and_loses_nothing() {
    const WINDOW: u16 = 10;
    const MESSAGES: u16 = 100;
    block_on(async {
        let cluster = Cluster::start_with(|launch| {
            steady(launch).env("FLOTTE_MQTT__RECEIVE_MAXIMUM", WINDOW)
        });
        let (here, paused) = (cluster.leader(), cluster.follower());
        let mut near = cluster.client(here, Version::V5).await;
        let mut far = cluster.client(paused, Version::V5).await;
        near.subscribe("window", 0).await;
        far.subscribe("window", 1).await;
        let mut publisher = cluster.client(here, Version::V311).await;
        cluster.nodes[paused].pause();
        let packets = (1..=MESSAGES).map(|id| publish("window").qos1(id).payload(id.to_string()));
        let bytes: Vec<u8> = packets.flat_map(|one| one.encode(Version::V311)).collect();
        publisher.send_raw(&bytes).await;
        for id in 1..=WINDOW + 1 {
            near.take(id.to_string()).await;
        }
        near.fence().await;
        cluster.nodes[paused].resume();
        for id in 1..=MESSAGES {
            publisher.recv_ack(4, id).await;
            far.take(id.to_string()).await;
        }
    });
}

#[test]
fn a_publisher_over_the_byte_rate_is_throttled() {
    let node = Launch::new("paced")
        .env("FLOTTE_LIMITS__PUBLISH_BYTES_RATE", "10 KiB")
        .start();
    block_on(async {
        // The first publish passes at once, though it uses up the rate for a minute. Only its own client waits.
        let mut huge = client(&node).await;
        let first = publish("a").qos1(1).payload(vec![b'x'; 600 << 10]);
        huge.publish(first).await;
        huge.send(publish("a").qos1(2)).await;
        let mut large = client(&node).await;
        let began = Instant::now();
        let payload = vec![b'x'; 30 << 10];
        large.publish(publish("a").qos1(1).payload(&payload)).await;
        large.publish(publish("a").qos1(2).payload("small")).await;
        assert!(began.elapsed() >= Duration::from_millis(1_900), "too fast");
        huge.expect_silence(Duration::from_millis(50)).await;
    });
}

#[test]
fn a_pause_as_long_as_the_keep_alive_timeout_disconnects_nobody() {
    let node = Launch::new("paced")
        .env("FLOTTE_LIMITS__PUBLISH_BYTES_RATE", 1_000)
        .start();
    block_on(async {
        let packet = connect(fresh("c")).keep_alive(2);
        let mut client = Client::connect(node.mqtt(), Version::V5, packet).await;
        // The first second is a burst. The pause and the timeout both take three more.
        let large = publish("a").qos1(1).payload(vec![b'x'; 4_000]);
        client.publish(large).await;
        client.fence().await;
    });
}

#[test]
fn a_flapping_client_is_banned_for_a_while() {
    let node = Launch::new("flapping")
        .env("FLOTTE_LIMITS__FLAPPING__MAX_CONNECTS", 3)
        .env("FLOTTE_LIMITS__FLAPPING__BAN_S", 4)
        .start();
    block_on(async {
        for _ in 0..3 {
            let (reason, client) = answer(&node, Version::V5, "restless").await;
            assert_eq!(reason, Some(0));
            client.leave().await;
        }
        is_refused(&node, Version::V5, "restless", BANNED).await;
        is_refused(&node, Version::V311, "restless", 5).await;
        assert_eq!(refusals(&node, "flapping"), 2.0);
        let (reason, _) = answer(&node, Version::V5, "calm").await;
        assert_eq!(reason, Some(0));
        let forgiven = || async {
            let (reason, _) = answer(&node, Version::V5, "restless").await;
            (reason == Some(0)).then_some(())
        };
        until(Duration::from_secs(10), "the end of the ban", forgiven).await;
    });
}

/// Sets or clears the memory high-water mark, and waits until its gauge equals `above`.
async fn set_memory_mark(node: &Broker, file: &Path, mark: &str, above: f64) {
    std::fs::write(file, mark).expect("the file can be written");
    node.sighup();
    let seen = || async {
        let now = admin::metric(node.admin(), "flotte_memory_above_high_water");
        (now == Some(above)).then_some(())
    };
    until(Duration::from_secs(10), "the mark in the metrics", seen).await;
}

#[test]
fn memory_pressure_throttles_publishers_while_deliveries_continue() {
    let file = fresh_dir("memory").join("flotte.toml");
    std::fs::write(&file, "").expect("the file can be written");
    let node = Launch::new("memory")
        .arg("--config")
        .arg(file.to_string_lossy())
        .start();
    block_on(async {
        let mut reader = client(&node).await;
        reader.subscribe("a", 1).await;
        let mut old = Client::connect(node.mqtt(), Version::V311, connect(fresh("old"))).await;
        old.subscribe("old", 0).await;
        let mut publisher = client(&node).await;
        let mark = "[limits]\nmemory_high_water = \"1 MiB\"\n";
        set_memory_mark(&node, &file, mark, 1.0).await;
        let began = Instant::now();
        for id in 1..=3 {
            publisher.publish(publish("a").qos1(id).payload("x")).await;
            reader.take("x").await;
            reader.fence().await;
        }
        assert!(began.elapsed() >= Duration::from_millis(1_900), "too fast");
        is_refused(&node, Version::V5, "new", BUSY).await;
        is_refused(&node, Version::V311, "new", 3).await;
        // A client may renew an existing subscription, but not add a new one.
        for (client, has, refusal) in [(&mut reader, "a", QUOTA_EXCEEDED), (&mut old, "old", 0x80)]
        {
            let packet = subscribe(9).to(has, 2).to("b/+/#", 0);
            client.send(packet).await;
            assert_eq!(client.recv_kind(9).await.codes(), [2, refusal]);
        }
        let refused = "flotte_subscriptions_refused_total{reason=\"memory\"}";
        assert_eq!(admin::metric(node.admin(), refused), Some(2.0));
        old.leave().await;
        set_memory_mark(&node, &file, "", 0.0).await;
        becomes_welcome(&node, "free memory").await;
        for id in 4..=20 {
            publisher.publish(publish("a").qos1(id).payload("x")).await;
            reader.take("x").await;
        }
    });
}
