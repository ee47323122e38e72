//! A draining node delivers queued messages, then redirects its clients to other nodes at a limited rate.

use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use flotte_tests::broker::{START_LIMIT, STOP_LIMIT, binary};
use flotte_tests::cluster::steady;
use flotte_tests::packets::Connect;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Received, Version, admin, block_on, connect, fresh, props,
    puback, publish, until, will,
};
use serde_json::{Value, json};

use crate::common::{VERSIONS, ctl, numbers, publish_numbers};

fn drain(node: &Broker) {
    let asked = admin::post(node.admin(), "/api/v1/drain", &json!({}));
    assert_eq!(asked.expect("an answer").0, 202);
}

/// Where a DISCONNECT or CONNACK sends the client.
fn reference(packet: &Received) -> Option<SocketAddr> {
    let text = String::from_utf8(packet.bytes_prop(prop::SERVER_REFERENCE)?).expect("text");
    Some(text.parse().expect("an address"))
}

/// Expects DISCONNECT 0x9C and returns its Server Reference, if any.
async fn sent_away(client: &mut Client) -> Option<SocketAddr> {
    let goodbye = client.recv_kind(14).await;
    assert_eq!(goodbye.reason(), 0x9c, "{goodbye:?}");
    client.expect_closed().await;
    reference(&goodbye)
}

/// Expects a draining node to refuse CONNECT: code 3 in 3.1.1, 0x9C in 5.0. Returns the Server Reference, if any.
async fn turned_away(node: SocketAddr) -> Option<SocketAddr> {
    let mut old = Client::dial(node, Version::V311).await;
    old.send(connect(fresh("c"))).await;
    let answer = old.next().await;
    assert_eq!((answer.kind(), answer.reason()), (2, 3), "{answer:?}");
    old.expect_closed().await;
    let mut new = Client::dial(node, Version::V5).await;
    new.send(connect(fresh("c"))).await;
    let answer = new.next().await;
    assert_eq!((answer.kind(), answer.reason()), (2, 0x9c), "{answer:?}");
    new.expect_closed().await;
    reference(&answer)
}

/// Waits until a draining node refers clients only to `target`. It learns of another node's drain a moment after that node.
async fn refers_only_to(node: SocketAddr, target: SocketAddr) {
    until(START_LIMIT, "one target is left", async || {
        // The other nodes take turns, so two answers show them all.
        let both = [turned_away(node).await, turned_away(node).await];
        (both == [Some(target); 2]).then_some(())
    })
    .await;
}

/// The nodes drain one by one. Clients are referred to the remaining nodes in turn, if any remain. No will is published.
#[test]
fn clients_are_referred_to_nodes_that_stay() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let stays = [cluster.mqtt(1), cluster.mqtt(2)];
        let wills = fresh("will");
        let mut watcher = cluster.client(2, Version::V5).await;
        watcher.subscribe(&wills, 1).await;
        let mut leaving = Vec::new();
        for _ in 0..4 {
            let packet = connect(fresh("c")).will(will(&wills, "never").qos(1));
            leaving.push(Client::connect(cluster.mqtt(0), Version::V5, packet).await);
        }
        let old = connect(fresh("c")).will(will(&wills, "never").qos(1));
        let mut old = Client::connect(cluster.mqtt(0), Version::V311, old).await;
        drain(&cluster.nodes[0]);
        let mut references = Vec::new();
        for client in &mut leaving {
            references.extend(sent_away(client).await);
        }
        assert_eq!(references.len(), 4, "each client gets a reference");
        for node in stays {
            let count = references
                .iter()
                .filter(|address| **address == node)
                .count();
            assert_eq!(count, 2, "{node} of {references:?}");
        }
        old.expect_closed().await;
        let referred = turned_away(cluster.mqtt(0)).await;
        assert!(
            stays.iter().any(|node| Some(*node) == referred),
            "{referred:?}"
        );
        // Clients are never referred to a draining node, so only one target is left.
        let mut second = cluster.client(1, Version::V5).await;
        drain(&cluster.nodes[1]);
        assert_eq!(sent_away(&mut second).await, Some(cluster.mqtt(2)));
        refers_only_to(cluster.mqtt(0), cluster.mqtt(2)).await;
        watcher.fence().await;
        drain(&cluster.nodes[2]);
        assert_eq!(sent_away(&mut watcher).await, None, "nobody stays");
        // The first node accepts clients and leads groups again.
        let (output, code) = ctl(cluster.nodes[0].admin(), &["drain", "--undo"]);
        assert_eq!(code, Some(0), "{output}");
        until(START_LIMIT, "it leads all groups", async || {
            let status = admin::json(cluster.nodes[0].admin(), "/api/v1/status")?;
            let mut groups = status["groups"].as_array()?.iter();
            groups.all(|group| group["leader"] == "n1").then_some(())
        })
        .await;
        refers_only_to(cluster.mqtt(1), cluster.mqtt(0)).await;
    });
}

