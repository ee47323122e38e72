//! The queue of a sink: its limits, its end, backups, recovery and upgrades.

use flotte_tests::cluster::{launches, steady};
use flotte_tests::release::Release;
use flotte_tests::{Broker, Cluster, Launch, Volume, admin, block_on, publish, skip};
use serde_json::json;

use super::{Hook, column, post, sinks};
use crate::backup::{backup, guest, restore};
use crate::common::{ctl, publish_numbers, wait_replicas_agree};
use crate::membership::recovery::recover;

#[test]
fn a_full_lane_follows_its_own_policy_and_ends_with_its_sink() {
    let node = Launch::new("one")
        .env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", 3)
        .start();
    let add = |overflow| {
        Hook::add(
            &node,
            json!({ "paused": true, "queue_max_messages": 10, "overflow": overflow }),
        )
    };
    for (overflow, kept) in [("drop-old", 20..30), ("drop-new", 0..10)] {
        let hook = add(overflow);
        assert_eq!(ctl(node.admin(), &["reload"]).1, Some(0));
        block_on(async { publish_numbers(&mut guest(&node).await, &hook.topic("a"), 0..30).await });
        assert_eq!(hook.get(&node, "")["queue"]["overflowed"], 20);
        sinks(&node, &["resume", &hook.name]);
        hook.expect(kept);
    }
    let hook = add("refuse");
    block_on(async {
        let mut device = guest(&node).await;
        publish_numbers(&mut device, &hook.topic("a"), 0..10).await;
        let mut reason = async || {
            device.send(publish(hook.topic("a")).qos1(1)).await;
            device.recv_kind(4).await.reason()
        };
        let began = std::time::Instant::now();
        while !node.logged(&format!("the queue of sink `{}` is full", hook.name)) {
            assert!(reason().await == 0x97 && began.elapsed() < super::START_LIMIT);
        }
        sinks(&node, &["remove", &hook.name]);
        assert_eq!(reason().await, 0x10);
    });
    super::until_blocking(super::START_LIMIT, "no backlog", || {
        (admin::metric(node.admin(), "flotte_backlog_memory_bytes")? == 0.0).then_some(())
    });
}

#[test]
fn dead_letters_of_many_times_the_memory_survive_a_kill_and_a_restore() {
    const COUNT: u64 = 3_000;
    let small = |name| Launch::new(name).env("FLOTTE_SESSION__BACKLOG_MEMORY", "1 MiB");
    let mut node = small("one").start();
    let hook = Hook::add(&node, json!({}));
    // A record without this value cannot be sent.
    let url = hook.service.url("/in");
    hook.change(
        &node,
        json!({ "http": { "url": url, "template": "{{ json.t }}" } }),
    );
    let topic = hook.topic(&"t".repeat(1_000));
    block_on(async { publish_numbers(&mut guest(&node).await, &topic, 0..COUNT).await });
    hook.wait(&node, "/dead", COUNT);
    hook.wait(&node, "/queue/messages", 0);
    let file = backup(&node);
    node.kill9();
    node.respawn();
    node.wait_ready();
    let (mut listed, mut cursor) = (Vec::new(), Some(String::new()));
    while let Some(from) = cursor {
        let page = hook.get(&node, &format!("/dead?limit=1000&cursor={from}"));
        listed.extend(column(page["items"].as_array().expect("items"), "payload"));
        cursor = page["next"].as_str().map(String::from);
    }
    assert_eq!(
        listed,
        Vec::from_iter((0..COUNT).map(|number| number.to_string()))
    );
    sinks(&node, &["dead", &hook.name, "--drop"]);
    assert_eq!(hook.get(&node, "")["dead"], 0);

    let node = small("restored").start();
    restore(&node, &file);
    let hook = Hook::take_over(&node, &hook.name);
    sinks(&node, &["resend", &hook.name]);
    hook.expect(0..COUNT);
    hook.wait(&node, "/dead", 0);
}

