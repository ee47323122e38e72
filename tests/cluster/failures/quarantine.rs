//! A node starts on a damaged, outdated or cloned disk. It says so, heals where that is safe, and loses nothing (P11).

use std::ops::Range;
use std::path::PathBuf;

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::wait_node_ready;
use flotte_tests::faults::disk;
use flotte_tests::ports::free_address;
use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Cluster, Launch, Version, Volume, admin, block_on, connect, skip};

use crate::common::{ctl, durable, numbers, publish_numbers, reconnect, take};

const REJOIN: &str = "FLOTTE_CLUSTER__REJOIN";

/// A cluster that holds the messages 0 to 99.
fn healing_cluster() -> Cluster {
    let cluster = Cluster::start_with(|launch| {
        launch
            .env(REJOIN, true)
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", 2)
    });
    block_on(async {
        let mut reader =
            reconnect(cluster.mqtt(0), Version::V5, durable(Version::V5, "reader")).await;
        reader.subscribe("t", 1).await;
        reader.leave().await;
    });
    store(&cluster.nodes[0], 0..100);
    cluster
}

fn store(node: &Broker, messages: Range<u64>) {
    block_on(async {
        let mut writer = reconnect(node.mqtt(), Version::V5, connect("writer")).await;
        publish_numbers(&mut writer, "t", messages).await;
    });
}

fn assert_stored(node: &Broker, count: u64) {
    block_on(async {
        let mut reader = reconnect(node.mqtt(), Version::V5, durable(Version::V5, "reader")).await;
        assert_eq!(
            numbers(&take(&mut reader, count as usize).await),
            Vec::from_iter(0..count)
        );
    });
}

fn flip_journal(node: &Broker) {
    disk::flip(
        &disk::named(&node.data_dir().join("journal"), ".seg")[0],
        120,
    );
}

fn set_aside(node: &Broker) -> Vec<PathBuf> {
    disk::named(node.data_dir(), "left-")
}

fn wait_says(node: &Broker, words: &str) {
    until_blocking(START_LIMIT, words, || {
        admin::get(node.admin(), "/api/v1/status")?
            .1
            .contains(words)
            .then_some(())
    });
}

fn assert_exits(node: &mut Broker, code: i32, words: &str) {
    assert_eq!(
        node.wait_end(START_LIMIT).code(),
        Some(code),
        "{}",
        node.log()
    );
    node.wait_logged(words);
}

/// A node saves its observations a moment later than it makes them.
fn store_and_wait_observed(node: &Broker, messages: Range<u64>) {
    store(node, messages);
    // Unlike a PUBACK, this CONNACK waits for the local replica. So the status shows a new commit.
    let packet = durable(Version::V5, "writer");
    block_on(async { drop(reconnect(node.mqtt(), Version::V5, packet).await) });
    until_blocking(START_LIMIT, "saved observations", || {
        let status = admin::json(node.admin(), "/api/v1/status")?;
        let saved = std::fs::read_to_string(node.data_dir().join("state/observed")).ok()?;
        let mut groups = status["groups"].as_array()?.iter();
        groups
            .all(|one| {
                saved.contains(&format!(
                    "commit {} {} {}\n",
                    one["id"], one["term"], one["applied"]
                ))
            })
            .then_some(())
    });
}

#[test]
fn a_damaged_node_replaces_itself_once() {
    let mut cluster = healing_cluster();
    let node = &mut cluster.nodes[2];
    node.stop();
    flip_journal(node);
    node.set_env(REJOIN, false);
    node.respawn();
    assert_exits(node, 73, "or set `cluster.rejoin`");
    node.set_env(REJOIN, true);
    node.restart();
    wait_node_ready(node);

    node.stop();
    disk::cut(&node.data_dir().join("state/db"), 0);
    node.respawn();
    wait_says(node, "this disk has failed before");
    std::fs::remove_dir_all(&set_aside(node)[0]).unwrap();
    node.wait_ready();
    wait_node_ready(node);
    cluster.nodes[0].stop();
    assert_stored(&cluster.nodes[2], 100);
}

