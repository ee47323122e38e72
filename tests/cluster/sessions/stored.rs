//! Stored sessions and wills: their limits, and how an operator inspects and purges them.

use std::time::Duration;

use flotte_tests::cluster::steady;
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Cluster, Connect, Launch, Version, admin, block_on, connect, fresh, props, puback,
    publish, unsubscribe, until, will,
};

use crate::common::{VERSIONS, ctl, durable, on_shared};

async fn answer(node: &flotte_tests::Broker, version: Version, packet: Connect) -> u8 {
    let mut client = Client::dial(node.mqtt(), version).await;
    client.send(packet).await;
    let answer = client.recv_kind(2).await;
    client.leave().await;
    answer.reason()
}

fn refusals(node: &flotte_tests::Broker, result: &str) -> f64 {
    let series = format!("flotte_connects_total{{result=\"{result}\"}}");
    admin::metric(node.admin(), &series).unwrap_or_default()
}

/// A node checks the limits against its own replicas, which may lag briefly.
async fn wait_stored(node: &flotte_tests::Broker, sessions: f64) {
    until(
        Duration::from_secs(20),
        "the number of sessions",
        || async {
            (admin::metric(node.admin(), "flotte_kept_sessions")? == sessions).then_some(())
        },
    )
    .await;
}

#[test]
fn the_session_limit_per_user_refuses_only_new_durable_sessions() {
    let limited = |launch: Launch| steady(launch).env("FLOTTE_SESSION__DURABLE_MAX_PER_USER", 3);
    let cluster = Cluster::start_with(limited);
    block_on(async {
        for (at, node) in cluster.nodes.iter().enumerate() {
            assert_eq!(
                answer(node, Version::V5, durable(Version::V5, &format!("d{at}"))).await,
                0
            );
        }
        for (at, node) in cluster.nodes.iter().enumerate() {
            wait_stored(node, 3.0).await;
            for (version, code) in VERSIONS.into_iter().zip([3, 0x97]) {
                assert_eq!(answer(node, version, durable(version, "more")).await, code);
            }
            let old = durable(Version::V5, &format!("d{at}"));
            assert_eq!(answer(node, Version::V5, old).await, 0, "no new session");
            assert_eq!(
                answer(node, Version::V5, connect(fresh("c"))).await,
                0,
                "the session is not durable"
            );
            assert_eq!(refusals(node, "kept"), 2.0);
        }
        // Ending one session frees a slot for another.
        assert_eq!(
            answer(&cluster.nodes[0], Version::V5, connect("d1")).await,
            0
        );
        wait_stored(&cluster.nodes[2], 2.0).await;
        let next = durable(Version::V5, "more");
        assert_eq!(answer(&cluster.nodes[2], Version::V5, next).await, 0);
    });
}

#[test]
fn will_size_is_limited_per_will_and_in_total() {
    let node = Launch::new("wills")
        .env("FLOTTE_SESSION__WILL_MAX_BYTES", 1_000)
        .env("FLOTTE_SESSION__WILLS_MAX_BYTES", 5_000)
        .start();
    block_on(async {
        let with = |bytes: usize| {
            let delay = props().u32(prop::WILL_DELAY, u32::MAX);
            let expiry = props().u32(prop::SESSION_EXPIRY, u32::MAX);
            let will = will("t", vec![b'x'; bytes]).props(delay);
            connect(fresh("w")).props(expiry).will(will)
        };
        assert_eq!(answer(&node, Version::V5, with(1_000)).await, 0x97);
        assert_eq!(refusals(&node, "will"), 1.0);
        let mut stored = Vec::new();
        loop {
            let mut client = Client::dial(node.mqtt(), Version::V5).await;
            client.send(with(900)).await;
            match client.recv_kind(2).await.reason() {
                0 => stored.push(client),
                reason => {
                    assert_eq!(reason, 0x97);
                    break;
                }
            }
        }
        assert_eq!(stored.len(), 5);
        assert_eq!(refusals(&node, "kept"), 1.0);
    });
}

#[test]
fn what_was_acknowledged_is_not_sent_again_when_a_client_overtakes_its_own_connection() {
    on_shared(async |cluster| {
        let (id, topic) = (fresh("back"), fresh("t"));
        let resume = || Client::connect(cluster.mqtt(0), Version::V5, durable(Version::V5, &id));
        let (mut client, mut publisher) = (resume().await, cluster.client(1, Version::V5).await);
        for _ in 0..5 {
            client.subscribe(&topic, 1).await;
            publisher.publish(publish(&topic).qos1(1)).await;
            let message = client.recv_publish().await;
            // With a subscription, CONNACK would wait for its route, and the acknowledgement would have more time.
            client.send(unsubscribe(9).from(&topic)).await;
            client.recv_kind(11).await;
            client.send(puback(message.packet_id())).await;
            client.fence().await;
            // The old connection stays open until the new one is accepted.
            client = resume().await;
            client.fence().await;
        }
    });
}

