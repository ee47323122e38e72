//! Durable sessions are replicated: clients resume them at any node, whichever node died.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::steady;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Received, Version, admin, block_on, connect, fresh, props,
    puback, pubcomp, publish, pubrec, pubrel, until,
};

use crate::common::{durable, numbers, on_shared, publish_numbers, reconnect, take};

async fn come(node: SocketAddr, version: Version, id: &str) -> Client {
    let mut client = reconnect(node, version, durable(version, id)).await;
    client.patience = Duration::from_secs(20);
    client
}

async fn say(node: SocketAddr, topic: &str, qos: u8, payloads: &[&str]) {
    let mut publisher = reconnect(node, Version::V311, connect(fresh("p"))).await;
    publisher.patience = Duration::from_secs(20);
    for (payload, id) in payloads.iter().zip(1..) {
        publisher
            .publish(publish(topic).qos_bits(qos, id).payload(payload))
            .await;
    }
    publisher.leave().await;
}

async fn take_all(client: &mut Client, payloads: &[&str]) {
    for payload in payloads {
        client.take(payload).await;
    }
}

/// Receives these payloads without acknowledging them.
async fn look_at(client: &mut Client, payloads: &[&str]) -> Vec<Received> {
    look_past("", client, payloads).await
}

/// Like [`look_at`], but skips a duplicate of `before`, whose acknowledgement may not have been committed.
async fn look_past(before: &str, client: &mut Client, payloads: &[&str]) -> Vec<Received> {
    let mut seen = Vec::new();
    for payload in payloads {
        let mut message = client.recv_publish().await;
        if seen.is_empty() && message.dup() && message.payload() == before.as_bytes() {
            client.acknowledge(&message).await;
            message = client.recv_publish().await;
        }
        assert_eq!(message.payload(), payload.as_bytes(), "{message:?}");
        seen.push(message);
    }
    seen
}

#[test]
fn a_session_of_a_single_node_survives_its_kill() {
    block_on(async {
        let mut node = Launch::new("durable").start();
        for version in [Version::V311, Version::V5] {
            let (id, topic) = (fresh("d"), fresh("t"));
            let mut client = come(node.mqtt(), version, &id).await;
            client.subscribe(&topic, 2).await;
            say(node.mqtt(), &topic, 1, &["1"]).await;
            client.take("1").await;
            client.leave().await;
            say(node.mqtt(), &topic, 1, &["2", "3"]).await;
            say(node.mqtt(), &topic, 2, &["4"]).await;
            node.kill9();
            node.restart();
            let mut client = come(node.mqtt(), version, &id).await;
            assert!(client.session_present());
            let seen = look_at(&mut client, &["2", "3", "4"]).await;
            assert!(seen.iter().all(|message| !message.dup()), "{seen:?}");
            client.send(puback(seen[0].packet_id())).await;
            client.fence().await;
            client.cut();
            node.kill9();
            node.restart();
            let mut client = come(node.mqtt(), version, &id).await;
            let again = look_past("2", &mut client, &["3", "4"]).await;
            for (first, second) in seen[1..].iter().zip(&again) {
                assert_eq!(first.packet_id(), second.packet_id());
                assert!(second.dup(), "{second:?}");
            }
            client.leave().await;
        }
    });
}

#[test]
fn a_client_finds_its_session_at_any_node() {
    on_shared(async |cluster| {
        for version in [Version::V311, Version::V5] {
            let (id, topic) = (fresh("d"), fresh("t"));
            let mut client = come(cluster.mqtt(0), version, &id).await;
            client.subscribe(&topic, 1).await;
            for (node, next) in [(0, 1), (1, 2), (2, 0)] {
                say(cluster.mqtt(next), &topic, 1, &["here"]).await;
                client.take("here").await;
                client.leave().await;
                say(cluster.mqtt(node), &topic, 1, &["a", "b"]).await;
                client = come(cluster.mqtt(next), version, &id).await;
                assert!(client.session_present());
                take_all(&mut client, &["a", "b"]).await;
            }
            client.leave().await;
        }
    });
}