/// Starts `flotte ctl leave` against a node without waiting for it.
fn leave(node: &Broker, whom: &[&str]) -> Child {
    let url = format!("http://{}", node.admin());
    Command::new(binary())
        .args(["ctl", "--url", &url, "leave"])
        .args(whom)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("it runs")
}

/// Waits for the command and returns its exit code and output.
fn said(ctl: Child) -> (Option<i32>, String) {
    let ended = ctl.wait_with_output().expect("it ends");
    let text = [ended.stdout, ended.stderr].concat();
    (
        ended.status.code(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

/// Leaving is permanent, so clients get 0x9D (Server moved). `flotte ctl leave` waits until the node has left.
#[test]
fn clients_of_a_member_that_leaves_are_told_that_it_moved() {
    block_on(async {
        let mut cluster = Cluster::start_steady();
        let mut client = cluster.client(2, Version::V5).await;
        client.patience = STOP_LIMIT;
        let leaves = leave(&cluster.nodes[2], &[]);
        let goodbye = client.recv_kind(14).await;
        assert_eq!(goodbye.reason(), 0x9d, "{goodbye:?}");
        let stays = [cluster.mqtt(0), cluster.mqtt(1)];
        let referred = reference(&goodbye).expect("others stay");
        assert!(stays.contains(&referred), "{referred}");
        let code = cluster.nodes[2].wait_end(STOP_LIMIT).code();
        assert_eq!(code, Some(0), "{}", cluster.nodes[2].log());
        let (code, output) = said(leaves);
        assert_eq!(code, Some(0), "{output}");
        assert!(output.contains("n3 has left the cluster"), "{output}");
    });
}

/// The state of `node` as `asked` reports it.
fn member(cluster: &Cluster, asked: usize, node: usize) -> Option<Value> {
    let status = admin::json(cluster.nodes[asked].admin(), "/api/v1/status")?;
    let nodes = status["nodes"].as_array()?;
    let name = cluster.nodes[node].name();
    nodes.iter().find(|one| one["name"] == name).cloned()
}

/// A leaving member has handed over everything and only waits for a client. After `leave --stay` it serves as before.
#[test]
fn a_cancelled_leave_restores_the_member() {
    block_on(async {
        let mut cluster = Cluster::start_with(|launch| {
            steady(launch).env("FLOTTE_CLUSTER__DRAIN_TIMEOUT_S", 600)
        });
        let mut patient = mute(&cluster.nodes[2]).await;
        let leaves = leave(&cluster.nodes[0], &["n3"]);
        until(STOP_LIMIT, "the node drains", async || {
            (!admin::is_ready(cluster.nodes[2].admin())).then_some(())
        })
        .await;
        let pid = rustix::process::Pid::from_child(&leaves);
        rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("it waits");
        let (code, output) = said(leaves);
        assert_eq!(code, Some(130), "{output}");
        assert!(output.contains("n3 is still leaving"), "{output}");
        let (output, code) = ctl(cluster.nodes[0].admin(), &["leave", "--stay", "n3"]);
        assert_eq!((code, output.as_str()), (Some(0), "n3 stays\n"));
        until(STOP_LIMIT, "it is ready again", async || {
            admin::is_ready(cluster.nodes[2].admin()).then_some(())
        })
        .await;
        until(STOP_LIMIT, "the node is a full member again", async || {
            let node = member(&cluster, 0, 2)?;
            (node["leaving"] == false && node["draining"] == false && node["voter"] == true)
                .then_some(())
        })
        .await;
        cluster.client(2, Version::V5).await.fence().await;
        // On shutdown the node waits for that client again, since other nodes can serve it. A second signal ends the wait.
        let node = &mut cluster.nodes[2];
        node.ask_to_end();
        until(STOP_LIMIT, "it drains", async || {
            (!admin::is_ready(node.admin())).then_some(())
        })
        .await;
        patient.expect_silence(Duration::from_millis(300)).await;
        assert_eq!(node.sigterm(), Some(0));
    });
}

/// A subscriber. In 5.0 it accepts one message at a time; in 3.1.1 the test only delays its acknowledgements.
async fn slow(node: SocketAddr, version: Version, topic: &str) -> Client {
    let mut packet: Connect = connect(fresh("slow"));
    if version.is_v5() {
        packet = packet.props(props().u16(prop::RECEIVE_MAXIMUM, 1));
    }
    let mut client = Client::connect(node, version, packet).await;
    client.subscribe(topic, 2).await;
    client
}

/// Before its redirect, a client receives and acknowledges every message that was acknowledged to the publisher.
#[test]
fn a_client_receives_its_queue_before_the_redirect() {
    block_on(async {
        let cluster =
            Cluster::start_with(|launch| steady(launch).env("FLOTTE_CLUSTER__DRAIN_TIMEOUT_S", 30));
        let mut clients = Vec::new();
        for (number, version) in VERSIONS.into_iter().enumerate() {
            let topic = fresh("queue");
            let mut client = slow(cluster.mqtt(0), version, &topic).await;
            let mut publisher = cluster.client(number + 1, Version::V5).await;
            publish_numbers(&mut publisher, &topic, 0..10).await;
            publisher
                .publish(publish(&topic).qos2(100).payload("10"))
                .await;
            client.fence_past_messages().await;
            clients.push((client, version));
        }
        drain(&cluster.nodes[0]);
        until(STOP_LIMIT, "it drains", async || {
            (!admin::is_ready(cluster.nodes[0].admin())).then_some(())
        })
        .await;
        for (client, version) in &mut clients {
            for number in 0..=10 {
                let message = client.recv_publish().await;
                assert_eq!(numbers(std::slice::from_ref(&message)), [number]);
                client.acknowledge(&message).await;
            }
            match version {
                Version::V5 => assert!(sent_away(client).await.is_some(), "others stay"),
                _ => client.expect_closed().await,
            }
        }
    });
}

/// A client that never acknowledges anything.
async fn mute(node: &Broker) -> Client {
    let topic = fresh("mute");
    let mut client = Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await;
    client.subscribe(&topic, 1).await;
    let mut publisher = Client::connect(node.mqtt(), Version::V5, connect(fresh("p"))).await;
    publisher
        .publish(publish(&topic).qos1(1).payload("0"))
        .await;
    publisher.leave().await;
    client.fence_past_messages().await;
    client.recv_publish().await;
    client
}

#[test]
fn a_drain_ends_at_its_timeout_and_can_be_undone() {
    const TIME: Duration = Duration::from_secs(3);
    let mut node = Launch::new("slow")
        .env("FLOTTE_CLUSTER__DRAIN_TIMEOUT_S", TIME.as_secs())
        .start();
    block_on(async {
        let mut client = mute(&node).await;
        let began = Instant::now();
        drain(&node);
        sent_away(&mut client).await;
        assert!(began.elapsed() >= TIME, "{:?}", began.elapsed());
        assert!(!admin::is_ready(node.admin()));
        let (output, code) = ctl(node.admin(), &["drain", "--undo"]);
        assert_eq!(
            (code, output.as_str()),
            (Some(0), "the node accepts clients again\n")
        );
        assert!(admin::is_ready(node.admin()));
        let back = Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await;
        back.leave().await;
    });
    assert_eq!(node.sigterm(), Some(0));
}

/// There is no other node to redirect the clients to.
#[test]
fn a_node_alone_does_not_wait_long_for_clients_that_acknowledge_nothing() {
    let mut node = Launch::new("alone")
        .env("FLOTTE_CLUSTER__DRAIN_TIMEOUT_S", 600)
        .start();
    block_on(async {
        let mut client = mute(&node).await;
        client.patience = STOP_LIMIT;
        node.ask_to_end();
        sent_away(&mut client).await;
        assert_eq!(node.wait_end(STOP_LIMIT).code(), Some(0));
    });
}

/// A steady stream of new messages must not delay the client's redirect for ever.
#[test]
fn a_client_with_messages_always_in_flight_is_redirected() {
    block_on(async {
        let cluster = Cluster::start_with(|launch| {
            steady(launch).env("FLOTTE_CLUSTER__DRAIN_TIMEOUT_S", 600)
        });
        let topic = fresh("busy");
        let mut client = cluster.client(0, Version::V5).await;
        client.subscribe(&topic, 1).await;
        let mut feeder = cluster.client(1, Version::V5).await;
        drain(&cluster.nodes[0]);
        // The client always acknowledges one message late.
        let mut pending = None;
        let mut next = 0_u64;
        let goodbye = loop {
            let id = u16::try_from(next % 60_000 + 1).expect("below 65,536");
            feeder
                .send(publish(&topic).qos1(id).payload(next.to_string()))
                .await;
            next += 1;
            let packet = client.next().await;
            if packet.kind() == 14 {
                break packet;
            }
            if let Some(late) = pending.replace(packet.packet_id()) {
                client.send(puback(late)).await;
            }
        };
        assert_eq!(goodbye.reason(), 0x9c);
    });
}

/// The rate limit keeps the clients from reaching the other nodes all at once.
#[test]
fn clients_are_redirected_at_a_limited_rate() {
    const CLIENTS: usize = 300;
    let mut node = Launch::new("many")
        .env("FLOTTE_CLUSTER__DRAIN_TIMEOUT_S", 4)
        .start();
    block_on(async {
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            clients.push(Client::connect(node.mqtt(), Version::V5, connect(fresh("c"))).await);
        }
        let began = Instant::now();
        drain(&node);
        let waiting = clients.into_iter().map(|mut client| async move {
            sent_away(&mut client).await;
            began.elapsed()
        });
        let mut went = futures::future::join_all(waiting).await;
        went.sort_unstable();
        // The expected rate is 107 clients per second.
        assert!(
            went[CLIENTS - 1] > Duration::from_secs(2),
            "{:?}",
            went[CLIENTS - 1]
        );
        assert!(
            went[CLIENTS / 2] > Duration::from_secs(1),
            "{:?}",
            went[CLIENTS / 2]
        );
        assert_eq!(node.sigterm(), Some(0));
    });
}
