//! The state of edge nodes and devices: late deaths, the list and its pages, malformed payloads, and nodes that die.

use flotte_tests::packets::Packet as _;
use flotte_tests::{block_on, disconnect};
use serde_json::json;

use super::*;
use crate::common::{ctl, reconnect};

#[test]
fn deaths_take_devices_offline_and_births_bring_them_back() {
    on_aware(async |cluster| {
        let (edge, far) = (Edge::new(), &cluster.nodes[2]);
        let mut client = edge
            .born(cluster.mqtt(0), &fresh("e"), 0, &["a", "b"])
            .await;
        edge.wait_listed(far, "e online, a online, b online");
        // These are sent at once, so that they may share a log entry.
        for what in ["DDEATH/a", "DBIRTH/a", "DBIRTH/b", "DDEATH/b"] {
            client.send(edge.message(what, 0)).await;
        }
        client.fence().await;
        edge.wait_listed(far, "e online, a online, b offline");
        client.cut();
        edge.wait_listed(far, "e offline, a offline, b offline");
        // An edge node that has restarted begins with the same `bdSeq`.
        let mut client = edge.born(cluster.mqtt(1), &fresh("e"), 0, &["b"]).await;
        edge.wait_listed(far, "e online, a offline, b online");
        for what in ["NDEATH", "NBIRTH", "DBIRTH/a"] {
            client.send(edge.message(what, 0)).await;
        }
        client.fence().await;
        edge.wait_listed(far, "e online, a online, b offline");
        let rebirth = ["NBIRTH", "DBIRTH/b", "NBIRTH"]
            .map(|what| edge.message(what, 0).encode(Version::V311));
        client.send_raw(&rebirth.concat()).await;
        client.fence().await;
        edge.wait_listed(far, "e online, a offline, b offline");
        client.send(edge.message("NDEATH", 0)).await;
        client.send(disconnect()).await;
        client.cut();
        edge.wait_listed(far, "e offline, a offline, b offline");
    });
}

/// The former connections have other client ids, so they are not taken over, and their wills come late.
#[test]
fn the_death_of_a_former_session_changes_nothing() {
    on_aware(async |cluster| {
        let (edge, node) = (Edge::new(), &cluster.nodes[1]);
        let mut host = subscriber(node.mqtt(), Version::V5, &edge.topic("NDEATH")).await;
        let first = edge.born(cluster.mqtt(0), &fresh("e"), 1, &[]).await;
        let second = edge.born(cluster.mqtt(1), &fresh("e"), 2, &[]).await;
        let third = edge.born(cluster.mqtt(2), &fresh("e"), 3, &[]).await;
        for (client, state) in [(second, "online"), (third, "offline"), (first, "offline")] {
            client.cut();
            // A death is stored before it is delivered.
            host.recv_publish().await;
            edge.wait_listed(node, &format!("e {state}"));
        }
        let mut late = subscriber(node.mqtt(), Version::V5, &edge.certificate("+")).await;
        late.take(payload(3)).await;
    });
}

#[test]
fn a_takeover_at_another_node_leaves_the_edge_node_online() {
    on_aware(async |cluster| {
        let (edge, id) = (Edge::new(), fresh("e"));
        let mut host = subscriber(cluster.mqtt(2), Version::V5, &edge.topic("NDEATH")).await;
        let _former = edge.born(cluster.mqtt(0), &id, 0, &[]).await;
        let _client = edge.born(cluster.mqtt(1), &id, 0, &["d"]).await;
        host.recv_publish().await;
        edge.wait_listed(&cluster.nodes[2], "e online, d online");
    });
}

#[test]
fn a_birth_is_stored_from_every_source_and_at_every_size() {
    on_aware(async |cluster| {
        let (edge, node) = (Edge::new(), &cluster.nodes[0]);
        let filter = format!("{CERTIFICATES}/spBv1.0/{}/#", edge.group);
        let mut host = subscriber(cluster.mqtt(1), Version::V5, &filter).await;
        let body = json!({ "topic": edge.topic("NBIRTH"), "payload_base64": "CAE=" });
        let answer = admin::post(node.admin(), "/api/v1/publish", &body);
        assert_eq!(answer.expect("an answer").0, 200);
        host.take(b"\x08\x01").await;
        let last = will(edge.topic("DBIRTH/will"), payload(1)).retain();
        let packet = crate::common::durable(Version::V5, &fresh("e")).will(last);
        let mut client = Client::connect(node.mqtt(), Version::V5, packet).await;
        client.publish(edge.message("DBIRTH/qos2", 2).qos2(1)).await;
        host.take(payload(2)).await;
        // A `body` of 600,000 bytes enters the log in parts. The death must not overtake it.
        let large = [&b"\x2a\xc0\xcf\x24"[..], &vec![0; 600_000]].concat();
        client
            .send(publish(edge.topic("DBIRTH/large")).payload(&large))
            .await;
        client.send(edge.message("DDEATH/large", 0)).await;
        assert!(host.recv_publish().await.payload() == large);
        client.fence().await;
        client.cut();
        host.take(payload(1)).await;
        edge.wait_listed(node, "e online, large offline, qos2 online, will online");
    });
}

