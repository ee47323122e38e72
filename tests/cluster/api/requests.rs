//! `POST /requests` sends a command and returns the answer of the device. No slow call keeps `/readyz` from answering.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use flotte_tests::broker::START_LIMIT;
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Received, Version, admin, block_on, fresh, props, publish,
};
use serde_json::{Value, json};

use crate::common::{ctl, durable, on_shared, reconnect, take};

const V5: Version = Version::V5;

/// A call that the test does not wait for yet.
struct Call(BufReader<TcpStream>);

impl Call {
    fn begin(node: &Broker, path: &str, length: usize, body: &str) -> Self {
        let stream = TcpStream::connect(node.admin()).expect("the admin port");
        Self::over(stream, path, length, body)
    }

    fn over(mut stream: TcpStream, path: &str, length: usize, body: &str) -> Self {
        stream
            .set_read_timeout(Some(START_LIMIT))
            .expect("a timeout");
        let head = format!(
            "POST /api/v1/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {length}"
        );
        let sent = stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes());
        sent.expect("a write");
        Self(BufReader::new(stream))
    }

    /// Asks on `ROOT/cmd` for an answer on `ROOT/reply`.
    fn ask(node: &Broker, root: &str, fields: Value) -> Self {
        let mut body = json!({ "topic": format!("{root}/cmd"), "response_topic": format!("{root}/reply"), "timeout_ms": 300_000 });
        for (name, value) in fields.as_object().expect("an object") {
            body[name] = value.clone();
        }
        let body = body.to_string();
        Self::begin(node, "requests", body.len(), &body)
    }

    fn end(mut self) -> (u16, Value) {
        let lines = self
            .0
            .by_ref()
            .lines()
            .map(|line| line.expect("a response"));
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let length = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.expect("a length")];
        self.0.read_exact(&mut body).expect("a body");
        (
            head[0][9..12].parse().expect("a status"),
            serde_json::from_slice(&body).expect("JSON"),
        )
    }

    #[track_caller]
    fn fails(self, status: u16, is_published: impl Into<Value>) {
        let (found, problem) = self.end();
        assert_eq!(
            (found, &problem["published"]),
            (status, &is_published.into()),
            "{problem}"
        );
    }
}

async fn echo(device: &mut Client, command: &Received) {
    let data = command
        .bytes_prop(prop::CORRELATION_DATA)
        .expect("Correlation Data");
    let answer = publish(
        command
            .bytes_prop(prop::RESPONSE_TOPIC)
            .expect("a Response Topic"),
    );
    let answer = answer.props(props().text(prop::CORRELATION_DATA, data));
    device.send(answer.payload(command.payload())).await;
}

fn wait_for_waiting(node: &Broker, count: usize) {
    until_blocking(START_LIMIT, "the number of waiting requests", || {
        (admin::metric(node.admin(), "flotte_requests_waiting")? == count as f64).then_some(())
    });
}

#[test]
fn requests_that_are_answered_in_reverse_order_each_get_their_own_answer() {
    on_shared(async |cluster| {
        let (root, mut device) = (fresh("t"), cluster.client(2, V5).await);
        device.subscribe(format!("{root}/cmd"), 1).await;
        let ask = |number: usize| {
            Call::ask(
                &cluster.nodes[0],
                &root,
                json!({ "payload": number.to_string() }),
            )
        };
        let calls = Vec::from_iter((0..200).map(ask));
        for command in take(&mut device, calls.len()).await.iter().rev() {
            echo(&mut device, command).await;
        }
        for (number, call) in calls.into_iter().enumerate() {
            let (status, answer) = call.end();
            assert_eq!(
                (status, &answer["payload"]),
                (200, &json!(number.to_string())),
                "{answer}"
            );
        }
    });
}

