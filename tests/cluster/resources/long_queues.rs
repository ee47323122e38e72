//! Long queues live in chunks on disk: through kills, absences, damage, a recovery and an upgrade.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use flotte_tests::cluster::{launches, steady, wait_node_ready};
use flotte_tests::faults::disk;
use flotte_tests::release::Release;
use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Cluster, Launch, admin, block_on};

use super::backlogs::{PATIENCE, abandon, drain, publisher};
use crate::common::{ctl, publish_numbers};
use crate::membership::recovery::recover;

/// A chunk has 35 messages with a topic of this size.
const TOPIC_BYTES: u64 = 30_000;
/// So many messages cause a snapshot.
const COUNT: u64 = 1_400;

fn small(launch: Launch) -> Launch {
    steady(launch)
        .env("FLOTTE_CLUSTER__SESSION_GROUPS", 1)
        .env("FLOTTE_SESSION__BACKLOG_MEMORY", "24 MiB")
}

fn fill(node: &Broker, numbers: Range<u64>) {
    block_on(async {
        if numbers.start == 0 {
            abandon(node.mqtt(), "backend", "#").await;
        }
        let mut client = publisher(node.mqtt()).await;
        for first in numbers.step_by(100) {
            publish_numbers(
                &mut client,
                &"t".repeat(TOPIC_BYTES as usize),
                first..first + 100,
            )
            .await;
        }
    });
}

fn assert_whole(node: &Broker, count: u64) {
    let found = block_on(drain(node.mqtt(), "backend", count - 1));
    assert!(
        found.iter().copied().eq(0..count),
        "{} messages",
        found.len()
    );
}

/// The oldest comes first.
fn chunks(node: &Broker) -> Vec<PathBuf> {
    let mut files = disk::named(&node.data_dir().join("snapshots/chunks"), ".chunk");
    files.sort_by_cached_key(|path| {
        path.file_name()?
            .to_str()?
            .split('-')
            .nth(1)?
            .parse::<u64>()
            .ok()
            .map(|index| (index, path.clone()))
    });
    files
}

fn wait_metric(node: &Broker, series: &str, is_wanted: impl Fn(f64) -> bool) {
    until_blocking(PATIENCE, series, || {
        admin::metric(node.admin(), series).filter(|value| is_wanted(*value))
    });
}

fn wait_snapshot(node: &Broker) {
    wait_metric(node, "flotte_raft_snapshot_bytes{group=\"1\"}", |bytes| {
        bytes > 0.0
    });
}

#[test]
fn a_queue_larger_than_its_memory_survives_the_kill_of_all_nodes_and_frees_the_disk() {
    let mut cluster = Cluster::start_with(small);
    fill(&cluster.nodes[0], 0..COUNT);
    cluster.nodes.iter().for_each(wait_snapshot);
    cluster.nodes.iter_mut().for_each(Broker::kill9);
    // No snapshot has synced the last file, so a power cut may leave any part of it.
    for (node, bytes) in cluster.nodes.iter().zip([0, 1, 500_000]) {
        disk::cut(chunks(node).last().unwrap(), bytes);
    }
    cluster.nodes.iter_mut().for_each(Broker::respawn);
    cluster.wait_ready();
    assert_whole(&cluster.nodes[1], COUNT);
    for node in &cluster.nodes {
        wait_metric(node, "flotte_chunks_bytes", |bytes| bytes == 0.0);
        assert!(chunks(node).is_empty());
    }
}

#[test]
fn at_the_disk_limit_the_long_queue_loses_its_oldest_chunks_and_a_short_one_nothing() {
    let node = small(Launch::new("limited"))
        .env("FLOTTE_SESSION__BACKLOG_DISK", "12 MiB")
        .start();
    block_on(async {
        abandon(node.mqtt(), "device", "a/b").await;
        publish_numbers(&mut publisher(node.mqtt()).await, "a/b", 0..100).await;
    });
    fill(&node, 0..COUNT);
    wait_metric(&node, "flotte_backlog_disk_bytes", |bytes| {
        bytes <= f64::from(12 << 20)
    });
    assert_eq!(block_on(drain(node.mqtt(), "device", 99)).len(), 100);
    // Without chunks, the limit would hold 420 messages.
    let kept = block_on(drain(node.mqtt(), "backend", COUNT - 1));
    assert!((600..900).contains(&kept.len()), "{}", kept.len());
    assert!(kept.iter().copied().eq(kept[0]..COUNT), "{kept:?}");
}

#[test]
fn the_list_of_sessions_says_how_long_an_outage_the_disk_would_carry() {
    let node = Launch::new("planner").start();
    block_on(abandon(node.mqtt(), "backend", "#"));
    until_blocking(PATIENCE, "the estimate", || {
        block_on(async { publish_numbers(&mut publisher(node.mqtt()).await, "t", 0..10).await });
        ctl(node.admin(), &["sessions"])
            .0
            .contains("its disk would carry an outage of")
            .then_some(())
    });
}

#[test]
fn a_node_that_was_away_fetches_only_the_chunks_that_it_lacks() {
    const MISSED: u64 = 4_800;
    let mut cluster = Cluster::start_with(small);
    fill(&cluster.nodes[0], 0..2 * COUNT);
    wait_snapshot(&cluster.nodes[2]);
    cluster.nodes[2].stop();
    fill(&cluster.nodes[0], 2 * COUNT..2 * COUNT + MISSED);
    cluster.nodes[2].respawn();
    cluster.wait_ready();
    until_blocking(PATIENCE, "all chunks", || {
        (chunks(&cluster.nodes[2]).len() == chunks(&cluster.nodes[0]).len()).then_some(())
    });
    let sent = cluster.nodes.iter().filter_map(|node| {
        admin::metric(
            node.admin(),
            "flotte_raft_snapshot_sent_bytes_total{group=\"1\"}",
        )
    });
    let part = sent.sum::<f64>() / (MISSED * TOPIC_BYTES) as f64;
    assert!((0.3..1.2).contains(&part), "{part} of what it has missed");
    assert_whole(&cluster.nodes[2], 2 * COUNT + MISSED);
}

