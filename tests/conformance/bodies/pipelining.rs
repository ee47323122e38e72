//! Clients that keep sending without waiting for responses.

use flotte_tests::{Packet as _, connect, disconnect, fresh, puback, publish, subscribe};

use crate::target::Target;

/// The client sends CONNECT, PUBLISH and DISCONNECT in one write. It gets CONNACK, and the message is delivered.
pub async fn whole_session_in_one_write(t: Target) {
    let topic = fresh("piece");
    let mut subscriber = t.subscriber(&topic, 0).await;
    let mut client = t.dial().await;
    let mut bytes = connect(fresh("c")).encode(t.version);
    bytes.extend(publish(&topic).payload("x").encode(t.version));
    bytes.extend(disconnect().encode(t.version));
    client.send(bytes).await;
    let connack = client.recv_kind(2).await;
    assert_eq!(connack.reason(), 0, "{connack:?}");
    client.expect_closed().await;
    subscriber.take("x").await;
}

/// MQTT 3.1.1 has no Receive Maximum. The client sends thousands of publishes in one write, and then only waits for the answers.
pub async fn burst_is_answered_without_a_further_packet(t: Target) {
    const MESSAGES: u16 = 3_000;
    const PUBACK: u8 = 4;
    const PUBREC: u8 = 5;
    let topic = fresh("b");
    for answer in [PUBACK, PUBREC] {
        let packets = (1..=MESSAGES).map(|id| match answer {
            PUBACK => publish(&topic).qos1(id),
            _ => publish(&topic).qos2(id),
        });
        let bytes: Vec<u8> = packets.flat_map(|one| one.encode(t.version)).collect();
        let mut client = t.client().await;
        client.send(bytes).await;
        for id in 1..=MESSAGES {
            client.recv_ack(answer, id).await;
        }
    }
}

/// A malformed packet follows a valid CONNECT. The broker sends CONNACK before it closes.
pub async fn connect_is_answered_before_a_later_error(t: Target) {
    let mut client = t.dial().await;
    let mut bytes = connect(fresh("c")).encode(t.version);
    bytes.extend([0x00, 0x00]);
    client.send(bytes).await;
    let connack = client.recv_kind(2).await;
    assert_eq!(connack.reason(), 0, "{connack:?}");
    if let Some(goodbye) = client.next_or_end().await.expect("a packet or a close") {
        assert!(t.is_v5(), "{goodbye:?}");
        assert_eq!(
            (goodbye.kind(), goodbye.reason()),
            (14, 0x81),
            "{goodbye:?}"
        );
        client.expect_closed().await;
    }
}

/// The client sends many SUBSCRIBEs while a replay of retained messages has filled its window. The pending requests must not stop
/// the broker from reading the acknowledgements that follow them.
pub async fn requests_are_answered_during_a_slow_replay(t: Target) {
    const MESSAGES: usize = 1_300;
    const REQUESTS: u16 = 200;
    let root = fresh("replay");
    let mut publisher = t.client().await;
    for number in 1..=MESSAGES {
        let id = u16::try_from(number).expect("a packet id");
        let packet = publish(format!("{root}/{number}")).qos1(id).retain();
        publisher.send(packet.payload("x")).await;
        // Publish in batches to stay within the Receive Maximum.
        if number % 100 == 0 {
            for id in id - 99..=id {
                publisher.recv_ack(4, id).await;
            }
        }
    }
    let mut client = t.client().await;
    client.send(subscribe(1).to(format!("{root}/#"), 1)).await;
    let mut unacknowledged = Vec::new();
    let (mut messages, mut answers, mut asked) = (0, 0, false);
    while messages < MESSAGES || answers < REQUESTS {
        let packet = client.next().await;
        if packet.is_publish() {
            messages += 1;
            unacknowledged.push(packet.packet_id());
        } else {
            answers += 1;
            assert_eq!((packet.kind(), packet.packet_id()), (9, answers));
        }
        if messages < 1_000 {
            continue;
        }
        let mut bytes = Vec::new();
        if !asked {
            asked = true;
            for id in 2..=REQUESTS {
                let filter = format!("{root}-{id}");
                bytes.extend(subscribe(id).to(filter, 1).encode(t.version));
            }
        }
        for id in unacknowledged.drain(..) {
            bytes.extend(puback(id).encode(t.version));
        }
        client.send(bytes).await;
    }
}

/// The broker may acknowledge a PUBLISH to `$SYS` or close the connection, but must not forward the message.
pub async fn publish_to_sys_is_not_forwarded(t: Target) {
    let topic = format!("$SYS/{}", fresh("forged"));
    let mut subscriber = t.subscriber(&topic, 1).await;
    let mut publisher = t.client().await;
    publisher.send(publish(&topic).qos1(7).payload("x")).await;
    if let Some(answer) = publisher.next_or_end().await.expect("an answer or the end") {
        assert_eq!((answer.kind(), answer.packet_id()), (4, 7), "{answer:?}");
        if t.is_v5() {
            assert_eq!(answer.reason(), 0x87, "{answer:?}");
        }
    }
    subscriber.fence().await;
}