#[test]
fn a_takeover_at_another_node_resends_unacknowledged_messages() {
    on_shared(async |cluster| {
        let (id, topic) = (fresh("d"), fresh("t"));
        let mut first = come(cluster.mqtt(0), Version::V5, &id).await;
        first.subscribe(&topic, 1).await;
        say(cluster.mqtt(1), &topic, 1, &["1", "2", "3"]).await;
        let seen = look_at(&mut first, &["1", "2", "3"]).await;
        first.send(puback(seen[0].packet_id())).await;
        first.fence().await;
        let mut second = come(cluster.mqtt(2), Version::V5, &id).await;
        let again = look_past("1", &mut second, &["2", "3"]).await;
        assert!(again.iter().all(Received::dup), "{again:?}");
        assert_eq!(again[0].packet_id(), seen[1].packet_id());
        for message in &again {
            second.acknowledge(message).await;
        }
        say(cluster.mqtt(1), &topic, 1, &["4"]).await;
        second.take("4").await;
        second.leave().await;
    });
}

/// A client sent PUBREC at one node. At another node it gets PUBREL, not the message.
#[test]
fn a_qos_2_exchange_resumes_at_another_node() {
    on_shared(async |cluster| {
        let (id, topic) = (fresh("d"), fresh("t"));
        let mut client = come(cluster.mqtt(0), Version::V311, &id).await;
        client.subscribe(&topic, 2).await;
        say(cluster.mqtt(0), &topic, 2, &["1", "2"]).await;
        let seen = look_at(&mut client, &["1", "2"]).await;
        client.send(pubrec(seen[0].packet_id())).await;
        client.recv(pubrel(seen[0].packet_id())).await;
        client.cut();
        let mut client = come(cluster.mqtt(1), Version::V311, &id).await;
        client.recv(pubrel(seen[0].packet_id())).await;
        client.send(pubcomp(seen[0].packet_id())).await;
        let second = look_at(&mut client, &["2"]).await.remove(0);
        assert!(second.dup() && second.packet_id() == seen[1].packet_id());
        client.acknowledge(&second).await;
        client.leave().await;
        // A CONNECT that overtakes the commit of the PUBCOMP gets the PUBREL again.
        until(Duration::from_secs(20), "an empty queue", async || {
            let session = admin::json(cluster.nodes[2].admin(), &format!("/api/v1/sessions/{id}"))?;
            (session["queue"]["messages"] == 0).then_some(())
        })
        .await;
        let mut client = come(cluster.mqtt(2), Version::V311, &id).await;
        client.fence().await;
        client.leave().await;
    });
}

/// PUBRECs are recorded by separate commands, which may complete at the same time [MQTT-4.6.0-4].
#[test]
fn pubrels_come_in_the_order_of_the_pubrecs() {
    const WINDOW: usize = 60;
    on_shared(async |cluster| {
        let (id, topic) = (fresh("d"), fresh("t"));
        let mut client = come(cluster.mqtt(1), Version::V5, &id).await;
        client.subscribe(&topic, 2).await;
        for _ in 0..5 {
            say(cluster.mqtt(0), &topic, 2, &["x"; WINDOW]).await;
            let seen = look_at(&mut client, &["x"; WINDOW]).await;
            for message in &seen {
                client.send(pubrec(message.packet_id())).await;
            }
            for message in &seen {
                client.recv(pubrel(message.packet_id())).await;
            }
            for message in &seen {
                client.send(pubcomp(message.packet_id())).await;
            }
        }
        client.leave().await;
    });
}

#[test]
fn acknowledged_messages_survive_the_kill_of_any_node() {
    block_on(async {
        let mut cluster = Cluster::start();
        let ids: Vec<String> = (0..12).map(|_| fresh("d")).collect();
        let topic = fresh("t");
        for (number, id) in ids.iter().enumerate() {
            let mut client = come(cluster.mqtt(number % 3), Version::V5, id).await;
            client.subscribe(&topic, 1).await;
            client.leave().await;
        }
        let mut payloads = Vec::new();
        for victim in 0..3 {
            let payload = format!("before {victim}");
            say(cluster.mqtt(victim), &topic, 1, &[&payload]).await;
            cluster.nodes[victim].kill9();
            let meanwhile = format!("without {victim}");
            say(cluster.mqtt((victim + 1) % 3), &topic, 1, &[&meanwhile]).await;
            cluster.nodes[victim].restart();
            payloads.extend([payload, meanwhile]);
        }
        cluster.nodes.iter_mut().for_each(Broker::kill9);
        cluster.nodes.iter_mut().for_each(Broker::respawn);
        cluster.wait_ready();
        let payloads: Vec<&str> = payloads.iter().map(String::as_str).collect();
        for (number, id) in ids.iter().enumerate() {
            let mut client = come(cluster.mqtt(number % 3), Version::V5, id).await;
            assert!(client.session_present());
            take_all(&mut client, &payloads).await;
            client.leave().await;
        }
    });
}

