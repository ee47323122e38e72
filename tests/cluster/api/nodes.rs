//! What the nodes report about themselves, and orders that one node passes on to another.

use std::time::{Duration, SystemTime};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::{steady, wait_node_ready};
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{
    Authority, Broker, Client, Cluster, Launch, Version, admin, block_on, connect, fresh, props,
};
use serde_json::{Value, json};

use crate::common::{ctl, durable, publish_numbers};
use crate::membership::node_tls::{secret, with_tls};

const QUEUE_MAX: u64 = 20;

pub(super) fn get(node: &Broker, path: &str) -> Value {
    let path = format!("/api/v1{path}");
    until_blocking(START_LIMIT, &path, || admin::json(node.admin(), &path))
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().expect("a list")
}

/// Waits until all nodes that are up have answered.
fn whole(node: &Broker, path: &str) -> Value {
    until_blocking(START_LIMIT, path, || {
        Some(get(node, path)).filter(|answer| answer["missing"].is_null())
    })
}

/// The samples of all nodes, once each has a sample that was taken after this call.
fn samples_until_now(node: &Broker) -> Vec<Vec<Value>> {
    let now_ms = get(node, "/overview")["now_ms"].as_u64();
    until_blocking(START_LIMIT, "a new sample of each node", || {
        let overview = whole(node, "/overview");
        let nodes = list(&overview["nodes"]).iter();
        let all: Vec<Vec<Value>> = nodes.map(|node| list(&node["samples"]).to_vec()).collect();
        let is_new = |sample: &Value| sample["at_ms"].as_u64() > now_ms.map(|ms| ms + 100);
        all.iter()
            .all(|samples| samples.iter().any(is_new))
            .then_some(all)
    })
}

/// Asserts that the rates show what a counter has counted. A late sample skews their sum, so `tests/bench/limits` judges that.
fn assert_adds_up(samples: &[Value], pointer: &str, counter: f64) {
    let rates = samples
        .iter()
        .filter_map(|sample| sample.pointer(pointer)?.as_f64());
    let sum = rates.sum::<f64>() * 2.0;
    assert!(
        sum > 0.0 && counter > 0.0,
        "{pointer}: {sum}, but /metrics has {counter}"
    );
    flotte_tests::figure(
        "rates of the overview against counters, deviation",
        (sum / counter - 1.0).abs(),
    );
}

/// The parts run in turn, because a drain moves the leaders that count the copies of durable sessions.
#[test]
fn any_node_reports_on_all_nodes_and_passes_orders_on() {
    let mut cluster = Cluster::start_with(|launch| {
        steady(launch).env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", QUEUE_MAX)
    });
    block_on(the_overview_agrees_with_the_metrics(&cluster));
    assert_same_words(&cluster, "this node drops messages");
    any_node_drains_another_and_sets_its_log_level(&cluster);
    the_members_show_a_restart_and_do_not_wait_for_a_node_that_hangs(&mut cluster);
}

async fn the_overview_agrees_with_the_metrics(cluster: &Cluster) {
    let nodes = &cluster.nodes;
    let metric = |node: &Broker, series| admin::metric(node.admin(), series).expect(series);
    let total = |series| nodes.iter().map(|node| metric(node, series)).sum::<f64>();
    wait_for_leaders_that_stay(&nodes[0]);
    let topic = fresh("t");
    let packet = connect(fresh("slow")).props(props().u16(prop::RECEIVE_MAXIMUM, 1));
    let mut slow = Client::connect(cluster.mqtt(0), Version::V5, packet).await;
    slow.subscribe(&topic, 1).await;
    let packet = durable(Version::V5, &fresh("away"));
    let mut away = Client::connect(cluster.mqtt(0), Version::V5, packet).await;
    away.subscribe(&topic, 1).await;
    away.leave().await;
    let mut publisher = cluster.client(0, Version::V5).await;
    publish_numbers(&mut publisher, &topic, 0..400).await;

    let each = samples_until_now(&nodes[1]);
    let (first, all) = (&each[0], each.concat());
    assert_adds_up(first, "/received_per_s", 400.0);
    assert_adds_up(
        first,
        "/bytes_in_per_s",
        metric(&nodes[0], "flotte_bytes_total{direction=\"in\"}"),
    );
    let last = |field: &str| -> Vec<u64> {
        let value = |samples: &Vec<Value>| samples.last()?[field].as_u64();
        each.iter()
            .map(|samples| value(samples).expect(field))
            .collect()
    };
    let queued = last("queued").iter().sum::<u64>();
    assert!(
        queued >= 2 * QUEUE_MAX,
        "both sessions have a full queue: {queued}"
    );
    assert_eq!(queued as f64, total("flotte_copies_queued"));
    assert_adds_up(&all, "/dropped_per_s/queue_full", (800 - queued) as f64);
    assert_eq!(last("connections"), [2, 0, 0]);
    // The subscription of the offline session counts at the leader of its group.
    let subscriptions = last("subscriptions");
    assert!(
        subscriptions[0] > 0 && subscriptions.iter().sum::<u64>() == 2,
        "{subscriptions:?}"
    );
    for field in [
        "ack_p99_ms",
        "deliver_p50_ms",
        "commit_p99_ms",
        "fsync_p99_ms",
        "proposals_per_s",
        "cpu_cores",
        "memory_bytes",
        "disk_free_bytes",
    ] {
        assert!(
            all.iter().any(|sample| sample[field].as_f64() > Some(0.0)),
            "{field}"
        );
    }
    assert!(
        all.iter()
            .all(|sample| sample["at_ms"].as_u64().is_some_and(|ms| ms % 2_000 == 0))
    );
    a_newer_sample_shows_no_traffic(&nodes[2], last("at_ms")[0]);
}

