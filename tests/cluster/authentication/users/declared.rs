//! `flotte ctl apply` and `export`.

use flotte_tests::block_on;
use flotte_tests::service::{Reply, Service};

use super::costs::{run, start};
use super::*;
use crate::authentication::{OK, code};

const ALL: &str = r#"
roles:
  device:
    rules:
      - {effect: allow, topics: ["devices/%u/#"]}
  unused:
users:
  0071: {roles: [device]}
  "no": {disabled: true}
  "a: b #c":
sinks:
  hook:
    topics: ["fleet/#"]
    qos0: true
    http:
      url: http://127.0.0.1:1/in
      template: |
        {{ topic }}: "größe"
bans:
  - {kind: address, value: 192.0.2.77/24, reason: floods}
  - {kind: client, value: soon, until: 2099-01-01T00:00:00Z}
  - {kind: client, value: over, until: 2001-01-01T00:00:00Z}
"#;

fn apply(node: &Broker, text: &str, flags: &str) -> (String, Option<i32>) {
    run(node, format!("apply {} {flags}", file(text)).trim())
}

#[track_caller]
fn expect((said, exit): (String, Option<i32>), code: i32, part: &str) {
    assert!(
        exit == Some(code) && said.contains(part),
        "{exit:?}: {said}"
    );
}

#[test]
fn a_file_and_its_export_lead_to_the_same_state() {
    let (first, second) = (&start(), &start());
    expect(apply(first, ALL, "--diff"), 1, "8 to create");
    expect(
        apply(first, &format!("\u{feff}{}", ALL.replace('\n', "\r\n")), ""),
        0,
        "8 created",
    );
    expect(apply(first, ALL, "--diff --prune"), 0, "has all");
    let secret = set(
        first,
        "users",
        json!({ "name": "0071", "generate_secret": true }),
    )["secret"]
        .clone();
    let device = Device {
        name: "0071".into(),
        secret: secret.as_str().expect("a secret").into(),
    };

    let [yaml, json] = ["export", "export --json"].map(|line| run(first, line).0);
    assert!(!yaml.contains("secret"), "{yaml}");
    expect(apply(second, &yaml, ""), 0, "8 created");
    for (node, text) in [(first, &yaml), (first, &json), (second, &json)] {
        expect(apply(node, text, "--diff --prune"), 0, "has all");
    }

    // Silence resets a setting, but not a pause or a revocation.
    run(first, "sinks pause hook");
    let less = ALL
        .replace("    qos0: true\n", "")
        .replace("{disabled: true}", "{}");
    expect(apply(first, &less, "--merge --diff"), 0, "has all");
    expect(
        apply(first, &less, ""),
        0,
        "~ sink hook\n    qos0: true -> false\n",
    );
    assert_eq!(
        [
            &get(first, "sinks/hook")["paused"],
            &get(first, "users/no")["disabled"]
        ],
        [true, true]
    );
    assert_eq!(block_on(code(first, device.login())), OK);

    for _ in 0..2 {
        set(
            first,
            "publish",
            json!({ "topic": "fleet/1", "payload": "1", "qos": 1 }),
        );
    }
    expect(
        apply(
            first,
            "sinks: {hook: {queue_max_messages: 1}}",
            "--merge --if-safe",
        ),
        1,
        "holds 2 messages",
    );

    expect(
        apply(
            first,
            "sinks: {hook: {queue_max_messages: 2, overflow: refuse}}",
            "--merge",
        ),
        0,
        "1 changed",
    );
    expect(
        apply(
            first,
            "sinks: {hook: {overflow: drop-old}}",
            "--merge --if-safe",
        ),
        1,
        "holds 2 messages",
    );

    let few = "users: {'no': {disabled: false}}\nroles: {}\nbans: []\n";
    for cost in [
        "removes 2 users",
        "enables the disabled user",
        "lifts 2 bans",
    ] {
        expect(apply(first, few, "--prune --if-safe"), 1, cost);
    }
    expect(apply(first, few, "--prune"), 0, "1 changed, 6 removed");
    assert_eq!(get(first, "sinks/hook")["name"], "hook");
}

#[test]
fn a_bad_file_changes_nothing() {
    let node = &start();
    for (good, bad, named) in [
        ("users:", "user:", "unknown field `user`"),
        ("[device]", "[devise]", "the role devise"),
        (
            "effect: allow",
            "effect: permit",
            "the role \"device\": rule 1",
        ),
        ("{disabled: true}", "{password: p}", "users.no.password"),
        ("{disabled: true}", "[true]", "users.no"),
        ("  unused:", "  device:", "line 6"),
        ("qos0: true", "qos0: 1", "the sink \"hook\""),
        ("qos0: true", "lanes: -1", "expected a whole number"),
        ("url:", "headers_file: none\n      url:", "headers_file"),
        ("/24", "/33", "bans[0]"),
        ("2099-01-01T", "tomorrow ", "`until`"),
    ] {
        expect(apply(node, &ALL.replace(good, bad), ""), 2, named);
    }
    let many = String::from_iter((0..65).map(|number| format!("\n  s{number}: {{}}")));
    expect(apply(node, &format!("sinks:{many}"), ""), 2, "at most 64");
    expect(apply(node, "sinks:\n", "--prune"), 2, "is empty");
    expect(
        apply(
            node,
            "{\"bans\": [{\"kind\": \"user\", \"value\": \"\u{9f}\"}]}",
            "--diff",
        ),
        1,
        "1 to create",
    );
    expect(apply(node, "# nothing\n", "--prune"), 2, "sections");
    assert_eq!(get(node, "roles")["items"], json!([]));
}

