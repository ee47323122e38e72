//! Short memory sends any number of queues to the disk. A short disk cuts the largest queue, counted with all its lanes.

use std::net::SocketAddr;
use std::ops::Range;

use flotte_tests::cluster::steady;
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, props, until,
};
use futures::future::join_all;
use serde_json::json;

use super::backlogs::{PATIENCE, abandon, come, drain, publisher};
use crate::backup::{backup, restore};
use crate::common::{publish_numbers, reconnect, take, wait_replicas_agree};
use crate::sinks::Hook;

fn with_memory(launch: Launch, memory: &str) -> Launch {
    launch.env("FLOTTE_SESSION__BACKLOG_MEMORY", memory)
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

/// Connects each client. It gets messages, and acknowledges none.
async fn stall(node: SocketAddr, ids: &[String]) -> Vec<Client> {
    let mut clients = Vec::new();
    for some in ids.chunks(50) {
        let some = some.iter().map(async |id| {
            let mut client = come(node, id).await;
            client.recv_publish().await;
            client
        });
        clients.extend(join_all(some).await);
    }
    clients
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
    let small = |launch| with_memory(steady(launch).comparing(), "4 MiB");
    let mut cluster = Cluster::start_with(small);
    let ids = block_on(sleeping(cluster.mqtt(0), "device", 300));
    block_on(fill(cluster.mqtt(1), &ids, 0..COUNT / 2, 5));
    block_on(async {
        let mut stalled = stall(cluster.mqtt(0), &ids).await;
        stalled.drain(..150).for_each(Client::cut);
        fill(cluster.mqtt(1), &ids, COUNT / 2..COUNT, 5).await;
        wait_replicas_agree(&cluster);
        for node in &cluster.nodes {
            assert!(metric(node, "flotte_backlog_memory_bytes") < f64::from(6 << 20));
        }
    });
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
fn abandoned_long_queues_cost_a_backend_and_sleeping_devices_nothing() {
    let node = with_memory(Launch::new("crowded"), "4 MiB").start();
    block_on(async {
        abandon_long_queues(&node).await;
        let devices = sleeping(node.mqtt(), "device", 50).await;
        fill(node.mqtt(), &devices, 0..20, 20).await;
        let backend = sleeping(node.mqtt(), "backend", 1).await;
        fill(node.mqtt(), &backend, 0..10_000, 500).await;
        assert!(metric(&node, "flotte_backlog_memory_bytes") < f64::from(4 << 20));
        assert_eq!(metric(&node, "flotte_copies_dropped_total"), 0.0);
        assert_whole(node.mqtt(), &backend, 10_000).await;
        assert_whole(node.mqtt(), &devices, 20).await;
    });
}

#[test]
fn clients_that_acknowledge_only_whole_batches_get_them_in_little_memory() {
    const BATCH: usize = 30;
    let node = with_memory(Launch::new("batches"), "1 MiB").start();
    block_on(async {
        let ids = sleeping(node.mqtt(), "device", 100).await;
        fill(node.mqtt(), &ids, 0..BATCH as u64, 10).await;
        let mut clients = stall(node.mqtt(), &ids).await;
        for client in &mut clients {
            for _ in 1..BATCH {
                client.recv_publish().await;
            }
        }
    });
}

#[test]
fn a_broadcast_to_many_sessions_goes_to_the_disk_if_that_has_room() {
    const COUNT: u64 = 1_000;
    for (disk, is_whole) in [("1 GiB", true), ("3 MiB", false)] {
        let node = with_memory(Launch::new("crowd"), "4 MiB")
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
                kept.iter().copied().eq(kept[0]..COUNT) && (kept.len() as u64 == COUNT) == is_whole,
                "{disk}: {}",
                kept.len()
            );
        });
    }
}

#[test]
fn broadcasts_that_fill_the_disk_cost_a_larger_queue_nothing() {
    const COUNT: u64 = 600;
    let node = with_memory(Launch::new("crowd"), "4 MiB")
        .env("FLOTTE_SESSION__BACKLOG_DISK", "3 MiB")
        .env("FLOTTE_SESSION__QUEUE_SPILL_MESSAGES", 200)
        .start();
    block_on(async {
        let ids = Vec::from_iter((0..300).map(|number| format!("gone-{number}")));
        for some in ids.chunks(50) {
            join_all(some.iter().map(|id| abandon(node.mqtt(), id, "all"))).await;
        }
        abandon(node.mqtt(), "backend", "#").await;
        let mut device = publisher(node.mqtt()).await;
        publish_numbers(&mut device, &topic_of("backend"), 0..COUNT).await;
        let is_cut = |sent: u64| {
            let session = admin::json(node.admin(), "/api/v1/sessions/gone-7").unwrap();
            session["queue"]["messages"].as_u64().unwrap() < sent / 2
        };
        let mut sent = 0;
        while !is_cut(sent) {
            assert!(sent < 100_000, "the broadcasts are never cut");
            publish_numbers(&mut device, "all", COUNT + sent..COUNT + sent + 100).await;
            sent += 100;
        }
        let kept = drain(node.mqtt(), "backend", COUNT - 1).await;
        assert_eq!(kept, Vec::from_iter(0..COUNT));
    });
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