#[test]
fn puback_waits_for_a_majority_unless_the_topic_is_acknowledged_locally() {
    const EARLY: &str = "flotte_publishes_acked_early_total";
    block_on(async {
        let cluster = Cluster::start_with(|launch| {
            steady(launch).env("FLOTTE_DURABILITY__TOPIC", "t/fast=local")
        });
        let here = cluster.follower();
        let mut client = come(cluster.mqtt(here), Version::V5, "d").await;
        client.subscribe("t/+", 1).await;
        let mut publisher = come(cluster.mqtt(here), Version::V5, "p").await;
        // QoS 2 is never acknowledged early: its deduplication key is done only once the message is queued.
        publisher
            .publish(publish("t/fast").qos_bits(2, 9).payload("0"))
            .await;
        let others = || (0..3).filter(|node| *node != here);
        others().for_each(|node| cluster.nodes[node].pause());
        publisher
            .publish(publish("t/fast").qos1(1).payload("1"))
            .await;
        publisher.send(publish("t/safe").qos1(2).payload("2")).await;
        publisher.expect_silence(Duration::from_millis(300)).await;
        others().for_each(|node| cluster.nodes[node].resume());
        publisher.recv_ack(4, 2).await;
        take_all(&mut client, &["0", "1", "2"]).await;
        assert_eq!(admin::metric(cluster.nodes[here].admin(), EARLY), Some(1.0));
    });
}

#[test]
fn queue_qos0_delivers_once_to_a_connected_client() {
    block_on(async {
        let node = Launch::new("qos0")
            .env("FLOTTE_SESSION__QUEUE_QOS0", true)
            .start();
        let mut client = come(node.mqtt(), Version::V311, "d").await;
        client.subscribe("t", 0).await;
        for payload in ["1", "2"] {
            say(node.mqtt(), "t", 1, &[payload]).await;
            client.take(payload).await;
        }
        client.fence().await;
    });
}

/// The large message is written by itself. All that was read behind it then goes out at once, and nothing is acknowledged.
#[test]
fn queued_qos_0_behind_a_large_message_needs_no_further_packet() {
    block_on(async {
        let node = Launch::new("qos0")
            .env("FLOTTE_SESSION__QUEUE_QOS0", true)
            .start();
        let mut client = come(node.mqtt(), Version::V5, "d").await;
        client.subscribe("t", 1).await;
        client.leave().await;
        let large = "x".repeat(100 << 10);
        let small: Vec<String> = (0..500).map(|number| number.to_string()).collect();
        let mut publisher = reconnect(node.mqtt(), Version::V311, connect("p")).await;
        publisher
            .publish(publish("t").qos1(1).payload("first"))
            .await;
        for payload in std::iter::once(&large).chain(&small) {
            publisher.send(publish("t").payload(payload)).await;
        }
        publisher
            .publish(publish("t").qos1(2).payload("last"))
            .await;

        let window = props()
            .u32(prop::SESSION_EXPIRY, 300)
            .u16(prop::RECEIVE_MAXIMUM, 1);
        let packet = connect("d").resume().props(window);
        let mut client = reconnect(node.mqtt(), Version::V5, packet).await;
        client.take("first").await;
        for payload in std::iter::once(&large).chain(&small) {
            client.take(payload).await;
        }
        client.take("last").await;
    });
}