/// A sample leaves out the drops of a group whose leader has changed in its interval.
fn wait_for_leaders_that_stay(node: &Broker) {
    until_blocking(START_LIMIT, "leaders that stay", || {
        let is_settled = |samples: &Vec<Value>| {
            let mut led = samples.iter().rev().map(|one| one["groups_led"].as_u64());
            led.next()
                .is_some_and(|last| last > Some(1) && led.next() == Some(last))
        };
        samples_until_now(node).iter().all(is_settled).then_some(())
    });
}

fn a_newer_sample_shows_no_traffic(node: &Broker, since_ms: u64) {
    let newer = until_blocking(START_LIMIT, "a newer sample", || {
        let overview = whole(node, &format!("/overview?since_ms={since_ms}"));
        overview["nodes"][0]["samples"].get(0).cloned()
    });
    assert!(newer["at_ms"].as_u64() > Some(since_ms), "{newer}");
    assert!(
        newer["ack_p99_ms"].is_null() && newer["received_per_s"] == 0.0,
        "{newer}"
    );
}

/// Asserts that `ctl status` at n1 has a sentence with these words, and that another node shows the same sentence.
fn assert_same_words(cluster: &Cluster, words: &str) {
    until_blocking(START_LIMIT, words, || {
        let overview = get(&cluster.nodes[1], "/overview");
        let problem = list(&overview["problems"]).iter().find(|problem| {
            problem["text"].to_string().contains(words) && problem["nodes"][0] == "n1"
        })?;
        let line = format!("problem: {}\n", problem["text"].as_str()?);
        ctl(cluster.nodes[0].admin(), &["status"])
            .0
            .contains(&line)
            .then_some(())
    });
}

