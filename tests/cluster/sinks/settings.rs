//! Wrong settings, files and templates.

use flotte_tests::service::{Reply, Service};
use flotte_tests::{Authority, Launch, admin, block_on, publish};
use serde_json::json;

use super::{Hook, merged, post, sinks};
use crate::backup::guest;
use crate::common::ctl;

#[test]
fn a_wrong_setting_is_named_and_changes_nothing() {
    let node = Launch::new("one").start();
    let hook = Hook::add(&node, json!({ "paused": true }));
    let (before, url) = (hook.get(&node, ""), hook.service.url("/"));
    for (fields, wanted, named) in [
        (
            json!({ "name": "a/b", "topics": ["a"], "http": { "url": url } }),
            400,
            "`name`",
        ),
        (
            json!({ "name": "new", "topics": ["a"] }),
            400,
            "exactly one target",
        ),
        (json!({ "topics": ["$SYS/broker/#"] }), 400, "no sink"),
        (json!({ "topics": [] }), 400, "`topics`"),
        (json!({ "topics": ["a/#/b"] }), 400, "a/#/b"),
        (json!({ "topic": "a" }), 400, "unknown field `topic`"),
        (json!({ "lanes": 2 }), 409, "`lanes`"),
        (
            json!({ "batch_max_messages": 5_001 }),
            400,
            "`batch_max_messages`",
        ),
        (json!({ "overflow": "never" }), 400, "`overflow`"),
        (
            json!({ "http": { "url": "http://u:hush@127.0.0.1/" } }),
            400,
            "`http.url`",
        ),
        (
            json!({ "http": { "url": url, "headers_file": "../a" } }),
            400,
            "plain name",
        ),
        (
            json!({ "http": { "url": url, "headers_file": "a" } }),
            400,
            "set `sinks.secrets_dir`",
        ),
        (
            json!({ "http": { "url": url, "template": "{{" } }),
            400,
            "`http.template`",
        ),
        (
            json!({ "http": { "url": "http://{{ clientid }}/" } }),
            400,
            "only the path and the query",
        ),
        (
            json!({ "http": { "url": url, "content_type": "a/b\r\nc: d" } }),
            400,
            "`http.content_type`",
        ),
        (
            json!({ "http": { "url": url, "template": " " } }),
            400,
            "is empty",
        ),
        (
            json!({ "kafka": { "brokers": ["127.0.0.1:1"], "topic": "t", "key": "{{ client }}" } }),
            400,
            "`kafka.key`",
        ),
        (
            json!({ "postgres": "postgres://u:hush@127.0.0.1/d" }),
            400,
            "use an object",
        ),
        (
            json!({ "postgres": { "url": "postgres://u@127.0.0.1/d?password=hush", "table": "t" } }),
            400,
            "no password",
        ),
        (
            json!({ "postgres": { "url": "postgres://u@127.0.0.1/d", "table": "t; drop" } }),
            400,
            "`postgres.table`",
        ),
        (
            json!({ "kafka": { "brokers": ["127.0.0.1"], "topic": "t" } }),
            400,
            "`kafka.brokers`",
        ),
    ] {
        let (status, problem) = post(&node, "", merged(json!({ "name": hook.name }), fields));
        let text = problem.to_string();
        assert!(
            status == wanted && text.contains(named) && !text.contains("hush"),
            "{named}: {text}"
        );
    }
    assert_eq!(
        admin::json(node.admin(), "/api/v1/sinks").expect("a list")["items"],
        json!([before])
    );
    assert_eq!(post(&node, "", before.clone()), (200, before));
    hook.change(
        &node,
        json!({ "topics": ["$SYS/#"], "http": { "url": format!("{url}write?p=hush") } }),
    );
    node.wait_logged("write?...");
    assert!(!node.whole_log().contains("hush"));
    let why = ctl(
        node.admin(),
        &["why", &format!("$sink/{}", hook.name), "$SYS/broker/uptime"],
    )
    .0;
    assert!(why.contains("No node routes this topic"), "{why}");
}

#[test]
fn lines_of_a_template_go_over_tls_with_headers_that_change() {
    let authority = Authority::new();
    let node = Launch::new("one")
        .env("FLOTTE_SINKS__SECRETS_DIR", authority.dir().display())
        .start();
    let (hook, service) = (
        Hook::add(&node, json!({})),
        Service::start(Some(&authority)),
    );
    service.answer(|request| {
        Reply::With(
            if request.head.contains("Token new-secret") {
                200
            } else {
                401
            },
            request.head.clone(),
        )
    });
    authority.write("headers", "Authorization: Token old-secret\r\n");
    let template = "air,room={{ levels[1] | tag }} t={{ json.t | field }}";
    let http = json!({ "url": service.url("/write"), "headers_file": "headers", "template": template, "tls": { "ca": "ca.pem" } });
    authority.write("sink.json", &format!("\u{feff}{}", json!({ "http": http })));
    sinks(
        &node,
        &[
            "set",
            &hook.name,
            "--file",
            &authority.path("sink.json").to_string_lossy(),
        ],
    );
    let tested = post(&node, &format!("/{}/test", hook.name), json!({}))
        .1
        .to_string();
    assert!(
        tested.contains("401") && !tested.contains("old-secret"),
        "{tested}"
    );
    block_on(async {
        let mut device = guest(&node).await;
        for payload in ["no JSON", r#"{"t": 2.5}"#] {
            device
                .publish(publish(hook.topic("a b")).qos1(1).payload(payload))
                .await;
        }
    });
    hook.wait(&node, "/state", "down");
    authority.write("headers", "Authorization: Token new-secret");
    assert_eq!(hook.wait(&node, "/delivered", 1)["dead"], 1);
    assert_eq!(
        service.requests().pop().expect("a request").body,
        "air,room=a\\ b t=2.5\n"
    );
    sinks(&node, &["test", &hook.name]);
}
