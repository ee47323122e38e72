//! What operators do with device topics: add patterns, set limits, look at messages, back up and restore.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use flotte_tests::broker::fresh_dir;
use flotte_tests::cluster::steady;
use flotte_tests::{Broker, Client, Launch, admin, block_on, fresh, publish};
use serde_json::{Value, json};

use super::{
    cluster, device, expect_replay, guest, on_spread, patterned, retain, retain_fleet, until_metric,
};
use crate::common::{ctl, numbers, take};

pub(super) fn add(node: SocketAddr, pattern: &str) -> (u16, String) {
    admin::post(
        node,
        "/api/v1/device-topics",
        &json!({ "pattern": pattern }),
    )
    .expect("an answer")
}

pub(super) fn items(node: SocketAddr, path: &str) -> Vec<Value> {
    let (mut all, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = admin::json(node, &format!("/api/v1/{path}{cursor}")).expect("a page");
        all.extend(page["items"].as_array().expect("a list").iter().cloned());
        match page["next"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => return all,
        }
    }
}

#[test]
fn a_bad_pattern_is_refused_with_the_reason_and_changes_nothing() {
    on_spread(async |cluster| {
        let node = cluster.nodes[1].admin();
        for (pattern, status, words) in [
            ("a/+/status", 400, "exactly one level"),
            ("{client}/{client}", 400, "exactly one level"),
            ("$a/{client}", 400, "must not begin with"),
            (
                "a/fleet/{client}/#",
                409,
                "also fit `+/fleet/{client}/cmd/#`",
            ),
        ] {
            let answer = add(node, pattern);
            assert!(
                answer.0 == status && answer.1.contains(words),
                "{pattern}: {answer:?}"
            );
        }
        assert_eq!(add(node, "+/fleet/{client}/state").0, 200);
        assert_eq!(items(node, "device-topics").len(), 3);
    });
    let launch = Launch::new("overlap").device_topics("a/{client},{client}/b");
    let (code, said) = launch.run_to_end(super::PATIENCE);
    assert!(
        code == Some(64) && said.contains("also fit `a/{client}`"),
        "{said}"
    );
}

#[test]
fn a_pattern_that_fits_the_sparkplug_certificates_of_a_mountpoint_is_refused() {
    const WORDS: &str = "below the mountpoint `site/a/`";
    let mounted = |name| {
        Launch::new(name)
            .env("FLOTTE_SPARKPLUG__AWARE", true)
            .env("FLOTTE_LISTENER__TENANT__BIND", "127.0.0.1:0")
            .env("FLOTTE_LISTENER__TENANT__MOUNTPOINT", "site/a")
    };
    let founder = mounted("founder").device_topics("site/{client}/#");
    let (code, said) = founder.run_to_end(super::PATIENCE);
    assert!(code == Some(64) && said.contains(WORDS), "{said}");
    let node = mounted("n1").start();
    let (status, said) = add(node.admin(), "site/{client}/#");
    assert!(status == 409 && said.contains(WORDS), "{said}");
    assert_eq!(add(node.admin(), "site/a/{client}/#").0, 201);
}

#[test]
fn a_pattern_is_added_under_load_and_the_routes_go() {
    let cluster = super::unpatterned();
    let node = cluster.nodes[2].admin();
    block_on(async {
        let mut owner = device(cluster.mqtt(0), "d").await;
        owner.subscribe("fleet/d/cmd/#", 1).await;
        let mut sender = guest(cluster.mqtt(1)).await;
        let adding = std::thread::spawn(move || {
            ctl(node, &["device-topics", "add", "fleet/{client}/cmd/#"])
        });
        let (mut number, mut after) = (0, 0);
        while after < 10 {
            let packet = publish("fleet/d/cmd/go").qos_bits(number as u8 % 3, 1);
            sender.publish(packet.payload(number.to_string())).await;
            assert_eq!(numbers(&take(&mut owner, 1).await), [number]);
            (number, after) = (number + 1, after + u32::from(adding.is_finished()));
        }
        let (said, code) = adding.join().expect("it ends");
        assert_eq!(code, Some(0), "{said}");
        assert!(
            ctl(node, &["device-topics"])
                .0
                .contains("fleet/{client}/cmd/#")
        );
        // QoS 0 keeps its way for the rest of this connection.
        until_metric(node, "flotte_routes{kind=\"group\"}", 0.0).await;
        assert_eq!(admin::metric(node, "flotte_routes"), Some(1.0));
        owner.leave().await;
        let mut owner = device(cluster.mqtt(1), "d").await;
        until_metric(node, "flotte_routes", 0.0).await;
        sender
            .publish(publish("fleet/d/cmd/go").payload("last"))
            .await;
        owner.take("last").await;
    });
}