#[test]
fn a_device_of_3_1_1_is_matched_by_its_payload_and_a_retained_message_is_no_answer() {
    on_shared(async |cluster| {
        let (root, node) = (fresh("t"), &cluster.nodes[0]);
        let mut device = cluster.client(1, Version::V311).await;
        let reply = |payload: &str| publish(format!("{root}/reply")).qos1(1).payload(payload);
        device
            .publish(reply(r#"{"id": 41, "old": true}"#).retain())
            .await;
        device.subscribe(format!("{root}/cmd"), 1).await;
        let call = Call::ask(
            node,
            &root,
            json!({ "payload": r#"{"id": 41}"#, "match": "/id" }),
        );
        take(&mut device, 1).await;
        Call::ask(node, &root, json!({ "match": "any" })).fails(409, false);
        for payload in [r#"{"id": 40}"#, "noise", r#"{"id": 41, "ok": true}"#] {
            device.publish(reply(payload)).await;
        }
        assert_eq!(call.end().1["payload"], r#"{"id": 41, "ok": true}"#);
        let call = Call::ask(node, &root, json!({ "match": "any" }));
        take(&mut device, 1).await;
        device.publish(reply("a\0")).await;
        assert_eq!(call.end().1["payload_base64"], "YQA=");
    });
}

#[test]
fn each_failure_says_whether_the_command_was_published() {
    let node = Launch::new("n")
        .env("FLOTTE_MQTT__MAX_PACKET_SIZE", 2 << 20)
        .start();
    Call::ask(&node, "a", json!({})).fails(404, false);
    for fields in [
        json!({ "response_topic": "a/cmd" }),
        json!({ "response_topic": "a/#" }),
        json!({ "response_topic": "$share/g/a" }),
        json!({ "match": "/id", "payload": "{}" }),
        json!({ "match": "id" }),
        json!({ "timeout_ms": 0 }),
    ] {
        Call::ask(&node, "a", fields).fails(400, false);
    }
    block_on(async {
        let mut device = crate::backup::guest(&node).await;
        device.subscribe("m/a/cmd", 1).await;
        let call = Call::ask(&node, "a", json!({ "mountpoint": "m/", "match": "any" }));
        let command = take(&mut device, 1).await.remove(0);
        assert_eq!(
            command.bytes_prop(prop::RESPONSE_TOPIC),
            Some(b"a/reply".into())
        );
        device
            .send(publish("m/a/reply").payload(vec![0; (1 << 20) + 1]))
            .await;
        call.fails(502, true);
        let arguments = [
            "request",
            "m/a/cmd",
            "x",
            "--response-topic",
            "r",
            "--timeout",
            "200ms",
        ];
        assert_eq!(ctl(node.admin(), &arguments).1, Some(27));
    });
}

#[test]
fn a_command_that_has_timed_out_does_not_run_later_and_one_in_time_does() {
    let cluster = Cluster::start_with(|launch| launch.down_after(Duration::from_secs(10)));
    let (node, packet) = (&cluster.nodes[0], durable(V5, "pump"));
    block_on(async {
        let mut device = Client::connect(cluster.mqtt(0), V5, packet.clone()).await;
        device.subscribe("a/cmd", 1).await;
        // The device has lost its power, but its connection is still open.
        let unacknowledged =
            Call::ask(node, "a", json!({ "payload": "sent", "timeout_ms": 2_000 }));
        device.recv_publish().await;
        assert_eq!(unacknowledged.end().0, 504);
        device.leave().await;
        // Without a majority, the command enters the queue only after its timeout.
        cluster.nodes[1..].iter().for_each(Broker::pause);
        let late = Call::ask(node, "a", json!({ "payload": "late", "timeout_ms": 3_000 }));
        assert_eq!(late.end().0, 504);
        cluster.nodes[1..].iter().for_each(Broker::resume);
        let in_time = Call::ask(node, "a", json!({ "payload": "in time" }));
        wait_for_waiting(node, 1);
        let mut device = reconnect(cluster.mqtt(1), V5, packet).await;
        let command = device.take("in time").await;
        echo(&mut device, &command).await;
        assert_eq!(in_time.end().0, 200);
    });
}

#[test]
fn waiting_requests_have_a_limit_and_end_with_their_callers_or_the_node() {
    const LIMIT: usize = 100;
    let mut node = Launch::new("n")
        .env("FLOTTE_ADMIN__REQUESTS_MAX", LIMIT)
        .start();
    let mut calls = block_on(async {
        let mut device = Client::connect(node.mqtt(), V5, durable(V5, "pump")).await;
        device.subscribe("a/cmd", 1).await;
        device.leave().await;
        Vec::from_iter((0..LIMIT).map(|_| Call::ask(&node, "a", json!({}))))
    });
    wait_for_waiting(&node, LIMIT);
    Call::ask(&node, "a", json!({})).fails(429, false);
    assert!(admin::is_ready(node.admin()));
    calls.truncate(1);
    wait_for_waiting(&node, 1);
    assert_eq!(node.sigterm(), Some(0));
    assert_eq!(calls.remove(0).end().0, 503);
}

#[test]
fn a_backend_may_open_many_connections_before_it_writes_to_any() {
    let node = Launch::new("n").start();
    let open = |_| TcpStream::connect(node.admin()).expect("the admin port");
    let streams = Vec::from_iter((0..100).map(open));
    // The node accepts in order, so it has them all after this.
    assert!(admin::is_ready(node.admin()));
    let body = r#"{"topic": "a"}"#;
    let calls = Vec::from_iter(
        streams
            .into_iter()
            .map(|stream| Call::over(stream, "publish", body.len(), body)),
    );
    assert!(calls.into_iter().all(|call| call.end().0 == 200));
}

#[test]
fn slow_publishes_keep_neither_readiness_nor_other_publishes_waiting() {
    let node = Launch::new("n").start();
    let mut slow = Vec::from_iter((0..100).map(|_| Call::begin(&node, "publish", 13, "{")));
    assert!(admin::is_ready(node.admin()));
    assert!(!super::publish::published(&node, &json!({ "topic": "a" })));
    let mut last = slow.pop().expect("a call");
    last.0
        .get_mut()
        .write_all(br#""topic":"a"}"#)
        .expect("a write");
    assert_eq!(last.end().0, 200);
}