/// The group offers four windows of the queue. The rest must not look like its end.
#[test]
fn a_replay_does_not_overtake_a_backlog_behind_a_small_window() {
    const WINDOW: usize = 10;
    block_on(async {
        let node = Launch::new("window")
            .env("FLOTTE_SESSION__INFLIGHT_MAX", WINDOW)
            .start();
        let mut client = come(node.mqtt(), Version::V311, "d").await;
        client.subscribe("t", 1).await;
        client.leave().await;
        let mut publisher = reconnect(node.mqtt(), Version::V311, connect("p")).await;
        for id in 1..=100 {
            let packet = publish("t").qos1(id).retain().payload(id.to_string());
            publisher.publish(packet).await;
        }
        let mut client = come(node.mqtt(), Version::V311, "d").await;
        let mut taken = Vec::new();
        for _ in 0..WINDOW {
            taken.push(client.recv_publish().await);
        }
        client.subscribe("t", 1).await;
        client.expect_silence(Duration::from_millis(500)).await;
        for message in &taken {
            client.acknowledge(message).await;
        }
        taken.extend(take(&mut client, 100 - WINDOW).await);
        assert_eq!(numbers(&taken), Vec::from_iter(1..=100));
    });
}

#[test]
fn qos_0_reaches_a_client_as_soon_as_it_is_back() {
    /// After this time CONNACK does not wait for the routes any more.
    const ROUTED_WITHIN: Duration = Duration::from_millis(200);
    on_shared(async |cluster| {
        let mut publisher = cluster.client(0, Version::V311).await;
        // A slow reconnect promises nothing, so it does not count.
        let (start, mut checked) = (Instant::now(), 0);
        while checked < 3 {
            assert!(
                start.elapsed() < START_LIMIT,
                "only {checked} reconnects were quick"
            );
            let (id, topic) = (fresh("d"), fresh("t"));
            let mut client = come(cluster.mqtt(1), Version::V311, &id).await;
            client.subscribe(&topic, 0).await;
            client.leave().await;
            let began = Instant::now();
            let mut client = come(cluster.mqtt(2), Version::V311, &id).await;
            if began.elapsed() < ROUTED_WITHIN {
                publisher.send(publish(&topic).payload("at once")).await;
                client.take("at once").await;
                checked += 1;
            }
            client.leave().await;
        }
    });
}

/// The subscriber acknowledges all messages but the first. With these limits, a group lets 32 copies be in flight.
async fn leave_the_first_message_open(expiry_s: u32) -> (Broker, Client, Received) {
    let node = Launch::new("open")
        .env("FLOTTE_SESSION__INFLIGHT_MAX", 8)
        .start();
    let limits = props()
        .u32(prop::SESSION_EXPIRY, expiry_s)
        .u16(prop::RECEIVE_MAXIMUM, 4);
    let mut client = reconnect(node.mqtt(), Version::V5, connect("s").props(limits)).await;
    client.subscribe("t", 1).await;
    let mut publisher = reconnect(node.mqtt(), Version::V311, connect("p")).await;
    publish_numbers(&mut publisher, "t", 0..150).await;
    let open = look_at(&mut client, &["0"]).await.remove(0);
    let others = take(&mut client, 149).await;
    assert_eq!(numbers(&others), (1..150).collect::<Vec<u64>>());
    assert!(others.iter().all(|one| one.packet_id() != open.packet_id()));
    publish_numbers(&mut publisher, "t", 150..154).await;
    look_at(&mut client, &["150", "151", "152"]).await;
    client.fence().await;
    (node, client, open)
}

#[test]
fn an_open_message_takes_one_place_in_the_window_of_a_live_session() {
    block_on(async {
        let (_node, mut client, open) = leave_the_first_message_open(0).await;
        client.acknowledge(&open).await;
        client.take("153").await;
    });
}

#[test]
fn an_open_message_takes_one_place_in_the_window_of_a_durable_session() {
    block_on(async {
        let (node, client, open) = leave_the_first_message_open(300).await;
        client.leave().await;
        let mut client = come(node.mqtt(), Version::V5, "s").await;
        let again = look_at(&mut client, &["0", "150", "151", "152", "153"]).await;
        assert!(again[..4].iter().all(Received::dup), "{again:?}");
        assert_eq!(again[0].packet_id(), open.packet_id());
    });
}

