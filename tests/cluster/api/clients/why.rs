//! `/why` names the stage at which a message stops, and the cause.

use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Version, admin, block_on, connect, fresh, props, publish, subscribe,
    until,
};
use serde_json::json;

use super::{PATIENCE, QUEUE_MAX, flood, get, login, narrow, offline, on_cluster, request};
use crate::access::acl::Files;
use crate::common::{ctl, durable, publish_numbers, take};

const STAGES: [&str; 5] = ["rule", "subscription", "node", "queue", "delivery"];

/// Waits until the five verdicts are these, and the steps contain all `words`.
async fn expect(node: &Broker, id: &str, topic: &str, verdicts: &str, words: &[&str]) {
    let begin = std::time::Instant::now();
    until(2 * PATIENCE, verdicts, async || {
        let why = get(node, &format!("/why?client={id}&topic={topic}"));
        let column = |name: &str| {
            let steps = why["steps"].as_array().expect("a list").iter();
            steps
                .filter_map(|step| step[name].as_str())
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(column("stage"), STAGES.join(" "));
        let text = column("text");
        let is_right =
            column("verdict") == verdicts && words.iter().all(|word| text.contains(word));
        assert!(
            is_right || begin.elapsed() < PATIENCE,
            "{verdicts} {words:?}: {}: {text}",
            column("verdict")
        );
        is_right.then(|| assert_eq!(why["gets"], !verdicts.contains("stop")))
    })
    .await;
}

#[test]
fn rules_and_subscriptions_are_explained() {
    on_cluster(async |cluster| {
        let (id, asked) = (fresh("why"), &cluster.nodes[2]);
        let (open, secret) = (format!("{id}/open"), format!("{id}/secret"));
        assert_eq!(request(asked, &format!("/why?client={id}&topic=a")).0, 404);
        let mut bob = login(cluster, 0, &id, "bob").await;
        let words = [
            "rule 1 of the file",
            "SUBSCRIBE to this topic is refused",
            "no subscriptions",
        ];
        expect(asked, &id, &secret, "stop stop ok ok ok", &words).await;
        bob.subscribe(format!("{id}/Open"), 1).await;
        let words = [
            "rule 2 of the file",
            "/Open` almost matches: upper and lower case",
        ];
        expect(asked, &id, &open, "ok stop ok ok ok", &words).await;
        bob.subscribe(format!("$share/g/{open}"), 1).await;
        expect(asked, &id, &open, "ok warn ok ok ok", &["one member"]).await;
        bob.subscribe(&open, 0b101).await;
        expect(asked, &id, &open, "ok warn ok ok ok", &["No Local"]).await;
        bob.subscribe(format!("{id}/#"), 1).await;
        expect(asked, &id, &open, "ok ok ok ok ok", &["connected to n1"]).await;
        expect(
            asked,
            &id,
            &secret,
            "stop ok ok ok ok",
            &["deny this topic: rule 1"],
        )
        .await;

        let (id, listener) = (fresh("why"), cluster.nodes[1].listener("tenant"));
        let mut tenant = Client::connect(listener, Version::V5, connect(&id)).await;
        tenant.subscribe(&open, 0).await;
        let advice = format!("publish to `site/{open}`");
        expect(asked, &id, &open, "ok stop ok ok ok", &[&advice]).await;
    });
}

#[test]
fn rules_that_drop_the_messages_of_publishers_are_explained() {
    let rules = r#"
[[rule]]
effect = "deny"
action = "publish"
topics = ["open/shut"]
[[rule]]
effect = "allow"
action = "subscribe"
[[rule]]
effect = "allow"
action = "publish"
topics = ["open/#", "own/%u"]
"#;
    let node = Files::new("flotte", rules, "").start();
    block_on(async {
        let mut client = Client::connect(node.mqtt(), Version::V5, connect("c")).await;
        client.subscribe("#", 1).await;
        expect(&node, "c", "open/a", "ok ok ok ok ok", &[]).await;
        let (said, _) = ctl(node.admin(), &["why", "c", "open/shut"]);
        assert!(said.starts_with("no: "), "{said}");
        for (topic, verdicts, words) in [
            ("open/shut", "stop ok ok ok ok", "rule 1 of the file"),
            ("other", "stop ok ok ok ok", "`acl.default` decides"),
            ("own/ann", "warn ok ok ok ok", "flotte ctl acl test"),
        ] {
            expect(&node, "c", topic, verdicts, &[words]).await;
        }
        client.subscribe("$own", 1).await;
        let words = ["`mqtt.dollar_topics`"];
        expect(&node, "c", "$own", "stop ok ok ok ok", &words).await;
    });
}

#[test]
fn refusals_takeovers_and_bans_are_explained() {
    on_cluster(async |cluster| {
        let (id, asked) = (fresh("why"), &cluster.nodes[2]);
        let mut wrong = Client::dial(cluster.mqtt(0), Version::V5).await;
        wrong
            .send(connect(&id).username("bob").password("wrong"))
            .await;
        assert_ne!(wrong.recv_kind(2).await.reason(), 0);
        let words = ["at node n1, the connection was refused", "password"];
        expect(asked, &id, "a/b", "warn warn stop stop warn", &words).await;

        let mut first = login(cluster, 1, &id, "bob").await;
        first.subscribe("a/b", 0).await;
        let _second = login(cluster, 1, &id, "bob").await;
        let mut third = login(cluster, 1, &id, "bob").await;
        third.send(subscribe(1).to("+/secret", 0)).await;
        assert_eq!(third.recv_kind(9).await.codes(), [0x87]);
        let words = [
            "to +/secret was refused",
            "must subscribe again",
            "taken over 2 times",
        ];
        expect(asked, &id, "a/b", "ok stop warn ok ok", &words).await;

        let ban = json!({ "kind": "client", "value": id, "reason": "too loud" });
        assert_eq!(
            admin::post(asked.admin(), "/api/v1/bans", &ban)
                .expect("an answer")
                .0,
            201
        );
        expect(
            asked,
            &id,
            "a/b",
            "stop warn stop stop warn",
            &["is banned", "too loud"],
        )
        .await;
    });
}

#[test]
fn queues_of_offline_clients_are_explained() {
    on_cluster(async |cluster| {
        let (plain, id, asked) = (fresh("why"), fresh("why"), &cluster.nodes[1]);
        offline(cluster, &plain, &id, 0).await;
        expect(
            asked,
            &plain,
            &id,
            "ok ok warn stop warn",
            &["`session.queue_qos0`"],
        )
        .await;
        offline(cluster, &id, &id, 1).await;
        expect(
            asked,
            &id,
            &id,
            "ok ok warn ok warn",
            &["offline since", "are queued"],
        )
        .await;
        let mut publisher = cluster.client(2, Version::V5).await;
        publish_numbers(&mut publisher, &id, 0..QUEUE_MAX + 3).await;
        let words = ["queue is full", "drops new messages", "so far: 3"];
        expect(asked, &id, &id, "ok ok warn stop warn", &words).await;
    });
}

#[test]
fn connections_that_take_nothing_are_explained() {
    on_cluster(async |cluster| {
        let (id, asked) = (fresh("why"), &cluster.nodes[1]);
        let mut publisher = cluster.client(0, Version::V5).await;
        // The durable session stops at half of its queue, which is less than its window.
        for packet in [connect(&id).props(narrow()), durable(Version::V5, &id)] {
            let mut client = Client::connect(cluster.mqtt(0), Version::V5, packet).await;
            client.subscribe(&id, 1).await;
            publish_numbers(&mut publisher, &id, 0..30).await;
            expect(
                asked,
                &id,
                &id,
                "ok ok ok ok stop",
                &["does not acknowledge"],
            )
            .await;
            take(&mut client, 30).await;
            expect(asked, &id, &id, "ok ok ok ok ok", &["queue is empty"]).await;
        }
        let id = fresh("why");
        let mut silent = Client::connect(cluster.mqtt(0), Version::V311, connect(&id)).await;
        silent.subscribe(&id, 1).await;
        publish_numbers(&mut publisher, &id, 0..1).await;
        expect(
            asked,
            &id,
            &id,
            "ok ok ok ok warn",
            &["unacknowledged for a second"],
        )
        .await;
        // Now the whole queue is in flight, and the window still has room.
        publish_numbers(&mut publisher, &id, 1..QUEUE_MAX).await;
        expect(
            asked,
            &id,
            &id,
            "ok ok ok warn stop",
            &["does not acknowledge"],
        )
        .await;

        let id = fresh("why");
        let small = connect(&id).props(props().u32(prop::MAXIMUM_PACKET_SIZE, 200));
        let mut client = Client::connect(cluster.mqtt(0), Version::V5, small).await;
        client.subscribe(&id, 1).await;
        publisher
            .publish(publish(&id).payload([0; 300]).qos1(1))
            .await;
        let words = ["is 200 bytes", "so far: 1, the latest because it exceeded"];
        expect(asked, &id, &id, "ok ok ok warn warn", &words).await;

        let id = fresh("why");
        let mut deaf = Client::connect(cluster.mqtt(0), Version::V311, connect(&id)).await;
        deaf.subscribe(&id, 0).await;
        let is_full = || get(asked, &format!("/clients/{id}"))["waits_for"] == "socket";
        flood(&mut publisher, &id, is_full).await;
        expect(asked, &id, &id, "ok ok ok warn stop", &["does not read"]).await;
    });
}

#[test]
fn a_node_that_is_down_is_named() {
    let mut cluster = Cluster::start();
    block_on(async {
        let packet = durable(Version::V5, "c");
        let mut client = Client::connect(cluster.mqtt(2), Version::V5, packet).await;
        client.subscribe("t", 1).await;
        expect(
            &cluster.nodes[0],
            "c",
            "t",
            "ok ok ok ok ok",
            &["connected to n3"],
        )
        .await;
        cluster.nodes[2].kill9();
        let words = ["n3 has been down since", "offline since"];
        expect(&cluster.nodes[0], "c", "t", "ok ok warn ok warn", &words).await;
        let listed = admin::json(cluster.nodes[1].admin(), "/api/v1/receivers?topic=t");
        assert_eq!(listed.expect("200")["items"][0]["client_id"], json!("c"));
    });
}
