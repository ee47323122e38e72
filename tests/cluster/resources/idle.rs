//! In an idle cluster the heartbeats of all groups share frames. `tests/bench/run --only cluster-idle` limits its CPU time.

use std::time::{Duration, Instant};

use flotte_tests::cluster::{DEFAULT_DOWN_AFTER, steady};
use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Cluster, Version, admin, block_on, publish};

use crate::large::without_replica::start;

/// Long enough to include lease renewals and periodic tasks.
const WATCHED: Duration = Duration::from_secs(10);
/// Until elections and first snapshots are over.
const SETTLED: Duration = Duration::from_secs(3);

/// A node's counters since its start.
#[derive(Clone, Copy)]
struct Sent {
    frames: f64,
    messages: f64,
}

impl Sent {
    fn of(node: &Broker) -> Self {
        let metric = |name| admin::metric(node.admin(), name).unwrap_or_default();
        Self {
            frames: metric("flotte_control_frames_sent_total"),
            messages: metric("flotte_control_messages_sent_total"),
        }
    }

    fn all(cluster: &Cluster) -> Vec<Self> {
        cluster.nodes.iter().map(Self::of).collect()
    }
}

/// Three nodes with nine groups. Without batching, every heartbeat and every reply would need its own frame.
#[test]
fn heartbeats_of_all_groups_share_frames() {
    let cluster = Cluster::start_steady();
    cluster.leader();
    std::thread::sleep(SETTLED);
    let begin = Instant::now();
    let before = Sent::all(&cluster);
    std::thread::sleep(WATCHED);
    let after = Sent::all(&cluster);
    let seconds = begin.elapsed().as_secs_f64();
    let sum = |of: fn(&Sent) -> f64| {
        let ended: f64 = after.iter().map(of).sum();
        ended - before.iter().map(of).sum::<f64>()
    };
    let (frames, messages) = (sum(|s| s.frames), sum(|s| s.messages));
    let counts = format!("{frames} frames with {messages} messages in {seconds:.1} s");
    assert!(
        messages > 100.0 * WATCHED.as_secs_f64(),
        "heartbeats are counted: {counts}"
    );
    assert!(frames < 0.72 * messages, "too little batching: {counts}");
}

/// The meta leader answers four renewals of each node in a second. Apart from that, it talks only to the voters.
#[test]
#[ignore = "starts nine nodes: tests/run --long runs it"]
fn a_further_node_costs_the_busiest_one_only_its_renewals() {
    const NODES: usize = 9;
    let cluster = start(NODES, |_, launch| {
        launch
            .down_after(DEFAULT_DOWN_AFTER)
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", 1)
    });
    let mut rates = Vec::new();
    // Elections and moves may go on for a while.
    let is_quiet = (0..10).any(|_| {
        let (begin, before) = (Instant::now(), Sent::all(&cluster));
        std::thread::sleep(Duration::from_secs(2));
        let sent = Sent::all(&cluster).into_iter().zip(before);
        let most = sent
            .map(|(after, before)| after.messages - before.messages)
            .fold(0.0, f64::max);
        let rate = most / begin.elapsed().as_secs_f64();
        rates.push(rate);
        // That is 32 answers, and 10 heartbeats to each of up to 4 voters and 5 to each of 2 replicas.
        rate < 100.0
    });
    assert!(
        is_quiet,
        "messages of the busiest node in a second: {rates:?}"
    );
}

#[test]
#[ignore = "waits until a link is idle: tests/run --long runs it"]
fn an_idle_link_of_a_large_cluster_closes_and_opens_again() {
    let cluster = start(6, |_, launch| steady(launch));
    let series = r#"flotte_cluster_connections{transport="plain"}"#;
    let wait_for = |count: f64| {
        until_blocking(
            Duration::from_secs(60),
            &format!("{count} connections"),
            || (admin::metric(cluster.nodes[0].admin(), series)? == count).then_some(()),
        );
    };
    block_on(async {
        let mut subscriber = cluster.client(1, Version::V5).await;
        subscriber.subscribe("idle", 1).await;
        let mut publisher = cluster.client(0, Version::V5).await;
        for (payload, qos) in [("first", 1), ("second", 0), ("third", 1)] {
            wait_for(10.0);
            let message = publish("idle").payload(payload);
            match qos {
                0 => publisher.send(message).await,
                _ => publisher.publish(message.qos1(1)).await,
            }
            subscriber.take(payload).await;
            wait_for(11.0);
        }
    });
}
