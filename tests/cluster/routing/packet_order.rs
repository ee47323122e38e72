//! SUBSCRIBE, UNSUBSCRIBE and DISCONNECT take effect after the earlier publishes of their connection. A large message goes to a
//! session group in parts, so it is easy to overtake.

use std::time::{Duration, Instant};

use flotte_tests::packets::Publish;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Launch, Packet, Received, Version, block_on, connect, disconnect, fresh, props,
    publish, subscribe, unsubscribe, will,
};

use crate::common::{durable, on_shared};

const V5: Version = Version::V5;
const LARGE_BYTES: usize = 900 << 10;
/// How long the end of a connection waits for its publishes.
const END_WAITS: Duration = Duration::from_secs(2);

fn node_with_one_group() -> Broker {
    Launch::new("ordered")
        .env("FLOTTE_CLUSTER__SESSION_GROUPS", 1)
        .env("FLOTTE_SESSION__QUEUE_QOS0", true)
        .start()
}

fn large(topic: &str) -> Publish {
    publish(topic).payload(vec![7; LARGE_BYTES])
}

async fn send_both(client: &mut Client, first: impl Packet, second: impl Packet) {
    let bytes = [first.encode(V5), second.encode(V5)].concat();
    client.send(bytes).await;
}

/// Expects one packet of each kind, in any order. Returns them in the order of their kinds.
async fn recv_kinds(client: &mut Client, kinds: &[u8]) -> Vec<Received> {
    let mut packets = Vec::new();
    for _ in kinds {
        packets.push(client.next().await);
    }
    packets.sort_by_key(Received::kind);
    assert_eq!(
        packets.iter().map(Received::kind).collect::<Vec<_>>(),
        kinds
    );
    packets
}

#[test]
fn an_unsubscribe_does_not_overtake_a_publish() {
    let node = node_with_one_group();
    block_on(async {
        for prefix in ["", "$share/s/"] {
            for qos in [1, 0] {
                for hello in [connect(fresh("live")), durable(V5, &fresh("durable"))] {
                    let topic = fresh("own");
                    let filter = format!("{prefix}{topic}");
                    let mut client = Client::connect(node.mqtt(), V5, hello).await;
                    client.subscribe(&filter, 1).await;
                    let (message, kinds) = match qos {
                        0 => (large(&topic), &[3, 11][..]),
                        _ => (large(&topic).qos1(1), &[3, 4, 11][..]),
                    };
                    send_both(&mut client, message, unsubscribe(2).from(&filter)).await;
                    recv_kinds(&mut client, kinds).await;
                }
            }
        }
    });
}

#[test]
fn a_subscribe_does_not_overtake_a_publish() {
    let node = node_with_one_group();
    block_on(async {
        // This session makes the group want the messages.
        let mut away = Client::connect(node.mqtt(), V5, durable(V5, "away")).await;
        away.subscribe("t/#", 1).await;
        away.leave().await;
        for is_retained in [false, true] {
            for hello in [connect(fresh("live")), durable(V5, &fresh("durable"))] {
                let topic = format!("t/{}", fresh("own"));
                let mut client = Client::connect(node.mqtt(), V5, hello).await;
                let (message, request) = (large(&topic).qos1(1), subscribe(2).to(&topic, 1));
                if is_retained {
                    send_both(&mut client, message.retain(), request).await;
                    let packets = recv_kinds(&mut client, &[3, 4, 9]).await;
                    assert!(packets[0].retain(), "a live copy");
                } else {
                    send_both(&mut client, message, request).await;
                    recv_kinds(&mut client, &[4, 9]).await;
                }
                client.send(publish(&topic).qos1(3).payload("later")).await;
                let packets = recv_kinds(&mut client, &[3, 4]).await;
                assert!(packets[0].payload() == b"later", "the earlier message");
            }
        }
    });
}

#[test]
fn a_disconnect_that_ends_the_session_does_not_overtake_qos_2_publishes() {
    const COUNT: u16 = 50;
    let node = node_with_one_group();
    block_on(async {
        let mut subscriber = Client::connect(node.mqtt(), V5, connect("s")).await;
        subscriber.subscribe("t", 0).await;
        for _ in 0..10 {
            let mut client = Client::connect(node.mqtt(), V5, durable(V5, &fresh("p"))).await;
            let message = |id: u16| publish("t").qos2(id).payload(id.to_string()).encode(V5);
            let messages: Vec<u8> = (1..=COUNT).flat_map(message).collect();
            let goodbye = disconnect().reason(0);
            let goodbye = goodbye.props(props().u32(prop::SESSION_EXPIRY, 0));
            send_both(&mut client, messages, goodbye).await;
            for id in 1..=COUNT {
                subscriber.take(id.to_string()).await;
            }
        }
    });
}

#[test]
fn a_will_does_not_overtake_a_publish_to_a_durable_session() {
    on_shared(async |cluster| {
        let (topic, id) = (fresh("last-words"), fresh("p"));
        let mut subscriber = Client::connect(cluster.mqtt(0), V5, durable(V5, &fresh("s"))).await;
        subscriber.subscribe(&topic, 1).await;
        // Two of the nodes do not lead the publisher's group, so another node publishes the will.
        for node in 0..3 {
            let hello = connect(&id).will(will(&topic, "gone").qos(1));
            let mut client = Client::connect(cluster.mqtt(node), V5, hello).await;
            let began = Instant::now();
            send_both(&mut client, large(&topic).qos1(1), disconnect().reason(4)).await;
            let first = subscriber.recv_publish().await;
            let is_in_order = first.payload().len() == LARGE_BYTES;
            assert!(is_in_order || began.elapsed() >= END_WAITS, "node {node}");
            subscriber.acknowledge(&first).await;
            let second = subscriber.recv_publish().await;
            subscriber.acknowledge(&second).await;
        }
    });
}
