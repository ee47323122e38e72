//! Tests for clients that read a large payload slowly or not at all, and for output that is withheld without a lease.

#![allow(clippy::unwrap_used)]

use std::future::poll_fn;
use std::io::Read as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use flotte_mqtt::packet::ConnAck;
use flotte_mqtt::session::{Message, OutboundConfig, Readiness};
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ClientId, QoS};
use flotte_transport::{Accepted, Stream};

use super::*;

/// The documented stall timeout.
const LIMIT_MS: u64 = 60_000;

struct Bench {
    output: Output,
    socket: Arc<Socket>,
    /// The client's end.
    client: UnixStream,
}

impl Bench {
    async fn connected() -> Bench {
        let mut bench = Bench::connecting().await;
        bench.output.flush(0, true);
        bench
    }

    /// CONNACK is not written yet.
    async fn connecting() -> Bench {
        let (ours, client) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        client.set_nonblocking(true).unwrap();
        let stream = Stream::register(Accepted::Unix(ours)).unwrap();
        let socket = Arc::new(Socket::new(stream, None, None));
        poll_fn(|cx| socket.poll_write_ready(cx)).await.unwrap();
        let link = OutputLink {
            socket: Arc::clone(&socket),
            signal: Arc::default(),
        };
        let mut output = Output::new(Outbound::new(Arc::new(OutboundConfig::default())));
        let first = Packet::ConnAck(ConnAck {
            session_present: false,
            reason: ReasonCode::Success,
            properties: Default::default(),
        });
        output.connect(link, Peer::unlimited(Version::V4), &first, 0);
        Bench {
            output,
            socket,
            client,
        }
    }

    fn deliver(&mut self, payload: Vec<u8>) {
        self.enqueue(payload);
        self.output.flush(0, true);
    }

    fn enqueue(&mut self, payload: Vec<u8>) {
        let message = Message {
            topic: TopicName::try_from("t").unwrap(),
            payload: payload.into(),
            properties: Default::default(),
            qos: QoS::AtLeastOnce,
            retain: false,
            publisher: ClientId::try_from("p").unwrap(),
            expires_at_ms: None,
            is_ordered: false,
        };
        let delivery = Delivery {
            message: Arc::new(message),
            qos: QoS::AtLeastOnce,
            retain: false,
            subscription_ids: Default::default(),
            share: None,
        };
        self.output.enqueue(delivery, 0);
    }

    /// Returns all bytes that the client can read now.
    fn read(&mut self) -> Vec<u8> {
        let (mut all, mut buffer) = (Vec::new(), [0; 1 << 10]);
        while let Ok(read @ 1..) = self.client.read(&mut buffer) {
            all.extend_from_slice(&buffer[..read]);
        }
        all
    }

    /// The client reads all available bytes, then the output resumes writing.
    async fn client_reads(&mut self) -> usize {
        let (mut bytes, mut buffer) = (0, vec![0; 64 << 10]);
        while let Ok(read @ 1..) = self.client.read(&mut buffer) {
            bytes += read;
        }
        poll_fn(|cx| self.socket.poll_write_ready(cx))
            .await
            .unwrap();
        self.output.writable(0, true);
        bytes
    }
}

#[tokio::test]
async fn a_client_that_stops_reading_a_large_payload_times_out_after_a_minute() {
    let mut bench = Bench::connected().await;
    assert_eq!(bench.output.stalled_at(1_000), None, "nothing is large");
    bench.deliver(vec![7; 4 << 20]);
    let has_to_go = 1_000 + LIMIT_MS;
    assert_eq!(bench.output.stalled_at(1_000), Some(has_to_go));
    // Neither other packets nor repeated checks move the deadline.
    let answer = Packet::PingResp;
    for now_ms in [5_000, 30_000, has_to_go, has_to_go + 1] {
        bench.output.send(&answer).unwrap();
        bench.output.flush(now_ms, true);
        assert_eq!(bench.output.stalled_at(now_ms), Some(has_to_go));
    }
}

#[tokio::test]
async fn a_slow_reader_does_not_time_out() {
    let mut bench = Bench::connected().await;
    bench.deliver(vec![7; 4 << 20]);
    let (mut now_ms, mut taken) = (0, 0);
    while let Some(has_to_go) = bench.output.stalled_at(now_ms) {
        assert_eq!(has_to_go, now_ms + LIMIT_MS, "reading extends the deadline");
        now_ms = has_to_go - 1;
        assert_eq!(bench.output.stalled_at(now_ms), Some(has_to_go));
        taken += bench.client_reads().await;
    }
    assert!(now_ms > 2 * LIMIT_MS, "reading outlasted the limit");
    taken += bench.client_reads().await;
    // CONNACK, and the head of the PUBLISH.
    assert_eq!(taken, 4 + 4 + 1 + 3 + 2 + (4 << 20));
}

#[tokio::test]
async fn output_is_withheld_until_the_lease_returns() {
    let mut bench = Bench::connected().await;
    bench.read();
    for payload in [b"a", b"b"] {
        bench.enqueue(payload.to_vec());
        bench.output.flush(0, false);
        assert!(!bench.output.writable(0, false), "there is no lease");
    }
    assert_eq!(bench.read(), b"");
    assert_eq!(bench.output.readiness(1), Readiness::Blocked);
    assert!(bench.output.writable(0, true));
    let packet = |id, payload| [0x32, 6, 0, 1, b't', 0, id, payload];
    assert_eq!(bench.read(), [packet(1, b'a'), packet(2, b'b')].concat());
    assert_eq!(bench.output.readiness(1), Readiness::Ready);
}

#[tokio::test]
async fn disconnect_does_not_wait_for_withheld_output() {
    let mut bench = Bench::connected().await;
    bench.enqueue(b"a".to_vec());
    assert!(
        !bench.output.can_disconnect(),
        "pending output is written first"
    );
    bench.output.flush(0, false);
    assert!(bench.output.can_disconnect());
    // The next packet is only partly written, so no DISCONNECT can follow it.
    assert!(bench.output.writable(0, true));
    bench.deliver(vec![7; 4 << 20]);
    bench.output.flush(0, false);
    assert!(!bench.output.can_disconnect());
}

/// [MQTT-3.14.0-1]
#[tokio::test]
async fn no_disconnect_is_sent_before_connack() {
    let mut bench = Bench::connecting().await;
    bench.output.flush(0, false);
    assert!(!bench.output.can_disconnect());
    assert!(bench.output.writable(0, true) && bench.output.can_disconnect());
}
