//! Traces of a client and of a topic filter.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use flotte_tests::broker::binary;
use flotte_tests::cluster::steady;
use flotte_tests::run::{patience, until_blocking};
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, fresh, props, publish,
};
use serde_json::{Value, json};

use super::{all_items, column, on_cluster};
use crate::access::acl::{Files, PASSWORD, user};
use crate::common::{ctl, publish_numbers};

fn try_start(node: &Broker, asked: &Value) -> (u16, Value) {
    let (status, body) = admin::post(node.admin(), "/api/v1/traces", asked).expect("an answer");
    (status, serde_json::from_str(&body).expect("JSON"))
}

/// Starts a trace and returns its path.
fn start(node: &Broker, asked: Value) -> String {
    let (status, trace) = try_start(node, &asked);
    assert_eq!(status, 201, "{trace}");
    format!("/traces/{}", trace["id"].as_str().expect("an id"))
}

fn records(node: &Broker, trace: &str) -> Vec<Value> {
    all_items(node, &format!("{trace}/records?limit=3&"))
}

fn wait_stopped(node: &Broker, trace: &str) -> Value {
    until_blocking(patience(), "the end of the trace", || {
        let state = admin::json(node.admin(), &format!("/api/v1{trace}"))?;
        (state["running"] == false).then_some(state)
    })
}

fn delete(node: &Broker, trace: &str) -> u16 {
    let answer = admin::delete(node.admin(), &format!("/api/v1{trace}"));
    answer.expect("an answer").0
}

#[test]
fn a_client_trace_has_all_packets_at_all_nodes_and_no_password() {
    on_cluster(async |cluster| {
        let (id, topic) = (fresh("traced"), format!("open/{}", fresh("t")));
        let trace = start(&cluster.nodes[2], json!({ "client": id, "payloads": true }));
        let mut stranger = Client::dial(cluster.mqtt(1), Version::V5).await;
        stranger.send(user("bob", &id).password("hunter2")).await;
        stranger.recv_kind(2).await;
        let mut client = Client::connect(cluster.mqtt(0), Version::V5, user("bob", &id)).await;
        client.subscribe(&topic, 2).await;
        let mut other = cluster.client(1, Version::V5).await;
        let large = vec![b'x'; 300_000];
        other.publish(publish(&topic).qos2(1).payload(&large)).await;
        client.take(&large).await;
        let unheard = publish("open/unheard").qos1(5).payload("hi");
        client.publish(unheard).await;
        client.leave().await;

        let all = records(&cluster.nodes[1], &trace);
        let expected = "connect_in refused connack_out connect_in connected connack_out subscribe_in subscribed suback_out \
                        sent publish_out pubrec_in delivered pubrel_out pubcomp_in publish_in received puback_out \
                        disconnect_in disconnected";
        assert_eq!(column(&all, "event").join(" "), expected);
        assert_eq!(column(&all, "node")[2..4], ["n2", "n1"]);
        let out = &all[10];
        assert_eq!(out["topic"], topic);
        assert_eq!([&out["qos"], &out["bytes"]], [2, 300_000]);
        assert_eq!(column(&all, "payload_base64")[10].len(), 5_464);
        assert_eq!(all[15]["payload_base64"], "aGk=");
        assert_eq!(all[16]["detail"], "no subscription matches");
        let text = json!(all).to_string();
        assert!(!text.contains("hunter2") && !text.contains(PASSWORD));
        assert_eq!(delete(&cluster.nodes[0], &trace), 204);
        assert_eq!(delete(&cluster.nodes[1], &trace), 404);
    });
}

