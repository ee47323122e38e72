//! What MQTT clients see of device topics.

use std::collections::BTreeMap;

use flotte_tests::cluster::steady;
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Value, Version, admin, block_on, fresh, props, publish, subscribe, unsubscribe, until,
    will,
};

use super::{
    PATIENCE, cluster, come, device, expect_replay, guest, on_spread, patterned, retain,
    retain_fleet, until_metric,
};
use crate::common::{durable, numbers, take};

#[test]
fn a_reconnect_puts_nothing_into_the_meta_log_and_passes_no_barrier() {
    let cluster = cluster(3, 2, |launch| steady(patterned(launch)));
    let costs = || {
        let series = [
            "flotte_raft_commit_index{group=\"0\"}",
            "flotte_barrier_seconds_count",
        ];
        let of_node =
            |node: &flotte_tests::Broker| series.map(|one| admin::metric(node.admin(), one));
        Vec::from_iter(cluster.nodes.iter().map(of_node))
    };
    block_on(async {
        let mut watcher = guest(cluster.mqtt(0)).await;
        watcher.subscribe("s/fleet/+/status", 1).await;
        let before = costs();
        assert!(before[0].iter().all(Option::is_some), "{before:?}");
        for round in 0..6 {
            let last = will("s/fleet/d/status", "offline").qos(1).retain();
            let mut client = come(
                cluster.mqtt(round % 3),
                durable(Version::V5, "d").will(last),
            )
            .await;
            assert_eq!(client.session_present(), round > 0);
            client.subscribe("s/fleet/d/cmd/#", 1).await;
            if round > 0 {
                client.take("config").await;
            }
            retain(&mut client, "s/fleet/d/status", "online").await;
            watcher.take("online").await;
            retain(&mut watcher, "s/fleet/d/cmd/config", "config").await;
            client.take("config").await;
            // The Close commits the acknowledgements, so that nothing comes again.
            client.fence().await;
            client.cut();
            watcher.take("offline").await;
        }
        assert_eq!(costs(), before);
        until_metric(cluster.nodes[1].admin(), "flotte_routes", 1.0).await;
    });
}

#[test]
fn the_owner_gets_each_message_once_for_all_its_filters() {
    on_spread(async |cluster| {
        for home in 0..3 {
            let (site, id) = (fresh("s"), fresh("d"));
            let topic = format!("{site}/fleet/{id}/cmd/go");
            let mut owner = device(cluster.mqtt(home), &id).await;
            // An own filter, one that needs a route, and an own one at QoS 0 with Retain As Published.
            let filters = [
                format!("{site}/fleet/{id}/cmd/#"),
                format!("{site}/#"),
                topic.clone(),
            ];
            for (number, (filter, options)) in (1..).zip(filters.iter().zip([2, 1, 0b1000])) {
                let identifier = props().varint(prop::SUBSCRIPTION_ID, number);
                owner
                    .send(subscribe(9).to(filter, options).props(identifier))
                    .await;
                owner.recv_kind(9).await;
            }
            let mut others = [
                guest(cluster.mqtt(home)).await,
                device(cluster.mqtt(2), &fresh("o")).await,
            ];
            for other in &mut others {
                other.subscribe(&topic, 2).await;
            }
            for (node, qos) in [0, 1, 2]
                .into_iter()
                .flat_map(|node| [0, 1, 2].map(|qos| (node, qos)))
            {
                let (mut sender, payload) =
                    (guest(cluster.mqtt(node)).await, format!("{node} {qos}"));
                sender
                    .publish(publish(&topic).qos_bits(qos, 1).retain().payload(&payload))
                    .await;
                let got = owner.take(&payload).await;
                assert_eq!((got.qos(), got.retain()), (qos, true));
                let ids = got.prop(prop::SUBSCRIPTION_ID);
                assert!(
                    ids.len() == 3 && (1..=3).all(|id| ids.contains(&Value::Int(id))),
                    "{ids:?}"
                );
                for other in &mut others {
                    assert!(!other.take(&payload).await.retain());
                }
            }
            owner.fence().await;
        }
    });
}

#[test]
fn an_absent_owner_gets_only_qos_1_and_2_and_all_keep_their_order() {
    on_spread(async |cluster| {
        let (site, id) = (fresh("s"), fresh("d"));
        let topic = format!("{site}/fleet/{id}/cmd");
        let mut owner = device(cluster.mqtt(0), &id).await;
        owner.subscribe(&topic, 1).await;
        let mut sender = guest(cluster.mqtt(1)).await;
        for number in 0..60_u16 {
            let packet = publish(&topic).payload(number.to_string());
            sender
                .send(if number % 3 == 0 {
                    packet.retain()
                } else {
                    packet
                })
                .await;
            // These go to other groups, whose replies come in any order.
            sender
                .send(
                    publish(format!("{site}/fleet/{number}/state"))
                        .retain()
                        .payload("x"),
                )
                .await;
        }
        assert_eq!(numbers(&take(&mut owner, 60).await), Vec::from_iter(0..60));
        owner.leave().await;
        crate::backup::until_offline(&cluster.nodes[0], &id).await;
        sender.publish(publish(&topic).payload("lost")).await;
        sender
            .publish(publish(&topic).qos1(1).payload("kept"))
            .await;
        let mut owner = device(cluster.mqtt(2), &id).await;
        owner.take("kept").await;
        owner.fence().await;
    });
}

