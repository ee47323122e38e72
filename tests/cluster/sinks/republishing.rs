//! Conditions, and sinks that publish into the cluster.
//!
//! A healthy cluster moves leaders too, and a new leader may repeat outputs and dead letters. So tests with several nodes count ids.

use std::collections::BTreeSet;

use flotte_tests::broker::START_LIMIT;
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Received, Version, admin, block_on, connect, fresh, props,
    publish,
};
use serde_json::{Value, json};

use super::{Hook, column, merged, post, sinks};
use crate::backup::guest;
use crate::common::{ctl, durable, numbers, on_shared, publish_numbers, reconnect, take};

const V5: Version = Version::V5;

/// Adds a sink for the topics below its name, which is also the first level of its outputs if they begin with `OUT`.
fn add(node: &Broker, fields: Value) -> Hook {
    let hook = Hook::listen(&fresh("s"));
    let fields = fields.to_string().replace("OUT", &out(&hook));
    let usual = json!({ "name": hook.name, "topics": [hook.topic("#")] });
    let (status, answer) = post(node, "", merged(usual, fields.parse().expect("JSON")));
    assert_eq!(status, 201, "{answer}");
    hook
}

fn out(hook: &Hook) -> String {
    format!("out-{}", hook.name)
}

fn shown(message: &Received) -> String {
    let (topic, payload) = (message.topic(), message.payload());
    let rest = topic.split_once('/').map_or("", |(_, rest)| rest);
    format!("{rest} {}", String::from_utf8_lossy(&payload))
}

/// The reasons of exactly `N` dead letters, without repeats.
fn reasons<const N: usize>(hook: &Hook, node: &Broker) -> [String; N] {
    let (letters, mut ids) = (hook.get(node, "/dead"), BTreeSet::new());
    let mut letters = letters["items"].as_array().expect("a list").clone();
    letters.retain(|one| ids.insert(one["id"].to_string()));
    let reasons = Vec::from_iter(letters.iter().map(|one| one["reason"].to_string()));
    reasons.try_into().expect("another number of dead letters")
}

/// Takes the next output whose id is not in `seen`.
async fn first_arrival(client: &mut Client, seen: &mut BTreeSet<String>) -> Received {
    loop {
        let output = take(client, 1).await.remove(0);
        let mut properties = output.user_props().into_iter();
        let id = properties.find_map(|(name, value)| (name == "flotte-id").then_some(value));
        if seen.insert(id.expect("an id")) {
            return output;
        }
    }
}

fn retained(node: &Broker, topic: &str) -> String {
    ctl(node.admin(), &["retained", "get", topic]).0
}

#[test]
fn a_condition_skips_most_messages_also_while_the_target_is_away() {
    on_shared(async |cluster| {
        let node = &cluster.nodes[0];
        let away = json!({ "url": "http://127.0.0.1:1/in" });
        let hook = Hook::add(
            node,
            json!({ "when": "json % 100 == 99", "lanes": 1, "http": away }),
        );
        let mut client = guest(node).await;
        publish_numbers(&mut client, &hook.topic("a"), 0..99).await;
        hook.wait(node, "/delivered", 99);
        hook.change(node, json!({ "http": { "url": hook.service.url("/in") } }));
        publish_numbers(&mut client, &hook.topic("a"), 99..500).await;
        hook.expect([99, 199, 299, 399, 499]);
        hook.wait(node, "/delivered", 500);
        let series = format!("flotte_sink_skipped_total{{sink=\"{}\"}}", hook.name);
        let skipped = cluster
            .nodes
            .iter()
            .flat_map(|node| admin::metric(node.admin(), &series));
        assert!(skipped.sum::<f64>() >= 495.0);
        hook.change(node, json!({ "when": null }));
        publish_numbers(&mut client, &hook.topic("a"), 0..1).await;
        hook.records(6);
    });
}

