//! What deletes messages or lets somebody in says so first, or is reported.

use flotte_tests::block_on;

use super::*;
use crate::authentication::{BAD, OK, code, login, wait_for};
use crate::backup::{backup, restore, until_offline};
use crate::common::{ctl, durable, publish_numbers};

pub(super) fn start() -> Broker {
    with_users(Launch::new("one")).start()
}

pub(super) fn run(node: &Broker, line: &str) -> (String, Option<i32>) {
    ctl(node.admin(), &Vec::from_iter(line.split(' ')))
}

fn has_problem(node: &Broker, kind: &str) -> bool {
    let status = get(node, "status");
    let mut all = status["problem_details"].as_array().expect("a list").iter();
    all.any(|one| one["kind"] == kind)
}

/// Leaves a durable session with 50 messages on the topic `id`.
pub(super) async fn leave_queue(node: &Broker, device: &Device, id: &str) {
    let mut client = device.join(node, durable(Version::V5, id)).await;
    client.subscribe(id, 1).await;
    client.leave().await;
    until_offline(node, id).await;
    publish_numbers(&mut backend(node).await, id, 0..50).await;
}

#[test]
fn a_typo_in_a_role_is_named_before_and_counted_after() {
    let node = &start();
    block_on(async {
        set(
            node,
            "roles",
            json!({ "name": "reader", "rules": allow("jobs/#") }),
        );
        let device = Device::add(node, json!({ "roles": ["reader"] }));
        leave_queue(node, &device, "jobs").await;
        let change = |filter: &str, flag: &str| {
            run(
                node,
                &format!(
                    "roles set reader --rules {} {flag}",
                    file(&allow(filter).to_string())
                ),
            )
        };
        assert_eq!(change("#", "--if-safe").1, Some(0));
        let (said, exit) = change("jbos/#", "--if-safe");
        assert!(
            exit == Some(1) && said.contains("up to 50 that wait"),
            "{said}"
        );

        let limits = flotte_tests::props()
            .u16(flotte_tests::wire::prop::RECEIVE_MAXIMUM, 1)
            .u32(flotte_tests::wire::prop::SESSION_EXPIRY, 600);
        let mut reader = device
            .join(node, durable(Version::V5, "jobs").props(limits))
            .await;
        let first = reader.recv_kind(3).await;
        // A node counts the drops of a group from its first sample as the leader on.
        wait_for("two samples", || {
            !get(node, "overview")["nodes"][0]["samples"][1].is_null()
        });
        let (said, exit) = change("jbos/#", "--yes");
        assert!(
            exit == Some(0) && said.contains("up to 50 that wait"),
            "{said}"
        );
        reader.send(flotte_tests::puback(first.packet_id())).await;
        wait_for("the count", || {
            get(node, "sessions/jobs")["queue"]["dropped"].as_u64() >= Some(49)
        });
        wait_for("the problem", || has_problem(node, "messages_dropped"));
    });
}

#[test]
fn the_cost_of_a_role_covers_shared_queues_and_sleeping_devices() {
    let node = &start();
    block_on(async {
        set(
            node,
            "roles",
            json!({ "name": "worker", "rules": allow("jobs") }),
        );
        let device = Device::add(node, json!({ "roles": ["worker"] }));
        let mut client = device.join(node, durable(Version::V5, "w")).await;
        client.subscribe("$share/g/jobs", 1).await;
        client.leave().await;
        until_offline(node, "w").await;
        publish_numbers(&mut backend(node).await, "jobs", 0..50).await;
        let rules = json!([{ "action": "connect", "clients": ["%u"] }, allow("jbos")[0]]);
        let costs = set(
            node,
            "access-costs",
            json!({ "role": { "name": "worker", "rules": rules } }),
        )
        .to_string();
        assert!(
            costs.contains("up to 50 that wait")
                && costs.contains("refuse the client ids of 1 client"),
            "{costs}"
        );

        let _worker = {
            let rules = json!([{ "effect": "deny", "topics": ["jobs"] }, allow("#")[0]]);
            set(node, "roles", json!({ "name": "worker", "rules": rules }));
            device.join(node, durable(Version::V5, "w")).await
        };
        wait_for("the count", || {
            get(node, "shares")["items"][0]["dropped"] == 50
        });
    });
}

