//! Backups and restores: what a backup holds, and that it fits into a cluster of another shape.

mod bans;
mod failures;
mod lanes;
mod load;

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use flotte_tests::broker::{binary, fresh_dir};
use flotte_tests::cluster::{launches, steady};
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Connect, Launch, Version, admin, block_on, connect, fresh, props,
    pubcomp, publish, pubrec, pubrel, subscribe, until, will,
};
use serde_json::Value;

use crate::common::{ctl, numbers, publish_numbers, take};

/// A backup of what [`fill`] stores, in format version 1. Every later version must restore it.
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/backup/format1.backup");
/// More than a hundred years.
const LONG_S: u32 = 4_000_000_000;

/// A cluster with this many nodes, session groups and replicas of each.
fn shaped(nodes: usize, groups: u32, replicas: u32, adjust: fn(Launch) -> Launch) -> Cluster {
    let nodes = launches(nodes).into_iter().map(|launch| {
        let launch = steady(launch).env("FLOTTE_CLUSTER__SESSION_GROUPS", groups);
        adjust(launch.env("FLOTTE_CLUSTER__REPLICATION_FACTOR", replicas)).spawn()
    });
    let nodes = nodes.collect();
    let mut cluster = Cluster { nodes };
    cluster.wait_ready();
    cluster
}

fn single() -> Broker {
    shaped(1, 8, 1, |launch| launch).nodes.remove(0)
}

/// A CONNECT for a session that never expires.
pub fn lasting(id: &str) -> Connect {
    let never = props().u32(prop::SESSION_EXPIRY, u32::MAX);
    connect(id).resume().props(never)
}

pub async fn come(node: &Broker, packet: Connect) -> Client {
    Client::connect(node.mqtt(), Version::V5, packet).await
}

pub async fn come_back(node: &Broker, id: &str) -> Client {
    let client = come(node, lasting(id)).await;
    assert!(client.session_present(), "{id} has no session");
    client
}

pub async fn guest(node: &Broker) -> Client {
    come(node, connect(fresh("g"))).await
}

/// Leaves an offline session with one subscription.
pub async fn leave_session(node: &Broker, id: &str, filter: &str, qos: u8) {
    let mut client = come(node, lasting(id)).await;
    client.subscribe(filter, qos).await;
    client.leave().await;
    until_offline(node, id).await;
}

pub async fn until_offline(node: &Broker, id: &str) {
    let path = format!("/api/v1/sessions/{id}");
    let is_offline =
        async || (admin::json(node.admin(), &path)?["connected"] == false).then_some(());
    until(Duration::from_secs(15), "an offline session", is_offline).await;
}

/// Runs `ctl --json` and expects success.
fn done(node: &Broker, arguments: &[&str], file: &Path) -> Value {
    let arguments = [&["--json"], arguments, &[file.to_str().expect("text")]].concat();
    let (text, code) = ctl(node.admin(), &arguments);
    assert_eq!(code, Some(0), "{text}\n{}", node.log());
    serde_json::from_str(&text).expect("JSON")
}

pub fn backup(node: &Broker) -> PathBuf {
    let file = fresh_dir("backup").join("flotte.backup");
    done(node, &["backup"], &file);
    file
}

pub fn restore(node: &Broker, file: &Path) -> Value {
    done(node, &["restore"], file)
}

/// Stores one of everything. Returns the clients that stay connected.
async fn fill(node: &Broker) -> [Client; 2] {
    let mut publisher = guest(node).await;
    let properties = props().u32(prop::MESSAGE_EXPIRY, LONG_S).user("k", "v");
    let retained = publish("kept").qos1(1).retain().payload("retained");
    publisher.publish(retained.props(properties)).await;
    let mut away = come(node, lasting("away")).await;
    let id = props().varint(prop::SUBSCRIPTION_ID, 7);
    // QoS 1 and No Local.
    away.send(subscribe(1).to("queue", 0b101).props(id)).await;
    away.recv_kind(9).await;
    away.leave().await;
    until_offline(node, "away").await;
    leave_session(node, "member", "$share/g/queue", 1).await;
    publish_numbers(&mut publisher, "queue", 0..5).await;

    let last_words = will("queue", "a will").qos(1);
    let mut receiver = come(node, lasting("receiver").will(last_words)).await;
    receiver.subscribe("exact", 2).await;
    for (id, payload) in [(1, "completed"), (2, "received"), (3, "sent")] {
        let packet = publish("exact").qos2(id).payload(payload);
        publisher.publish(packet).await;
    }
    receiver.take("completed").await;
    let ids = [receiver.recv_publish().await, receiver.recv_publish().await];
    assert_eq!(ids.map(|one| one.packet_id()), [2, 3]);
    receiver.send(pubrec(2)).await;
    receiver.recv_ack(6, 2).await;
    let mut sender = come(node, lasting("sender")).await;
    let unreleased = publish("exact").qos2(9).payload("unreleased");
    sender.send(unreleased).await;
    sender.recv_ack(5, 9).await;
    let in_flight = async || {
        let session = admin::json(node.admin(), "/api/v1/sessions/receiver")?;
        (session["queue"]["messages"] == 3).then_some(())
    };
    until(Duration::from_secs(15), "a committed PUBCOMP", in_flight).await;
    [receiver, sender]
}