#[test]
fn an_alarm_has_a_new_topic_and_payload_and_a_bad_record_becomes_a_dead_letter() {
    on_shared(async |cluster| {
        let node = &cluster.nodes[0];
        let target = json!({ "topic": "OUT/{{ json.at }}", "format": "json", "payload": "{\"t\": {{ json.t }}}" });
        let hook = add(node, json!({ "when": "json.t > 80", "publish": target }));
        let mut alarms = cluster.client(2, V5).await;
        alarms.subscribe(format!("{}/#", out(&hook)), 1).await;
        let mut device = cluster.client(1, V5).await;
        let properties = props()
            .text(prop::CONTENT_TYPE, "x/y")
            .u32(prop::MESSAGE_EXPIRY, 600);
        for payload in [
            r#"{"t": 20, "at": "a"}"#,
            r#"{"t": "9", "at": "a"}"#,
            r#"{"t": 90, "at": "a/b"}"#,
            r#"{"t": 81.5, "at": "a"}"#,
        ] {
            let packet = publish(hook.topic("a")).qos1(1).payload(payload);
            device
                .publish(packet.props(properties.clone().user("k", "v")))
                .await;
        }
        let mut ids = BTreeSet::new();
        let alarm = first_arrival(&mut alarms, &mut ids).await;
        assert_eq!(shown(&alarm), r#"a {"t": 81.5}"#);
        assert_eq!(alarm.bytes_prop(prop::CONTENT_TYPE), None);
        assert!(
            alarm
                .int_prop(prop::MESSAGE_EXPIRY)
                .is_some_and(|left| (500..=600).contains(&left))
        );
        let names = Vec::from_iter(alarm.user_props().into_iter().map(|(name, _)| name));
        assert_eq!(names, ["k", "flotte-id"]);
        hook.wait(node, "/delivered", 2);
        let [text, level] = reasons(&hook, node);
        assert!(text.contains("compares the text"), "{text}");
        assert!(level.contains("one level"), "{level}");

        let rendered = sinks(
            node,
            &[
                "render",
                &hook.name,
                &hook.topic("a"),
                r#"{"t": 99, "at": 7}"#,
            ],
        );
        assert_eq!(rendered, format!("{}/7 {{\"t\": 99}}\n", out(&hook)));
        let sample = json!({ "topic": "other", "payload": "{\"t\": 1}" });
        let (_, rendered) = post(node, &format!("/{}/render", hook.name), sample);
        assert_eq!(
            rendered,
            json!({ "skipped": true, "error": null, "outputs": [], "matched": false })
        );
        // Rendering has published nothing.
        let last = publish(hook.topic("a")).qos1(1);
        device
            .publish(last.payload(r#"{"t": 82, "at": "z"}"#))
            .await;
        let next = first_arrival(&mut alarms, &mut ids).await;
        assert_eq!(shown(&next), r#"z {"t": 82}"#);
    });
}

#[test]
fn a_list_is_published_whole_or_not_at_all() {
    on_shared(async |cluster| {
        let node = &cluster.nodes[0];
        let target = json!({ "each": "json | items", "topic": "OUT/{{ item[0] }}", "payload": "{{ item[1] }}" });
        let hook = add(node, json!({ "publish": target }));
        let retaining = json!({ "name": hook.name, "publish": { "topic": "a", "retain": true } });
        assert_eq!(post(node, "", retaining).0, 409, "its lanes would race");
        let (mut reader, mut gateway) = (cluster.client(2, V5).await, guest(node).await);
        reader.subscribe(format!("{}/#", out(&hook)), 1).await;
        let long = Value::from_iter((0..=100).map(|key| (key.to_string(), key))).to_string();
        for payload in [
            r#"{"a": 1, "z+": 2}"#,
            &long,
            r#"{"a": true, "b": "on", "c": {"d": 1.5}}"#,
        ] {
            gateway
                .publish(publish(hook.topic("a")).qos1(1).payload(payload))
                .await;
        }
        let mut ids = BTreeSet::new();
        for (end, wanted) in [("-0", "a true"), ("-1", "b on"), ("-2", r#"c {"d":1.5}"#)] {
            let output = first_arrival(&mut reader, &mut ids).await;
            assert_eq!(shown(&output), wanted);
            assert!(output.user_props()[0].1.ends_with(end));
        }
        hook.wait(node, "/delivered", 1);
        let [_, long] = reasons(&hook, node);
        assert!(long.contains("more than 100"), "{long}");
    });
}

#[test]
fn an_output_enters_other_sinks_but_none_that_publishes() {
    on_shared(async |cluster| {
        let (node, root) = (&cluster.nodes[0], fresh("t"));
        let topics = [format!("{root}/#")];
        let target = json!({ "topic": format!("{root}/{{{{ topic }}}}") });
        let both = [(); 2].map(|()| add(node, json!({ "topics": topics, "publish": target })));
        let hook = Hook::add(node, json!({ "topics": topics }));
        publish_numbers(&mut guest(node).await, &format!("{root}/a"), 0..1).await;
        for one in &both {
            let lane = format!("\"$sink/{}/", one.name);
            until_blocking(START_LIMIT, &lane, || {
                let mut clients = column(&hook.records(1), "clientid").into_iter();
                clients.find(|id| id.to_string().starts_with(&lane))
            });
        }
        for one in &both {
            assert_eq!(one.wait(node, "/delivered", 1)["queue"]["messages"], 0);
        }
    });
}

#[test]
fn bad_settings_are_refused_with_their_place() {
    on_shared(async |cluster| {
        for (fields, words) in [
            (json!({ "when": "json.t >> 80" }), "column 9"),
            (
                json!({ "publish": { "topic": "{{ topic }}/x" } }),
                "first level",
            ),
            (
                json!({ "publish": { "topic": "$SYS/{{ topic }}" } }),
                "reserved",
            ),
            (json!({ "publish": { "topic": "a/#" } }), "`publish.topic`"),
            (
                json!({ "publish": { "topic": "a/{{ item }}" } }),
                "no variable `item`",
            ),
            (json!({ "publish": { "topic": "a", "qos": 2 } }), "0 or 1"),
            (
                json!({ "publish": { "topic": "a", "retain": "yes" } }),
                "same",
            ),
            (
                json!({ "http": { "url": "http://h/" } }),
                "exactly one target",
            ),
        ] {
            let usual = json!({ "name": "bad", "topics": ["a"], "publish": { "topic": "b" } });
            let (status, answer) = post(&cluster.nodes[0], "", merged(usual, fields));
            let detail = answer["detail"].as_str().unwrap_or_default();
            assert!(status == 400 && detail.contains(words), "{words}: {answer}");
        }
    });
}

#[test]
fn the_newest_output_of_several_clients_stays_retained_and_an_empty_one_deletes_it() {
    on_shared(async |cluster| {
        let node = &cluster.nodes[0];
        let target = json!({ "topic": "OUT/state", "payload": "{{ json }}", "retain": true });
        let hook = add(
            node,
            json!({ "publish": target, "paused": true, "when": "json != null" }),
        );
        let (input, output) = (hook.topic("a"), format!("{}/state", out(&hook)));
        let send = async |packet| guest(node).await.publish(packet).await;
        let says = |payload: &str| publish(&input).qos1(1).payload(payload);
        for number in 0..20 {
            send(says(&number.to_string())).await;
        }
        hook.change(node, json!({ "paused": false }));
        assert_eq!(hook.wait(node, "/delivered", 20)["lanes"], 1);
        assert_eq!(retained(node, &output), "19");
        for (deletion, delivered) in [(says("\"\""), 22), (says("").retain(), 24)] {
            send(says("1")).await;
            send(deletion).await;
            hook.wait(node, "/delivered", delivered);
            assert!(retained(node, &output).contains("nothing is retained"));
        }
    });
}

#[test]
fn a_backlog_waits_for_a_connected_subscriber() {
    const COUNT: u64 = 3_000;
    let node = Launch::new("n")
        .env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", 1_000)
        .start();
    let hook = add(
        &node,
        json!({ "publish": { "topic": "OUT/a" }, "paused": true, "batch_max_messages": 100 }),
    );
    block_on(async {
        let window = props().u16(prop::RECEIVE_MAXIMUM, 1);
        let mut reader = Client::connect(node.mqtt(), V5, connect("r").props(window)).await;
        reader.subscribe(format!("{}/a", out(&hook)), 1).await;
        publish_numbers(&mut guest(&node).await, &hook.topic("a"), 0..COUNT).await;
        hook.change(&node, json!({ "paused": false }));
        assert_eq!(
            numbers(&take(&mut reader, COUNT as usize).await),
            Vec::from_iter(0..COUNT)
        );
    });
}

#[test]
fn a_resent_dead_letter_replaces_only_an_older_retained_output() {
    let node = Launch::new("n")
        .env("FLOTTE_RETAINED__MAX_MESSAGES", 2)
        .start();
    let target = |payload: &str| json!({ "publish": { "topic": "OUT/{{ levels[1] }}", "payload": payload, "retain": true } });
    let hook = add(&node, target("{{ json.t }}"));
    block_on(async {
        let mut device = guest(&node).await;
        for (level, payload) in [
            ("a", r#"{"t": 1}"#),
            ("a", r#"{"u": 2}"#),
            ("b", r#"{"u": 3}"#),
            ("b", r#"{"t": 4}"#),
            ("c", r#"{"t": 5}"#),
        ] {
            device
                .publish(publish(hook.topic(level)).qos1(1).payload(payload))
                .await;
            // The times of two messages must differ.
            hook.wait(&node, "/queue/messages", 0);
        }
    });
    hook.wait(&node, "/dead", 3);
    let [_, _, full] = reasons(&hook, &node);
    assert!(full.contains("retained.max_messages"), "{full}");
    let mended = target("{{ json.t or json.u }}")
        .to_string()
        .replace("OUT", &out(&hook));
    hook.change(&node, mended.parse().expect("JSON"));
    sinks(&node, &["resend", &hook.name]);
    hook.wait(&node, "/delivered", 4);
    let values = ["a", "b"].map(|level| retained(&node, &format!("{}/{level}", out(&hook))));
    assert_eq!(values.map(|text| text.trim().to_owned()), ["2", "4"]);
}

#[test]
fn outputs_first_arrive_in_order_and_the_newest_stays_retained_while_each_node_freezes() {
    const EACH: u64 = 400;
    let mut cluster = Cluster::start();
    let target = json!({ "topic": "OUT/state", "retain": true });
    let hook = add(
        &cluster.nodes[0],
        json!({ "publish": target, "lanes": 1, "batch_max_messages": 10 }),
    );
    let (topic, reader) = (format!("{}/state", out(&hook)), durable(V5, &fresh("r")));
    block_on(async {
        let mut client = Client::connect(cluster.mqtt(0), V5, reader.clone()).await;
        client.subscribe(&topic, 1).await;
        client.leave().await;
        // One of the nodes leads the lane. It freezes while it works on a backlog.
        for (frozen, start) in (0..3).zip((0..).step_by(EACH as usize)) {
            let other = (frozen + 1) % 3;
            let mut device = reconnect(cluster.mqtt(other), V5, connect("device")).await;
            hook.change(&cluster.nodes[other], json!({ "paused": true }));
            publish_numbers(&mut device, &hook.topic("a"), start..start + EACH).await;
            hook.change(&cluster.nodes[other], json!({ "paused": false }));
            cluster.nodes[frozen].pause();
            cluster.wait_state(other, frozen, "down");
            hook.wait(&cluster.nodes[other], "/delivered", start + EACH);
            cluster.nodes[frozen].resume();
            cluster.wait_state(other, frozen, "up");
            cluster.wait_ready();
            let newest = (start + EACH - 1).to_string();
            until_blocking(START_LIMIT, "the newest value", || {
                (retained(&cluster.nodes[frozen], &topic).trim() == newest).then_some(())
            });
        }
        let mut client = reconnect(cluster.mqtt(0), V5, reader).await;
        let mut seen = BTreeSet::new();
        while seen.len() < 3 * EACH as usize {
            let number = numbers(&take(&mut client, 1).await)[0];
            assert!(
                number <= seen.len() as u64,
                "{number} has passed {}",
                seen.len()
            );
            seen.insert(number);
        }
    });
}
