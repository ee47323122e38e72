//! Clients that are slow on purpose: they send one byte at a time or large CONNECTs that never complete, or they read too little.

use std::time::Duration;

use flotte_tests::wire::{frame, text, varint};
use flotte_tests::{
    Broker, Client, Packet as _, Version, block_on, connect, fresh, pingreq, publish, pubrel,
    until, will,
};
use tokio::net::TcpSocket;

use super::watch::Watch;
use super::{impatient, launch};

/// The pause between two bytes.
const DRIP: Duration = Duration::from_millis(250);

/// Sends byte after byte; true if the node hung up before the last one.
async fn drip(client: &mut Client, bytes: &[u8]) -> bool {
    let usual = std::mem::replace(&mut client.patience, DRIP);
    for byte in bytes {
        let sent = client.try_send_raw(&[*byte]).await;
        // Within the pause, the node either sends nothing or closes the connection.
        if sent.is_err() || matches!(client.next_or_end().await, Ok(None)) {
            client.patience = usual;
            return true;
        }
    }
    client.patience = usual;
    false
}

#[test]
fn connects_of_a_byte_at_a_time_end_with_the_connect_timeout() {
    block_on(async {
        let node = impatient().start();
        let watch = Watch::begin(&node).await;
        let address = node.mqtt();
        let drips = (0..300).map(|_| {
            tokio::spawn(async move {
                let mut client = Client::dial(address, Version::V5).await;
                let bytes = connect(fresh("drip").repeat(8)).encode(Version::V5);
                assert!(bytes.len() > 40, "sending must outlast the timeout");
                drip(&mut client, &bytes).await
            })
        });
        for cut in futures::future::join_all(drips).await {
            assert!(cut.expect("a client"), "let in a byte at a time");
        }
        watch.check_memory("300 slow CONNECTs", 16 * 1024);
        watch.end().await;
    });
}

/// Single bytes do not reset the keep alive timer. The keep alive is 1 s, and a byte arrives every 250 ms.
#[test]
fn publish_of_a_byte_at_a_time_ends_with_the_keep_alive() {
    block_on(async {
        let node = launch().start();
        let watch = Watch::begin(&node).await;
        let address = node.mqtt();
        let drips = (0..100).map(|number| {
            tokio::spawn(async move {
                let version = [Version::V311, Version::V5][number % 2];
                let hello = connect(fresh("drip")).keep_alive(1);
                let mut client = Client::connect(address, version, hello).await;
                let message = publish("drip").payload([b'x'; 200]).encode(version);
                drip(&mut client, &message[..40]).await
            })
        });
        for cut in futures::future::join_all(drips).await {
            assert!(cut.expect("a client"), "kept alive a byte at a time");
        }
        watch.end().await;
    });
}