#[test]
fn an_operator_is_told_why_a_client_gets_a_topic() {
    on_shared(async |cluster| {
        let (id, topic) = (fresh("why"), fresh("t"));
        let packet = durable(Version::V5, &id);
        let mut client = Client::connect(cluster.mqtt(0), Version::V5, packet).await;
        client.subscribe(&format!("{topic}/+"), 1).await;
        let (wanted, other) = (format!("{topic}/a"), format!("{topic}/a/b"));
        let ask = |topic: &str| {
            let answers = cluster.nodes.iter();
            let answers = answers.map(|node| ctl(node.admin(), &["why", &id, topic]));
            answers.collect::<Vec<_>>()
        };
        for (answer, code) in ask(&wanted) {
            assert!(code == Some(0) && answer.starts_with("yes: "), "{answer}");
            let node = format!("connected to {}", cluster.nodes[0].name());
            assert!(answer.contains(&node), "{answer}");
        }
        client.leave().await;
        let mut publisher = cluster.client(1, Version::V5).await;
        let message = publish(&wanted).qos_bits(1, 1).payload("waits");
        publisher.publish(message).await;
        let stored = "\n- queued messages: 1, ";
        until(Duration::from_secs(20), stored, async || {
            ask(&wanted)
                .iter()
                .all(|(answer, _)| answer.contains(stored))
                .then_some(())
        })
        .await;
        for (answer, code) in ask(&other) {
            let reason = "none of its 1 subscriptions matches";
            assert!(
                answer.starts_with("no: ") && answer.contains(reason),
                "{answer}"
            );
            assert_eq!(code, Some(0));
        }
    });
}

#[test]
fn an_operator_lists_and_purges_sessions() {
    on_shared(async |cluster| {
        let (id, other) = (fresh("kept"), fresh("kept"));
        let delay = props().u32(prop::WILL_DELAY, 4_000_000);
        let expiry = props().u32(prop::SESSION_EXPIRY, u32::MAX);
        let packet = connect(&id)
            .props(expiry)
            .will(will("wills/kept", "gone").props(delay));
        Client::connect(cluster.mqtt(0), Version::V5, packet)
            .await
            .cut();
        let there = Client::connect(cluster.mqtt(2), Version::V5, durable(Version::V5, &other));
        let mut there = there.await;
        let mut watcher = Client::connect(cluster.mqtt(1), Version::V5, connect(fresh("w"))).await;
        watcher.subscribe("wills/kept", 0).await;
        for node in &cluster.nodes {
            let (shown, code) = ctl(node.admin(), &["sessions", "show", &id]);
            assert!(code == Some(0) && shown.contains("never"), "{shown}");
            assert!(shown.contains(cluster.nodes[0].name()), "{shown}");
            let (all, _) = ctl(node.admin(), &["sessions"]);
            assert!(all.contains(&id) && all.contains(&other), "{all}");
        }
        let (said, code) = ctl(
            cluster.nodes[1].admin(),
            &["sessions", "purge", &id, &other],
        );
        assert_eq!(code, Some(0), "{said}");
        assert_eq!(watcher.recv_publish().await.payload(), b"gone");
        there.expect_refused(&[0x98]).await;
        for id in [&id, &other] {
            let (said, code) = ctl(cluster.nodes[2].admin(), &["sessions", "purge", id]);
            assert!(code == Some(1) && said.contains("no session of"), "{said}");
        }
        let mut back =
            Client::connect(cluster.mqtt(0), Version::V5, durable(Version::V5, &id)).await;
        assert!(!back.session_present());
        let mut live = Client::connect(cluster.mqtt(1), Version::V5, connect(&other)).await;
        // An unknown id does not stop the purge of the others. Sessions that are not durable are purged, too.
        let (said, code) = ctl(
            cluster.nodes[0].admin(),
            &["sessions", "purge", "nobody", &other, &id],
        );
        assert!(code == Some(1) && said.contains("`nobody`"), "{said}");
        live.expect_refused(&[0x98]).await;
        back.expect_refused(&[0x98]).await;
    });
}

#[test]
fn an_operator_sees_in_flight_and_queued_messages() {
    const PATIENCE: Duration = Duration::from_secs(20);
    on_shared(async |cluster| {
        let (id, topic) = (fresh("d"), fresh("t"));
        let slow = props()
            .u32(prop::SESSION_EXPIRY, 600)
            .u16(prop::RECEIVE_MAXIMUM, 2);
        let packet = connect(&id).props(slow);
        let mut client = Client::connect(cluster.mqtt(0), Version::V5, packet).await;
        client.subscribe(&topic, 1).await;
        let mut publisher = cluster.client(1, Version::V5).await;
        for number in 1..=5 {
            publisher.publish(publish(&topic).qos1(number)).await;
        }
        let asked = cluster.nodes[2].admin();
        let shows = async |connected: bool| {
            let session = admin::json(asked, &format!("/api/v1/sessions/{id}"))?;
            let queue = &session["queue"];
            let is_right = queue["messages"] == 5 && queue["in_flight"] == 2;
            (is_right && session["connected"] == connected).then_some(())
        };
        until(PATIENCE, "two of five in flight", || shows(true)).await;
        client.cut();
        until(PATIENCE, "the same while offline", || shows(false)).await;
        let (routes, _) = ctl(asked, &["routes", "match", &topic]);
        assert!(routes.contains("durable sessions of group"), "{routes}");
        let (filters, _) = ctl(asked, &["subscriptions", "--client", &id]);
        assert!(filters.contains(&topic), "{filters}");
        until(PATIENCE, "a group that keeps them", || async {
            let groups = admin::json(asked, "/api/v1/groups")?;
            let mut groups = groups["items"].as_array()?.iter();
            groups
                .any(|group| group["messages"].as_u64() >= Some(5))
                .then_some(())
        })
        .await;
        let (groups, code) = ctl(asked, &["groups"]);
        assert!(code == Some(0) && groups.contains("LAG"), "{groups}");
    });
}
