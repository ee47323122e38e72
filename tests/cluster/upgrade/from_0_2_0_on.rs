//! Upgrades from 0.2.0 and later releases, which store durable sessions, wills, retained messages, shared queues and bans.
//!
//! The fixtures hold what [`fill`] stores. That includes [`spread::fill`] from 0.4.0 on, and [`stored::fill`] from 0.5.0 on. This
//! command wrote them:
//!
//! ```text
//! FLOTTE_FIXTURES=$PWD/tests/cluster/upgrade cargo test -p flotte-tests --test cluster -- --ignored what_the_releases_write
//! ```

use std::path::{Path, PathBuf};
use std::process::Command;

use flotte_tests::broker::{START_LIMIT, fresh_dir};
use flotte_tests::cluster::{steady, tiny_chunks};
use flotte_tests::release::Release;
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, props, publish, will,
};
use serde_json::json;

use super::{feature_level, fixture, spread, start_in, stored, unpack};
use crate::backup::{come, come_back, guest, lasting, leave_session, restore, until_offline};
use crate::common::{numbers, publish_numbers, take, wait_replicas_agree};
use crate::operations::rolling_restart::{restart_all, under_load};

/// The releases, each with its feature level.
const V0_2_0: (Release, u64) = (Release::V0_2_0, 7);
const V0_3_0: (Release, u64) = (Release::V0_3_0, 8);
const V0_4_0: (Release, u64) = (Release::V0_4_0, 9);
const V0_5_0: (Release, u64) = (Release::V0_5_0, 10);
const QUEUED: u64 = 5;

#[test]
fn data_directories_of_0_2_0_open_whole() {
    directories_open_whole(&fixture("0.2.0.tar.gz"), V0_2_0.1);
}

#[test]
fn data_directories_of_0_3_0_open_whole() {
    directories_open_whole(&fixture("0.3.0.tar.gz"), V0_3_0.1);
}

#[test]
fn data_directories_of_0_4_0_open_whole() {
    directories_open_whole(&fixture("0.4.0.tar.gz"), V0_4_0.1);
}

#[test]
fn data_directories_of_0_5_0_open_whole() {
    directories_open_whole(&fixture("0.5.0.tar.gz"), V0_5_0.1);
}

#[test]
fn a_backup_of_0_2_0_is_restored_whole() {
    backup_is_restored_whole(&fixture("0.2.0.backup"), V0_2_0.1);
}

#[test]
fn a_backup_of_0_3_0_is_restored_whole() {
    backup_is_restored_whole(&fixture("0.3.0.backup"), V0_3_0.1);
}

#[test]
fn a_backup_of_0_4_0_is_restored_whole() {
    backup_is_restored_whole(&fixture("0.4.0.backup"), V0_4_0.1);
}

#[test]
fn a_backup_of_0_5_0_is_restored_whole() {
    backup_is_restored_whole(&fixture("0.5.0.backup"), V0_5_0.1);
}

#[test]
#[ignore = "builds 0.2.0: tests/run --long runs it"]
fn what_the_releases_write_opens_whole_0_2_0() {
    write_and_open(V0_2_0);
}

#[test]
#[ignore = "builds 0.3.0: tests/run --long runs it"]
fn what_the_releases_write_opens_whole_0_3_0() {
    write_and_open(V0_3_0);
}

#[test]
#[ignore = "builds 0.4.0: tests/run --long runs it"]
fn what_the_releases_write_opens_whole_0_4_0() {
    write_and_open(V0_4_0);
}

#[test]
#[ignore = "builds 0.5.0: tests/run --long runs it"]
fn what_the_releases_write_opens_whole_0_5_0() {
    write_and_open(V0_5_0);
}

#[test]
#[ignore = "builds 0.2.0: tests/run --long runs it"]
fn a_rolling_upgrade_from_0_2_0_loses_nothing_and_nobody() {
    upgrade_under_load(V0_2_0);
}

#[test]
#[ignore = "builds 0.3.0: tests/run --long runs it"]
fn a_rolling_upgrade_from_0_3_0_loses_nothing_and_nobody() {
    upgrade_under_load(V0_3_0);
}