/// A large packet may take longer than the keep alive, as long as it makes progress.
#[test]
fn large_publish_on_a_slow_link_is_not_cut_by_its_keep_alive() {
    block_on(async {
        let node = launch().start();
        let hello = connect(fresh("slow")).keep_alive(3);
        let mut client = Client::connect(node.mqtt(), Version::V5, hello).await;
        // This takes 6 s. The node allows 4.5 s of silence.
        let message = publish("slow").qos1(1).payload(vec![b'x'; 40 * 1024]);
        for piece in message.encode(Version::V5).chunks(2 * 1024) {
            client.send_raw(piece).await;
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        client.recv_ack(4, 1).await;
    });
}

/// The size of the messages that fill a socket.
const FILLER_BYTES: usize = 16 << 10;

/// Returns a client with a keep alive of 3 s and more than 1 MiB of unread answers, and a subscriber to its will.
async fn behind_with_answers(node: &Broker) -> (Client, Client) {
    // The client's own messages fill the socket. Each PUBREL then adds an answer of five bytes.
    let filler = publish("own").payload(vec![0; FILLER_BYTES]);
    let mut bytes = filler.encode(Version::V5).repeat(400);
    bytes.extend(pubrel(1).encode(Version::V5).repeat(250_000));
    let mut watcher = Client::connect(node.mqtt(), Version::V5, connect("watcher")).await;
    watcher.subscribe("will", 0).await;
    let socket = TcpSocket::new_v4().expect("a socket");
    socket
        .set_recv_buffer_size(64 << 10)
        .expect("a buffer size");
    let stream = socket.connect(node.mqtt()).await.expect("a connection");
    let hello = connect("behind").keep_alive(3).will(will("will", "gone"));
    let mut client = Client::over(stream, Version::V5).accepted(hello).await;
    client.subscribe("own", 0).await;
    client.send_raw(&bytes).await;
    (client, watcher)
}

#[test]
fn silent_client_with_unread_answers_ends_with_the_keep_alive() {
    block_on(async {
        let node = launch().start();
        let (_silent, mut watcher) = behind_with_answers(&node).await;
        watcher.patience *= 2;
        watcher.take("gone").await;
    });
}

/// The client reads so slowly that the node's socket is not reported as writable within the keep alive.
#[test]
fn client_that_reads_its_answers_slowly_is_not_cut_by_its_keep_alive() {
    block_on(async {
        let node = launch().start();
        let (mut client, mut watcher) = behind_with_answers(&node).await;
        for _ in 0..70 {
            let mut read = 0;
            while read < FILLER_BYTES {
                read += client.next().await.bytes.len();
            }
            client.send(pingreq()).await;
            watcher.expect_silence(Duration::from_millis(100)).await;
        }
    });
}

/// The longest possible 3.x CONNECT, without its last byte.
fn huge_connect() -> Vec<u8> {
    let long = "x".repeat(65_535);
    let head = [text("MQTT"), vec![4, 0xc6, 0, 0]].concat();
    let fields: Vec<u8> = (0..5).flat_map(|_| text(&long)).collect();
    let mut bytes = frame(0x10, &[head, fields].concat());
    bytes.pop();
    bytes
}

/// 500 clients hold back the last byte of a 320 KiB CONNECT, 160 MiB in total. The node buffers only a part of this, and only
/// until the connect timeout.
#[test]
fn incomplete_huge_connects_use_bounded_memory() {
    const COUNT: usize = 500;
    block_on(async {
        let node = impatient()
            .env("FLOTTE_MQTT__PENDING_CONNECT_BYTES", 16 << 20)
            .start();
        let watch = Watch::begin(&node).await;
        let bytes = huge_connect();
        let mut held = Vec::with_capacity(COUNT);
        for _ in 0..COUNT {
            let mut client = Client::dial(node.mqtt(), Version::V311).await;
            let _ = client.try_send_raw(&bytes).await;
            held.push(client);
        }
        watch.check_memory("500 CONNECTs without an end", 64 * 1024);
        // A CONNECT of normal size is still accepted.
        let one = Client::connect(node.mqtt(), Version::V5, connect(fresh("usual"))).await;
        one.leave().await;
        for client in &mut held {
            assert_eq!(client.next_or_end().await, Ok(None));
        }
        drop(held);
        watch.end().await;
    });
}

/// A CONNECT up to `mqtt.max_connect_size` is accepted. A larger one is refused as soon as its header arrives.
#[test]
fn connect_has_a_limit_of_its_own() {
    block_on(async {
        let node = launch().start();
        let mut bytes = huge_connect();
        bytes.push(b'x');
        let mut client = Client::dial(node.mqtt(), Version::V311).await;
        client.send_raw(&bytes).await;
        client.recv_plain_connack(false).await;
        for size in [384 * 1024 + 1, 1 << 20] {
            let mut client = Client::dial(node.mqtt(), Version::V311).await;
            let header = [&[0x10][..], &varint(size - 4)].concat();
            client.send_raw(&header).await;
            client.expect_closed().await;
        }
    });
}

/// Clients publish at QoS 2 and never send PUBREL.
#[test]
fn qos_2_ids_that_are_never_released_are_bounded() {
    block_on(async {
        let node = launch().start();
        let watch = Watch::begin(&node).await;
        // 5.0: exceeding the Receive Maximum ends the connection [MQTT-3.3.4-7].
        let mut client = Client::connect(node.mqtt(), Version::V5, connect(fresh("q2"))).await;
        let max = client.server_receive_maximum();
        for id in 1..=max {
            client.send(publish("never").qos2(id)).await;
        }
        for _ in 1..=max {
            client.recv_kind(5).await;
        }
        client.send(publish("never").qos2(max + 1)).await;
        client.expect_refused(&[0x93]).await;
        // 3.1.1 has no such limit. Use every packet id, then repeat one.
        let mut client = Client::connect(node.mqtt(), Version::V311, connect(fresh("q2"))).await;
        for window in (1..=u16::MAX).collect::<Vec<_>>().chunks(500) {
            let packets = window.iter().map(|id| publish("never").qos2(*id));
            let bytes: Vec<u8> = packets.flat_map(|p| p.encode(Version::V311)).collect();
            client.send_raw(&bytes).await;
            for _ in window {
                client.recv_kind(5).await;
            }
        }
        client.send(publish("never").qos2(7).dup()).await;
        client.recv_kind(5).await;
        watch.check_memory("65,535 QoS 2 ids", 24 * 1024);
        client.fence().await;
        watch.end().await;
    });
}

/// The node frees a connection's buffer when the connection closes.
#[test]
fn a_thousand_partial_packets_leak_no_memory() {
    block_on(async {
        let node = launch().start();
        let watch = Watch::begin(&node).await;
        for round in 0..2 {
            let mut held = Vec::new();
            for _ in 0..500 {
                let hello = connect(fresh("half"));
                let mut client = Client::connect(node.mqtt(), Version::V5, hello).await;
                // Announce 1 MiB, but send only 8 KiB.
                let mut bytes = vec![0x30, 0xf0, 0xff, 0x3f];
                bytes.extend(text("half"));
                bytes.resize(8 * 1024, 0);
                client.send_raw(&bytes).await;
                held.push(client);
            }
            watch.check_memory("500 begun packets of 1 MiB", 96 * 1024);
            drop(held);
            let what = format!("memory after round {round}");
            watch.wait_released(&what, 64 * 1024).await;
        }
        until(Duration::from_secs(10), "no more connections", || async {
            (watch.grown_kib() < 64 * 1024).then_some(())
        })
        .await;
        watch.end().await;
    });
}
