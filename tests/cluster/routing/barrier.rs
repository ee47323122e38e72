//! Subscribed means routed: a SUBACK waits for every node that is Up, and for no other. `tests/bench/limits` judges the times.

use std::time::{Duration, Instant};

use flotte_tests::cluster::{NODE_DOWN_AFTER, launches, steady, wait_node_ready};
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Cluster, Packet, Version, block_on, connect, disconnect, figure, fresh, pingreq,
    pingresp, props, puback, publish, subscribe, unsubscribe,
};

use crate::common::{durable, on_shared};

/// Subscribes to a new filter and returns the time at which the SUBACK arrived.
pub async fn suback_time(client: &mut Client, filter: &str) -> Instant {
    client.patience = Duration::from_secs(30);
    client.send(subscribe(9).to(filter, 1)).await;
    let answer = client.recv_kind(9).await;
    assert_eq!(answer.codes(), [1]);
    Instant::now()
}

/// Subscribes to a new filter, and reports the wait in units of T.
pub async fn report_suback(client: &mut Client, what: &str) {
    let start = Instant::now();
    let took = suback_time(client, &fresh("b")).await - start;
    figure(
        &format!("SUBACK {what}, T"),
        took.div_duration_f64(NODE_DOWN_AFTER),
    );
}

/// The paused node resumes before it is Down. Its answer releases the SUBACK, so it keeps its lease.
#[test]
fn suback_waits_for_a_paused_node_that_resumes() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let leader = cluster.leader();
        let (here, paused) = (leader, (leader + 1) % 3);
        let mut client = cluster.client(here, Version::V5).await;
        cluster.nodes[paused].pause();
        let waiting =
            tokio::spawn(async move { (suback_time(&mut client, &fresh("b")).await, client) });
        tokio::time::sleep(Duration::from_millis(800)).await;
        let resumed = Instant::now();
        cluster.nodes[paused].resume();
        let (came, mut client) = waiting.await.expect("the SUBACK came");
        assert!(
            came >= resumed,
            "SUBACK {:?} before the node ran again",
            resumed - came
        );
        figure("SUBACK after a pause, s", (came - resumed).as_secs_f64());
        assert_eq!(cluster.leases_lost(paused), 0.0);
        client.fence().await;
    });
}

/// Among six nodes, one gathers the answers for the others. Each node subscribes, so the paused node holds up both kinds.
#[test]
fn a_shared_barrier_waits_for_a_paused_node() {
    block_on(async {
        let nodes = launches(6).into_iter().map(|launch| steady(launch).spawn());
        let mut cluster = Cluster {
            nodes: nodes.collect(),
        };
        cluster.wait_ready();
        let paused = cluster.follower();
        let mut clients = Vec::new();
        for step in 1..6 {
            clients.push(cluster.client((paused + step) % 6, Version::V5).await);
        }
        let mut publisher = cluster.client(paused, Version::V5).await;
        cluster.nodes[paused].pause();
        let waiting = clients.into_iter().map(|mut client| {
            tokio::spawn(async move { (suback_time(&mut client, "shared").await, client) })
        });
        let waiting: Vec<_> = waiting.collect();
        // This is longer than a node waits for the gathering one.
        tokio::time::sleep(Duration::from_millis(800)).await;
        let resumed = Instant::now();
        cluster.nodes[paused].resume();
        let mut clients = Vec::new();
        for one in waiting {
            let (came, client) = one.await.expect("the SUBACK came");
            assert!(came >= resumed, "SUBACK before the node ran again");
            clients.push(client);
        }
        for number in 0..200 {
            let (topic, client) = (format!("shared/{number}"), &mut clients[number % 5]);
            suback_time(client, &topic).await;
            publisher.send(publish(&topic).payload("x")).await;
            client.take("x").await;
        }
    });
}

/// The node stays paused. The SUBACK comes once the node is Down.
async fn suback_waits_until_down(at_leader: bool) {
    let cluster = Cluster::start();
    let leader = cluster.leader();
    let paused = (leader + 1) % 3;
    let here = if at_leader { leader } else { (leader + 2) % 3 };
    let mut client = cluster.client(here, Version::V311).await;
    let start = Instant::now();
    cluster.nodes[paused].pause();
    report_suback(&mut client, "with a paused follower").await;
    // The lease of the node has ended. Its last renewal may have been answered up to T/8 before the pause.
    let took = start.elapsed();
    assert!(took >= NODE_DOWN_AFTER * 3 / 4, "SUBACK after {took:?}");
    assert_eq!(cluster.state(here, paused).as_deref(), Some("down"));
    cluster.nodes[paused].resume();
}

#[test]
fn suback_at_the_leader_waits_until_the_paused_node_is_down() {
    block_on(suback_waits_until_down(true));
}

#[test]
fn suback_at_a_follower_waits_until_the_paused_node_is_down() {
    block_on(suback_waits_until_down(false));
}

/// A new leader is elected first. The SUBACK then waits until the paused node is Down.
#[test]
fn suback_survives_a_paused_leader() {
    block_on(async {
        let cluster = Cluster::start();
        let paused = cluster.leader();
        let mut client = cluster.client((paused + 1) % 3, Version::V5).await;
        cluster.nodes[paused].pause();
        report_suback(&mut client, "with a paused leader").await;
        let state = cluster.state((paused + 1) % 3, paused);
        assert_eq!(state.as_deref(), Some("down"));
        cluster.nodes[paused].resume();
    });
}

