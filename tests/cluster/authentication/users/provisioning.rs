//! New secrets for devices that sleep, and programs that work side by side.

use flotte_tests::block_on;

use super::costs::{run, start};
use super::*;
use crate::authentication::{BAD, OK, code, login, wait_for};
use crate::backup::{backup, restore};

fn send(
    node: &Broker,
    method: &str,
    path: &str,
    header: &str,
    body: Value,
) -> (u16, String, String) {
    admin::exchange(
        node.admin(),
        method,
        &format!("/api/v1/{path}"),
        header,
        &body,
    )
}

fn read(node: &Broker, path: &str) -> (String, Value) {
    let (_, tag, text) = send(node, "GET", path, "Accept: */*", Value::Null);
    (tag, serde_json::from_str(&text).expect("JSON"))
}

#[test]
fn the_previous_password_works_at_all_nodes_until_the_new_one_is_used_or_it_is_ended() {
    SHARED.run(async |cluster| {
        let (name, [first, second, third]) = (fresh("u"), [0, 1, 2].map(|at| &cluster.nodes[at]));
        let renew = || {
            let user = set(
                first,
                "users",
                json!({ "name": name, "generate_secret": true, "keep_previous": true }),
            );
            assert_eq!(user["keeps_previous"], true);
            user["secret"].as_str().expect("a secret").to_owned()
        };
        set(
            first,
            "users",
            json!({ "name": name, "password": "chosen" }),
        );
        // The answer to the first request may get lost.
        let [lost, new] = [renew(), renew()];
        for node in &cluster.nodes {
            assert_eq!(code(node, login(&name, "chosen")).await, OK);
        }
        assert_eq!(code(second, login(&name, &new)).await, OK);
        wait_for("the end of the previous passwords", || {
            get(third, &format!("users/{name}"))["keeps_previous"].is_null()
        });
        for old in ["chosen", &lost] {
            assert_eq!(code(third, login(&name, old)).await, BAD);
        }

        // A return to the earlier password ends the withdrawn one, also at a node that has cached it.
        let other = fresh("u");
        for (password, keeps) in [("first", false), ("withdrawn", true), ("first", true)] {
            set(
                first,
                "users",
                json!({ "name": other, "password": password, "keep_previous": keeps }),
            );
            assert_eq!(code(first, login(&other, "first")).await, OK);
        }
        wait_for("the end of the withdrawn password", || {
            get(first, &format!("users/{other}"))["keeps_previous"].is_null()
        });

        // A program that sets the same password again changes nothing.
        for keeps in [json!(true), Value::Null] {
            set(
                first,
                "users",
                json!({ "name": other, "password": "second", "keep_previous": keeps }),
            );
        }
        assert_eq!(code(second, login(&other, "first")).await, OK);

        let newest = renew();
        assert_eq!(
            run(second, &format!("users set {name} --end-previous")).1,
            Some(0)
        );
        assert_eq!(
            [
                code(third, login(&name, &new)).await,
                code(third, login(&name, &newest)).await
            ],
            [BAD, OK]
        );
        assert_eq!(
            post(
                first,
                "users",
                json!({ "name": name, "keep_previous": true })
            )
            .0,
            400
        );
    });
}

#[test]
fn a_client_that_is_refused_does_not_end_the_previous_secret() {
    SHARED.run(async |cluster| {
        let node = &cluster.nodes[0];
        let [refused, accepted] = ["nobody", "*"].map(|id| {
            Device::add(
                node,
                json!({ "rules": [{ "action": "connect", "clients": [id] }] }),
            )
        });
        let names = file(&format!("{}\n{}", refused.name, accepted.name));
        assert_eq!(
            run(
                node,
                &format!("users generate {names} {names}.csv --replace --keep-previous")
            )
            .1,
            Some(0)
        );
        let table = std::fs::read_to_string(format!("{names}.csv")).expect("a file");
        for (line, is_accepted) in table.lines().skip(1).zip([false, true]) {
            let cells = Vec::from_iter(line.split(','));
            assert_eq!(
                code(node, login(cells[0], cells[1])).await == OK,
                is_accepted,
                "{}",
                cells[0]
            );
        }
        let keeps = |device: &Device| {
            get(node, &format!("users/{}", device.name))["keeps_previous"] == true
        };
        wait_for("the end of a previous secret", || !keeps(&accepted));
        assert!(keeps(&refused));
    });
}