#[test]
#[ignore = "builds 0.4.0: tests/run --long runs it"]
fn a_rolling_upgrade_from_0_4_0_loses_nothing_and_nobody() {
    upgrade_under_load(V0_4_0);
}

#[test]
#[ignore = "builds 0.5.0: tests/run --long runs it"]
fn a_rolling_upgrade_from_0_5_0_loses_nothing_and_nobody() {
    upgrade_under_load(V0_5_0);
}

/// Writes the fixtures anew, into the folder that `FLOTTE_FIXTURES` names or a temporary one, and opens them. The archive holds the
/// data directories of three nodes, which were killed while two clients were connected.
fn write_and_open((release, level): (Release, u64)) {
    let Some(old) = release.binary_or_skip() else {
        return;
    };
    let output = std::env::var_os("FLOTTE_FIXTURES");
    let output = output.map_or_else(|| fresh_dir("fixtures"), PathBuf::from);
    let [directories, backup] =
        ["tar.gz", "backup"].map(|kind| output.join(format!("{}.{kind}", release.0)));
    let dir = fresh_dir("written");
    let mut cluster = start_in(&dir, |launch| configure(launch, level).program(&old));
    assert_eq!(feature_level(&cluster.nodes[0]), level);
    block_on(async {
        let _connected = fill(&cluster).await;
        let url = format!("http://{}", cluster.nodes[0].admin());
        let mut ctl = Command::new(&old);
        ctl.args(["ctl", "--url", &url, "backup"]);
        let written = ctl.arg(&backup).status();
        assert!(written.is_ok_and(|status| status.success()));
        cluster.nodes.iter_mut().for_each(Broker::kill9);
    });
    let mut tar = Command::new("tar");
    tar.arg("-czf").arg(&directories);
    tar.args(["--sparse", "--exclude=*.sock", "n1", "n2", "n3"]);
    let packed = tar.current_dir(&dir).status();
    assert!(packed.is_ok_and(|status| status.success()));
    directories_open_whole(&directories, level);
    backup_is_restored_whole(&backup, level);
}

fn upgrade_under_load((release, level): (Release, u64)) {
    let Some(old) = release.binary_or_skip() else {
        return;
    };
    block_on(async {
        let cluster = Cluster::start_with(|launch| {
            configure(steady(launch), level).comparing().program(&old)
        });
        drop(fill(&cluster).await);
        let upgrade = async |cluster| restart_all(cluster, Broker::take_binary_under_test).await;
        let cluster = under_load(cluster, upgrade).await;
        until_blocking(START_LIMIT, "a higher feature level", || {
            (feature_level(&cluster.nodes[0]) > level).then_some(())
        });
        wait_replicas_agree(&cluster);
        holds_messages(&cluster, level).await;
        holds_bans_and_wills(&cluster).await;
    });
}

/// The keys of a cluster that [`fill`] fills.
fn configure(launch: Launch, level: u64) -> Launch {
    let launch = stored::with_users(spread::configure(launch, level), level);
    if level >= stored::LEVEL {
        tiny_chunks(launch)
    } else {
        launch
    }
}

fn directories_open_whole(archive: &Path, level: u64) {
    let cluster = start_in(&unpack(archive), |launch| stored::with_users(launch, level));
    wait_replicas_agree(&cluster);
    block_on(async {
        holds_messages(&cluster, level).await;
        holds_bans_and_wills(&cluster).await;
    });
}

/// A backup holds no wills.
fn backup_is_restored_whole(file: &Path, level: u64) {
    let cluster = Cluster::start_with(|launch| stored::with_users(steady(launch), level));
    restore(&cluster.nodes[0], file);
    block_on(holds_messages(&cluster, level));
}

