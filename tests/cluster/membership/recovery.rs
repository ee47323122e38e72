//! After a majority is lost for good, `flotte ctl recover` makes a survivor a cluster of one that empty nodes join.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use flotte_tests::broker::{START_LIMIT, binary};
use flotte_tests::cluster::{launches, wait_node_ready};
use flotte_tests::dns::Dns;
use flotte_tests::packets::will;
use flotte_tests::ports::free_address;
use flotte_tests::run::until_blocking;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, fresh, publish,
};
use serde_json::{Value, json};

use crate::common::{ctl, durable, numbers, publish_numbers, reconnect, take};

const V5: Version = Version::V5;
/// Long enough for a busy machine. A SUBACK waits this long for a dead node.
const DOWN_AFTER: Duration = Duration::from_secs(4);
const FOLDERS: [&str; 3] = ["state", "journal", "snapshots"];

fn status(node: &Broker) -> Value {
    let asked = || admin::json(node.admin(), "/api/v1/status");
    until_blocking(START_LIMIT, "a status", asked)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().expect("a list")
}

fn wait_problem(node: &Broker, words: &str) {
    let what = format!("{} reports {words:?}", node.name());
    until_blocking(START_LIMIT, &what, || {
        let problems = status(node)["problems"].to_string();
        problems.contains(words).then_some(())
    });
}

/// Runs `flotte ctl recover` through the socket, with `input` as its standard input. Returns its standard output.
fn run(node: &Broker, arguments: &[&str], input: &str, code: i32) -> String {
    let mut child = Command::new(binary())
        .args(["ctl", "recover", "--data-dir"])
        .arg(node.data_dir())
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("it runs");
    let mut stdin = child.stdin.take().expect("a pipe");
    stdin.write_all(input.as_bytes()).expect("it reads");
    drop(stdin);
    let output = child.wait_with_output().expect("it ends");
    let said = String::from_utf8(output.stdout).expect("text");
    assert_eq!(output.status.code(), Some(code), "{said}\n{}", node.log());
    said
}

/// Recovers a node, and returns the plan.
pub(crate) fn recover(node: &Broker, more: &[&str]) -> Value {
    status(node);
    let said = run(node, &[&["--yes", "--json"], more].concat(), "", 0);
    serde_json::from_str(&said).expect("JSON")
}

fn assert_refused(node: &Broker, arguments: &[&str], words: &str) {
    let (said, code) = ctl(node.admin(), &[&["recover"], arguments].concat());
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains(words), "{said}");
}

/// Members count as alive for as long as another member's lease says so.
fn wait_refused(node: &Broker, words: &str) {
    until_blocking(START_LIMIT, words, || {
        let (said, code) = ctl(node.admin(), &["recover", "--dry-run"]);
        (code == Some(1) && said.contains(words) && said.contains("--force")).then_some(())
    });
}

fn assert_stops(node: &mut Broker) {
    assert_eq!(
        node.wait_end(START_LIMIT).code(),
        Some(73),
        "{}",
        node.log()
    );
    node.wait_logged("`flotte ctl recover` has replaced");
    node.wait_logged("If the recovery was a mistake");
}

fn wipe(node: &Broker) {
    std::fs::remove_dir_all(node.data_dir()).expect("it is ours");
}

async fn client(node: &Broker) -> Client {
    reconnect(node.mqtt(), V5, connect(fresh("c"))).await
}

/// Always the same publisher, because a shared queue keeps the order only for each publisher.
async fn sensor(node: &Broker) -> Client {
    reconnect(node.mqtt(), V5, connect("sensor")).await
}

async fn retain(node: &Broker, topic: &str, payload: &str) {
    let message = publish(topic).qos1(1).retain().payload(payload);
    client(node).await.publish(message).await;
}

async fn assert_retained(node: &Broker, topic: &str, payload: &str) {
    let mut reader = client(node).await;
    reader.subscribe(topic, 1).await;
    reader.take(payload).await;
}

