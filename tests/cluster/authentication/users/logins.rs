//! Who gets in, and who is thrown out.

use flotte_tests::{block_on, publish, will};

use super::*;
use crate::access::acl::ask;
use crate::authentication::issuer::token;
use crate::authentication::{BAD, OK, assert_kept_secret, code, login, metric, start, wait_for};
use crate::common::durable;
use crate::membership::node_tls::{secret, with_tls};

#[test]
fn a_revoked_user_loses_connection_and_will_and_keeps_its_session() {
    SHARED.run(async |cluster| {
        let [first, second, third] = [0, 1, 2].map(|at| &cluster.nodes[at]);
        let (device, id, topic) = (Device::unlimited(first), fresh("c"), fresh("t"));
        let mut backend = backend(third).await;
        backend.subscribe(&id, 1).await;
        let packet = || durable(Version::V5, &id).will(will(&id, "gone").qos(1));
        let mut client = device.join(second, packet()).await;
        client.subscribe(&topic, 1).await;
        device.set_disabled(first, true);
        backend
            .publish(publish(&topic).qos1(1).payload("kept"))
            .await;
        expect_revoked(&mut client).await;
        for node in &cluster.nodes {
            assert_eq!(code(node, device.login()).await, BAD);
        }
        assert!(
            get(third, &format!("why?client={id}&topic={topic}"))
                .to_string()
                .contains("`disabled`")
        );

        device.set_disabled(third, false);
        let mut client = device.join(first, packet()).await;
        client.take("kept").await;
        // A will would come before this message.
        client.publish(publish(&id).qos1(1).payload("back")).await;
        backend.take("back").await;
        let path = format!("users/{}", device.name);
        assert_eq!([delete(second, &path), delete(third, &path)], [204, 404]);
        expect_revoked(&mut client).await;
        assert_eq!(code(first, device.login()).await, BAD);
    });
}

#[test]
fn no_client_of_a_disabled_user_stays_however_far_its_handshake_was() {
    SHARED.run(async |cluster| {
        let name = fresh("u");
        set(
            &cluster.nodes[0],
            "users",
            json!({ "name": name, "password": "right" }),
        );
        // Logins at this node are fast. The others still verify when the change comes.
        assert_eq!(code(&cluster.nodes[1], login(&name, "right")).await, OK);
        let crowd = (0..12).map(async |number| {
            let mut admitted = Vec::new();
            loop {
                let mut client = Client::dial(cluster.mqtt(number % 3), Version::V5).await;
                client.send(login(&name, "right")).await;
                match client.recv_kind(2).await.reason() {
                    OK => admitted.push(client),
                    code => return (code, admitted),
                }
            }
        });
        let (address, body) = (
            cluster.nodes[0].admin(),
            json!({ "name": name, "disabled": true }),
        );
        let disabling =
            tokio::task::spawn_blocking(move || admin::post(address, "/api/v1/users", &body));
        for (code, admitted) in futures::future::join_all(crowd).await {
            assert_eq!(code, BAD);
            for mut client in admitted {
                expect_revoked(&mut client).await;
            }
        }
        assert_eq!(
            disabling.await.expect("no panic").expect("an answer").0,
            200
        );
    });
}

#[test]
fn the_user_of_a_token_gets_rules_and_can_be_disabled() {
    SHARED.run(async |cluster| {
        let (name, first, second) = (fresh("u"), &cluster.nodes[0], &cluster.nodes[1]);
        let packet = || login(&name, &token(json!({ "sub": name })));
        let mut client = Client::connect(second.mqtt(), Version::V5, packet()).await;
        assert_eq!(ask(&mut client, &name).await, NOT_AUTHORIZED);
        assert_eq!(
            set(
                first,
                "users",
                json!({ "name": name, "rules": allow("%u") })
            )["credential"],
            "none"
        );
        assert_eq!(ask(&mut client, &name).await, 1);
        assert_eq!(
            [
                code(second, packet()).await,
                code(second, login(&name, "")).await
            ],
            [OK, BAD]
        );
        set(first, "users", json!({ "name": name, "disabled": true }));
        expect_revoked(&mut client).await;
        assert_eq!(code(second, packet()).await, BAD);
    });
}

