//! Many queues in a shortage: small ones lose nothing, lanes count together, and evictions send any queue to the disk.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use flotte_tests::broker::fresh_dir;
use flotte_tests::cluster::steady;
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{Broker, Cluster, Launch, Version, admin, block_on, connect, props, until};
use futures::future::join_all;
use serde_json::json;

use super::backlogs::{PATIENCE, abandon, drain, publisher};
use crate::backup::{backup, restore};
use crate::common::{ctl, publish_numbers, reconnect, take, wait_replicas_agree};
use crate::sinks::Hook;

/// Turns evictions on, which are unfinished.
fn evicting(launch: Launch, memory: &str) -> Launch {
    launch
        .env("UNFINISHED_FLOTTE_EVICTIONS", 1)
        .env("FLOTTE_SESSION__BACKLOG_MEMORY", memory)
}

/// A topic stays in memory, so a long one fills the memory with few messages.
fn topic_of(id: &str) -> String {
    format!("{id}/{}", "t".repeat(1_000))
}

/// Leaves a session for each number. Returns their ids.
async fn sleeping(node: SocketAddr, name: &str, count: u32) -> Vec<String> {
    let ids = Vec::from_iter((0..count).map(|number| format!("{name}-{number}")));
    for some in ids.chunks(50) {
        join_all(
            some.iter()
                .map(async |id| abandon(node, id, &format!("{id}/#")).await),
        )
        .await;
    }
    ids
}

/// Gives each session these numbers, `step` at a time.
async fn fill(node: SocketAddr, ids: &[String], numbers: Range<u64>, step: u64) {
    join_all(ids.chunks(ids.len().div_ceil(10)).map(async |ids| {
        let mut client = reconnect(node, Version::V5, connect(format!("for-{}", ids[0]))).await;
        client.patience = PATIENCE;
        for first in numbers.clone().step_by(step as usize) {
            for id in ids {
                publish_numbers(&mut client, &topic_of(id), first..first + step).await;
            }
        }
    }))
    .await;
}

async fn assert_whole(node: SocketAddr, ids: &[String], count: u64) {
    for some in ids.chunks(50) {
        join_all(some.iter().map(async |id| {
            assert_eq!(
                drain(node, id, count - 1).await,
                Vec::from_iter(0..count),
                "{id}"
            );
        }))
        .await;
    }
}

fn metric(node: &Broker, series: &str) -> f64 {
    admin::metrics(node.admin(), [series]).expect("an answer")[0]
}

#[test]
fn short_queues_of_many_times_the_memory_survive_a_kill_and_a_restore() {
    const COUNT: u64 = 60;
    let small = |launch| evicting(steady(launch).comparing(), "4 MiB");
    let mut cluster = Cluster::start_with(small);
    let ids = block_on(sleeping(cluster.mqtt(0), "device", 300));
    block_on(fill(cluster.mqtt(1), &ids, 0..COUNT, 5));
    wait_replicas_agree(&cluster);
    for node in &cluster.nodes {
        assert!(metric(node, "flotte_backlog_memory_bytes") < f64::from(4 << 20));
    }
    let file = backup(&cluster.nodes[2]);
    cluster.nodes.iter_mut().for_each(Broker::kill9);
    cluster.nodes.iter_mut().for_each(Broker::respawn);
    cluster.wait_ready();
    block_on(assert_whole(cluster.mqtt(2), &ids, COUNT));
    for node in &cluster.nodes {
        until_blocking(PATIENCE, "the end of the files", || {
            (metric(node, "flotte_chunks_bytes") == 0.0).then_some(())
        });
    }
    drop(cluster);

    let node = small(Launch::new("restored")).start();
    restore(&node, &file);
    until_blocking(PATIENCE, "the files", || {
        (metric(&node, "flotte_chunks_bytes") > 1e7).then_some(())
    });
    block_on(assert_whole(node.mqtt(), &ids, COUNT));
}

/// Leaves long queues whose clients have read a little.
async fn abandon_long_queues(node: &Broker) {
    let abandoned = sleeping(node.mqtt(), "abandoned", 8).await;
    for id in &abandoned {
        publish_numbers(&mut publisher(node.mqtt()).await, &topic_of(id), 0..3_000).await;
        let limits = props()
            .u16(prop::RECEIVE_MAXIMUM, 1_000)
            .u32(prop::SESSION_EXPIRY, 300);
        let mut reader =
            reconnect(node.mqtt(), Version::V5, connect(id).resume().props(limits)).await;
        take(&mut reader, 10).await;
        reader.cut();
    }
}

