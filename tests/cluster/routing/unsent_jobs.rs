//! Jobs that a worker can no longer be sent after it has returned. They go to another worker.

use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Connect, Launch, Received, Version, admin, block_on, connect, props, pubcomp,
    publish,
};

use crate::backup::{backup, restore};
use crate::common::{durable, publish_numbers};
use crate::routing::durable_shares::{come, say, take_from};

const SHARE: &str = "$share/g/jobs";
/// The worker's own messages. It reads only a part of them before the job has moved.
const OWN: u64 = 5_000;

fn start() -> Broker {
    Launch::new("unsent")
        .env("FLOTTE_LISTENER__TENANT__BIND", "127.0.0.1:0")
        .env("FLOTTE_LISTENER__TENANT__MOUNTPOINT", "site")
        .start()
}

/// Leaves job 7 in the session of `first`, behind the client's own messages. Returns that client, and the own message that is open.
async fn strand_job(node: &Broker) -> (Client, Received) {
    let limits = props()
        .u16(prop::RECEIVE_MAXIMUM, 1)
        .u32(prop::SESSION_EXPIRY, 300);
    let mut first = Client::connect(node.mqtt(), Version::V5, connect("first").props(limits)).await;
    first.subscribe("own", 1).await;
    first.subscribe(SHARE, 2).await;
    let mut source = Client::connect(node.mqtt(), Version::V5, connect("source")).await;
    publish_numbers(&mut source, "own", 0..OWN).await;
    let job = publish("jobs").qos2(1).payload(format!("{:0400}", 7));
    source.publish(job).await;
    loop {
        let own = first.recv_publish().await;
        assert!(own.payload().len() < 400, "the job has passed");
        let (_, metrics) = admin::get(node.admin(), "/metrics").unwrap();
        if metrics.contains(",reason=\"share_moved\"} 1\n") {
            return (first, own);
        }
        first.acknowledge(&own).await;
    }
}

/// The ways in which the worker returns and cannot get its job: a listener, and a CONNECT.
fn returns() -> [(Option<&'static str>, Connect); 3] {
    let small = props()
        .u32(prop::MAXIMUM_PACKET_SIZE, 200)
        .u32(prop::SESSION_EXPIRY, 300);
    [
        (None, connect("first").resume().props(small)),
        (None, connect("first")),
        (Some("tenant"), durable(Version::V5, "first")),
    ]
}

async fn expect_job_elsewhere(node: &Broker, (listener, packet): (Option<&str>, Connect)) {
    let mut second = come(node.mqtt(), "second").await;
    second.subscribe(SHARE, 2).await;
    let address = listener.map_or(node.mqtt(), |name| node.listener(name));
    let mut first = Client::connect(address, Version::V5, packet).await;
    let answer = async {
        loop {
            match first.next().await {
                own if own.is_publish() => first.acknowledge(&own).await,
                release => first.send(pubcomp(release.packet_id())).await,
            }
        }
    };
    tokio::select! {
        got = take_from(std::slice::from_mut(&mut second), 1) => assert_eq!(got, [7]),
        () = answer => {}
    }
}

#[test]
fn an_unsent_qos_2_job_goes_to_another_worker() {
    for way in returns() {
        let node = start();
        block_on(async {
            strand_job(&node).await.0.leave().await;
            expect_job_elsewhere(&node, way).await;
        });
    }
}

/// The Open of a takeover comes before the Close, which says how far the queue was sent.
#[test]
fn an_unsent_qos_2_job_in_the_window_goes_to_another_worker_after_a_takeover() {
    for way in returns() {
        let node = start();
        block_on(async {
            let (mut first, mut own) = strand_job(&node).await;
            while own.payload() != (OWN - 1).to_string().as_bytes() {
                first.acknowledge(&own).await;
                own = first.recv_publish().await;
            }
            expect_job_elsewhere(&node, way).await;
        });
    }
}

#[test]
fn an_unsent_qos_2_job_goes_to_another_worker_after_a_restore() {
    let (old, new) = (start(), start());
    block_on(async { strand_job(&old).await.0.leave().await });
    restore(&new, &backup(&old));
    block_on(expect_job_elsewhere(&new, (None, connect("first"))));
}

#[test]
fn a_worker_that_returns_below_another_mountpoint_takes_no_job_away() {
    let node = start();
    block_on(async {
        let mut first = come(node.mqtt(), "first").await;
        first.subscribe(SHARE, 1).await;
        first.leave().await;
        let _mounted = come(node.listener("tenant"), "first").await;
        let mut second = come(node.mqtt(), "second").await;
        second.subscribe(SHARE, 1).await;
        say(node.mqtt(), "jobs", 1, 0, 20).await;
        let mut jobs = take_from(&mut [second], 20).await;
        jobs.sort_unstable();
        assert_eq!(jobs, Vec::from_iter(0..20));
    });
}