/// Asserts that a node serves what [`fill`] stored, and nothing twice.
async fn holds_all(node: &Broker) {
    let mut publisher = guest(node).await;
    publish_numbers(&mut publisher, "queue", 5..6).await;
    publisher.subscribe("kept", 1).await;
    let retained = publisher.take("retained").await;
    assert!(retained.retain() && retained.qos() == 1, "{retained:?}");
    assert_eq!(retained.user_props(), [("k".to_owned(), "v".to_owned())]);
    let left_s = retained.int_prop(prop::MESSAGE_EXPIRY).expect("an expiry");
    assert!((LONG_S / 2..=LONG_S).contains(&left_s), "{left_s}");

    let mut away = come_back(node, "away").await;
    let queued = take(&mut away, 6).await;
    assert!(numbers(&queued).into_iter().eq(0..6));
    let is_fresh =
        |one: &flotte_tests::Received| !one.dup() && one.int_prop(prop::SUBSCRIPTION_ID) == Some(7);
    assert!(queued.iter().all(is_fresh), "{queued:?}");
    publish_numbers(&mut away, "queue", 6..7).await;
    publish_numbers(&mut publisher, "queue", 7..8).await;
    away.take("7").await;
    let mut member = come_back(node, "member").await;
    assert!(numbers(&take(&mut member, 8).await).into_iter().eq(0..8));

    let mut sender = come_back(node, "sender").await;
    let again = publish("exact").qos2(9).dup().payload("unreleased");
    sender.publish(again).await;
    let next = publish("exact").qos2(9).payload("next");
    sender.publish(next).await;
    let mut receiver = come_back(node, "receiver").await;
    receiver.recv(pubrel(2)).await;
    receiver.send(pubcomp(2)).await;
    let sent = receiver.take("sent").await;
    assert!(sent.dup() && sent.packet_id() == 3, "{sent:?}");
    receiver.take("unreleased").await;
    receiver.take("next").await;
}

/// `flotte ctl` for the socket of a node, as `kubectl exec` runs it.
fn at_socket(node: &Broker, command: &str) -> Command {
    let mut ctl = Command::new(binary());
    ctl.args(["ctl", command, "-", "--data-dir"]);
    ctl.arg(node.data_dir());
    ctl
}

#[test]
fn everything_comes_back_through_stdout_and_stdin() {
    block_on(async {
        let (source, target) = (single(), single());
        let _connected = fill(&source).await;
        let written = at_socket(&source, "backup").output().expect("it runs");
        let summary = String::from_utf8_lossy(&written.stderr);
        let counts =
            "1 retained messages, 4 sessions, 13 queued messages, 3 subscriptions, 1 shared";
        assert!(summary.contains(counts), "{summary}");
        let file = fresh_dir("backup").join("piped");
        fs::write(&file, written.stdout).expect("disk space");
        let mut restore = at_socket(&target, "restore");
        let restored = restore.stdin(File::open(&file).expect("a file")).output();
        let restored = restored.expect("it runs");
        assert!(restored.status.success(), "{restored:?}");
        holds_all(&target).await;
    });
}

#[test]
fn a_file_of_format_1_is_restored_and_survives_a_kill() {
    block_on(async {
        let mut node = single();
        restore(&node, Path::new(FIXTURE));
        node.kill9();
        node.restart();
        holds_all(&node).await;
    });
}

/// The file holds packet id 9 as unreleased. The client has finished that publish after the backup.
#[test]
fn a_new_qos_2_message_with_a_restored_packet_id_is_delivered() {
    block_on(async {
        let mut node = single();
        restore(&node, Path::new(FIXTURE));
        node.kill9();
        node.restart();
        let mut reader = guest(&node).await;
        reader.subscribe("new", 1).await;
        let new = publish("new").qos2(9).payload("x");
        come_back(&node, "sender").await.publish(new).await;
        reader.take("x").await;
    });
}

#[test]
fn the_file_is_private_and_replaces_an_older_one_only_when_complete() {
    let mut node = single();
    let file = backup(&node);
    let first = fs::read(&file).expect("a file");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).expect("own file");
    done(&node, &["backup"], &file);
    let second = fs::read(&file).expect("a file");
    assert_ne!(first, second);
    let mode = file.metadata().expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    node.kill9();
    let failed = ctl(node.admin(), &["backup", file.to_str().expect("text")]);
    assert_eq!(failed.1, Some(69), "{failed:?}");
    assert_eq!(fs::read(&file).expect("a file"), second);
    let dir = fs::read_dir(file.parent().expect("a directory"));
    assert_eq!(dir.expect("a directory").count(), 1);
}

#[test]
fn expiry_goes_on_after_the_backup_except_for_sessions_that_were_connected() {
    const SHORT_S: u32 = 5;
    block_on(async {
        let (source, target) = (single(), single());
        let short = |id| {
            let expiry = props().u32(prop::SESSION_EXPIRY, SHORT_S);
            connect(id).resume().props(expiry)
        };
        leave_session(&source, "lasting", "t", 1).await;
        let mut connected = come(&source, short("connected")).await;
        come(&source, short("left")).await.leave().await;
        until_offline(&source, "left").await;
        let expiry = props().u32(prop::MESSAGE_EXPIRY, SHORT_S);
        let brief = publish("t").qos1(1).retain().payload("brief");
        connected.publish(brief.props(expiry)).await;
        let over = SystemTime::now() + Duration::from_millis(u64::from(SHORT_S) * 1_000 + 200);
        connected
            .publish(publish("t").qos1(2).payload("stays"))
            .await;
        let file = backup(&source);
        let is_over = async || (SystemTime::now() > over).then_some(());
        until(Duration::from_secs(10), "the expiry", is_over).await;
        let expired = serde_json::json!({ "retained": 1, "sessions": 1, "queued": 1 });
        assert_eq!(restore(&target, &file)["expired"], expired);
        assert!(come(&target, short("connected")).await.session_present());
        assert!(!come(&target, short("left")).await.session_present());
        come_back(&target, "lasting").await.take("stays").await;
    });
}