#[test]
fn a_node_keeps_its_damaged_data_until_it_needs_the_space() {
    let Some(volume) = Volume::mount(400) else {
        skip!("cannot mount a tmpfs");
    };
    let cluster = healing_cluster();
    let launch = Launch::new("n4").data_dir(&volume.data()).env(REJOIN, true);
    let launch = launch
        .arg("--join")
        .arg(cluster.nodes[0].cluster().to_string());
    let mut node = launch.start();
    wait_node_ready(&node);
    node.stop();
    flip_journal(&node);
    node.restart();
    wait_node_ready(&node);
    // This is what a node leaves when it joins another cluster.
    let unique = node.data_dir().join("left-1/journal");
    let damaged = set_aside(&node)[0].join("journal");
    std::fs::create_dir_all(&unique).unwrap();
    node.stop();
    node.restart();
    wait_node_ready(&node);
    assert_stored(&node, 100);
    assert!(damaged.exists());

    volume.fill();
    node.wait_logged("has deleted its old journal");
    assert!(!damaged.exists() && unique.exists());
}

#[test]
fn two_damaged_nodes_of_three_move_no_file() {
    let mut cluster = healing_cluster();
    cluster.nodes[1..].iter_mut().for_each(Broker::kill9);
    for node in &mut cluster.nodes[1..] {
        flip_journal(node);
        node.respawn();
        wait_says(node, "no leader confirms");
        assert_eq!(admin::get(node.admin(), "/healthz").unwrap().0, 200);
    }
    wait_says(&cluster.nodes[0], "node n3 is in quarantine");
    assert!(cluster.nodes.iter().all(|node| set_aside(node).is_empty()));
    cluster.nodes[1].stop();
    flip_journal(&cluster.nodes[1]);
    cluster.nodes[1].respawn();
    cluster.wait_ready();
    assert_stored(&cluster.nodes[2], 100);
}

#[test]
fn the_only_replica_of_a_group_is_not_set_aside() {
    let mut cluster = Cluster::start_with(|launch| {
        launch
            .env(REJOIN, true)
            .env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 1)
    });
    let node = &mut cluster.nodes[2];
    node.stop();
    flip_journal(node);
    node.respawn();
    wait_says(node, "0 of the 1 replicas");
    assert!(set_aside(node).is_empty());
}

#[test]
fn the_snapshot_of_a_running_node_forms_no_majority_with_a_node_that_was_down() {
    let mut cluster = healing_cluster();
    let [a, b, c] = &mut cluster.nodes[..] else {
        unreachable!()
    };
    let old = disk::snapshot(c);
    // Without the third node, each commit proves that the first has heard from the second.
    a.stop();
    store_and_wait_observed(b, 100..150);
    a.restart();
    wait_node_ready(a);
    b.kill9();
    store(a, 150..200);
    a.kill9();
    c.kill9();
    disk::restore(c, &old);
    b.respawn();
    c.respawn();
    assert_exits(c, 1, "its disk is an older copy");
    c.respawn();
    wait_says(c, "no leader confirms");
    a.respawn();
    cluster.wait_ready();
    assert_stored(&cluster.nodes[2], 200);
}

#[test]
fn a_journal_that_has_lost_its_end_forms_no_majority_with_a_node_that_was_down() {
    let mut cluster = healing_cluster();
    let [a, b, c] = &mut cluster.nodes[..] else {
        unreachable!()
    };
    b.stop();
    let (old, journal) = (disk::snapshot(c), c.data_dir().join("journal"));
    store(a, 100..200);
    c.stop();
    a.kill9();
    std::fs::remove_dir_all(&journal).unwrap();
    std::fs::rename(old.join("journal"), journal).unwrap();
    b.respawn();
    c.respawn();
    wait_says(c, "data that was already synced");
    a.respawn();
    cluster.wait_ready();
    assert_stored(&cluster.nodes[2], 200);
}

#[test]
fn a_node_keeps_the_commits_that_the_others_have_lost() {
    assert_fork_is_reported(|node| {
        for first in (100..200).step_by(10) {
            store(node, first..first + 10);
        }
        node.kill9();
        // A power cut may lose this file.
        std::fs::remove_file(node.data_dir().join("state/observed")).unwrap();
    });
}

/// The old copy forgets the elections after the restart, so both sides use the same terms.
#[test]
fn a_fork_within_one_term_is_reported() {
    assert_fork_is_reported(|node| {
        node.kill9();
        node.restart();
        wait_node_ready(node);
        store_and_wait_observed(node, 100..200);
        node.kill9();
    });
}