#[test]
fn a_right_that_moves_between_roles_costs_no_message() {
    let node = &start();
    let roles = |first: &str, second: &str| {
        json!({ "roles": { "a": { "rules": allow(first) }, "b": { "rules": allow(second) } } })
            .to_string()
    };
    expect(apply(node, &roles("jobs", "other"), ""), 0, "2 created");
    block_on(async {
        let device = Device::add(node, json!({ "roles": ["a", "b"] }));
        let mut worker = device
            .join(node, crate::common::durable(Version::V5, "worker"))
            .await;
        worker.subscribe("jobs", 1).await;
        expect(
            apply(node, &roles("other", "more"), "--if-safe"),
            1,
            "worker",
        );
        let mut crowd = Value::from_iter(
            (0..900).map(|number| (format!("{number:0100}"), json!({ "roles": ["a"] }))),
        );
        crowd[&device.name] = json!({});
        expect(
            apply(node, &json!({ "users": crowd }).to_string(), "--if-safe"),
            1,
            "worker",
        );
        let mut publisher = backend(node).await;
        let address = node.admin();
        let files = [roles("other", "jobs"), roles("jobs", "other")].map(|text| file(&text));
        let moving = std::thread::spawn(move || {
            for path in files.iter().cycle().take(4) {
                expect(
                    crate::common::ctl(address, &["apply", path, "--if-safe"]),
                    0,
                    "2 changed",
                );
            }
        });
        while !moving.is_finished() {
            publisher
                .publish(flotte_tests::publish("jobs").qos1(1).payload("job"))
                .await;
            worker.take("job").await;
        }
        moving.join().expect("no change fails");
    });
}

#[test]
fn a_filter_that_moves_between_sinks_costs_no_message() {
    let node = &start();
    let sinks = |first: &str, second: &str| {
        let sink = |filter| json!({ "topics": [filter], "paused": true, "lanes": 1, "http": { "url": "http://127.0.0.1:1" } });
        json!({ "sinks": { "a": sink(first), "b": sink(second) } }).to_string()
    };
    expect(apply(node, &sinks("jobs", "other"), ""), 0, "2 created");
    let sent = std::thread::scope(|scope| {
        let (address, moved) = (node.admin(), file(&sinks("other", "jobs")));
        let moving = scope.spawn(move || {
            expect(
                crate::common::ctl(address, &["apply", &moved, "--if-safe"]),
                0,
                "2 changed",
            )
        });
        block_on(async {
            let (mut publisher, mut sent) = (backend(node).await, 0);
            while !moving.is_finished() || sent < 2 {
                publisher
                    .publish(flotte_tests::publish("jobs").qos1(1).payload("job"))
                    .await;
                sent += 1;
            }
            sent
        })
    });
    let (top, _) = run(node, "top --sort backlog");
    let rows = Vec::from_iter(top.lines().filter(|line| line.starts_with("$sink/")));
    assert!(
        !rows.is_empty()
            && rows
                .iter()
                .all(|row| row.split_whitespace().nth(1) == Some("sink")),
        "{top}"
    );
    let [first, second] = ["sinks/a", "sinks/b"].map(|path| get(node, path));
    let held = [&first, &second].map(|sink| sink["queue"]["messages"].as_u64().expect("a number"));
    assert!(held[0] + held[1] >= sent, "{held:?} of {sent}");
    assert_eq!(
        [&first["topics"], &second["topics"]],
        [&json!(["other"]), &json!(["jobs"])]
    );
}

#[test]
fn a_pruned_sink_delivers_its_queue_first() {
    let (node, service) = (&start(), Service::start(None));
    service.always(Reply::With(200, String::new()));
    let sink =
        json!({ "topics": ["jobs"], "batch_wait_ms": 60_000, "http": { "url": service.url("/") } });
    expect(
        apply(node, &json!({ "sinks": { "slow": sink } }).to_string(), ""),
        0,
        "1 created",
    );
    set(
        node,
        "publish",
        json!({ "topic": "jobs", "payload": "job", "qos": 1 }),
    );
    expect(apply(node, "sinks: {}", "--prune"), 0, "1 removed");
    assert_eq!(service.requests()[0].json[0]["payload"], "job");
}

#[test]
fn too_many_users_for_one_step_with_their_role_are_refused() {
    let node = &start();
    let all = |role: &str, shared: &str, own: &str| {
        let user = |number: u32| {
            (
                format!("u{number}"),
                json!({ "roles": [role], "rules": allow(own) }),
            )
        };
        json!({ "roles": { role: { "rules": allow(shared) } }, "users": Value::from_iter((0..1_001).map(user)) }).to_string()
    };
    expect(
        apply(node, &all("a", "jobs", "other"), ""),
        0,
        "1002 created",
    );
    expect(apply(node, &all("a", "other", "jobs"), ""), 1, "new names");
    assert_eq!(get(node, "roles/a")["rules"], allow("jobs"));
    expect(
        apply(node, &all("b", "other", "jobs"), "--prune --if-safe"),
        0,
        "1001 changed, 1 removed",
    );
}

#[test]
fn a_dead_letter_that_comes_of_pruning_is_named() {
    let (node, service) = (&start(), Service::start(None));
    service.answer(|request| {
        Reply::With(
            if request.json.to_string().contains("rubbish") {
                422
            } else {
                200
            },
            String::new(),
        )
    });
    let sink =
        json!({ "topics": ["jobs"], "batch_wait_ms": 60_000, "http": { "url": service.url("/") } });
    expect(
        apply(node, &json!({ "sinks": { "slow": sink } }).to_string(), ""),
        0,
        "1 created",
    );
    for payload in ["job", "rubbish", "job"] {
        set(
            node,
            "publish",
            json!({ "topic": "jobs", "payload": payload, "qos": 1 }),
        );
    }
    expect(
        apply(node, "sinks: {}", "--prune"),
        0,
        "deletes 1 dead letter",
    );
}
