//! Users across frozen and killed nodes, a recovery, a restore and an upgrade.

use flotte_tests::cluster::{launches, wait_node_ready};
use flotte_tests::ports::free_address;
use flotte_tests::release::Release;
use flotte_tests::{block_on, publish};

use super::*;
use crate::authentication::{BAD, OK, code, wait_for};
use crate::backup::{backup, restore};
use crate::membership::recovery::recover;
use crate::operations::rolling_restart::restart_one;

#[test]
fn a_revocation_waits_for_a_frozen_node_and_outlives_a_recovery() {
    block_on(async {
        let mut cluster = cluster();
        let leader = cluster.leader();
        let (node, frozen) = (&cluster.nodes[leader], &cluster.nodes[cluster.follower()]);
        set(node, "roles", json!({ "name": "all", "rules": allow("#") }));
        let (stolen, kept) = (
            Device::unlimited(node),
            Device::add(node, json!({ "roles": ["all"] })),
        );
        let mut thief = stolen.join(frozen, connect("thief")).await;
        frozen.pause();
        let (address, body) = (
            node.admin(),
            json!({ "name": stolen.name, "disabled": true }),
        );
        let disabling = std::thread::spawn(move || admin::post(address, "/api/v1/users", &body));
        wait_for("the commit", || {
            get(node, &format!("users/{}", stolen.name))["disabled"] == true
        });
        assert_eq!(code(node, stolen.login()).await, BAD);
        assert!(!disabling.is_finished());
        frozen.resume();
        assert_eq!(
            disabling.join().expect("no panic").expect("an answer").0,
            200
        );
        expect_revoked(&mut thief).await;

        let all = get(frozen, "users");
        cluster.nodes.iter_mut().for_each(Broker::kill9);
        let survivor = &mut cluster.nodes[leader];
        survivor.respawn();
        // A node that joins gets the snapshot of the recovery.
        recover(survivor, &["--force"]);
        let joining = with_users(Launch::new("new")).bind("cluster", free_address());
        let joined = joining
            .arg("--join")
            .arg(survivor.cluster().to_string())
            .start();
        wait_node_ready(&joined);
        assert_eq!(get(&joined, "users"), all);
        assert_eq!(code(&joined, stolen.login()).await, BAD);
        kept.join(&joined, connect("kept"))
            .await
            .publish(publish("t").qos1(1))
            .await;
    });
}

#[test]
fn a_restore_adds_users_and_its_repeat_enables_nobody() {
    let old = Launch::new("old").start();
    set(&old, "roles", json!({ "name": "all", "rules": allow("#") }));
    let device = Device::add(&old, json!({ "roles": ["all"] }));
    let items = Vec::from_iter(
        (0..1_000).map(|number| json!({ "name": format!("n{number}"), "disabled": true })),
    );
    assert_eq!(
        set(&old, "user-batches", json!({ "items": items }))["created"],
        1_000
    );
    assert!(
        get(&old, "doctor")
            .to_string()
            .contains("lacks `auth.cluster`")
    );

    let (file, new) = (backup(&old), with_users(Launch::new("new")).start());
    let restored = restore(&new, &file);
    assert_eq!(
        [&restored["backup"]["format"], &restored["backup"]["users"]],
        [2, 1_001]
    );
    for list in ["roles", "users?limit=1000", "users?role=all"] {
        assert_eq!(get(&new, list), get(&old, list));
    }
    assert_eq!(block_on(code(&new, device.login())), OK);
    device.set_disabled(&new, true);
    restore(&new, &file);
    assert_eq!(block_on(code(&new, device.login())), BAD);
}

#[test]
fn a_subscriber_without_a_stored_user_keeps_its_queue_when_users_are_turned_on() {
    block_on(async {
        let mut node = Launch::new("one")
            .env("FLOTTE_AUTH__ALLOW_ANONYMOUS", true)
            .start();
        let hello = || crate::common::durable(Version::V5, "reader");
        let mut reader = Client::connect(node.mqtt(), Version::V5, hello()).await;
        reader.subscribe("t", 1).await;
        reader.leave().await;
        let mut writer = Client::connect(node.mqtt(), Version::V5, connect("writer")).await;
        writer.publish(publish("t").qos1(1).payload("kept")).await;

        node.kill9();
        node.set_env("FLOTTE_AUTH__CLUSTER", "{}");
        node.restart();
        wait_node_ready(&node);
        assert_eq!(code(&node, hello()).await, NOT_AUTHORIZED);
        // Without an expiry, the session would end with the connection.
        assert_eq!(
            code(&node, connect("reader").resume()).await,
            NOT_AUTHORIZED
        );
        node.wait_logged("no rule covers the client");
        Device::unlimited(&node)
            .join(&node, hello())
            .await
            .take("kept")
            .await;
    });
}

#[test]
#[ignore = "builds 0.4.0: tests/run --long runs it"]
fn users_wait_for_the_last_node_of_an_upgrade() {
    let Some(old) = Release::V0_4_0.binary_or_skip() else {
        return;
    };
    let mut launches = launches(3);
    let last = launches.remove(2).program(&old);
    let nodes = launches.into_iter().map(with_users).chain([last]);
    let mut cluster = Cluster {
        nodes: nodes.map(|launch| steady(launch).spawn()).collect(),
    };
    cluster.wait_ready();
    let (status, problem) = post(&cluster.nodes[0], "users", json!({ "name": "ann" }));
    assert!(
        status == 409 && problem.to_string().contains("feature level 10"),
        "{problem}"
    );
    let cluster = block_on(restart_one(cluster, 2, Broker::take_binary_under_test));
    wait_for("a user", || {
        post(&cluster.nodes[0], "users", json!({ "name": "ann" })).0 == 201
    });
}

#[test]
#[ignore = "builds 0.5.0: tests/run --long runs it"]
fn preconditions_and_previous_secrets_wait_for_the_last_node_of_an_upgrade() {
    let Some(old) = Release::V0_5_0.binary_or_skip() else {
        return;
    };
    let mut launches = launches(3);
    let last = launches.remove(2).program(&old);
    let nodes = launches.into_iter().chain([last]).map(with_users);
    let mut cluster = Cluster {
        nodes: nodes
            .map(|launch| steady(launch).comparing().spawn())
            .collect(),
    };
    cluster.wait_ready();
    let device = Device::unlimited(&cluster.nodes[0]);
    let renewal = json!({ "name": device.name, "generate_secret": true, "keep_previous": true });
    let renew = |node: &Broker, header: &str| {
        admin::exchange(node.admin(), "POST", "/api/v1/users", header, &renewal).0
    };
    let tag = |node: &Broker| {
        admin::exchange(
            node.admin(),
            "GET",
            &format!("/api/v1/users/{}", device.name),
            "Accept: */*",
            &Value::Null,
        )
        .1
    };
    assert_eq!(tag(&cluster.nodes[0]), "");
    assert_eq!(
        ["Accept: */*", "If-Match: *"].map(|header| renew(&cluster.nodes[0], header)),
        [409; 2]
    );

    let cluster = block_on(restart_one(cluster, 2, Broker::take_binary_under_test));
    wait_for("a tag", || !tag(&cluster.nodes[2]).is_empty());
    let header = format!("If-Match: {}", tag(&cluster.nodes[2]));
    assert_eq!(
        [0; 2].map(|_| renew(&cluster.nodes[2], &header)),
        [200, 412]
    );
    assert_eq!(block_on(code(&cluster.nodes[1], device.login())), OK);
    crate::common::wait_replicas_agree(&cluster);
}