#[test]
fn the_heads_of_long_queues_cost_sleeping_devices_nothing() {
    let file = fresh_dir("heads").join("flotte.toml");
    let limit = |mib: u32| {
        std::fs::write(&file, format!("[session]\nbacklog_memory = '{mib} MiB'\n")).unwrap()
    };
    limit(60);
    let node = Launch::new("crowded")
        .env("FLOTTE_CONFIG", file.display())
        .start();
    block_on(async {
        abandon_long_queues(&node).await;
        limit(2);
        assert_eq!(ctl(node.admin(), &["reload"]).1, Some(0));
        let devices = sleeping(node.mqtt(), "device", 50).await;
        let mut backend = publisher(node.mqtt()).await;
        for id in &devices {
            publish_numbers(&mut backend, &format!("{id}/cmd"), 0..20).await;
        }
        // The node looks at its backlogs four times a second, and nothing shows a look that changes nothing.
        backend.expect_silence(Duration::from_secs(1)).await;
        let held = metric(&node, "flotte_backlog_memory_bytes");
        assert!(
            held > f64::from(3 << 20),
            "the heads take only {held} bytes"
        );
        assert_whole(node.mqtt(), &devices, 20).await;
    });
}

#[test]
fn with_evictions_abandoned_long_queues_cost_a_backend_nothing() {
    let node = evicting(Launch::new("crowded"), "16 MiB").start();
    block_on(async {
        abandon_long_queues(&node).await;
        let backend = sleeping(node.mqtt(), "backend", 1).await;
        fill(node.mqtt(), &backend, 0..10_000, 500).await;
        assert_eq!(metric(&node, "flotte_copies_dropped_total"), 0.0);
        assert_whole(node.mqtt(), &backend, 10_000).await;
    });
}

#[test]
fn a_broadcast_to_many_sessions_goes_to_the_disk_if_that_has_room() {
    const COUNT: u64 = 1_000;
    for (disk, is_whole) in [("1 GiB", true), ("3 MiB", false)] {
        let node = evicting(Launch::new("crowd"), "4 MiB")
            .env("FLOTTE_SESSION__BACKLOG_DISK", disk)
            .start();
        block_on(async {
            let ids = Vec::from_iter((0..150).map(|number| format!("gone-{number}")));
            for some in ids.chunks(50) {
                join_all(some.iter().map(|id| abandon(node.mqtt(), id, "all/#"))).await;
            }
            publish_numbers(
                &mut publisher(node.mqtt()).await,
                &topic_of("all"),
                0..COUNT,
            )
            .await;
            let fits =
                async || (metric(&node, "flotte_backlog_memory_bytes") < 4.6e6).then_some(());
            until(PATIENCE, "the limit", fits).await;
            let kept = drain(node.mqtt(), &ids[7], COUNT - 1).await;
            assert!(
                kept.is_sorted() && (kept.len() as u64 == COUNT) == is_whole,
                "{disk}: {}",
                kept.len()
            );
        });
    }
}

#[test]
fn a_sink_with_lanes_loses_before_a_backend_that_is_smaller_than_all_of_them() {
    const COUNT: u64 = 2_000;
    let node = Launch::new("full")
        .env("FLOTTE_SESSION__BACKLOG_DISK", "8 MiB")
        .start();
    let hook = Hook::add(&node, json!({ "paused": true }));
    block_on(async {
        let publishers = Vec::from_iter((0..24).map(|number| format!("device-{number}")));
        join_all(publishers.iter().map(async |id| {
            let mut client = reconnect(node.mqtt(), Version::V5, connect(id)).await;
            client.patience = PATIENCE;
            publish_numbers(&mut client, &topic_of(&hook.topic("a")), 0..400).await;
        }))
        .await;
        abandon(node.mqtt(), "backend", "backend/#").await;
        publish_numbers(
            &mut publisher(node.mqtt()).await,
            &topic_of("backend"),
            0..COUNT,
        )
        .await;
        let fits = async || {
            (metric(&node, "flotte_backlog_disk_bytes") <= f64::from(8 << 20)).then_some(())
        };
        until(PATIENCE, "the cut", fits).await;
        assert_whole(node.mqtt(), &["backend".into()], COUNT).await;
    });
    assert!(hook.get(&node, "")["queue"]["overflowed"].as_u64() > Some(0));
}