#[test]
fn the_doctor_counts_users_with_another_password_in_the_file() {
    let hash = format!("$7$101${}${}==", "A".repeat(16), "A".repeat(86));
    let node = start(&format!(
        "[auth]\npassword-file.file = {:?}\n[auth.cluster]\n",
        file(&format!("same:{hash}\nother:{hash}\nnone:{hash}\n"))
    ));
    let items = json!([{ "name": "same", "password_hash": hash }, { "name": "other", "generate_secret": true }, { "name": "none" }]);
    set(&node, "user-batches", json!({ "items": items }));
    assert!(
        get(&node, "doctor")
            .to_string()
            .contains("another in the password file: 1")
    );
}

#[test]
fn each_refusal_costs_a_hash_in_each_store_and_no_secret_is_shown() {
    let node = start(&format!(
        "[auth]\npassword-file.file = {:?}\n[auth.cluster]\n",
        file("filed:damaged\n")
    ));
    let device = Device::unlimited(&node);
    let hashes = || metric(&node, "flotte_auth_wait_seconds_count") as u32;
    block_on(async {
        assert_eq!((code(&node, device.login()).await, hashes()), (OK, 0));
        set(
            &node,
            "users",
            json!({ "name": "ann", "password": "first-word" }),
        );
        let mut connected =
            Client::connect(node.mqtt(), Version::V5, login("ann", "first-word")).await;
        set(
            &node,
            "users",
            json!({ "name": "ann", "password": "second-word" }),
        );
        connected.fence().await;
        for name in ["ann", &device.name, "filed", "nobody"] {
            let before = hashes();
            assert_eq!(
                (
                    code(&node, login(name, "first-word")).await,
                    hashes() - before
                ),
                (BAD, 2),
                "{name}"
            );
        }
        assert_eq!(code(&node, login("ann", "second-word")).await, OK);
    });
    node.wait_logged(r#"{"name":"ann","password":"(hidden)"} result=200"#);
    let (secrets, list) = (
        ["first-word", "second-word", &device.secret],
        get(&node, "users").to_string(),
    );
    assert!(list.contains("ann"), "{list}");
    // The hashes belong on the disk, but nowhere else.
    for hidden in secrets.iter().chain(&["$argon2id$v=", "$secret$"]) {
        assert!(!list.contains(hidden) && !node.logged(hidden), "{hidden}");
    }
    assert_kept_secret(node, &secrets);
}

#[test]
fn nodes_with_tls_share_a_verified_password() {
    let ca = flotte_tests::Authority::new();
    let secret = secret(&ca, &[&ca]);
    let cluster = Cluster::start_with(|launch| with_users(with_tls(steady(launch), &secret)));
    let (first, second) = (&cluster.nodes[0], &cluster.nodes[1]);
    set(
        first,
        "users",
        json!({ "name": "ann", "password": "right" }),
    );
    assert_eq!(block_on(code(first, login("ann", "right"))), OK);
    wait_for("the login", || {
        metric(second, "flotte_auth_logins_learned_total") > 0.0
    });
    assert_eq!(block_on(code(second, login("ann", "right"))), OK);
    assert!(metric(second, "flotte_auth_wait_seconds_count") < 1.0);
}

#[test]
fn an_invalid_request_names_its_field_and_changes_nothing() {
    SHARED.run(async |cluster| {
        let (node, good) = (&cluster.nodes[0], json!({ "name": "refused-1" }));
        for (named, bad) in [
            ("`name`", json!({ "name": "" })),
            ("twice", good.clone()),
            (
                "no role nothing",
                json!({ "name": "x", "roles": ["nothing"] }),
            ),
            (
                "`password_hash`",
                json!({ "name": "x", "password_hash": "plain" }),
            ),
            (
                "only one",
                json!({ "name": "x", "password": "p", "generate_secret": true }),
            ),
            (
                "items[1]: `rules`: rule 1",
                json!({ "name": "x", "rules": [{ "effect": "allow", "topic": "t" }] }),
            ),
        ] {
            let (status, problem) = post(node, "user-batches", json!({ "items": [good, bad] }));
            assert!(
                status == 400 && problem.to_string().contains(named),
                "{problem}"
            );
        }
        assert_eq!(get(node, "users?prefix=refused-")["items"], json!([]));
    });
}