/// Leaves a durable session behind that has subscribed to `filter`.
async fn subscribe_away(node: &Broker, id: &str, filter: &str) {
    let mut away = reconnect(node.mqtt(), V5, durable(V5, id)).await;
    away.subscribe(filter, 1).await;
    away.leave().await;
}

async fn assert_queued(node: &Broker, id: &str, wanted: std::ops::Range<u64>) {
    let mut back = reconnect(node.mqtt(), V5, durable(V5, id)).await;
    assert!(back.session_present(), "{id}");
    let taken = take(&mut back, wanted.clone().count()).await;
    assert_eq!(numbers(&taken), wanted.collect::<Vec<_>>(), "{id}");
    back.fence().await;
    back.leave().await;
}

fn start(count: usize) -> Vec<Broker> {
    let nodes = launches(count).into_iter();
    let nodes = nodes
        .map(|one| one.down_after(DOWN_AFTER).spawn())
        .collect();
    let mut cluster = Cluster { nodes };
    cluster.wait_ready();
    cluster.nodes
}

/// Three nodes, of which n2 and n3 are dead. n2 died first, so n1 has the retained message that was acknowledged after that.
async fn one_survivor() -> [Broker; 3] {
    let Ok([n1, mut n2, mut n3]) = <[Broker; 3]>::try_from(start(3)) else {
        unreachable!("there are three nodes");
    };
    n2.kill9();
    retain(&n1, "kept", "before").await;
    n3.kill9();
    [n1, n2, n3]
}

/// Three nodes as a StatefulSet runs them: they find each other by DNS, and each expects three.
fn stateful_set(dns: &Dns) -> Cluster {
    let port = free_address().port();
    let ip = |place: u8| IpAddr::from(Ipv4Addr::new(127, 0, 6, place));
    dns.set_addresses("nodes.example", (1..=3).map(ip));
    let node = |place| {
        Launch::new(&format!("n{place}"))
            .bind("mqtt", free_address())
            .bind("admin", free_address())
            .bind("cluster", SocketAddr::new(ip(place), port))
            .env("FLOTTE_CLUSTER__DISCOVER_DNS_SERVER", dns.address())
            .env(
                "FLOTTE_CLUSTER__DISCOVER_DNS",
                format!("nodes.example:{port}"),
            )
            .env("FLOTTE_CLUSTER__BOOTSTRAP_EXPECT", 3)
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", 3)
            .down_after(DOWN_AFTER)
            .spawn()
    };
    let nodes = (1..=3).map(node).collect();
    let mut cluster = Cluster { nodes };
    cluster.wait_ready();
    cluster
}

fn wait_three_voters(node: &Broker) {
    until_blocking(START_LIMIT * 2, "three voters in all groups", || {
        let status = status(node);
        let is_whole = |group: &Value| list(&group["voters"]).len() == 3;
        let groups = list(&status["groups"]);
        let is_grown = groups.len() == 4 && groups.iter().all(is_whole);
        (is_grown && list(&status["problems"]).is_empty()).then_some(())
    });
}

/// Asserts that each group's term and index are far above those of an earlier status.
fn assert_raised(before: &Value, after: &Value) {
    assert_ne!(before["cluster_id"], after["cluster_id"]);
    for key in ["term", "applied"] {
        let all = |status: &Value| -> BTreeSet<u64> {
            let groups = list(&status["groups"]).iter();
            groups.filter_map(|group| group[key].as_u64()).collect()
        };
        let (before, after) = (all(before), all(after));
        let (highest, lowest) = (before.last().expect("some"), after.first().expect("some"));
        assert!(*lowest > highest + 1_000_000, "{key}: {before:?} {after:?}");
    }
}

