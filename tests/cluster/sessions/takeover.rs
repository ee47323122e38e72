//! A client id has at most one connection in the whole cluster.

use std::time::Duration;

use flotte_tests::{Client, Cluster, Launch, Version, admin, connect, fresh, publish, will};

use crate::common::{VERSIONS, durable, on_shared, reconnect};

/// The newer connection wins. In MQTT 5.0 the older one gets a reason code.
async fn take_over(cluster: &Cluster, older: Version, newer: Version) {
    let id = fresh("t");
    let mut first = Client::connect(cluster.mqtt(0), older, connect(&id)).await;
    let mut second = Client::connect(cluster.mqtt(1), newer, connect(&id)).await;
    if older.is_v5() {
        assert_eq!(first.recv_kind(14).await.reason(), 0x8e);
    }
    first.expect_closed().await;
    second.fence().await;
    let mut third = Client::connect(cluster.mqtt(2), older, connect(&id)).await;
    if newer.is_v5() {
        assert_eq!(second.recv_kind(14).await.reason(), 0x8e);
    }
    second.expect_closed().await;
    third.fence().await;
    assert_eq!(connections(cluster, &id), 1, "of {id}");
}

/// How many nodes hold a connection of this client.
fn connections(cluster: &Cluster, id: &str) -> usize {
    let holds = |admin_address| {
        let client = admin::json(admin_address, &format!("/api/v1/clients/{id}"));
        client.is_some_and(|client| client["connected"] == true)
    };
    let mut names = std::collections::BTreeSet::new();
    for node in &cluster.nodes {
        if holds(node.admin()) {
            let client = admin::json(node.admin(), &format!("/api/v1/clients/{id}"));
            // A node may answer for the whole cluster, so count the node that holds the connection.
            let home = client.and_then(|client| client["node"].as_str().map(str::to_owned));
            names.insert(home.unwrap_or_else(|| node.name().to_owned()));
        }
    }
    names.len()
}

#[test]
fn takeover_across_nodes_leaves_one_connection() {
    on_shared(async |cluster| {
        for older in VERSIONS {
            for newer in VERSIONS {
                take_over(cluster, older, newer).await;
            }
        }
    });
}

/// One id connects many times in a row, at all nodes. Only the last connection survives.
#[test]
fn rapid_takeovers_end_with_the_last() {
    on_shared(async |cluster| {
        let id = fresh("rapid");
        let mut older = Vec::new();
        for round in 0..15 {
            older.push(Client::connect(cluster.mqtt(round % 3), Version::V5, connect(&id)).await);
        }
        let mut last = older.pop().expect("fifteen clients");
        for client in &mut older {
            client.expect_refused(&[0x8e]).await;
        }
        last.fence().await;
        assert_eq!(connections(cluster, &id), 1);
    });
}

/// One id connects at all nodes at the same moment. Exactly one connection survives.
#[test]
fn simultaneous_connects_leave_one_connection() {
    on_shared(async |cluster| {
        for _ in 0..5 {
            let id = fresh("race");
            let open = |node: usize| {
                let packet = connect(&id);
                async move {
                    let mut client = Client::dial(cluster.mqtt(node), Version::V5).await;
                    client.name = format!("{} at {node}", packet.id());
                    client.send(packet).await;
                    client
                }
            };
            let (a, b, c) = futures::join!(open(0), open(1), open(2));
            let mut alive = 0;
            for mut client in [a, b, c] {
                alive += usize::from(stands(&mut client).await);
            }
            assert_eq!(alive, 1, "connections of {id}");
        }
    });
}