async fn reason(client: &mut Client, packet: flotte_tests::Publish) -> u8 {
    client.send(packet.qos1(1).payload("x")).await;
    client.recv_kind(4).await.reason()
}

#[test]
fn a_publisher_hears_when_nobody_subscribes() {
    on_spread(async |cluster| {
        let (site, id) = (fresh("s"), fresh("d"));
        let topic = format!("{site}/fleet/{id}/status");
        let mut sender = guest(cluster.mqtt(0)).await;
        let mut expect = async |wanted| {
            assert_eq!(reason(&mut sender, publish(&topic)).await, wanted);
            assert_eq!(reason(&mut sender, publish(&topic).retain()).await, wanted);
        };
        expect(0x10).await;
        let mut owner = device(cluster.mqtt(1), &id).await;
        // QoS 1, No Local, and no retained messages.
        owner.subscribe(&topic, 0b10_0101).await;
        assert_eq!(reason(&mut owner, publish(&topic)).await, 0);
        expect(0).await;
        assert!(take(&mut owner, 2).await.iter().all(|one| !one.retain()));
        owner.send(unsubscribe(7).from(&topic)).await;
        owner.recv_kind(11).await;
        expect(0x10).await;
        let body = serde_json::json!({ "topic": topic, "payload": "x" });
        let (_, answer) =
            admin::post(cluster.nodes[2].admin(), "/api/v1/publish", &body).expect("an answer");
        assert!(answer.contains("\"matched\":false"), "{answer}");
    });
}

#[test]
fn a_wildcard_replays_all_groups_in_the_order_of_the_topics() {
    on_spread(async |cluster| {
        let site = fresh("s");
        let mut all = retain_fleet(cluster.mqtt(0), &site, 400).await;
        let mut sender = guest(cluster.mqtt(1)).await;
        // A message of the meta group, one that goes in parts, and one that is only read in pieces.
        for (rest, payload) in [
            ("d0100/log", 1),
            ("d0200/status", 700_000),
            ("d0201/status", 300_000),
        ] {
            let (topic, payload) = (
                format!("{site}/fleet/{rest}"),
                "0123456".repeat(payload / 7 + 1),
            );
            retain(&mut sender, &topic, &payload).await;
            all.insert(topic, payload);
        }
        let deleted = format!("{site}/fleet/d0007/state");
        retain(&mut sender, &deleted, "").await;
        all.remove(&deleted);
        let filter = format!("{site}/#");
        expect_replay(&mut guest(cluster.mqtt(0)).await, &filter, 0, &all).await;
        expect_replay(&mut guest(cluster.mqtt(1)).await, &filter, 1, &all).await;
        let mut lasting = device(cluster.mqtt(2), &fresh("w")).await;
        expect_replay(&mut lasting, &filter, 1, &all).await;
        // The same again, unless the subscription asks for them only if it is new.
        expect_replay(&mut lasting, &filter, 1, &all).await;
        expect_replay(&mut lasting, &filter, 0b1_0001, &BTreeMap::new()).await;
    });
}

#[test]
fn a_subscriber_that_comes_during_the_writes_misses_nothing_and_gets_nothing_twice() {
    on_spread(async |cluster| {
        for (node, is_owner) in [(0, true), (1, true), (1, false), (2, false)] {
            let (site, id) = (fresh("s"), fresh("d"));
            let topic = format!("{site}/fleet/{id}/state");
            let mut sender = guest(cluster.mqtt(2)).await;
            let mut reader = match is_owner {
                true => device(cluster.mqtt(node), &id).await,
                false => guest(cluster.mqtt(node)).await,
            };
            retain(&mut sender, &topic, "0").await;
            let write = async {
                for number in 1..=30 {
                    retain(&mut sender, &topic, &number.to_string()).await;
                }
            };
            let read = async {
                reader.subscribe(&topic, 1).await;
                let mut seen = Vec::new();
                while seen.last() != Some(&30) {
                    seen.extend(numbers(&take(&mut reader, 1).await));
                }
                seen
            };
            let ((), seen) = tokio::join!(write, read);
            assert_eq!(seen, Vec::from_iter(seen[0]..=30));
        }
    });
}