#[test]
fn qos_0_enters_no_queue_while_the_disk_is_full() {
    let Some(volume) = Volume::mount(200) else {
        skip!("nothing may be mounted here");
    };
    let node = Launch::new("full").data_dir(&volume.data()).start();
    let hook = Hook::add(&node, json!({ "paused": true, "qos0": true }));
    let wait_metric = |series: &str, value: f64| {
        super::until_blocking(super::START_LIMIT, series, || {
            (admin::metric(node.admin(), series)? == value).then_some(())
        });
    };
    block_on(async {
        let mut device = guest(&node).await;
        volume.fill();
        wait_metric("flotte_disk_full", 1.0);
        device.send(publish(hook.topic("a")).payload("0")).await;
        wait_metric("flotte_full_group_dropped_total", 1.0);
        volume.free();
        wait_metric("flotte_disk_full", 0.0);
        device.send(publish(hook.topic("a")).payload("1")).await;
        device.fence().await;
    });
    sinks(&node, &["resume", &hook.name]);
    hook.expect(1..2);
}

#[test]
fn records_survive_a_restore_into_fewer_groups_and_a_recovery() {
    let mut cluster = Cluster::start_with(|launch| steady(launch).comparing());
    let hook = Hook::add(&cluster.nodes[0], json!({ "batch_max_messages": 1 }));
    hook.answer(|payload| if payload == "0" { 400 } else { 503 });
    block_on(async {
        publish_numbers(&mut guest(&cluster.nodes[1]).await, &hook.topic("a"), 0..50).await
    });
    hook.names(&cluster.nodes[2], "has failed alone");
    sinks(&cluster.nodes[2], &["skip", &hook.name]);
    hook.wait(&cluster.nodes[2], "/queue/messages", 49);
    wait_replicas_agree(&cluster);
    let file = backup(&cluster.nodes[2]);
    cluster.nodes.iter_mut().for_each(Broker::kill9);

    hook.answer(|_| 200);
    let new = Launch::new("new")
        .env("FLOTTE_CLUSTER__SESSION_GROUPS", 3)
        .env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", 3)
        .start();
    let own = Hook::add(&new, json!({}));
    assert_eq!(
        ctl(new.admin(), &["restore", &file.to_string_lossy()]).1,
        Some(1)
    );
    sinks(&new, &["remove", &own.name]);
    assert_eq!(restore(&new, &file)["backup"]["sinks"], 1);
    let restored = hook.get(&new, "");
    assert_eq!(
        json!([
            restored["state"],
            restored["queue"]["messages"],
            restored["dead"]
        ]),
        json!(["paused", 49, 1])
    );
    sinks(&new, &["resume", &hook.name]);
    hook.expect(1..50);

    let survivor = &mut cluster.nodes[0];
    survivor.respawn();
    recover(survivor, &["--force"]);
    hook.wait(survivor, "/delivered", 49);
    // Both clusters have sent the same ids.
    hook.expect(1..50);
}

#[test]
fn a_node_with_a_sink_joins_only_by_force() {
    let [node, other] = ["one", "other"].map(|name| Launch::new(name).start());
    Hook::add(&node, json!({}));
    let (status, text) = admin::post(
        node.admin(),
        "/api/v1/cluster/join",
        &json!({ "address": other.cluster() }),
    )
    .expect("an answer");
    assert!(status == 409 && text.contains("1 sinks"), "{text}");
}

#[test]
#[ignore = "builds 0.4.0: tests/run --long runs it"]
fn sinks_wait_for_the_last_node_of_an_upgrade_from_0_4_0() {
    assert_waits_for(Release::V0_4_0, &[json!({})], "feature level 10");
}

#[test]
#[ignore = "builds 0.5.0: tests/run --long runs it"]
fn conditions_and_outputs_wait_for_the_last_node_of_an_upgrade_from_0_5_0() {
    let sinks = [
        json!({ "when": "qos > 0", "http": { "url": "http://h/" } }),
        json!({ "kafka": { "brokers": ["h:1"], "topic": "t", "template": "1" } }),
        json!({ "publish": { "topic": "b" } }),
    ];
    assert_waits_for(Release::V0_5_0, &sinks, "feature level 11");
}

fn assert_waits_for(release: Release, sinks: &[serde_json::Value], words: &str) {
    let Some(old) = release.binary_or_skip() else {
        return;
    };
    let mut launches = launches(3);
    let last = launches.remove(2).program(&old);
    let mut cluster = Cluster {
        nodes: launches
            .into_iter()
            .chain([last])
            .map(|launch| steady(launch).spawn())
            .collect(),
    };
    cluster.wait_ready();
    for fields in sinks {
        let sink = super::merged(json!({ "name": "s", "topics": ["a"] }), fields.clone());
        let (status, problem) = post(&cluster.nodes[0], "", sink);
        assert!(
            status == 409 && problem.to_string().contains(words),
            "{problem}"
        );
    }
}