#[test]
fn a_topic_trace_says_who_got_a_message_and_why_others_did_not() {
    on_cluster(async |cluster| {
        let branch = format!("part/{}", fresh("t"));
        let (filter, topic) = (format!("{branch}/#"), format!("{branch}/a"));
        let mut reader = cluster.client(1, Version::V311).await;
        reader.subscribe(&filter, 0).await;
        let trace = start(&cluster.nodes[0], json!({ "topic": filter }));
        let limit = props().u32(prop::MAXIMUM_PACKET_SIZE, 100);
        let small = connect(fresh("small")).props(limit);
        let mut small = Client::connect(cluster.mqtt(2), Version::V5, small).await;
        small.subscribe(&filter, 1).await;
        let mut publisher = cluster.client(0, Version::V5).await;
        publisher.send(publish(format!("{branch}/secret"))).await;
        publisher.publish(publish("open/other").qos1(1)).await;
        let message = publish(&topic).qos1(2).payload([0; 200]);
        publisher.publish(message).await;
        reader.take([0; 200]).await;

        let all = records(&cluster.nodes[2], &trace);
        let fields = ["node", "client_id", "event", "reason"];
        let line = |record: &Value| {
            fields
                .map(|name| record[name].as_str().unwrap_or("-"))
                .join(" ")
        };
        let mut lines: Vec<String> = all.iter().map(line).collect();
        lines.sort();
        let expected = [
            format!("n1 {} publish_refused rule", publisher.name),
            format!("n1 {} received -", publisher.name),
            format!("n2 {} delivered -", reader.name),
            format!("n3 {} dropped too_large", small.name),
        ];
        assert_eq!(lines, expected);
        assert!(all.iter().all(|one| one.get("payload_base64").is_none()));
        delete(&cluster.nodes[0], &trace);
    });
}

#[test]
fn traces_show_each_delivery_that_the_rules_deny_also_for_a_cached_match() {
    let rules = "[[rule]]\neffect = \"deny\"\naction = \"subscribe\"\ntopics = [\"sec/#\"]\n\
                 [[rule]]\neffect = \"allow\"\ntopics = [\"#\"]\n";
    let files = Files::new("flotte", rules, "");
    let cluster = Cluster::start_with(|launch| files.configure(steady(launch)));
    let node = &cluster.nodes[0];
    block_on(async {
        let mut reader = Client::connect(node.mqtt(), Version::V5, connect("a")).await;
        reader.subscribe("#", 1).await;
        let mut near = cluster.client(0, Version::V5).await;
        let mut far = cluster.client(1, Version::V5).await;
        near.publish(publish("sec/1").qos1(1)).await;
        let of_client = start(node, json!({ "client": "a" }));
        let of_topic = start(node, json!({ "topic": "sec/#" }));
        for id in 1..=5 {
            near.publish(publish("sec/1").qos1(id)).await;
        }
        for number in 0..20 {
            far.publish(publish(format!("sec/far{number}")).qos1(1))
                .await;
        }
        let denied = records(node, &of_client);
        assert_eq!(column(&denied, "event"), ["delivery_refused"; 25]);
        assert!(column(&denied, "detail")[0].contains("rule 1"));
        let all = records(node, &of_topic);
        assert_eq!(
            column(&all, "event")[..10],
            ["received", "delivery_refused"].repeat(5)
        );
        assert_eq!(
            all[0]["detail"],
            "matches sessions here that the rules deny: 1"
        );

        // All topics share one event, which outlives the session.
        reader.leave().await;
        let events = until_blocking(patience(), "the end of the session", || {
            let is_gone = admin::json(node.admin(), "/api/v1/clients/a").is_none();
            is_gone.then(|| all_items(node, "/clients/a/events?"))
        });
        let sums = events
            .iter()
            .filter(|one| one["kind"] == "delivery_refused");
        let counts = Vec::from_iter(sums.map(|sum| sum["count"].as_u64()));
        assert!(matches!(counts[..], [Some(21..)]), "{events:#?}");
    });
}

