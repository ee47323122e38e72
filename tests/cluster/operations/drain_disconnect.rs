//! How a draining node ends a connection: it stops serving the client, commits the disconnect, then sends DISCONNECT.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::{launches, steady};
use flotte_tests::run::until_blocking;
use flotte_tests::{
    Client, Cluster, Version, admin, block_on, connect, fresh, pingreq, puback, publish, will,
};
use serde_json::json;

use flotte_tests::faults::preload::{Upset, Upsets};

/// A draining node that waits only for one client to acknowledge a message.
struct Waiting {
    cluster: Cluster,
    client: Client,
    packet_id: u16,
    /// Subscribed to the client's will at another node.
    watcher: Client,
}

/// Drains the first node and waits until it leads no group.
async fn waiting(cluster: Cluster) -> Waiting {
    let (topic, wills) = (fresh("topic"), fresh("will"));
    let mut watcher = cluster.client(1, Version::V311).await;
    watcher.subscribe(&wills, 1).await;
    let packet = connect(fresh("c")).will(will(&wills, "never").qos(1));
    let mut client = Client::connect(cluster.mqtt(0), Version::V5, packet).await;
    client.subscribe(&topic, 1).await;
    let mut publisher = cluster.client(0, Version::V5).await;
    publisher
        .publish(publish(&topic).qos1(1).payload("0"))
        .await;
    publisher.leave().await;
    let packet_id = client.recv_publish().await.packet_id();
    let node = &cluster.nodes[0];
    let asked = admin::post(node.admin(), "/api/v1/drain", &json!({}));
    assert_eq!(asked.expect("an answer").0, 202);
    until_blocking(START_LIMIT, "others lead", || {
        let status = admin::json(node.admin(), "/api/v1/status")?;
        let groups = status["groups"].as_array()?;
        let is_led = |group: &serde_json::Value| {
            let leader = group["leader"].as_str();
            leader.is_some_and(|leader| leader != node.name())
        };
        (status["state"] == "draining" && groups.iter().all(is_led)).then_some(())
    });
    Waiting {
        cluster,
        client,
        packet_id,
        watcher,
    }
}

fn with_time(seconds: u32) -> Cluster {
    Cluster::start_with(|launch| steady(launch).env("FLOTTE_CLUSTER__DRAIN_TIMEOUT_S", seconds))
}

fn pause_the_others(cluster: &Cluster) {
    cluster.nodes[1..]
        .iter()
        .for_each(flotte_tests::Broker::pause);
}

fn resume_the_others(cluster: &Cluster) {
    cluster.nodes[1..]
        .iter()
        .for_each(flotte_tests::Broker::resume);
}

/// Once the disconnect is committed, another node may serve the client. So this node stops serving it before the commit,
/// though DISCONNECT is sent only afterwards.
#[test]
fn a_client_is_not_served_while_the_end_of_its_connection_is_committed() {
    const SYNC: Duration = Duration::from_millis(700);
    let upsets = Upsets::new();
    let launches = launches(3).into_iter().zip(1..);
    let launches = launches.map(|(launch, number)| {
        let launch = steady(launch).env("FLOTTE_CLUSTER__DRAIN_TIMEOUT_S", 30);
        upsets.load(number, launch).spawn()
    });
    let mut cluster = Cluster {
        nodes: launches.collect(),
    };
    cluster.wait_ready();
    block_on(async {
        let Waiting {
            cluster: _cluster,
            mut client,
            packet_id,
            mut watcher,
        } = waiting(cluster).await;
        client.send(pingreq()).await;
        client.recv_kind(13).await;
        // No commit is faster than this.
        (2..=3).for_each(|node| upsets.set(node, Upset::slow_disk(SYNC)));
        // When the last answered packet was sent. A stall can only lengthen the time from then to the DISCONNECT.
        let mut served = Instant::now();
        client.send(puback(packet_id)).await;
        let mut pings = VecDeque::new();
        let goodbye = loop {
            pings.push_back(Instant::now());
            // The socket may be closed already while the DISCONNECT is still readable.
            let _ = client.try_send(pingreq()).await;
            let packet = tokio::time::timeout(Duration::from_millis(20), client.next()).await;
            match packet {
                Ok(packet) if packet.kind() == 13 => served = pings.pop_front().expect("a ping"),
                Ok(packet) => break packet,
                Err(_) => {}
            }
        };
        (2..=3).for_each(|node| upsets.set(node, Upset::NONE));
        assert_eq!((goodbye.kind(), goodbye.reason()), (14, 0x9c));
        assert!(served.elapsed() > SYNC / 2, "{:?}", served.elapsed());
        watcher.expect_silence(Duration::from_millis(500)).await;
    });
}

/// If DISCONNECT came before the commit, no node would accept the client, and its will would be published.
#[test]
fn disconnect_is_sent_only_after_the_commit() {
    block_on(async {
        let Waiting {
            cluster,
            mut client,
            packet_id,
            mut watcher,
        } = waiting(with_time(60)).await;
        pause_the_others(&cluster);
        client.send(puback(packet_id)).await;
        client.expect_silence(Duration::from_secs(4)).await;
        resume_the_others(&cluster);
        let goodbye = client.recv_kind(14).await;
        assert_eq!(goodbye.reason(), 0x9c, "{goodbye:?}");
        client.expect_closed().await;
        watcher.expect_silence(Duration::from_millis(500)).await;
    });
}

/// At the drain timeout the node sends DISCONNECT without the commit, and logs that.
#[test]
fn disconnect_is_sent_at_the_drain_timeout() {
    const TIME: u32 = 6;
    block_on(async {
        let cluster = with_time(TIME);
        let begin = Instant::now();
        let Waiting {
            cluster,
            mut client,
            packet_id,
            ..
        } = waiting(cluster).await;
        pause_the_others(&cluster);
        client.send(puback(packet_id)).await;
        client.patience = Duration::from_secs(20);
        let goodbye = client.recv_kind(14).await;
        assert_eq!(goodbye.reason(), 0x9c, "{goodbye:?}");
        assert!(begin.elapsed() > Duration::from_secs(u64::from(TIME)));
        let words = "clients closed before their disconnects were committed";
        let node = &cluster.nodes[0];
        until_blocking(START_LIMIT, words, || node.logged(words).then_some(()));
        resume_the_others(&cluster);
    });
}
