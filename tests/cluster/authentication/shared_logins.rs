//! Nodes share verified passwords over TLS, so the clients of a dead node come back without slow hashes.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA512, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotte_tests::broker::{START_LIMIT, fresh_dir};
use flotte_tests::cluster::{DEFAULT_DOWN_AFTER, NODE_DOWN_AFTER, launches, steady};
use flotte_tests::run::until_blocking;
use flotte_tests::tls::Authority;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Retries, Version, admin, block_on, connect, figure,
};
use futures::StreamExt;
use tokio::net::TcpStream;

use crate::membership::node_tls::{secret, with_tls};

const PASSWORD: &str = "right";

/// A password file in which the users u0, u1, ... have the same hash. It is a cheap one: the tests count the hashes.
fn users(count: usize, password: &str) -> PathBuf {
    let path = fresh_dir("shared-logins").join("users");
    let hash = digest(&SHA512, format!("{password}salt").as_bytes());
    let hash = format!("$6${}${}", STANDARD.encode("salt"), STANDARD.encode(hash));
    let lines: String = (0..count).map(|n| format!("u{n}:{hash}\n")).collect();
    std::fs::write(&path, lines).expect("the file is writable");
    path
}

fn with_users(launch: Launch, users: &Path) -> Launch {
    launch.env("FLOTTE_AUTH__PASSWORD_FILE__FILE", users.display())
}

/// Returns the client and the reason code of its CONNACK.
async fn log_in(node: SocketAddr, user: usize, password: &str) -> (Client, u8) {
    let stream = TcpStream::connect(node).await.expect("it listens");
    let (mut client, name) = (Client::over(stream, Version::V5), format!("u{user}"));
    client.patience = START_LIMIT;
    let packet = connect(&name).username(&name).password(password);
    client.send(packet).await;
    let reason = client.next().await.reason();
    (client, reason)
}

/// Connects the first `count` users, spread over `nodes`. A client that hears "unavailable" tries again.
fn log_in_all(nodes: &[SocketAddr], count: usize, at_once: usize) -> Vec<Client> {
    let one = async |user: usize| {
        let (began, node) = (Instant::now(), nodes[user % nodes.len()]);
        let mut retries = Retries::at(node);
        loop {
            match log_in(node, user, PASSWORD).await {
                (client, 0) => return client,
                (_, reason) => assert!(reason == 0x88 && began.elapsed() < START_LIMIT),
            }
            retries.count("unavailable");
        }
    };
    let all = futures::stream::iter(0..count).map(one);
    block_on(all.buffer_unordered(at_once).collect())
}

fn metric(node: &Broker, name: &str) -> usize {
    admin::metric(node.admin(), name).unwrap_or(0.0) as usize
}

fn slow_hashes(node: &Broker) -> usize {
    metric(node, "flotte_auth_wait_seconds_count")
}

fn wait_learned(node: &Broker, count: usize) {
    until_blocking(START_LIMIT, "the logins of the other nodes", || {
        (metric(node, "flotte_auth_logins_learned_total") == count).then_some(())
    });
}

/// Connects `count` users to one node, kills it, and returns how long they need to be back at the others.
fn fail_over(count: usize, down_after: Duration) -> (Cluster, Duration) {
    let (ca, users) = (Authority::new(), users(count, PASSWORD));
    let secret = secret(&ca, &[&ca]);
    let mut cluster = Cluster::start_with(|launch| {
        with_users(with_tls(launch, &secret), &users).down_after(down_after)
    });
    let clients = log_in_all(&[cluster.mqtt(0)], count, 1);
    for survivor in &cluster.nodes[1..] {
        wait_learned(survivor, count);
    }
    let began = Instant::now();
    cluster.nodes[0].kill9();
    drop(clients);
    let _clients = log_in_all(&[cluster.mqtt(1), cluster.mqtt(2)], count, 2_000);
    let took = began.elapsed();
    assert_eq!([1, 2].map(|at| slow_hashes(&cluster.nodes[at])), [0, 0]);

    // A restarted node learns its own former logins back.
    cluster.nodes[0].restart();
    wait_learned(&cluster.nodes[0], count);
    (cluster, took)
}

/// The verdicts of the doctor's check `logins`.
fn advice(node: &Broker) -> Vec<String> {
    let found = admin::json(node.admin(), "/api/v1/doctor").expect("an answer");
    let all = found["items"].as_array().expect("a list").iter();
    all.filter(|one| one["check"] == "logins")
        .map(|one| one["verdict"].to_string())
        .collect()
}

#[test]
fn the_doctor_says_that_many_passwords_are_shared_only_with_tls() {
    let users = users(1_000, PASSWORD);
    let cluster = Cluster::start_with(|launch| with_users(steady(launch), &users));
    assert_eq!(advice(&cluster.nodes[0]), ["\"warn\""; 3]);
}

#[test]
fn the_clients_of_a_dead_node_need_no_slow_hash_at_the_others() {
    let (cluster, _) = fail_over(10, NODE_DOWN_AFTER);
    assert_eq!(block_on(log_in(cluster.mqtt(1), 0, "wrong")).1, 0x86);
    assert_eq!(slow_hashes(&cluster.nodes[1]), 1);
    assert_eq!(advice(&cluster.nodes[1]), [""; 0]);
}

#[test]
#[ignore = "needs 15,000 connections: tests/run --long runs it"]
fn fifteen_thousand_users_are_back_without_a_slow_hash() {
    let (_, took) = fail_over(15_000, DEFAULT_DOWN_AFTER);
    figure("15,000 users are back, s", took.as_secs_f64());
}

#[test]
fn a_node_learns_nothing_for_another_hash_and_shares_nothing_while_it_allows_plain_connections() {
    let (ca, same, other) = (Authority::new(), users(2, PASSWORD), users(1, "other"));
    // At the second node, u0 has another password and u1 the same.
    let read = |path: &Path| std::fs::read_to_string(path).expect("a file");
    let lines = read(&other) + read(&same).lines().nth(1).expect("two users");
    std::fs::write(&other, lines).expect("the file is writable");
    let secret = secret(&ca, &[&ca]);
    let setups = [(&same, false), (&other, false), (&same, true)];
    let spawn = |(launch, (users, insecure)): (Launch, (&PathBuf, bool))| {
        let launch = with_users(with_tls(steady(launch), &secret), users);
        launch.env("FLOTTE_CLUSTER__INSECURE", insecure).spawn()
    };
    let nodes = launches(3).into_iter().zip(setups).map(spawn).collect();
    let mut cluster = Cluster { nodes };
    cluster.wait_ready();

    log_in_all(&[cluster.mqtt(2)], 2, 1);
    log_in_all(&[cluster.mqtt(0)], 2, 1);
    wait_learned(&cluster.nodes[1], 1);
    assert_eq!(block_on(log_in(cluster.mqtt(1), 0, PASSWORD)).1, 0x86);
    assert_eq!(block_on(log_in(cluster.mqtt(1), 0, "other")).1, 0);
    assert_eq!(slow_hashes(&cluster.nodes[0]), 2);
}