/// Either the pattern or the message is first. In both cases the last message stays.
#[test]
fn retained_messages_that_race_with_a_new_pattern_are_not_hidden() {
    let cluster = super::unpatterned();
    let node = cluster.nodes[0].admin();
    block_on(async {
        let mut sender = guest(cluster.mqtt(1)).await;
        for round in 0..16 {
            let topic = format!("r{round}/d");
            let adding = std::thread::spawn(move || add(node, &format!("r{round}/{{client}}")));
            // Each round starts its messages at a later step of the addition.
            for _ in 0..round {
                retain(&mut sender, "other", "x").await;
            }
            for id in 1..=5 {
                sender
                    .send(publish(&topic).qos1(id).retain().payload(id.to_string()))
                    .await;
            }
            for id in 1..=5 {
                sender.recv_ack(4, id).await;
            }
            let answer = adding.join().expect("it ends");
            assert!(matches!(answer.0, 201 | 202), "{answer:?}");
            let last = BTreeMap::from([(topic.clone(), "5".to_owned())]);
            expect_replay(&mut guest(cluster.mqtt(2)).await, &topic, 1, &last).await;
            super::moving::until_active(node).await;
        }
    });
}

async fn is_refused(client: &mut Client, topic: &str, payload: &str) -> bool {
    client
        .send(publish(topic).qos1(1).retain().payload(payload))
        .await;
    client.recv_kind(4).await.reason() == 0x97
}

#[test]
fn the_limits_count_all_groups_together() {
    let limited = |launch| steady(patterned(launch)).env("FLOTTE_RETAINED__MAX_MESSAGES", 20);
    let cluster = cluster(2, 1, limited);
    block_on(async {
        // All are in flight at once, to all groups.
        let mut gateway = guest(cluster.mqtt(0)).await;
        for id in 1..=40 {
            let packet = publish(format!("s/fleet/d{id:04}/state")).qos1(id);
            gateway.send(packet.retain().payload("x")).await;
        }
        for id in 1..=40 {
            assert_eq!(gateway.recv_kind(4).await.reason() == 0x97, id > 20, "{id}");
        }
        for node in &cluster.nodes {
            until_metric(node.admin(), "flotte_retained_messages", 20.0).await;
        }
        let mut client = guest(cluster.mqtt(1)).await;
        assert!(is_refused(&mut client, "s/fleet/new/state", "x").await);
        assert!(is_refused(&mut client, "plain", "x").await);
        assert!(!is_refused(&mut client, "s/fleet/d0001/state", "longer").await);
        retain(&mut client, "s/fleet/d0001/state", "").await;
        assert!(!is_refused(&mut client, "plain", "x").await);
        assert!(is_refused(&mut client, "s/fleet/new/state", "x").await);
    });
}

#[test]
fn the_api_lists_browses_explains_and_deletes() {
    on_spread(async |cluster| {
        let (site, id, node) = (fresh("s"), fresh("x"), cluster.nodes[1].admin());
        let all = retain_fleet(cluster.mqtt(0), &site, 90).await;
        let listed = items(node, &format!("retained?filter={site}/%23&limit=25"));
        assert!(listed.iter().map(|one| &one["topic"]).eq(all.keys()));
        let top = items(node, &format!("retained/levels?parent={site}"));
        assert_eq!((top.len(), &top[0]["messages"]), (1, &json!(90)));
        let levels = items(
            node,
            &format!("retained/levels?parent={site}/fleet&limit=7"),
        );
        let wanted = (1..=90).map(|id| json!(format!("d{id:04}")));
        assert!(levels.iter().map(|one| one["level"].clone()).eq(wanted));
        let one = format!("/api/v1/retained?topic={site}/fleet/d0001/state");
        for node in &cluster.nodes {
            assert_eq!(
                admin::json(node.admin(), &one).expect("it is there")["payload_base64"],
                "MQ=="
            );
        }
        assert_eq!(admin::delete(node, &one).expect("an answer").0, 204);
        assert_eq!(
            admin::get(cluster.nodes[2].admin(), &one)
                .expect("an answer")
                .0,
            404
        );
        let (mut owner, topic) = (
            device(cluster.mqtt(0), &id).await,
            format!("{site}/fleet/{id}/cmd"),
        );
        owner.subscribe(&topic, 0).await;
        let why = admin::json(node, &format!("/api/v1/why?client={id}&topic={topic}"))
            .expect("an answer");
        assert!(!why.to_string().contains("no route"), "{why:#}");
    });
}

/// Backs up one cluster, and restores the file into a new one.
fn copy(from: &Broker, to: &Broker, flags: &[&str]) -> (String, Option<i32>) {
    let file = fresh_dir("devices").join("flotte.backup");
    let file = file.to_str().expect("text");
    let (said, code) = ctl(from.admin(), &["backup", file]);
    assert_eq!(code, Some(0), "{said}");
    ctl(to.admin(), &[&["restore", file], flags].concat())
}

