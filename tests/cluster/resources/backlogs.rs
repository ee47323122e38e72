//! Durable queues carry a long absence, have limits by pattern, and give way when all of them together fill a node.

use std::net::SocketAddr;
use std::time::Duration;

use flotte_tests::broker::fresh_dir;
use flotte_tests::cluster::{launches, no_chunks, steady};
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, props, publish, until,
};

use crate::common::{ctl, numbers, publish_numbers, reconnect, take};

pub(super) const PATIENCE: Duration = Duration::from_secs(30);
/// The least memory that a queued message takes.
const MESSAGE_BYTES: u64 = 224;
/// What a copy of a broadcast counts against the disk limit, without its message.
const COPY_DISK_BYTES: u64 = 8;

/// The session outlives the longest test.
pub(super) async fn come(node: SocketAddr, id: &str) -> Client {
    let lasting = props().u32(prop::SESSION_EXPIRY, 86_400);
    let mut client = reconnect(node, Version::V5, connect(id).resume().props(lasting)).await;
    client.patience = PATIENCE;
    client
}

pub(super) async fn publisher(node: SocketAddr) -> Client {
    let mut client = reconnect(node, Version::V5, connect("publisher")).await;
    client.patience = PATIENCE;
    client
}

pub(super) async fn abandon(node: SocketAddr, id: &str, filter: &str) {
    let mut client = come(node, id).await;
    client.subscribe(filter, 1).await;
    client.leave().await;
}

/// The numbers in a queue, up to `last`.
pub(super) async fn drain(node: SocketAddr, id: &str, last: u64) -> Vec<u64> {
    let (mut client, mut found) = (come(node, id).await, Vec::new());
    while found.last() != Some(&last) {
        found.extend(numbers(&take(&mut client, 1).await));
    }
    found
}

fn queued(nodes: &[Broker]) -> u64 {
    let each = nodes
        .iter()
        .filter_map(|node| admin::metric(node.admin(), "flotte_copies_queued"));
    each.sum::<f64>() as u64
}

async fn until_queued_at_most(nodes: &[Broker], copies: u64) {
    let is_so = async || (queued(nodes) <= copies).then_some(());
    until(PATIENCE, "the largest queues give way", is_so).await;
}

#[test]
fn with_the_defaults_a_long_absence_loses_nothing() {
    const COUNT: u64 = 12_000;
    block_on(async {
        let node = Launch::new("away").start();
        abandon(node.mqtt(), "plain", "t").await;
        abandon(node.mqtt(), "member", "$share/jobs/t").await;
        publish_numbers(&mut publisher(node.mqtt()).await, "t", 0..COUNT).await;
        for id in ["plain", "member"] {
            let found = drain(node.mqtt(), id, COUNT - 1).await;
            assert!(
                found.iter().copied().eq(0..COUNT),
                "{id} has got {}",
                found.len()
            );
        }
    });
}

#[test]
fn a_reload_changes_the_limits_of_absent_sessions_and_shares_by_pattern() {
    const BEFORE: &str = "[session]\nqueue_max_messages = 4\n[[session.queue]]\nclient = 'new-*'\nmax_messages = 2\noverflow = 'drop-new'\n";
    const AFTER: &str = "[session]\nqueue_max_messages = 6\n[[session.queue]]\nclient = 'new-*'\nmax_messages = 3\noverflow = 'drop-new'\n\
                         [[session.queue]]\nshare = 'j?bs'\nmax_messages = 100\n";
    block_on(async {
        let file = fresh_dir("queue-rules").join("flotte.toml");
        std::fs::write(&file, BEFORE).unwrap();
        let cluster =
            Cluster::start_with(|launch| steady(launch).env("FLOTTE_CONFIG", file.display()));
        for (id, filter) in [("new-1", "t"), ("other", "t"), ("member", "$share/jobs/t")] {
            abandon(cluster.mqtt(0), id, filter).await;
        }
        let mut publisher = publisher(cluster.mqtt(1)).await;
        publish_numbers(&mut publisher, "t", 0..10).await;
        std::fs::write(&file, AFTER).unwrap();
        for node in &cluster.nodes {
            let (said, code) = ctl(node.admin(), &["reload"]);
            assert!(code == Some(0) && !said.contains("restart"), "{said}");
        }
        publish_numbers(&mut publisher, "t", 10..20).await;
        let node = cluster.mqtt(2);
        assert_eq!(drain(node, "other", 19).await, Vec::from_iter(14..20));
        assert_eq!(drain(node, "member", 19).await, Vec::from_iter(6..20));
        assert_eq!(drain(node, "new-1", 10).await, [0, 1, 10]);
    });
}