#[tokio::test]
async fn a_survivor_keeps_all_and_grows_back_and_is_recovered_again() {
    let dns = Dns::start();
    let mut nodes = stateful_set(&dns).nodes;
    assert_refused(&nodes[0], &["--yes", "--force"], "nothing to recover");
    nodes[1].kill9();
    assert_refused(&nodes[0], &["--dry-run"], "nothing to recover");
    for (id, filter) in [("away", "q"), ("member", "$share/g/q"), ("heir", "will")] {
        subscribe_away(&nodes[0], id, filter).await;
    }
    let dying = connect("dying").will(will("will", "0").qos(1));
    let _dying = reconnect(nodes[2].mqtt(), V5, dying).await;
    retain(&nodes[2], "kept", "before").await;
    publish_numbers(&mut sensor(&nodes[2]).await, "q", 0..20).await;
    let before = status(&nodes[2]);
    nodes[2].kill9();

    // One replacement is there before the recovery, and waits for the old cluster.
    wipe(&nodes[1]);
    nodes[1].respawn();
    wait_problem(&nodes[1], "asking to join");
    wait_problem(&nodes[0], "flotte ctl recover --dry-run");
    let said = run(&nodes[0], &["--dry-run"], "", 0);
    let summary = "Kept: 1 retained messages, 3 durable sessions, 40 queued messages";
    assert!(said.contains(summary) && said.contains("n2, n3"), "{said}");
    for input in ["", "no\n"] {
        run(&nodes[0], &[], input, 1);
    }
    let plan = run(&nodes[0], &["--dry-run", "--json"], "", 0);
    let plan: Value = serde_json::from_str(&plan).expect("JSON");
    assert_eq!(plan["unfinished_restore"], false);
    let elsewhere = json!({ "confirm": "0000000000000001" });
    let outdated = json!({ "confirm": plan["node_id"], "keeps_old_data": false });
    for (asked, field) in [(elsewhere, "`confirm`"), (outdated, "`keeps_old_data`")] {
        let answer = admin::post(nodes[0].admin(), "/api/v1/recover", &asked);
        let (code, why) = answer.expect("an answer");
        assert!(code == 409 && why.contains(field), "{code}: {why}");
    }
    assert_eq!(status(&nodes[0])["cluster_id"], before["cluster_id"]);
    run(&nodes[0], &[], "yes\n", 0);
    assert_raised(&before, &status(&nodes[0]));
    publish_numbers(&mut sensor(&nodes[0]).await, "q", 20..30).await;

    nodes[2].restart_empty();
    wait_node_ready(&nodes[1]);
    nodes.iter().for_each(wait_three_voters);
    nodes[0].kill9();
    assert_retained(&nodes[1], "kept", "before").await;
    assert_queued(&nodes[2], "member", 0..30).await;
    assert_queued(&nodes[1], "heir", 0..1).await;
    publish_numbers(&mut sensor(&nodes[1]).await, "q", 30..40).await;

    let before = status(&nodes[1]);
    nodes[1].kill9();
    recover(&nodes[2], &[]);
    assert_raised(&before, &status(&nodes[2]));
    assert_queued(&nodes[2], "away", 0..40).await;
    assert_queued(&nodes[2], "heir", 0..0).await;
}

#[tokio::test]
async fn old_members_stop_unless_they_serve_and_never_change_the_survivor() {
    let [n1, mut n2, mut n3] = one_survivor().await;
    let recovered = recover(&n1, &[])["new_cluster_id"].clone();
    n2.respawn();
    assert_stops(&mut n2);
    wait_problem(&n1, "of the cluster before the recovery is running");

    // The directory is marked, so the node does not start even if the recovered cluster is out of reach.
    n1.pause();
    n2.respawn();
    assert_stops(&mut n2);
    std::fs::remove_file(n2.data_dir().join("superseded")).expect("the mark");
    n2.respawn();
    n3.restart();
    retain(&n3, "kept", "by the old majority").await;
    n1.resume();
    for old in [&n2, &n3] {
        wait_problem(old, "there are two clusters now");
    }
    assert_retained(&n3, "kept", "by the old majority").await;

    n2.kill9();
    n3.kill9();
    n2.respawn();
    n3.respawn();
    assert_stops(&mut n2);
    assert_stops(&mut n3);
    assert_retained(&n1, "kept", "before").await;
    let status = status(&n1);
    assert_eq!(status["cluster_id"], recovered);
    assert_eq!(list(&status["nodes"]).len(), 1);
}