/// Whether the connection is accepted and answers a PING for a second.
async fn stands(client: &mut Client) -> bool {
    match client.next_or_end().await {
        Ok(Some(answer)) if answer.kind() == 2 && answer.reason() == 0 => {}
        _ => return false,
    }
    for _ in 0..5 {
        if client.try_send(flotte_tests::pingreq()).await.is_err() {
            return false;
        }
        match client.next_or_end().await {
            Ok(Some(answer)) if answer.kind() == 13 => {}
            _ => return false,
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    true
}

#[test]
fn session_follows_its_client_to_every_node() {
    on_shared(async |cluster| {
        for version in VERSIONS {
            let id = fresh("d");
            for (node, is_there) in [(0, false), (0, true), (1, true), (2, true), (0, true)] {
                let packet = durable(version, &id);
                let client = Client::connect(cluster.mqtt(node), version, packet).await;
                assert_eq!(client.session_present(), is_there, "node {node}");
                client.leave().await;
            }
        }
    });
}

/// Takeover by a clean connection publishes the will of the old one, once, everywhere.
#[test]
fn takeover_publishes_the_will_once() {
    on_shared(async |cluster| {
        let (id, topic) = (fresh("t"), fresh("will"));
        let mut watchers = Vec::new();
        for node in 0..3 {
            let mut watcher = cluster.client(node, Version::V5).await;
            watcher.subscribe(&topic, 1).await;
            watchers.push(watcher);
        }
        let with_will = connect(&id).will(will(&topic, "gone").qos(1));
        let mut older = Client::connect(cluster.mqtt(0), Version::V311, with_will).await;
        let newer = Client::connect(cluster.mqtt(1), Version::V311, connect(&id)).await;
        older.expect_closed().await;
        for watcher in &mut watchers {
            watcher.take("gone").await;
        }
        newer.leave().await;
        let mut publisher = cluster.client(2, Version::V5).await;
        publisher
            .publish(publish(&topic).qos1(1).payload("after"))
            .await;
        for watcher in &mut watchers {
            watcher.take("after").await;
        }
    });
}

/// A DISCONNECT at one node races with a CONNECT at another. The order of their commits must not matter.
#[test]
fn disconnect_discards_the_will_despite_an_immediate_reconnect_elsewhere() {
    /// Longer than a will waits for a previous owner.
    const NO_WILL_COMES: Duration = Duration::from_millis(2_500);
    on_shared(async |cluster| {
        let topic = fresh("goodbye");
        let mut watcher = cluster.client(2, Version::V5).await;
        watcher.subscribe(&topic, 0).await;
        for round in 0..30 {
            let id = fresh("back");
            let with_will = connect(&id).will(will(&topic, "gone").qos(0));
            let mut older = Client::connect(cluster.mqtt(round % 3), Version::V5, with_will).await;
            let newer = Client::dial(cluster.mqtt((round + 1) % 3), Version::V5).await;
            older.send_raw(&[0xe0, 0x00]).await;
            newer.accepted(connect(&id)).await.fence().await;
            older.expect_closed().await;
        }
        watcher.expect_silence(NO_WILL_COMES).await;
    });
}

/// The rate limit stops the node from reading. A PUBLISH that waits for the cluster does the same.
#[test]
fn a_disconnect_that_is_still_unread_at_a_takeover_discards_the_will() {
    flotte_tests::block_on(async {
        let launch = Launch::new("unread").env("FLOTTE_LIMITS__PUBLISH_BYTES_RATE", 10);
        let node = launch.start();
        let mut watcher = Client::connect(node.mqtt(), Version::V5, connect("watcher")).await;
        watcher.subscribe("state", 1).await;
        for (reason, expected) in [(0x00, &["back"][..]), (0x04, &["gone", "back"])] {
            let id = fresh("unread");
            let with_will = connect(&id).will(will("state", "gone").qos(1));
            let mut older = Client::connect(node.mqtt(), Version::V5, with_will).await;
            let large = publish("data").payload([0; 1_000]);
            older.publish(large.clone().qos1(1)).await;
            older.send(large).await;
            older.send_raw(&[0xe0, 0x01, reason]).await;
            let mut newer = Client::connect(node.mqtt(), Version::V5, connect(&id)).await;
            // A will comes before the messages of the next connection.
            newer
                .publish(publish("state").qos1(1).payload("back"))
                .await;
            for payload in expected {
                watcher.take(payload).await;
            }
            if reason == 0x00 {
                older.expect_closed().await;
            }
        }
    });
}

/// `DELETE /clients/{id}` at any node ends a connection, wherever that is.
#[test]
fn kicked_client_is_disconnected_and_may_return() {
    on_shared(async |cluster| {
        let id = fresh("kick");
        let mut client = Client::connect(cluster.mqtt(1), Version::V5, connect(&id)).await;
        let path = format!("/api/v1/clients/{id}");
        let answer = admin::delete(cluster.nodes[2].admin(), &path);
        let (status, body) = answer.expect("the admin port answers");
        assert!((200..300).contains(&status), "{status} {body}");
        client.expect_refused(&[0x98]).await;
        reconnect(cluster.mqtt(1), Version::V5, connect(&id))
            .await
            .fence()
            .await;
    });
}

/// Messages reach a frozen node before it is declared Down, and its clients move to another node.
/// When the node resumes, its lease has expired, so it must not deliver these messages.
#[test]
fn frozen_previous_owner_delivers_nothing_more() {
    const CLIENTS: usize = 10;
    const MESSAGES: u16 = 100;
    flotte_tests::block_on(async {
        let cluster = Cluster::start();
        let frozen = cluster.follower();
        let other = (frozen + 1) % 3;
        let topic = fresh("late");
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            let id = fresh("frozen");
            let mut older = Client::connect(cluster.mqtt(frozen), Version::V5, connect(&id)).await;
            older.subscribe(&topic, 1).await;
            clients.push((id, older));
        }
        let mut publishers = Vec::new();
        for node in (0..3).filter(|node| *node != frozen) {
            publishers.push(cluster.client(node, Version::V311).await);
        }
        cluster.nodes[frozen].pause();
        for number in 1..=MESSAGES {
            for publisher in &mut publishers {
                let message = publish(&topic).qos1(number).payload("late");
                publisher.send(message).await;
            }
        }
        let address = cluster.mqtt(other);
        let newer = clients.iter().map(|(id, _)| async move {
            let mut client = reconnect(address, Version::V5, connect(id)).await;
            client.patience = Duration::from_secs(15);
            client
        });
        let newer = futures::future::join_all(newer).await;
        cluster.wait_state(other, frozen, "down");
        cluster.nodes[frozen].resume();
        for (_, older) in &mut clients {
            older.patience = Duration::from_secs(15);
            older.expect_refused(&[0x88, 0x89, 0x8b, 0x8e, 0x9c]).await;
        }
        for mut client in newer {
            client.fence().await;
        }
    });
}

/// The group refuses a QoS 2 publish of a connection that was taken over, and that refusal may come before the kick.
#[test]
fn a_takeover_during_publishing_reports_its_reason_and_publishes_the_will() {
    on_shared(async |cluster| {
        let topic = fresh("w");
        let mut mourner = cluster.client(0, Version::V5).await;
        mourner.subscribe(&topic, 1).await;
        for round in 0..9 {
            let id = fresh("t");
            let packet = durable(Version::V5, &id);
            let mortal = packet.clone().will(will(&topic, &id).qos(1));
            let mut first = Client::connect(cluster.mqtt(round % 3), Version::V5, mortal).await;
            let publishing = async {
                for packet_id in 1..=20 {
                    let _ = first.try_send(publish(&id).qos2(packet_id)).await;
                    // Spread the publishes over the duration of the takeover.
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            let second = Client::connect(cluster.mqtt(round / 3), Version::V5, packet);
            let (second, ()) = tokio::join!(second, publishing);
            let mut last = first.next().await;
            while last.kind() != 14 {
                last = first.next().await;
            }
            assert_eq!(last.reason(), 0x8e, "round {round}");
            mourner.take(&id).await;
            second.leave().await;
        }
    });
}
