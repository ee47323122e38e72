//! Large messages for durable sessions. They enter the log in parts, between other entries, and are queued whole.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Cluster, Launch, Version, admin, block_on, fresh, publish};

use super::wire::{Raw, noise};
use super::{MIB, Pair, forget_peak, is_long, memory, with_large_packets};
use crate::common::{durable, reconnect};

/// Memory allowed in addition to the message, for log entries in flight and for other clients' messages.
const BESIDE: usize = 96 * MIB;

/// Puts all sessions into one group, so that the large message delays them all equally.
fn in_one_group(launch: Launch) -> Launch {
    with_large_packets(launch)
        .env("FLOTTE_CLUSTER__SESSION_GROUPS", 1)
        // Otherwise the next small message would evict the large one from the queue.
        .env("FLOTTE_SESSION__QUEUE_MAX_BYTES", "512 MiB")
}

/// A directory in memory, if there is enough. Three nodes that write to one virtual disk wait over 100 ms for some syncs, and
/// a latency would then measure that disk instead of the order in the log.
fn dir_in_memory() -> tempfile::TempDir {
    let free = rustix::fs::statvfs("/dev/shm").map_or(0, |fs| fs.f_bavail * fs.f_frsize);
    let dir = if free > (2 + 2 * u64::from(is_long())) << 30 {
        tempfile::tempdir_in("/dev/shm")
    } else {
        tempfile::tempdir()
    };
    dir.expect("a directory can be made")
}

fn open(cluster: &Cluster, node: usize, id: &str) -> (Raw, bool) {
    Raw::open(cluster.mqtt(node), &durable(Version::V311, id))
}

/// A publisher, and a subscriber with a durable session.
fn pair(cluster: &Cluster) -> Pair {
    let (subscriber, _) = open(cluster, 2, &fresh("pair"));
    Pair::of(Raw::connect(cluster.mqtt(1)), subscriber)
}

/// Waits until the group holds `count` partly replicated messages.
fn wait_coming(cluster: &Cluster, count: f64) {
    until_blocking(Duration::from_secs(60), "parts of messages", || {
        let nodes = cluster.nodes.iter();
        let coming =
            nodes.filter_map(|node| admin::metric(node.admin(), "flotte_kept_coming_messages"));
        (coming.sum::<f64>() == count).then_some(())
    });
}

#[test]
fn large_message_is_queued_for_an_offline_client_without_blocking_others() {
    let bytes = if is_long() { 200 * MIB } else { 80 * MIB };
    let dir = dir_in_memory();
    let mut cluster =
        Cluster::start_with(|launch| in_one_group(launch).data_dir(&dir.path().join(fresh("n"))));
    let (id, topic, payload) = (fresh("d"), fresh("large"), noise(bytes, 1));
    let (mut subscriber, _) = open(&cluster, 1, &id);
    subscriber.subscribe(&topic);
    subscriber.leave();
    let others = pair(&cluster);
    let mut publisher = Raw::connect(cluster.mqtt(0)).patient();
    let nodes = cluster.nodes.iter();
    let before: Vec<usize> = nodes.map(|node| memory(node, "VmRSS:")).collect();
    cluster.nodes.iter().for_each(forget_peak);
    let begin = Instant::now();
    publisher.publish(&topic, 1, 1, &payload);
    publisher.publish(&topic, 1, 2, b"behind it");
    publisher.recv_puback(1);
    eprintln!("{bytes} bytes are committed after {:?}", begin.elapsed());
    publisher.recv_puback(2);
    // The other clients' messages are committed too, and each may have to wait for a part of the large one.
    others.report("beside a large message that is queued");
    for (node, before) in cluster.nodes.iter().zip(before) {
        let grown = memory(node, "VmHWM:").saturating_sub(before);
        eprintln!("{} grew by {} MiB", node.name(), grown / MIB);
        assert!(
            grown < 3 * bytes + BESIDE,
            "{} grew by {grown}",
            node.name()
        );
    }
    cluster.nodes.iter_mut().for_each(Broker::kill9);
    cluster.nodes.iter_mut().for_each(Broker::respawn);
    cluster.wait_ready();
    let (mut subscriber, is_present) = open(&cluster, 2, &id);
    assert!(is_present);
    assert!(!subscriber.take(&payload), "sent twice");
    assert!(!subscriber.take(b"behind it"), "sent twice");
    subscriber.leave();
}

/// The incomplete message is discarded, and the client sends it again through another node.
#[test]
fn partial_message_is_discarded_when_its_node_crashes() {
    let mut cluster = Cluster::start_with(in_one_group);
    let (id, topic, payload) = (fresh("d"), fresh("large"), noise(40 * MIB, 2));
    let (mut subscriber, _) = open(&cluster, 1, &id);
    subscriber.subscribe(&topic);
    for _ in 0..if is_long() { 2 } else { 1 } {
        let publisher = Raw::connect(cluster.mqtt(0));
        let (sent, topic) = (Arc::clone(&payload), topic.clone());
        let sending = thread::spawn(move || publisher.try_publish(&topic, 1, 1, &sent));
        wait_coming(&cluster, 1.0);
        cluster.nodes[0].kill9();
        let _ = sending.join().expect("it only sends");
        wait_coming(&cluster, 0.0);
        cluster.nodes[0].restart();
    }
    let mut publisher = Raw::connect(cluster.mqtt(2));
    publisher.publish(&topic, 1, 1, &payload);
    publisher.recv_puback(1);
    publisher.publish(&topic, 1, 2, b"last");
    publisher.recv_puback(2);
    assert!(!subscriber.take(&payload), "sent twice");
    assert!(!subscriber.take(b"last"), "sent twice");
}

#[test]
fn large_qos_2_publish_survives_a_crash_of_its_node() {
    block_on(async {
        let mut cluster = Cluster::start_with(in_one_group);
        let (topic, payload) = (fresh("t"), noise(3 * MIB, 3));
        let mut subscriber =
            reconnect(cluster.mqtt(1), Version::V5, durable(Version::V5, "s")).await;
        subscriber.subscribe(&topic, 2).await;
        let mut publisher =
            reconnect(cluster.mqtt(0), Version::V5, durable(Version::V5, "p")).await;
        publisher.patience = Duration::from_secs(30);
        subscriber.patience = Duration::from_secs(30);
        for (id, text) in [(1, &payload[..]), (2, b"small")] {
            let message = publish(&topic).qos_bits(2, id).payload(text);
            publisher.publish(message).await;
        }
        cluster.nodes[0].kill9();
        for text in [&payload[..], b"small"] {
            let message = subscriber.recv_publish().await;
            assert!(
                message.payload() == text,
                "{} bytes",
                message.payload().len()
            );
            subscriber.acknowledge(&message).await;
        }
        subscriber.leave().await;
    });
}