#[test]
fn a_taken_client_id_is_reported_and_a_role_can_prevent_it() {
    let node = &start();
    block_on(async {
        let rules = json!([{ "action": "connect", "clients": ["%u"] }, allow("#")[0]]);
        set(node, "roles", json!({ "name": "bound", "rules": rules }));
        let [owner, bound] = [(); 2].map(|()| Device::add(node, json!({ "roles": ["bound"] })));
        leave_queue(node, &owner, &owner.name).await;
        let as_owner = connect(&owner.name)
            .username(&bound.name)
            .password(&bound.secret);
        assert_ne!(code(node, as_owner).await, OK);
        assert_eq!(
            get(node, &format!("sessions/{}", owner.name))["queue"]["messages"],
            50
        );

        let checked = run(
            node,
            &format!("--json restore --check {}", backup(node).display()),
        )
        .0;
        assert!(checked.contains("\"format\": 11"), "{checked}");
        let free = Device::unlimited(node);
        drop(free.join(node, connect(&owner.name)).await);
        let line = format!(
            "the user {:?} has connected with the id of client `{}`",
            free.name, owner.name
        );
        wait_for("the report", || {
            node.logged(&line) && has_problem(node, "session_taken")
        });
        assert_eq!(
            admin::metric(node.admin(), "flotte_backlog_taken_total"),
            Some(50.0)
        );
    });
}

#[test]
fn the_removal_of_a_user_names_another_method_that_accepts_it() {
    SHARED.run(async |cluster| {
        let (said, exit) = run(
            &cluster.nodes[0],
            &format!(
                "users remove {} --if-safe",
                Device::unlimited(&cluster.nodes[0]).name
            ),
        );
        assert!(
            exit == Some(1) && said.contains("by the method `jwt`"),
            "{said}"
        );
    });
}

#[test]
fn an_import_takes_the_role_of_superusers_away() {
    let node = &start();
    for role in ["admin", "device"] {
        set(node, "roles", json!({ "name": role }));
    }
    set(
        node,
        "users",
        json!({ "name": "ann", "roles": ["admin", "device"] }),
    );
    let table = file("user_id,is_superuser\nann,false\nbob,false\n");
    let (said, _) = run(node, &format!("users import {table}"));
    assert!(said.contains("keep their roles (1 of them"), "{said}");
    let (said, _) = run(
        node,
        &format!("users import {table} --superuser-role admin"),
    );
    assert!(said.contains("\"ann\" loses admin"), "{said}");
    assert_eq!(get(node, "users/ann")["roles"], json!(["device"]));
}

#[test]
fn a_second_restore_replaces_the_users_of_the_first() {
    let old = start();
    let [robbed, fired, gone, rotated] = [(); 4].map(|()| Device::unlimited(&old));
    let monday = backup(&old);
    let renewed = set(
        &old,
        "users",
        json!({ "name": robbed.name, "generate_secret": true }),
    );
    fired.set_disabled(&old, true);
    delete(&old, &format!("users/{}", gone.name));
    let friday = backup(&old);

    let new = &start();
    assert!(restore(new, &monday)["user_notes"].is_null());
    set(
        new,
        "users",
        json!({ "name": rotated.name, "generate_secret": true }),
    );
    let notes = restore(new, &friday)["user_notes"].to_string();
    assert!(
        notes.contains("has replaced: 2") && notes.contains(&gone.name),
        "{notes}"
    );
    block_on(async {
        let renewed = login(&robbed.name, renewed["secret"].as_str().expect("a secret"));
        let codes = [
            code(new, robbed.login()).await,
            code(new, fired.login()).await,
            code(new, renewed).await,
        ];
        assert_eq!(codes, [BAD, BAD, OK]);
        assert_eq!(
            [
                code(new, gone.login()).await,
                code(new, rotated.login()).await
            ],
            [BAD, BAD]
        );
    });
    assert!(
        restore(new, &monday)["user_notes"]
            .to_string()
            .contains("stay as")
    );
    block_on(async { assert_eq!(code(new, robbed.login()).await, BAD) });
    // A cluster is newer than its own backup.
    let notes = restore(&old, &monday)["user_notes"].to_string();
    assert!(notes.contains("stay as the cluster had them: 2"), "{notes}");
}

#[test]
fn a_node_that_ignores_the_users_says_so() {
    let node = &Launch::new("one").start();
    assert!(!has_problem(node, "users_ignored"));
    Device::unlimited(node);
    assert!(has_problem(node, "users_ignored"));
    assert_eq!(
        post(node, "users", json!({ "name": "" })).1["kind"],
        "invalid_request"
    );
}