#[test]
fn a_backup_moves_the_messages_into_patterns_other_groups_and_back() {
    let plain = Launch::new("plain").start();
    let spread = cluster(2, 1, |launch| steady(patterned(launch)));
    // It has a pattern that overlaps one of the backup, and gets the others.
    let three = Launch::new("three")
        .device_topics("s/fleet/{client}/state")
        .env("FLOTTE_CLUSTER__SESSION_GROUPS", 3)
        .start();
    let again = Launch::new("again").start();
    block_on(async {
        let mut all = retain_fleet(plain.mqtt(), "s", 60).await;
        for (topic, bytes) in [("s/fleet/large/state", 600_000), ("s/other", 1)] {
            all.insert(topic.to_owned(), "x".repeat(bytes));
            retain(&mut guest(plain.mqtt()).await, topic, &all[topic]).await;
        }
        device(plain.mqtt(), "d")
            .await
            .subscribe("t/fleet/d/cmd/#", 1)
            .await;
        for (from, to, flags, patterns) in [
            (&plain, &spread.nodes[0], &[][..], 3),
            (&spread.nodes[1], &three, &[], 3),
            (&three, &again, &["--without-device-topics"], 0),
        ] {
            let (said, code) = copy(from, to, flags);
            assert_eq!(code, Some(0), "{said}");
            let is_left_out = said.contains("pattern not added: `+/fleet/{client}/state`");
            assert_eq!(is_left_out, to.admin() == three.admin(), "{said}");
            assert_eq!(items(to.admin(), "device-topics").len(), patterns);
            let routes = f64::from(u8::from(patterns == 0));
            assert_eq!(
                admin::metric(to.admin(), "flotte_routes{kind=\"group\"}"),
                Some(routes)
            );
            let mut client = guest(to.mqtt()).await;
            expect_replay(&mut client, "s/#", 1, &all).await;
            client
                .publish(publish("t/fleet/d/cmd").qos1(1).payload("go"))
                .await;
            let mut owner = device(to.mqtt(), "d").await;
            owner.take("go").await;
            owner.leave().await;
            crate::backup::until_offline(to, "d").await;
        }
    });
}

#[test]
fn sparkplug_commands_may_be_device_topics() {
    let launch = Launch::new("sparkplug").env("FLOTTE_SPARKPLUG__AWARE", true);
    let node = launch.device_topics("spBv1.0/+/+/{client}/#").start();
    block_on(async {
        let (mut edge, mut host) = (device(node.mqtt(), "e").await, guest(node.mqtt()).await);
        edge.subscribe("spBv1.0/g/NCMD/e", 1).await;
        host.subscribe("spBv1.0/g/NBIRTH/+", 1).await;
        edge.publish(publish("spBv1.0/g/NBIRTH/e").payload([8, 1]))
            .await;
        host.take([8, 1]).await;
        host.publish(publish("spBv1.0/g/NCMD/e").payload("rebirth"))
            .await;
        edge.take("rebirth").await;
        assert_eq!(items(node.admin(), "sparkplug").len(), 1);
    });
}

#[test]
fn the_doctor_suggests_a_pattern_while_the_meta_group_is_busy() {
    let cluster = cluster(2, 1, steady);
    let node = cluster.nodes[0].admin();
    let suggested = move || {
        let mut all = items(node, "doctor").into_iter();
        all.find(|one| one["check"] == "device_topics")
    };
    block_on(async {
        retain_fleet(cluster.mqtt(1), "s", 1_000).await;
        assert_eq!(suggested(), None);
        let (mut sender, began) = (guest(cluster.mqtt(1)).await, Instant::now());
        let asking = std::thread::spawn(move || {
            let tries = std::iter::repeat_with(suggested);
            tries
                .take_while(|_| began.elapsed() < super::PATIENCE)
                .flatten()
                .next()
        });
        while !asking.is_finished() {
            retain(&mut sender, "s/fleet/d0001/state", "x").await;
        }
        let found = asking.join().expect("it ends").expect("a suggestion");
        let finding = found["finding"].as_str().expect("text");
        assert!(finding.ends_with("fit `s/fleet/{client}/state`"), "{found}");
        assert_eq!(found["verdict"], "warn");
    });
}

#[test]
fn founders_with_different_patterns_found_nothing() {
    let patterns = [
        "a/{client},b/{client}",
        "b/{client},a/{client}",
        "a/{client}",
    ];
    let launches = flotte_tests::cluster::launches(3).into_iter().zip(patterns);
    let nodes = launches.map(|(launch, patterns)| launch.device_topics(patterns).spawn());
    let mut cluster = flotte_tests::Cluster {
        nodes: nodes.collect(),
    };
    for node in &cluster.nodes {
        node.wait_logged("`cluster.device_topics` must be the same at all founders");
    }
    assert!(
        !cluster
            .nodes
            .iter()
            .any(|node| node.logged("belongs to a cluster"))
    );
    cluster.nodes[2].kill9();
    cluster.nodes[2].set_env("FLOTTE_CLUSTER__DEVICE_TOPICS", patterns[0]);
    cluster.nodes[2].respawn();
    cluster.wait_ready();
    assert_eq!(items(cluster.nodes[2].admin(), "device-topics").len(), 2);
}