fn assert_fork_is_reported(store_and_die: impl FnOnce(&mut Broker)) {
    let mut cluster = healing_cluster();
    let [a, b, c] = &mut cluster.nodes[..] else {
        unreachable!()
    };
    b.stop();
    let old = disk::snapshot(c);
    store_and_die(a);
    c.kill9();
    disk::restore(c, &old);
    b.respawn();
    c.restart();
    b.wait_ready();
    wait_node_ready(b);

    a.respawn();
    a.wait_logged("its data is forked");
    wait_says(b, "node n1 is in quarantine");
    assert_eq!(
        admin::metric(b.admin(), "flotte_quarantined_nodes"),
        Some(1.0)
    );
    assert_eq!(ctl(b.admin(), &["doctor"]).1, Some(1));
    cluster.nodes.iter_mut().for_each(Broker::kill9);
    let a = &mut cluster.nodes[0];
    a.respawn();
    wait_says(a, "its data is forked");
    let (said, code) = ctl(a.admin(), &["recover", "--yes"]);
    assert_eq!(code, Some(0), "{said}");
    assert_stored(a, 200);
}

#[test]
fn an_operator_can_accept_an_old_disk() {
    let mut cluster = healing_cluster();
    let [a, b, c] = &mut cluster.nodes[..] else {
        unreachable!()
    };
    a.stop();
    let old = disk::snapshot(c);
    store_and_wait_observed(b, 100..200);
    b.kill9();
    c.kill9();
    disk::restore(c, &old);
    b.respawn();
    c.respawn();
    assert_exits(c, 1, "set `cluster.accept_old_disk`");
    c.set_env("FLOTTE_CLUSTER__ACCEPT_OLD_DISK", true);
    c.restart();
    wait_says(c, "remove the key");
    assert_stored(c, 200);
}

#[test]
fn a_clone_exits_for_good_and_disturbs_nobody() {
    let mut cluster = healing_cluster();
    let original = &cluster.nodes[2];
    let incarnation = || {
        admin::json(original.admin(), "/api/v1/status").unwrap()["nodes"][2]["incarnation"]
            .as_u64()
            .unwrap()
    };
    let before = incarnation();
    let mut clone = Launch::new("n3")
        .data_dir(&disk::snapshot(original))
        .env(REJOIN, true)
        .arg("--join")
        .arg(cluster.nodes[0].cluster().to_string())
        .spawn();
    assert_exits(&mut clone, 73, "is a clone");
    store(original, 100..200);
    assert_eq!(incarnation(), before);
    cluster.nodes[2].stop();
    clone.respawn();
    assert_exits(&mut clone, 73, "its data is cloned");
    cluster.nodes[2].restart();
    assert_stored(&cluster.nodes[2], 200);
}

#[test]
fn a_clone_does_not_evict_an_original_that_is_paused() {
    let cluster = healing_cluster();
    let (first, original) = (&cluster.nodes[0], &cluster.nodes[2]);
    let older = disk::snapshot(original);
    store(original, 100..200);
    for image in [Some(older), None] {
        original.pause();
        let image = image.unwrap_or_else(|| disk::copy_of(original.data_dir()));
        let clone = Launch::new("n3").data_dir(&image).env(REJOIN, true);
        let mut clone = clone.arg("--join").arg(first.cluster().to_string()).spawn();
        wait_says(first, "is down");
        clone.wait_logged("may be a clone");
        // By then, the streams to the original have ended.
        first.wait_logged("no handshake");
        original.resume();
        assert_exits(&mut clone, 73, "is a clone");
        wait_node_ready(original);
    }
    assert_stored(original, 200);
}

#[test]
fn nodes_from_one_used_image_report_each_other() {
    let mut first = Launch::new("first").bind("cluster", free_address()).start();
    let image = disk::snapshot(&first);
    for _ in 0..2 {
        first.stop();
        first.restart();
    }
    let second = Launch::new("second")
        .data_dir(&image)
        .arg("--join")
        .arg(first.cluster().to_string())
        .start();
    for node in [&first, &second] {
        wait_says(node, "has the id of this node");
        assert_eq!(ctl(node.admin(), &["doctor"]).1, Some(1));
    }
}

/// The small state goes back like this when its last record is damaged.
#[test]
fn a_single_node_with_an_outdated_state_does_not_start_empty() {
    let address = free_address();
    let mut node = Launch::new("single")
        .bind("cluster", address)
        .env(REJOIN, true)
        .env("FLOTTE_CLUSTER__BOOTSTRAP_EXPECT", 1)
        .arg("--join")
        .arg(address.to_string())
        .start();
    node.stop();
    let (old, state) = (disk::snapshot(&node), node.data_dir().join("state"));
    node.restart();
    node.stop();
    std::fs::remove_dir_all(&state).unwrap();
    std::fs::rename(old.join("state"), state).unwrap();
    for code in [1, 73] {
        node.respawn();
        assert_exits(&mut node, code, "older copy");
    }
    node.set_env("FLOTTE_CLUSTER__ACCEPT_OLD_DISK", true);
    node.restart();
    assert!(set_aside(&node).is_empty());
}