#[test]
fn each_node_fetches_its_damaged_and_missing_chunks_from_the_others() {
    let cluster = Cluster::start_with(small);
    fill(&cluster.nodes[0], 0..COUNT);
    for (number, node) in cluster.nodes.iter().enumerate() {
        wait_snapshot(node);
        let files = chunks(node);
        disk::flip(&files[number], 1_000);
        fs::remove_file(&files[(number + 1) % 3]).unwrap();
    }
    assert_whole(&cluster.nodes[0], COUNT);
    for node in &cluster.nodes {
        wait_metric(node, "flotte_damaged_files_total", |count| count == 2.0);
        wait_metric(node, "flotte_backlog_disk_bytes", |bytes| bytes == 0.0);
    }
}

#[test]
fn a_single_node_counts_the_messages_of_a_damaged_chunk_and_delivers_all_others() {
    let node = small(Launch::new("alone")).start();
    fill(&node, 0..COUNT);
    wait_snapshot(&node);
    disk::flip(&chunks(&node)[3], 1_000);
    let found = block_on(drain(node.mqtt(), "backend", COUNT - 1));
    assert!(
        found.is_sorted() && found.len() as u64 == COUNT - 35,
        "{}",
        found.len()
    );
    node.wait_logged("its queued messages are lost");
    wait_metric(&node, "flotte_copies_dropped_total", |count| count == 35.0);
}

#[test]
fn a_chunk_that_was_lost_before_a_node_joined_is_no_damage_at_that_node() {
    let first = small(Launch::new("first")).start();
    fill(&first, 0..2 * COUNT);
    wait_snapshot(&first);
    disk::flip(&chunks(&first)[3], 1_000);
    // These displace the log from which the others could make the chunk again.
    fill(&first, 2 * COUNT..4 * COUNT);
    let join = |name| {
        small(Launch::new(name))
            .arg("--join")
            .arg(first.cluster().to_string())
            .start()
    };
    let (second, mut third) = (join("second"), join("third"));
    for node in [&second, &third] {
        node.wait_logged("its queued messages are lost");
    }
    until_blocking(PATIENCE, "three replicas", || {
        let shape = admin::json(first.admin(), "/api/v1/cluster/shape")?;
        (shape["done"] == true && shape["groups"][0]["nodes"].as_array()?.len() == 3).then_some(())
    });
    third.stop();
    third.restart();
    let found = block_on(drain(third.mqtt(), "backend", 4 * COUNT - 1));
    assert_eq!(found.len() as u64, 4 * COUNT - 35);
    assert_eq!(
        admin::metrics(third.admin(), ["flotte_damaged_files_total"]),
        Some([0.0])
    );
}

#[test]
fn a_new_node_does_not_make_a_lost_chunk_again_from_the_log() {
    let first = small(Launch::new("first")).start();
    fill(&first, 0..COUNT);
    wait_snapshot(&first);
    disk::flip(&chunks(&first)[3], 1_000);
    until_blocking(PATIENCE, "the verdict", || {
        ctl(first.admin(), &["doctor"]);
        first.logged("its queued messages are lost").then_some(())
    });
    let joining = small(Launch::new("second")).arg("--join");
    let second = joining.arg(first.cluster().to_string()).start();
    second.wait_logged("its queued messages are lost");
}

#[test]
fn a_recovery_keeps_the_chunks_and_a_new_node_copies_them() {
    let mut cluster = Cluster::start_with(small);
    fill(&cluster.nodes[0], 0..COUNT);
    wait_snapshot(&cluster.nodes[0]);
    cluster.nodes[1..].iter_mut().for_each(Broker::stop);
    let survivor = &cluster.nodes[0];
    until_blocking(PATIENCE, "the loss of the majority", || {
        (ctl(survivor.admin(), &["recover", "--dry-run"]).1 == Some(0)).then_some(())
    });
    recover(survivor, &[]);
    wait_node_ready(survivor);
    let second = small(Launch::new("second"))
        .arg("--join")
        .arg(survivor.cluster().to_string())
        .start();
    wait_snapshot(&second);
    assert_eq!(chunks(&second).len(), chunks(survivor).len());
    assert_whole(&second, COUNT);
}

#[test]
#[ignore = "builds 0.4.0: tests/run --long runs it"]
fn the_backlog_of_0_4_0_goes_into_chunks_after_a_rolling_upgrade() {
    let Some(old) = Release::V0_4_0.binary_or_skip() else {
        return;
    };
    let nodes = launches(3)
        .into_iter()
        .map(|launch| steady(launch).program(&old).spawn());
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    cluster.wait_ready();
    for (number, first) in (0..3).zip([0, COUNT, 2 * COUNT]) {
        fill(&cluster.nodes[0], first..first + COUNT);
        assert!(
            !cluster.nodes[0]
                .data_dir()
                .join("snapshots/chunks")
                .exists()
        );
        cluster.nodes[number].stop();
        cluster.nodes[number].take_binary_under_test();
        cluster.nodes[number].respawn();
        cluster.wait_ready();
    }
    fill(&cluster.nodes[0], 3 * COUNT..3 * COUNT + 100);
    wait_metric(&cluster.nodes[0], "flotte_backlog_memory_bytes", |bytes| {
        bytes < 4e6
    });
    assert_whole(&cluster.nodes[1], 3 * COUNT + 100);
}