/// The first subscription gets every message. The replay of the second must not overtake them.
#[test]
fn a_repeated_subscription_overtakes_no_live_message() {
    on_spread(async |cluster| {
        for (node, is_owner) in [(0, true), (1, true), (1, false)] {
            let (site, id) = (fresh("s"), fresh("d"));
            let topic = format!("{site}/fleet/{id}/state");
            let mut sender = guest(cluster.mqtt(2)).await;
            let name = if is_owner { id } else { fresh("o") };
            let mut reader = device(cluster.mqtt(node), &name).await;
            reader.subscribe(&topic, 1).await;
            for round in 0..4 {
                let numbers_sent = round * 40 + 1..=round * 40 + 40;
                for number in numbers_sent.clone() {
                    let packet = publish(&topic).qos1(number as u16).retain();
                    sender.send(packet.payload(number.to_string())).await;
                }
                reader.send(subscribe(9).to(&topic, 1)).await;
                let (mut newest, mut live, mut is_subscribed) = (0, Vec::new(), false);
                while live.len() < 40 || !is_subscribed {
                    let packet = reader.next().await;
                    is_subscribed |= packet.kind() == 9;
                    if packet.kind() == 3 {
                        reader.acknowledge(&packet).await;
                        let number = numbers(std::slice::from_ref(&packet))[0];
                        assert!(number >= newest, "{number} after {newest}");
                        newest = number;
                        live.extend((!packet.retain()).then_some(number));
                    }
                }
                assert_eq!(live, Vec::from_iter(numbers_sent));
            }
        }
    });
}

#[test]
fn a_shared_subscription_gets_its_copy_beside_that_of_the_owner() {
    on_spread(async |cluster| {
        for is_owner in [true, false] {
            let (site, id) = (fresh("s"), fresh("d"));
            let topic = format!("{site}/fleet/{id}/cmd");
            let mut owner = device(cluster.mqtt(0), &id).await;
            let mut live = guest(cluster.mqtt(1)).await;
            owner.subscribe(&topic, 1).await;
            let member = if is_owner { &mut owner } else { &mut live };
            member.subscribe(format!("$share/g/{topic}"), 1).await;
            let mut sender = guest(cluster.mqtt(2)).await;
            for (qos, payload) in [(0, "a"), (1, "b"), (0, "c")] {
                let packet = publish(&topic).qos_bits(qos, 1).payload(payload);
                sender.publish(packet).await;
                owner.take(payload).await;
                let member = if is_owner { &mut owner } else { &mut live };
                member.take(payload).await;
            }
        }
    });
}

#[test]
fn access_rules_hold_for_the_owner_at_every_qos() {
    let rules = flotte_tests::broker::fresh_dir("devices").join("rules.toml");
    let text = "[[rule]]\neffect = \"deny\"\naction = \"subscribe\"\ntopics = [\"s/fleet/+/cmd/secret\"]\n\
                [[rule]]\neffect = \"allow\"\ntopics = [\"#\"]\n";
    std::fs::write(&rules, text).expect("the folder is writable");
    let launch = patterned(flotte_tests::Launch::new("rules"));
    let node = launch.env("FLOTTE_ACL__FILE", rules.display()).start();
    block_on(async {
        let mut sender = guest(node.mqtt()).await;
        retain(&mut sender, "s/fleet/d/cmd/secret", "retained").await;
        let mut owner = device(node.mqtt(), "d").await;
        owner.subscribe("s/fleet/d/cmd/#", 2).await;
        for qos in 0..3 {
            for name in ["secret", "open"] {
                let packet = publish(format!("s/fleet/d/cmd/{name}")).qos_bits(qos, 1);
                sender.publish(packet.payload(name)).await;
            }
            owner.take("open").await;
        }
        owner.fence().await;
    });
}

#[test]
fn a_retained_message_expires_in_its_group() {
    on_spread(async |cluster| {
        let topic = format!("{}/fleet/d/state", fresh("s"));
        let expiry = props().u32(prop::MESSAGE_EXPIRY, 5);
        let mut client = guest(cluster.mqtt(0)).await;
        let readers = [guest(cluster.mqtt(0)).await, guest(cluster.mqtt(1)).await];
        client
            .publish(publish(&topic).qos1(1).retain().payload("x").props(expiry))
            .await;
        for mut reader in readers {
            reader.subscribe(&topic, 1).await;
            let left = reader.take("x").await.int_prop(prop::MESSAGE_EXPIRY);
            assert!(matches!(left, Some(1..=5)), "{left:?}");
        }
        let path = format!("/api/v1/retained?topic={topic}");
        let is_gone =
            async || (admin::get(cluster.nodes[1].admin(), &path)?.0 == 404).then_some(());
        until(PATIENCE, "the message has expired", is_gone).await;
        expect_replay(&mut client, &topic, 1, &BTreeMap::new()).await;
    });
}

#[test]
fn the_mountpoint_is_part_of_a_device_topic() {
    on_spread(async |cluster| {
        let id = fresh("d");
        let mut owner = device(cluster.nodes[0].listener("tenant"), &id).await;
        let topic = format!("mounted/fleet/{id}/cmd");
        let mut sender = guest(cluster.mqtt(1)).await;
        retain(&mut sender, &topic, "before").await;
        owner.subscribe(format!("fleet/{id}/cmd/#"), 1).await;
        assert_eq!(
            owner.take("before").await.topic(),
            format!("fleet/{id}/cmd")
        );
        sender.publish(publish(&topic).payload("after")).await;
        owner.take("after").await;
        let routes = admin::json(
            cluster.nodes[1].admin(),
            &format!("/api/v1/routes?topic={topic}"),
        );
        assert_eq!(routes.expect("routes")["nodes"], serde_json::json!([]));
    });
}