/// Stores one of everything. Returns the clients that stay connected.
async fn fill(cluster: &Cluster) -> [Client; 2] {
    let node = &cluster.nodes[0];
    if feature_level(node) >= spread::LEVEL {
        spread::fill(cluster).await;
    }
    if feature_level(node) >= stored::LEVEL {
        stored::fill(cluster).await;
    }
    leave_session(node, "away1", "old/1", 1).await;
    leave_session(node, "away2", "old/2", 2).await;
    leave_session(node, "member", "$share/g/old/1", 1).await;
    let mut publisher = guest(node).await;
    let retained = publish("old/retained").qos1(1).retain().payload("stays");
    let properties = props().user("k", "v");
    publisher.publish(retained.props(properties)).await;
    publish_numbers(&mut publisher, "old/1", 0..QUEUED).await;
    for number in 0..QUEUED {
        let packet = publish("old/2").qos2(1).payload(number.to_string());
        publisher.publish(packet).await;
    }
    let mut sender = come(node, lasting("sender")).await;
    let unreleased = publish("old/2").qos2(9).payload(QUEUED.to_string());
    sender.send(unreleased).await;
    sender.recv_ack(5, 9).await;

    let never = props().u32(prop::WILL_DELAY, u32::MAX);
    let delayed = will("old/delayed", "late").qos(1).props(never);
    come(node, lasting("delayed").will(delayed)).await.cut();
    until_offline(node, "delayed").await;
    let gone = will("old/will", "gone").qos(1).retain();
    let mortal = come(node, connect("mortal").will(gone)).await;

    let ban = json!({ "kind": "client", "value": "banned" });
    let answer = admin::post(node.admin(), "/api/v1/bans", &ban).expect("an answer");
    assert_eq!(answer.0, 201, "{answer:?}");
    [sender, mortal]
}

/// Asserts that the cluster serves what [`fill`] stored at this feature level, and nothing twice.
async fn holds_messages(cluster: &Cluster, level: u64) {
    if level >= spread::LEVEL {
        spread::holds_all(cluster).await;
    }
    if level >= stored::LEVEL {
        stored::holds_all(cluster).await;
    }
    for node in &cluster.nodes {
        assert!(feature_level(node) >= V0_2_0.1);
        let mut reader = guest(node).await;
        reader.subscribe("old/retained", 1).await;
        let retained = reader.take("stays").await;
        assert_eq!(retained.user_props(), [("k".to_owned(), "v".to_owned())]);
    }

    // The sender repeats its unreleased message. Then a last number follows in each queue, through the stored subscriptions.
    let node = &cluster.nodes[1];
    let mut sender = come_back(node, "sender").await;
    let repeat = publish("old/2").qos2(9).dup().payload(QUEUED.to_string());
    sender.publish(repeat).await;
    let last = publish("old/2").qos2(1).payload((QUEUED + 1).to_string());
    sender.publish(last).await;
    publish_numbers(&mut sender, "old/1", QUEUED..QUEUED + 2).await;
    for (id, qos) in [("away1", 1), ("away2", 2), ("member", 1)] {
        let mut client = come_back(node, id).await;
        let queued = take(&mut client, QUEUED as usize + 2).await;
        assert_eq!(numbers(&queued), Vec::from_iter(0..QUEUED + 2), "{id}");
        assert!(queued.iter().all(|message| message.qos() == qos), "{id}");
    }
}

/// The will of a client that never came back is published. A delayed will is published when its session ends.
async fn holds_bans_and_wills(cluster: &Cluster) {
    for node in &cluster.nodes {
        until_blocking(START_LIMIT, "the ban at this node", || {
            let bans = admin::json(node.admin(), "/api/v1/bans")?;
            (bans["items"][0]["value"] == "banned").then_some(())
        });
        let mut banned = Client::dial(node.mqtt(), Version::V5).await;
        banned.send(connect("banned")).await;
        assert_eq!(banned.recv_kind(2).await.reason(), 0x8a);
    }
    let node = &cluster.nodes[2];
    let mut watcher = guest(node).await;
    watcher.subscribe("old/will", 1).await;
    watcher.take("gone").await;
    watcher.subscribe("old/delayed", 1).await;
    let _clean = come(node, connect("delayed")).await;
    watcher.take("late").await;
}