#[test]
fn a_trace_ends_at_its_limit_of_records_over_all_nodes() {
    on_cluster(async |cluster| {
        let topic = format!("open/{}", fresh("t"));
        let trace = start(
            &cluster.nodes[0],
            json!({ "topic": topic, "max_records": 10 }),
        );
        for node in 0..3 {
            let mut publisher = cluster.client(node, Version::V5).await;
            publish_numbers(&mut publisher, &topic, 0..8).await;
        }
        let state = wait_stopped(&cluster.nodes[1], &trace);
        assert!(state["records"] == 10 && state["full"] == true, "{state}");
        let all = records(&cluster.nodes[2], &trace);
        assert_eq!(column(&all, "node")[7..], ["n1", "n2", "n2"]);
        delete(&cluster.nodes[0], &trace);
    });
}

#[test]
fn ctl_follows_a_trace_until_it_is_interrupted_and_then_deletes_it() {
    on_cluster(async |cluster| {
        let (id, url) = (fresh("followed"), cluster.nodes[0].admin());
        let mut command = Command::new(binary());
        command.args([
            "ctl",
            "--url",
            &format!("http://{url}"),
            "--json",
            "trace",
            &id,
        ]);
        let piped = command.stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = piped.spawn().expect("it runs");
        let is_listed = || ctl(url, &["traces"]).0.contains(&id);
        let is_everywhere = || {
            let traces = all_items(&cluster.nodes[1], "/traces?");
            let trace = traces.iter().find(|trace| trace["client"] == id)?;
            let path = format!("/api/v1/traces/{}/records", trace["id"].as_str()?);
            admin::json(url, &path)?
                .get("missing")
                .is_none()
                .then_some(())
        };
        until_blocking(patience(), "the trace", is_everywhere);
        assert!(is_listed());
        let _client = Client::connect(cluster.mqtt(1), Version::V5, connect(&id)).await;
        let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        for event in ["connect_in", "connected", "connack_out"] {
            let record: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
            assert_eq!(record["event"], event);
        }
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("it runs");
        assert_eq!(child.wait().expect("it ends").code(), Some(0));
        assert!(!is_listed());
    });
}

#[test]
fn bad_requests_are_refused_and_only_finished_traces_make_room() {
    let node = Launch::new("traces").start();
    for (asked, words) in [
        (json!({}), "either"),
        (json!({ "client": "a", "topic": "b" }), "either"),
        (json!({ "topic": "a/#/b" }), "no topic filter"),
        (json!({ "client": "a", "duration_s": 3_601 }), "1 to 3600"),
        (json!({ "client": "a", "max_records": 0 }), "1 to 50000"),
    ] {
        let (status, problem) = try_start(&node, &asked);
        let says = problem.to_string().contains(words);
        assert!(status == 400 && says, "{asked}: {problem}");
    }
    for _ in 0..7 {
        start(&node, json!({ "topic": "a" }));
    }
    let short = start(&node, json!({ "client": "c", "max_records": 1 }));
    assert_eq!(try_start(&node, &json!({ "topic": "a" })).0, 409);
    block_on(Client::connect(node.mqtt(), Version::V5, connect("c")));
    wait_stopped(&node, &short);
    let (text, code) = ctl(node.admin(), &["trace", "--topic", "a", "--duration", "1"]);
    assert_eq!(code, Some(0), "{text}");
    assert_eq!(delete(&node, &short), 404);
    assert_eq!(all_items(&node, "/traces?limit=2&").len(), 7);
}

#[test]
fn a_trace_and_a_live_view_end_after_the_node_that_started_them_has_died() {
    let mut cluster = Cluster::start();
    let views = |node: &Broker| admin::metric(node.admin(), "flotte_live_views ");
    let _view = block_on(super::live::open(&cluster.nodes[0], "%23", None));
    let trace = start(&cluster.nodes[0], json!({ "topic": "#", "duration_s": 3 }));
    assert_eq!(views(&cluster.nodes[1]), Some(1.0));
    cluster.nodes[0].kill9();
    assert_eq!(wait_stopped(&cluster.nodes[1], &trace)["full"], false);
    until_blocking(patience(), "the end of the view", || {
        (views(&cluster.nodes[1]) == Some(0.0)).then_some(())
    });
}