/// The first connection stays open and answers nothing, like one behind a half-open link.
#[test]
fn qos_2_messages_behind_a_full_window_expire_before_a_takeover() {
    const EXPIRY_S: u32 = 3;
    block_on(async {
        let node = Launch::new("unsent").start();
        let narrow = props()
            .u32(prop::SESSION_EXPIRY, 300)
            .u16(prop::RECEIVE_MAXIMUM, 1);
        let packet = connect("s").resume().props(narrow);
        let mut silent = reconnect(node.mqtt(), Version::V5, packet.clone()).await;
        silent.subscribe("t", 2).await;
        let mut publisher = reconnect(node.mqtt(), Version::V5, connect("p")).await;
        for id in 1..=30 {
            let short = props().u32(prop::MESSAGE_EXPIRY, EXPIRY_S);
            let message = publish("t").qos2(id).payload(id.to_string());
            publisher.publish(message.props(short)).await;
        }
        publisher
            .publish(publish("t").qos2(31).payload("lasting"))
            .await;
        let sent = look_at(&mut silent, &["1"]).await.remove(0);
        // Nothing shows the expiry of these messages while their client counts as connected.
        tokio::time::sleep(Duration::from_secs(u64::from(EXPIRY_S) + 1)).await;
        let mut back = reconnect(node.mqtt(), Version::V5, packet).await;
        back.patience = Duration::from_secs(20);
        let again = back.take("1").await;
        assert!(again.dup() && again.packet_id() == sent.packet_id());
        assert!(!back.take("lasting").await.dup());
    });
}

/// The node dies before its next batch of acknowledgements.
#[test]
fn an_expired_qos_2_message_does_not_follow_a_newer_one_after_a_crash() {
    block_on(async {
        let mut node = Launch::new("skipped").start();
        let narrow = props()
            .u32(prop::SESSION_EXPIRY, 300)
            .u16(prop::RECEIVE_MAXIMUM, 4);
        let packet = connect("s").resume().props(narrow);
        let mut client = reconnect(node.mqtt(), Version::V5, packet.clone()).await;
        client.subscribe("t", 2).await;
        say(node.mqtt(), "t", 1, &["a", "b", "c", "d"]).await;
        let mut publisher = reconnect(node.mqtt(), Version::V5, connect("p")).await;
        let short = props().u32(prop::MESSAGE_EXPIRY, 1);
        publisher
            .publish(publish("t").qos2(1).payload("old").props(short))
            .await;
        publisher.publish(publish("t").qos2(2).payload("new")).await;
        let window = look_at(&mut client, &["a", "b", "c", "d"]).await;
        // Nothing shows the expiry of a message within the window.
        tokio::time::sleep(Duration::from_millis(1_500)).await;
        client.acknowledge(&window[0]).await;
        look_at(&mut client, &["new"]).await;
        node.kill9();
        node.restart();
        let mut back = reconnect(node.mqtt(), Version::V5, packet).await;
        loop {
            let message = back.recv_publish().await;
            assert_ne!(message.payload(), b"old");
            if message.payload() == b"new" {
                break;
            }
            back.acknowledge(&message).await;
        }
    });
}

/// Paho for Java repeats an open PUBLISH with the alias of its previous connection.
#[test]
fn a_durable_session_is_offered_topic_aliases_only_if_they_are_configured() {
    let plain = Launch::new("plain");
    let configured = Launch::new("configured").env("FLOTTE_MQTT__TOPIC_ALIAS_MAXIMUM", 64);
    for (launch, wanted) in [(plain, None), (configured, Some(64))] {
        block_on(async {
            let node = launch.start();
            let offer = |client: &Client| client.connack().int_prop(prop::TOPIC_ALIAS_MAXIMUM);
            let mut live = reconnect(node.mqtt(), Version::V5, connect("live")).await;
            let mut lasting = come(node.mqtt(), Version::V5, "lasting").await;
            assert_eq!((offer(&live), offer(&lasting)), (Some(64), wanted));
            let resuming = reconnect(node.mqtt(), Version::V5, connect("resuming").resume()).await;
            assert_eq!(offer(&resuming), wanted);
            live.subscribe("t", 1).await;
            for topic in ["t", ""] {
                let alias = props().u16(prop::TOPIC_ALIAS, 64);
                lasting
                    .publish(publish(topic).qos1(1).payload("x").props(alias))
                    .await;
                live.take("x").await;
            }
        });
    }
}