/// The session holds two packet ids. The client repeats one message. It reuses the other id, as it would after a PUBREL that
/// only the lost majority saw.
#[tokio::test]
async fn qos_2_messages_are_neither_doubled_nor_taken_for_duplicates() {
    let mut nodes = start(2);
    subscribe_away(&nodes[0], "away", "q").await;
    let message = |id, number: u64| publish("q").qos2(id).payload(number.to_string());
    let mut publisher = reconnect(nodes[1].mqtt(), V5, durable(V5, "p")).await;
    for (id, number) in [(1, 0), (2, 1)] {
        publisher.send(message(id, number)).await;
        publisher.recv_ack(5, id).await;
    }
    nodes[1].kill9();
    recover(&nodes[0], &[]);
    let mut publisher = reconnect(nodes[0].mqtt(), V5, durable(V5, "p")).await;
    publisher.publish(message(1, 0).dup()).await;
    publisher.send(message(2, 2)).await;
    publisher.send(message(3, 3)).await;
    for id in [2, 3] {
        publisher.recv_ack(5, id).await;
    }
    assert_queued(&nodes[0], "away", 0..4).await;
}

/// After a restart, the survivor knows of no entry that it is committed.
#[tokio::test]
async fn a_restarted_survivor_is_recovered_despite_crashes_and_that_can_be_undone() {
    let [mut n1, mut n2, _n3] = one_survivor().await;
    let old = status(&n1)["cluster_id"].clone();
    n1.kill9();
    n1.respawn();
    assert_eq!(status(&n1)["state"], "joining");
    let said = run(&n1, &["--dry-run", "--json"], "", 0);
    let plan: Value = serde_json::from_str(&said).expect("JSON");
    assert_eq!(plan["retained"], 1, "{plan:#}");
    let confirm = json!({ "confirm": plan["node_id"] });
    let (code, answer) = admin::post(n1.admin(), "/api/v1/recover", &confirm).expect("an answer");
    assert_eq!(code, 202, "{answer}");
    let dir = n1.data_dir().to_owned();
    // The first crash comes right after the order. The others come while the new data is built, or a little later.
    for reached in ["recovering", "recovery.new/state", "recovery.new/snapshots"] {
        let begin = Instant::now();
        while !dir.join(reached).exists() && dir.join("recovering").exists() {
            assert!(begin.elapsed() < START_LIMIT, "{reached}\n{}", n1.log());
            std::thread::yield_now();
        }
        n1.kill9();
        n1.respawn();
    }
    wait_node_ready(&n1);
    assert_ne!(status(&n1)["cluster_id"], old);
    assert_retained(&n1, "kept", "before").await;
    retain(&n1, "kept", "after").await;

    n1.kill9();
    let answer: Value = serde_json::from_str(&answer).expect("JSON");
    let aside = dir.join(answer["old_data"].as_str().expect("it is kept"));
    for folder in FOLDERS {
        std::fs::remove_dir_all(dir.join(folder)).expect("the new data");
        std::fs::rename(aside.join(folder), dir.join(folder)).expect("the old data");
    }
    n2.respawn();
    n1.restart();
    assert_eq!(status(&n1)["cluster_id"], old);
    assert_retained(&n1, "kept", "before").await;
}

#[test]
fn a_node_without_data_is_refused_and_a_failed_recovery_changes_nothing() {
    let mut node = launches(3).remove(0).spawn();
    let id = status(&node)["node"]["id"].clone();
    assert_refused(&node, &["--yes"], "no data of a cluster");
    node.kill9();
    let order = node.data_dir().join("recovering");
    // The order is a pipe, so the recovery stands still until the test writes it.
    let made = Command::new("mkfifo").arg(&order).status();
    assert!(made.expect("it runs").success());
    node.respawn();
    let code = |path| admin::get(node.admin(), path).map(|(code, _)| code);
    let alive = until_blocking(START_LIMIT, "an answer meanwhile", || code("/healthz"));
    assert_eq!((alive, code("/readyz")), (200, Some(503)));
    std::fs::write(&order, "before-recovery-7\nkeep\n").expect("it is ours");
    wait_problem(&node, "the recovery failed, and this node is unchanged");
    assert_eq!(status(&node)["node"]["id"], id);
    assert!(!order.exists() && !node.data_dir().join("recovery.new").exists());
}

