//! A member of a shared subscription that hangs or is busy keeps only the jobs that it was sent.

use std::net::SocketAddr;
use std::time::Duration;

use flotte_tests::wire::prop;
use flotte_tests::{Client, Cluster, Launch, Version, block_on, connect, fresh, props};

use crate::common::{numbers, on_shared, publish_numbers, reconnect, take};
use crate::routing::durable_shares::say;
use crate::routing::shared::RECOVERY;

const DURABLE: u32 = 300;
const LIVE: u32 = 0;

/// A member of these subscriptions, with this Receive Maximum and Session Expiry Interval.
async fn worker(
    node: SocketAddr,
    window: u16,
    expiry_s: u32,
    topics: &[String],
    qos: u8,
) -> Client {
    let limits = props()
        .u16(prop::RECEIVE_MAXIMUM, window)
        .u32(prop::SESSION_EXPIRY, expiry_s);
    let mut worker = reconnect(node, Version::V5, connect(fresh("w")).props(limits)).await;
    worker.patience = 2 * RECOVERY;
    for topic in topics {
        worker.subscribe(format!("$share/g/{topic}"), qos).await;
    }
    worker
}

/// Asserts that the two have got each number below `end` once.
fn assert_all(mut held: Vec<u64>, done: Vec<u64>, end: u64) {
    held.extend(done);
    held.sort_unstable();
    assert!(held.iter().copied().eq(0..end), "{held:?}");
}

/// The publisher stays less than the limit ahead of the healthy member.
#[test]
fn a_hanging_member_costs_no_job_of_a_limited_queue() {
    const WINDOW: u16 = 5;
    const JOBS: u64 = 1_000;
    for (strategy, overflow) in [
        ("hash-topic", "drop-old"),
        ("hash-topic", "drop-new"),
        ("sticky", "drop-old"),
    ] {
        block_on(async {
            let node = Launch::new("hanging")
                .env("FLOTTE_SHARED__STRATEGY", strategy)
                .env("FLOTTE_SESSION__OVERFLOW", overflow)
                .env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", 400)
                .start();
            let topics = ["jobs/+".to_owned()];
            let mut hanging = worker(node.mqtt(), WINDOW, DURABLE, &topics, 1).await;
            let mut healthy = worker(node.mqtt(), 32, DURABLE, &topics, 1).await;
            let mut publisher = reconnect(node.mqtt(), Version::V5, connect("publisher")).await;
            let mut done = Vec::new();
            for first in (0..JOBS).step_by(20) {
                publish_numbers(&mut publisher, &format!("jobs/{first}"), first..first + 20).await;
                let due = (first as usize).saturating_sub(250 + done.len());
                done.extend(numbers(&take(&mut healthy, due).await));
            }
            let rest = JOBS as usize - usize::from(WINDOW) - done.len();
            done.extend(numbers(&take(&mut healthy, rest).await));
            assert_all(numbers(&hanging.collect_to_fence().await), done, JOBS);
        });
    }
}

#[test]
fn the_jobs_that_wait_at_a_hanging_live_member_go_to_another_node() {
    on_shared(async |cluster| {
        let topics = [fresh("t")];
        let mut hanging = worker(cluster.mqtt(0), 1, LIVE, &topics, 1).await;
        let mut healthy = worker(cluster.mqtt(1), 100, LIVE, &topics, 1).await;
        say(cluster.mqtt(2), &topics[0], 1, 0, 40).await;
        let mut done = numbers(&take(&mut healthy, 39).await);
        say(cluster.mqtt(2), &topics[0], 1, 40, 50).await;
        done.extend(numbers(&take(&mut healthy, 10).await));
        assert_all(numbers(&hanging.collect_to_fence().await), done, 50);
    });
}

#[test]
fn a_busy_member_of_five_subscriptions_leaves_their_jobs_to_an_idle_one() {
    on_shared(async |cluster| {
        for qos in [1, 2] {
            let topics: Vec<String> = (0..5).map(|_| fresh("t")).collect();
            let mut busy = worker(cluster.mqtt(0), 1, DURABLE, &topics, qos).await;
            for (number, topic) in (0..).zip(&topics) {
                say(cluster.mqtt(2), topic, qos, number, number + 1).await;
            }
            let held = numbers(&[busy.recv_publish().await]);
            let mut idle = worker(cluster.mqtt(1), 1, DURABLE, &topics, qos).await;
            assert_all(held, numbers(&take(&mut idle, 4).await), 5);
        }
    });
}

/// While the node halts, its replicas of the queues and of the sessions fall behind by different amounts.
#[test]
fn a_worker_holds_no_more_qos_2_jobs_than_it_is_sent() {
    const WINDOW: usize = 10;
    const JOBS: u64 = 30;
    let cluster = Cluster::start_steady();
    let halting = cluster.follower();
    let other = cluster.mqtt((halting + 1) % 3);
    block_on(async {
        let mut workers = Vec::new();
        for _ in 0..8 {
            let topics = [fresh("t")];
            workers.push((
                worker(cluster.mqtt(halting), WINDOW as u16, DURABLE, &topics, 2).await,
                topics,
            ));
        }
        cluster.nodes[halting].pause();
        let resumed = async {
            tokio::time::sleep(Duration::from_millis(300)).await;
            cluster.nodes[halting].resume();
        };
        let published = workers
            .iter()
            .map(|(_, topics)| say(other, &topics[0], 2, 0, JOBS));
        tokio::join!(resumed, futures::future::join_all(published));
        for (mut dying, topics) in workers {
            let mut held = Vec::new();
            for _ in 0..WINDOW {
                held.push(dying.recv_publish().await);
            }
            dying.cut();
            let mut heir = worker(other, 100, DURABLE, &topics, 2).await;
            let done = take(&mut heir, JOBS as usize - WINDOW).await;
            assert_all(numbers(&held), numbers(&done), JOBS);
        }
    });
}

#[test]
fn a_returning_worker_gets_no_qos_2_jobs_beside_its_open_ones() {
    on_shared(async |cluster| {
        let (id, topics) = (fresh("w"), [fresh("t")]);
        let limits = props()
            .u16(prop::RECEIVE_MAXIMUM, 2)
            .u32(prop::SESSION_EXPIRY, DURABLE);
        let packet = connect(&id).resume().props(limits);
        let mut held = Vec::new();
        for node in 0..3 {
            let mut crashing = reconnect(cluster.mqtt(node), Version::V5, packet.clone()).await;
            if node == 0 {
                crashing
                    .subscribe(format!("$share/g/{}", topics[0]), 2)
                    .await;
                say(cluster.mqtt(1), &topics[0], 2, 0, 10).await;
            }
            held = numbers(&[crashing.recv_publish().await, crashing.recv_publish().await]);
            crashing.expect_silence(Duration::from_millis(300)).await;
            crashing.cut();
        }
        let mut heir = worker(cluster.mqtt(0), 100, DURABLE, &topics, 2).await;
        assert_all(held, numbers(&take(&mut heir, 8).await), 10);
    });
}