/// A message published at any node right after the SUBACK must arrive.
#[test]
fn every_publish_after_a_suback_arrives() {
    on_shared(async |cluster| {
        let mut publishers = Vec::new();
        for node in 0..3 {
            publishers.push(cluster.client(node, Version::V5).await);
        }
        let mut subscriber = cluster.client(0, Version::V5).await;
        for round in 1..=100u16 {
            let topic = fresh("p3");
            subscriber.subscribe(&topic, 1).await;
            let publisher = &mut publishers[usize::from(round) % 3];
            publisher
                .publish(publish(&topic).qos1(round).payload("x"))
                .await;
            subscriber.take("x").await;
        }
    });
}

#[test]
fn suback_is_prompt_once_the_paused_node_is_down() {
    block_on(async {
        let cluster = Cluster::start();
        let leader = cluster.leader();
        let (paused, here) = ((leader + 1) % 3, (leader + 2) % 3);
        let mut client = cluster.client(here, Version::V5).await;
        cluster.nodes[paused].pause();
        cluster.wait_state(here, paused, "down");
        report_suback(&mut client, "with a node that is Down").await;
        cluster.nodes[paused].resume();
        wait_node_ready(&cluster.nodes[paused]);
    });
}

/// Encodes packets of 5.0 for one write.
fn together(packets: &[&dyn Packet]) -> Vec<u8> {
    let encoded = packets.iter().map(|packet| packet.encode(Version::V5));
    encoded.flatten().collect()
}

/// Receives one message and `acks` PUBACKs in any order. Returns the topic of the message.
async fn topic_among_acks(client: &mut Client, acks: usize) -> String {
    let mut topics = Vec::new();
    for _ in 0..=acks {
        let packet = client.next().await;
        if packet.is_publish() {
            client.acknowledge(&packet).await;
            topics.push(packet.topic());
        }
    }
    assert_eq!(topics.len(), 1, "{topics:?}");
    topics.remove(0)
}

/// A client with a live session in even rounds, and with a durable one in odd rounds.
async fn client_of_round(cluster: &Cluster, round: usize) -> Client {
    let hello = match round % 2 {
        0 => connect(fresh("c")),
        _ => durable(Version::V5, &fresh("c")),
    };
    Client::connect(cluster.mqtt(round % 3), Version::V5, hello).await
}

#[test]
fn a_publish_follows_the_subscription_changes_of_the_same_write() {
    on_shared(async |cluster| {
        for round in 0..6 {
            let mut client = client_of_round(cluster, round).await;
            for (prefix, bytes) in [("", 1), ("$share/g/", 1), ("", 100 << 10)] {
                let (topic, other) = (fresh("own"), fresh("own"));
                let filter = format!("{prefix}{topic}");
                let message = publish(&topic).qos1(2).payload(vec![7; bytes]);
                client
                    .send(together(&[&subscribe(1).to(&filter, 1), &message]))
                    .await;
                client.recv_kind(9).await;
                assert_eq!(topic_among_acks(&mut client, 1).await, topic);

                let write = together(&[
                    &subscribe(3).to(&other, 1),
                    &unsubscribe(4).from(&filter),
                    &publish(&topic).qos1(5),
                    &publish(&other).qos1(6),
                ]);
                client.send(write).await;
                client.recv_kind(9).await;
                client.recv_kind(11).await;
                assert_eq!(topic_among_acks(&mut client, 2).await, other);
            }
        }
    });
}

#[test]
fn a_request_in_one_write_with_its_subscribe_gets_the_response() {
    on_shared(async |cluster| {
        let requests = fresh("request");
        let mut responder = cluster.client(0, Version::V5).await;
        responder.subscribe(&requests, 0).await;
        for round in 0..18 {
            let (mut client, responses) =
                (client_of_round(cluster, round).await, fresh("response"));
            let request = publish(&requests).payload("ask");
            client
                .send(together(&[&subscribe(1).to(&responses, 1), &request]))
                .await;
            responder.take("ask").await;
            responder
                .publish(publish(&responses).qos1(1).payload("answer"))
                .await;
            client.recv_kind(9).await;
            client.take("answer").await;
        }
    });
}

/// A paused node delays each SUBACK.
#[test]
fn a_publish_that_waits_for_a_suback_blocks_no_ping_and_outlives_its_client() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let here = cluster.leader();
        let paused = &cluster.nodes[(here + 1) % 3];
        let mut watcher = cluster.client(here, Version::V5).await;
        watcher.subscribe("out", 0).await;
        let narrow = connect("narrow").props(props().u16(prop::RECEIVE_MAXIMUM, 1));
        let mut client = Client::connect(cluster.mqtt(here), Version::V5, narrow).await;
        client.subscribe("in", 1).await;
        for id in 1..=2 {
            watcher.publish(publish("in").qos1(id)).await;
        }
        let first = client.recv_publish().await;
        let mut leaving = cluster.client(here, Version::V5).await;
        let mut lost = cluster.client(here, Version::V5).await;
        paused.pause();

        let write = together(&[
            &subscribe(2).to("new/1", 1),
            &publish("out").payload("first"),
            &subscribe(3).to("new/2", 1),
            &publish("out").payload("second"),
            &pingreq(),
            &puback(first.packet_id()),
        ]);
        client.send(write).await;
        client.recv(pingresp()).await;
        client.recv_publish().await;
        watcher.fence().await;

        let (change, last) = (subscribe(1).to("new/3", 1), publish("out").payload("last"));
        leaving
            .send(together(&[&change, &last, &disconnect()]))
            .await;
        watcher.take("last").await;
        lost.send(together(&[&change, &last])).await;
        lost.cut();
        watcher.take("last").await;

        paused.resume();
        for payload in ["first", "second"] {
            client.recv_kind(9).await;
            watcher.take(payload).await;
        }
    });
}