#[test]
fn the_largest_queue_gives_way_to_a_small_one() {
    const COUNT: u64 = 9_000;
    for (key, padding) in [
        ("FLOTTE_SESSION__BACKLOG_MEMORY", 0),
        ("FLOTTE_SESSION__BACKLOG_DISK", 200),
    ] {
        block_on(async {
            let nodes = [no_chunks(Launch::new("full")).env(key, "1 MiB").start()];
            let (node, large) = (nodes[0].mqtt(), format!("large{}", "-".repeat(padding)));
            abandon(node, "large", &large).await;
            abandon(node, "small", "small").await;
            let mut publisher = publisher(node).await;
            publish_numbers(&mut publisher, &large, 0..COUNT).await;
            until_queued_at_most(&nodes, (1 << 20) / MESSAGE_BYTES).await;
            publish_numbers(&mut publisher, "small", 0..500).await;
            until_queued_at_most(&nodes, (1 << 20) / MESSAGE_BYTES).await;
            assert_eq!(drain(node, "small", 499).await, Vec::from_iter(0..500));
            let kept = drain(node, "large", COUNT - 1).await;
            assert!(kept.len() > 2_000, "{key}: only {} are left", kept.len());
            assert!(kept.iter().copied().eq(kept[0]..COUNT));
        });
    }
}

#[test]
fn a_queue_that_refuses_keeps_what_it_has_acknowledged_when_the_node_is_full() {
    block_on(async {
        let node = no_chunks(Launch::new("refusing"))
            .env("FLOTTE_SESSION__BACKLOG_MEMORY", "1 MiB")
            .env("FLOTTE_SESSION__QUEUE", "client=backend;overflow=refuse")
            .start();
        abandon(node.mqtt(), "backend", "t").await;
        let mut publisher = publisher(node.mqtt()).await;
        publish_numbers(&mut publisher, "t", 0..4_000).await;
        let mut next = 4_000;
        loop {
            publisher
                .send(publish("t").qos1(1).payload(next.to_string()))
                .await;
            if publisher.recv_kind(4).await.reason() == 0x97 {
                break;
            }
            next += 1;
            assert!(next < 9_000, "the queue grows on");
        }
        assert_eq!(
            drain(node.mqtt(), "backend", next - 1).await,
            Vec::from_iter(0..next)
        );
    });
}

/// Each node lacks the replicas of some groups.
#[test]
fn abandoned_sessions_stay_within_the_limit_wherever_their_publisher_is() {
    const SESSIONS: u64 = 120;
    const COUNT: u64 = 3_000;
    const DISK_MAX: u64 = 1 << 20;
    const MEMORY_MAX: u64 = 4 << 20;
    block_on(async {
        let limited = |launch| {
            steady(launch)
                .env("FLOTTE_SESSION__BACKLOG_DISK", DISK_MAX)
                .env("FLOTTE_SESSION__BACKLOG_MEMORY", MEMORY_MAX)
                .spawn()
        };
        let nodes = launches(4).into_iter().map(limited).collect();
        let mut cluster = Cluster { nodes };
        cluster.wait_ready();
        let node = cluster.mqtt(0);
        let ids = Vec::from_iter((0..SESSIONS).map(|number| format!("gone-{number}")));
        futures::future::join_all(ids.iter().map(|id| abandon(node, id, "t"))).await;
        publish_numbers(&mut publisher(cluster.mqtt(3)).await, "t", 0..COUNT).await;
        for node in &cluster.nodes {
            until(PATIENCE, "the node is within its limits", async || {
                let series = ["flotte_backlog_disk_bytes", "flotte_backlog_memory_bytes"];
                let [disk, memory] = admin::metrics(node.admin(), series)?.map(|one| one as u64);
                ((1..=DISK_MAX).contains(&disk) && memory <= MEMORY_MAX).then_some(())
            })
            .await;
        }
        // Only the disk bounds the copies, as they can leave the memory. Three replicas of each lie on four nodes.
        until_queued_at_most(&cluster.nodes, DISK_MAX / COPY_DISK_BYTES * 4 / 3).await;
        let kept = drain(node, "gone-7", COUNT - 1).await;
        assert!(
            kept.len() > 50 && kept.iter().copied().eq(kept[0]..COUNT),
            "{kept:?}"
        );
    });
}

#[test]
fn a_node_that_starts_with_more_than_its_limit_keeps_it() {
    const COUNT: u64 = 9_000;
    block_on(async {
        let mut node = no_chunks(Launch::new("smaller")).start();
        abandon(node.mqtt(), "backend", "t").await;
        publish_numbers(&mut publisher(node.mqtt()).await, "t", 0..COUNT).await;
        node.kill9();
        node.set_env("FLOTTE_SESSION__BACKLOG_MEMORY", "1 MiB");
        node.restart();
        let mut client = reconnect(node.mqtt(), Version::V5, connect("idle")).await;
        // The node looks at its backlogs five times a second, and nothing shows a look that changes nothing.
        client.expect_silence(Duration::from_secs(1)).await;
        assert_eq!(
            drain(node.mqtt(), "backend", COUNT - 1).await.len() as u64,
            COUNT
        );
    });
}
