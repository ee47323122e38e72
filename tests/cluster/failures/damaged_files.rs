//! The files of a running node are damaged. The node says so, and no message is lost or changed.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::{steady, wait_node_ready};
use flotte_tests::log::DAMAGED;
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, props, publish,
};

use crate::common::{ctl, reconnect};

const SCRUB_EVERY: &str = "FLOTTE_CLUSTER__COMPARE_EVERY_S";
const TEXT: &str = "pay 1000";

/// It is large enough for a payload file.
fn payload() -> String {
    format!("{TEXT:200}")
}

async fn reader(node: &Broker) -> Client {
    let durable = props().u32(prop::SESSION_EXPIRY, 600);
    let hello = connect("reader").resume().props(durable);
    reconnect(node.mqtt(), Version::V5, hello).await
}

async fn store_message(node: &Broker) {
    let mut reader = reader(node).await;
    reader.subscribe("t", 1).await;
    reader.leave().await;
    let mut writer = reconnect(node.mqtt(), Version::V5, connect("writer")).await;
    writer
        .publish(publish("t").qos1(1).payload(payload()))
        .await;
}

/// The file below `folder` that holds the message, and the offset of its "1". Payload files have no name, so this uses `/proc`.
fn find(node: &Broker, folder: &str) -> (PathBuf, u64) {
    let folder = node.data_dir().canonicalize().unwrap().join(folder);
    until_blocking(START_LIMIT, "the message on disk", || {
        let open = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap();
        open.flatten().map(|entry| entry.path()).find_map(|path| {
            fs::read_link(&path)
                .ok()
                .filter(|name| name.starts_with(&folder))?;
            let mut head = vec![0; 256 << 10];
            fs::File::open(&path).ok()?.read_at(&mut head, 0).ok()?;
            let at = head
                .windows(TEXT.len())
                .position(|one| one == TEXT.as_bytes())?;
            // A scrub may close this descriptor at any time.
            let name = fs::read_link(&path)
                .ok()
                .filter(|name| name.starts_with(&folder))?;
            Some((if name.exists() { name } else { path }, at as u64 + 4))
        })
    })
}

fn writable(path: &Path) -> fs::File {
    fs::File::options().write(true).open(path).unwrap()
}

fn flip((path, at): (PathBuf, u64)) {
    writable(&path).write_all_at(b"9", at).unwrap();
}

fn wait_repairs(node: &Broker, count: usize) {
    until_blocking(START_LIMIT, "the repair", || {
        (node
            .whole_log()
            .matches("all damaged files are replaced")
            .count()
            == count)
            .then_some(())
    });
}

fn damaged_files(node: &Broker) -> Option<f64> {
    admin::metric(node.admin(), "flotte_damaged_files_total")
}

#[test]
fn all_nodes_start_again_after_damage_to_the_journals_and_snapshots_of_two() {
    let mut cluster = Cluster::start_with(|launch| steady(launch).env(SCRUB_EVERY, 1));
    block_on(store_message(&cluster.nodes[0]));
    // The repair of the journal writes the snapshots.
    for (folder, count) in [("journal", 1), ("snapshots", 2)] {
        flip(find(&cluster.nodes[0], folder));
        fs::remove_file(find(&cluster.nodes[1], folder).0).unwrap();
        cluster.nodes[..2]
            .iter()
            .for_each(|node| wait_repairs(node, count));
    }
    let found = Vec::from_iter(cluster.nodes.iter().map(damaged_files));
    assert_eq!(found, [2.0, 2.0, 0.0].map(Some));
    cluster.nodes.iter_mut().for_each(Broker::kill9);
    cluster.nodes.iter_mut().for_each(Broker::respawn);
    cluster.wait_ready();
    block_on(async { reader(&cluster.nodes[0]).await.take(payload()).await });
}

#[test]
fn a_leader_replaces_the_damaged_snapshot_that_a_new_node_needs() {
    let mut first = Launch::new("first").env(SCRUB_EVERY, 1).start();
    block_on(store_message(&first));
    flip(find(&first, "journal"));
    first.wait_logged(DAMAGED);
    wait_repairs(&first, 1);
    // The idle group has no new entry for its next snapshot.
    writable(&find(&first, "snapshots").0).set_len(20).unwrap();
    wait_repairs(&first, 2);
    first.stop();
    first.set_env(SCRUB_EVERY, 0);
    first.restart();
    wait_node_ready(&first);

    flip(find(&first, "snapshots"));
    let second = Launch::new("second")
        .arg("--join")
        .arg(first.cluster().to_string())
        .start();
    wait_repairs(&first, 3);
    assert_eq!(damaged_files(&first), Some(1.0));
    find(&second, "snapshots");
    block_on(async { reader(&second).await.take(payload()).await });
}

#[test]
fn the_doctor_finds_damage_before_the_next_regular_scrub() {
    let node = Launch::new("examined").start();
    block_on(store_message(&node));
    let is_reported = || ctl(node.admin(), &["doctor"]).0.contains("damaged_files");
    assert!(!is_reported());
    flip(find(&node, "journal"));
    until_blocking(START_LIMIT, "the finding", || is_reported().then_some(()));
    wait_repairs(&node, 1);
}

#[test]
fn a_stop_finishes_the_repair_that_the_doctor_has_begun() {
    let mut node = Launch::new("hurried").start();
    block_on(store_message(&node));
    flip(find(&node, "journal"));
    let address = node.admin();
    let doctor = std::thread::spawn(move || ctl(address, &["doctor"]));
    node.wait_logged("a file is damaged");
    node.stop();
    doctor.join().unwrap();
    node.restart();
    block_on(async { reader(&node).await.take(payload()).await });
}

#[test]
fn a_damaged_payload_is_never_sent_and_a_restart_brings_it_back() {
    let mut node = Launch::new("spilling")
        .env("FLOTTE_SESSION__QUEUE_MEMORY", 0)
        .start();
    block_on(async {
        store_message(&node).await;
        flip(find(&node, "payloads"));
        let mut client = Client::dial(node.mqtt(), Version::V311).await;
        client.send(connect("reader").resume()).await;
        assert_eq!(node.wait_end(START_LIMIT).code(), Some(1));
        node.wait_logged("checksum mismatch");
        node.restart();
        reader(&node).await.take(payload()).await;
    });
}