/// The names of the voters of each group, by group.
fn voters(nodes: &[Broker]) -> Vec<Vec<String>> {
    let mut all = vec![Vec::new(); 9];
    for node in nodes {
        for group in list(&status(node)["groups"]) {
            let id = usize::try_from(group["id"].as_u64().expect("a number")).expect("small");
            all[id] = serde_json::from_value(group["voters"].clone()).expect("names");
        }
    }
    all
}

/// Waits until all replicas of each session group have applied the same entries.
fn wait_replicated(nodes: &[Broker]) {
    until_blocking(START_LIMIT, "equal replicas", || {
        let statuses: Vec<Value> = nodes.iter().map(status).collect();
        let groups = statuses.iter().flat_map(|status| list(&status["groups"]));
        let ends = groups.map(|group| (group["id"].as_u64(), group["applied"].as_u64()));
        (ends.collect::<BTreeSet<_>>().len() == 9).then_some(())
    });
}

#[test]
fn groups_without_a_replica_start_empty_and_other_survivors_need_force() {
    const CLIENTS: usize = 40;
    let mut nodes = start(5);
    block_on(async {
        for id in 0..CLIENTS {
            subscribe_away(&nodes[0], &format!("d{id}"), "q").await;
        }
        publish_numbers(&mut client(&nodes[0]).await, "q", 0..3).await;
    });
    wait_replicated(&nodes);

    // Kill two replicas of a session group, of which one votes in the meta group.
    let voters = voters(&nodes);
    let pairs = voters[1..].iter().flat_map(|names| names.windows(2));
    let mut pairs =
        pairs.filter(|pair| voters[0].contains(&pair[0]) != voters[0].contains(&pair[1]));
    let pair = pairs.next().expect("a replica on a learner");
    let is_doomed = |node: &mut Broker| pair.iter().any(|name| name == node.name());
    nodes
        .extract_if(.., is_doomed)
        .for_each(|mut node| node.kill9());
    let held = |node: &Broker| list(&status(node)["groups"]).len() - 1;
    // The survivor has some groups and lacks others.
    nodes.sort_by_key(|node| !(1..8).contains(&held(node)));
    wait_refused(&nodes[0], "the cluster still serves");

    // One other node survives. It has no majority without the recovered node.
    nodes.remove(2).kill9();
    wait_refused(&nodes[0], "the best survivor");
    assert_refused(&nodes[0], &["--yes"], "the best survivor");
    let said = run(&nodes[0], &["--dry-run", "--force"], "", 0);
    assert!(said.contains("on their device topics"), "{said}");
    let plan = recover(&nodes[0], &["--force"]);
    assert_eq!(list(&plan["survivors"]).len(), 2, "{plan:#}");
    assert_stops(&mut nodes[1]);

    let sessions = |group: &Value| group["sessions"].as_u64().expect("a number");
    let groups = list(&plan["groups"]);
    assert!(groups.iter().any(|group| group["replica"] == false));
    let filled = groups.iter().filter(|group| sessions(group) > 0);
    let filled: Vec<Value> = filled.map(|group| group["id"].clone()).collect();
    let routes = admin::json(nodes[0].admin(), "/api/v1/routes?topic=q").expect("200");
    assert_eq!(list(&routes["groups"]), filled, "no route lingers");
    let mut present = 0;
    block_on(async {
        for id in 0..CLIENTS {
            let mut back = reconnect(nodes[0].mqtt(), V5, durable(V5, &format!("d{id}"))).await;
            if back.session_present() {
                assert_eq!(numbers(&take(&mut back, 3).await), [0, 1, 2]);
                present += 1;
            }
        }
    });
    assert_eq!(present, groups.iter().map(sessions).sum::<u64>());
    assert!(present < CLIENTS as u64);
}