#[test]
fn a_backup_holds_the_previous_secret_and_cannot_bring_it_back() {
    let (old, new) = (start(), start());
    let device = Device::unlimited(&old);
    let renewed = set(
        &old,
        "users",
        json!({ "name": device.name, "generate_secret": true, "keep_previous": true }),
    );
    let newer = || login(&device.name, renewed["secret"].as_str().expect("a secret"));
    let monday = backup(&old);
    set(
        &old,
        "users",
        json!({ "name": device.name, "generate_secret": true, "keep_previous": true }),
    );
    let tuesday = backup(&old);
    device.set_disabled(&old, true);
    let friday = backup(&old);

    restore(&new, &monday);
    assert_eq!(
        [device.login(), newer()].map(|packet| block_on(code(&new, packet))),
        [OK; 2]
    );
    wait_for("the end of the previous secret", || {
        get(&new, &format!("users/{}", device.name))["keeps_previous"].is_null()
    });
    for later in [&monday, &tuesday] {
        restore(&new, later);
        assert_eq!(block_on(code(&new, device.login())), BAD);
    }
    assert_eq!(block_on(code(&new, newer())), OK);
    restore(&new, &friday);
    assert_eq!(block_on(code(&new, newer())), BAD);
}

#[test]
fn programs_that_name_the_tag_lose_no_change() {
    SHARED.run(async |cluster| {
        let rule: fn(String) -> Value = |filter| allow(&filter)[0].clone();
        let sink = json!({ "topics": ["tagged"], "paused": true, "http": { "url": "http://127.0.0.1:1" } });
        for (list, field, item, mut body) in [
            ("users", "rules", rule, json!({ "rules": allow("tagged") })),
            ("roles", "rules", rule, json!({ "rules": allow("tagged") })),
            ("sinks", "topics", Value::String, sink),
        ] {
            let (node, path) = (&cluster.nodes[0], format!("{list}/tagged"));
            body["name"] = "tagged".into();
            assert_eq!(send(node, "POST", list, "If-Match: *", body.clone()).0, 412, "{list}");
            let (status, first_tag, _) = send(node, "POST", list, "If-None-Match: *", body.clone());
            assert_eq!((status, &first_tag), (201, &read(&cluster.nodes[1], &path).0), "{list}");
            let (status, _, said) = send(node, "POST", list, "If-None-Match: *", body);
            assert!(status == 412 && said.contains("exists already"), "{said}");

            let add = |program: usize, number: usize| loop {
                let node = &cluster.nodes[program % 3];
                let (tag, mut object) = read(node, &path);
                object[field].as_array_mut().expect("a list").push(item(format!("tagged/{program}/{number}")));
                match send(node, "POST", list, &format!("If-Match: {tag}"), json!({ "name": "tagged", field: object[field] })) {
                    (200, ..) => break,
                    (status, _, said) => assert_eq!(status, 412, "{said}"),
                }
            };
            std::thread::scope(|scope| {
                for program in 0..4 {
                    scope.spawn(move || (0..3).for_each(|number| add(program, number)));
                }
            });
            let (tag, object) = read(node, &path);
            assert_eq!(object[field].as_array().expect("a list").len(), 13, "{list}");
            for (tags, expected) in [(first_tag.clone(), 412), (format!("W/{tag}"), 412), ("7".into(), 400), (format!("{first_tag}, {tag}"), 204)] {
                assert_eq!(send(node, "DELETE", &path, &format!("If-Match: {tags}"), Value::Null).0, expected, "{list} {tags}");
            }
        }
    });
}

#[test]
fn a_name_that_gets_nothing_from_a_pattern_is_named() {
    SHARED.run(async |cluster| {
        let node = &cluster.nodes[0];
        let user = set(
            node,
            "users",
            json!({ "name": "hall/pump", "rules": allow("devices/%u/#") }),
        );
        assert!(
            user["warning"]
                .as_str()
                .is_some_and(|text| text.contains("`%u`")),
            "{user}"
        );
        let (said, _) = run(
            node,
            "acl test pump hall/pump publish devices/hall/pump/heat",
        );
        assert!(
            said.starts_with("denied") && said.contains("`%u`"),
            "{said}"
        );
    });
}

#[test]
fn the_file_of_dynamic_security_is_imported_with_its_rights() {
    let node = &start();
    let file = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../broker/auth/src/users/import/dynamic_security/written-by-2.0.11.json"
    );
    for result in ["7 created", "7 changed"] {
        let (said, exit) = run(node, &format!("users import {file} --if-safe"));
        assert!(
            exit == Some(0)
                && said.contains(result)
                && said.contains("without a password or secret: 1,"),
            "{said}"
        );
    }
    let bound = |id| connect(id).username("sensor1").password("sensor1-pw");
    for (packet, expected) in [
        (login("alice", "alice-pw"), OK),
        (login("carol", "carol-pw"), BAD),
        (bound("sensor-0001"), OK),
    ] {
        assert_eq!(block_on(code(node, packet)), expected);
    }
    assert_ne!(block_on(code(node, bound("other"))), OK);
    for (topic, verdict) in [("plant/pump", "allowed"), ("plant/secret/a", "denied")] {
        assert!(
            run(node, &format!("acl test id bob subscribe {topic}"))
                .0
                .starts_with(verdict),
            "{topic}"
        );
    }
}