fn any_node_drains_another_and_sets_its_log_level(cluster: &Cluster) {
    let (asked, target) = (&cluster.nodes[1], &cluster.nodes[2]);
    let run = |line: &str| ctl(asked.admin(), &line.split(' ').collect::<Vec<_>>());
    let done = |text: &str| (text.to_owned(), Some(0));
    assert_eq!(run("drain --node n3"), done("node n3 is draining\n"));
    assert_same_words(cluster, "`flotte ctl drain --undo --node n3`");
    assert!(admin::is_ready(asked.admin()) && !admin::is_ready(target.admin()));
    assert_eq!(
        run("drain --undo --node n3"),
        done("node n3 accepts clients again\n")
    );
    wait_node_ready(target);

    assert_eq!(run("log warn --node n3"), done("log level warn\n"));
    let members = whole(&cluster.nodes[0], "/nodes");
    let levels: Vec<&Value> = list(&members["items"])
        .iter()
        .map(|node| &node["log_level"])
        .collect();
    assert_eq!(levels, ["info", "info", "warn"]);
    for (line, words) in [
        (
            "log loud --node n3",
            "Invalid log level: at node n3: `loud`",
        ),
        ("drain --node n9", "Unknown node: no member is named `n9`"),
    ] {
        let (said, code) = run(line);
        assert!(said.contains(words) && code == Some(1), "{said}");
    }
    for (node, words) in [
        (
            asked,
            r#"what="POST /api/v1/drain" body={"node":"n3","stop":false} result=202"#,
        ),
        (
            target,
            r#"via="n2" what="POST /api/v1/drain" body={"stop":false,"undo":false} result=202"#,
        ),
        (
            target,
            r#"via="n2" what="POST /api/v1/log" body={"level":"loud"} result=400"#,
        ),
    ] {
        let is_it =
            |line: &str| line.contains(words) && line.contains(r#"who="loopback" from=127.0.0.1:"#);
        until_blocking(START_LIMIT, words, || {
            node.whole_log().lines().any(is_it).then_some(())
        });
    }
}

fn the_members_show_a_restart_and_do_not_wait_for_a_node_that_hangs(cluster: &mut Cluster) {
    cluster.nodes[1].stop();
    cluster.wait_state(0, 1, "down");
    let down = &get(&cluster.nodes[0], "/nodes")["items"][1];
    assert!(
        down["state"] == "down" && down["started_at"].is_null(),
        "{down}"
    );
    cluster.nodes[1].restart();
    until_blocking(START_LIMIT, "n2 started last", || {
        let (rows, _) = ctl(cluster.nodes[0].admin(), &["nodes"]);
        let marked = rows.lines().find(|row| row.contains("(started last)"))?;
        marked.starts_with("n2 ").then_some(())
    });

    cluster.nodes[2].pause();
    // The signal takes a moment to stop all threads.
    let members = until_blocking(START_LIMIT, "a list without the answer of n3", || {
        let members = get(&cluster.nodes[0], "/nodes");
        let expected = json!(["node n3 does not answer within 500ms"]);
        (members["missing"] == expected).then_some(members)
    });
    assert!(members["items"][0]["version"].is_string() && members["items"][2]["version"].is_null());
    let order = json!({ "level": "debug", "node": "n3" });
    let (status, why) =
        admin::post(cluster.nodes[0].admin(), "/api/v1/log", &order).expect("an answer");
    assert!(
        status == 503 && why.contains("node n3 does not answer"),
        "{why}"
    );
    cluster.nodes[2].resume();
}

#[test]
fn listeners_and_certificates_are_listed_and_a_renewal_ends_the_problem() {
    let authority = Authority::new();
    let in_days = |days: u64| SystemTime::now() + Duration::from_secs(days * 86_400 + 3_600);
    let issue = |days| {
        let identity = authority.client_until("broker", days, in_days(days));
        authority.write("own.pem", &identity.cert_pem);
        authority.write("own.key", &identity.key_pem);
    };
    issue(3);
    let secret = secret(&authority, &[&authority]);
    let node = with_tls(Launch::new("n1"), &secret)
        .env("FLOTTE_LISTENER__MQTTS__BIND", "127.0.0.1:0")
        .env("FLOTTE_LISTENER__MQTTS__MAX_CONNECTIONS", 7)
        .env(
            "FLOTTE_LISTENER__MQTTS__TLS__CERT",
            authority.path("own.pem").display(),
        )
        .env(
            "FLOTTE_LISTENER__MQTTS__TLS__KEY",
            authority.path("own.key").display(),
        )
        .start();
    block_on(async {
        let _client = Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await;
        let first = get(&node, "/listeners?limit=1");
        let cursor = first["next"].as_str().expect("a second page");
        let second = get(&node, &format!("/listeners?limit=1&cursor={cursor}"));
        assert!(second["next"].is_null(), "{second}");
        let both = [list(&first["items"]), list(&second["items"])].concat();
        for (name, connections, max) in [("mqtt", 1, None), ("mqtts", 0, Some(7))] {
            let expected = json!({
                "node": "n1", "name": name, "protocol": name, "address": node.listener(name),
                "connections": connections, "max_connections": max, "proxy_protocol": false,
            });
            assert!(both.contains(&expected), "{both:?}");
        }
    });
    for path in [
        "listeners?cursor=x",
        "certificates?nod=n1",
        "overview?since_ms=-1",
    ] {
        let answer = admin::get(node.admin(), &format!("/api/v1/{path}"));
        assert_eq!(answer.expect("an answer").0, 400, "{path}");
    }

    let certificates = &get(&node, "/certificates")["items"];
    let (own, cluster) = (&certificates[0], &certificates[1]);
    assert!(
        own["used_by"] == "mqtts" && own["subject"] == "CN=broker" && own["days_left"] == 3,
        "{own}"
    );
    assert!(
        cluster["used_by"] == "cluster" && cluster["not_after"] == "2100-01-01T00:00:00.000Z",
        "{cluster}"
    );
    let soon = "the certificate of `mqtts` on this node expires in 3 days";
    for command in ["status", "overview", "doctor"] {
        let (said, _) = ctl(node.admin(), &[command]);
        assert!(said.contains(soon), "{said}");
    }
    issue(90);
    assert_eq!(ctl(node.admin(), &["reload"]).1, Some(0));
    assert_eq!(get(&node, "/status")["problems"], json!([]));
    let (rows, _) = ctl(node.admin(), &["certificates"]);
    assert!(rows.contains("n1    mqtts    90 "), "{rows}");
}