#[test]
fn a_malformed_payload_passes_unchanged_and_is_counted() {
    on_aware(async |cluster| {
        let (edge, node) = (Edge::new(), &cluster.nodes[0]);
        let mut host = subscriber(node.mqtt(), Version::V5, &edge.certificate("+")).await;
        host.subscribe(edge.topic("+"), 1).await;
        let mut client = cluster.client(0, Version::V5).await;
        let cut = &payload(0)[..8];
        for what in ["NBIRTH", "NDEATH"] {
            client.send(publish(edge.topic(what)).payload(cut)).await;
        }
        for topic in [
            edge.certificate("NBIRTH"),
            edge.topic("NBIRTH"),
            edge.topic("NDEATH"),
        ] {
            assert_eq!(host.take(cut).await.topic(), topic);
        }
        // An empty birth does not delete the certificate.
        client.send(publish(edge.topic("NBIRTH"))).await;
        assert_eq!(host.take("").await.topic(), edge.topic("NBIRTH"));
        edge.wait_listed(node, "e offline");
        let counted = admin::metric(node.admin(), "flotte_sparkplug_malformed_total");
        assert_eq!(counted, Some(3.0));
    });
}

#[test]
fn the_list_has_pages_and_a_text_form() {
    on_aware(async |cluster| {
        let (edge, id, node) = (Edge::new(), fresh("e"), &cluster.nodes[1]);
        let mut client = edge.born(node.mqtt(), &id, 7, &["a", "b", "c"]).await;
        for rest in ["NBIRTH/e-2", "NBIRTH/f", "DBIRTH/f/a"] {
            let message = publish(format!("spBv1.0/{}/{rest}", edge.group));
            client.publish(message.payload(payload(0)).qos1(1)).await;
        }
        let all = edge.items(node).expect("a list");
        assert_eq!(all.len(), 7);
        for limit in 1..=7 {
            let first = format!("/api/v1/sparkplug?group={}&limit={limit}", edge.group);
            let (mut path, mut items) = (Some(first.clone()), Vec::new());
            while let Some(asked) = path {
                let page = admin::json(node.admin(), &asked).expect("a page");
                items.extend(page["items"].as_array().expect("items").clone());
                assert!(items.len() <= all.len(), "{items:?}");
                path = page["next"]
                    .as_str()
                    .map(|next| format!("{first}&cursor={next}"));
            }
            assert_eq!(items, all, "in pages of {limit}");
        }
        for query in ["cursor=g", "cursor=g/%23", "group=%2B"] {
            let answer = admin::get(node.admin(), &format!("/api/v1/sparkplug?{query}"));
            assert_eq!(answer.expect("an answer").0, 400, "{query}");
        }
        let (text, code) = ctl(node.admin(), &["sparkplug"]);
        let line = text.lines().find(|line| line.contains(&id)).expect(&text);
        let born_at = all[0]["born_at"].as_str().expect("a time");
        let expected = [&edge.group, "e", "-", "online", born_at, "-", "7", "1", &id];
        assert_eq!(Vec::from_iter(line.split_whitespace()), expected);
        assert_eq!(code, Some(0));
    });
}

#[test]
fn the_state_outlives_the_node_of_the_connection_and_a_restart_of_all() {
    let mut cluster = Cluster::start_with(aware);
    block_on(async {
        let edge = Edge::new();
        let dying = cluster.leader();
        let staying = (dying + 1) % cluster.nodes.len();
        let _client = edge.born(cluster.mqtt(dying), "edge", 4, &["d"]).await;
        let packet = crate::common::durable(Version::V5, "host");
        let mut host = Client::connect(cluster.mqtt(staying), Version::V5, packet.clone()).await;
        host.subscribe(edge.topic("NDEATH"), 1).await;
        host.leave().await;
        cluster.nodes[dying].kill9();
        edge.wait_listed(&cluster.nodes[staying], "e offline, d offline");
        // Without `sparkplug.replace_death_timestamp` the payload stays as it is.
        let mut host = reconnect(cluster.mqtt(staying), Version::V5, packet).await;
        host.take(payload(4)).await;
        let before = edge.items(&cluster.nodes[staying]).expect("a list");
        let running = cluster.nodes.iter_mut().filter(|node| node.is_started());
        running.for_each(Broker::kill9);
        cluster.nodes.iter_mut().for_each(Broker::respawn);
        cluster.wait_ready();
        for node in &cluster.nodes {
            edge.wait_listed(node, "e offline, d offline");
            assert_eq!(edge.items(node).expect("a list"), before);
        }
        let mut host = subscriber(cluster.mqtt(dying), Version::V5, &edge.certificate("+")).await;
        assert!(host.take(payload(4)).await.retain());
        let _client = edge.born(cluster.mqtt(staying), "edge", 5, &["d"]).await;
        host.take(payload(5)).await;
        edge.wait_listed(&cluster.nodes[dying], "e online, d online");
    });
}
