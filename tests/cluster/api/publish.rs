//! `POST /publish` keeps the promises and limits of a client's PUBLISH.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotte_tests::broker::{START_LIMIT, binary, fresh_dir};
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{Broker, Client, Cluster, Launch, Version, admin, block_on, connect, fresh};
use serde_json::{Value, json};

use crate::common::{ctl, durable, on_shared};

const V5: Version = Version::V5;

fn post(node: &Broker, message: &Value) -> (u16, String) {
    admin::post(node.admin(), "/api/v1/publish", message).expect("an answer")
}

/// Returns whether a subscription matched.
#[track_caller]
pub(super) fn published(node: &Broker, message: &Value) -> bool {
    let (status, text) = post(node, message);
    assert_eq!(status, 200, "{text}");
    serde_json::from_str::<Value>(&text).expect("JSON")["matched"] == true
}

#[track_caller]
fn assert_refused(node: &Broker, message: &Value, wanted: u16, words: &str) {
    let (status, text) = post(node, message);
    assert!(
        status == wanted && text.contains(words),
        "wanted {wanted} {words}: {status} {text}"
    );
}

#[test]
fn a_message_reaches_live_durable_shared_and_later_subscribers_with_its_properties() {
    on_shared(async |cluster| {
        let (topic, id, node) = (fresh("t"), fresh("d"), &cluster.nodes[0]);
        assert!(!published(
            node,
            &json!({ "topic": topic, "payload": "early", "qos": 1 })
        ));
        let (mut live, mut member) = (cluster.client(0, V5).await, cluster.client(1, V5).await);
        live.subscribe(&topic, 2).await;
        member.subscribe(format!("$share/g/{topic}"), 2).await;
        let mut away = Client::connect(cluster.mqtt(1), V5, durable(V5, &id)).await;
        away.subscribe(&topic, 2).await;
        away.leave().await;
        let message = json!({
            "topic": topic, "payload_base64": "AP8=", "qos": 2, "retain": true, "content_type": "x/y", "response_topic": "r",
            "correlation_data_base64": "AQ==", "expiry_s": 600, "user_properties": [{ "name": "a", "value": "2" }, { "name": "a", "value": "1" }],
        });
        assert!(published(node, &message));
        let back = Client::connect(cluster.mqtt(2), V5, durable(V5, &id)).await;
        let mut later = cluster.client(2, V5).await;
        later.subscribe(&topic, 2).await;
        for (mut client, is_replay) in
            [(live, false), (member, false), (back, false), (later, true)]
        {
            let got = client.take([0, 0xFF]).await;
            assert_eq!((got.qos(), got.retain()), (2, is_replay));
            let ids = [
                prop::CONTENT_TYPE,
                prop::RESPONSE_TOPIC,
                prop::CORRELATION_DATA,
            ];
            assert_eq!(
                ids.map(|id| got.bytes_prop(id).unwrap()),
                [&b"x/y"[..], b"r", &[1]]
            );
            assert_eq!(
                got.user_props(),
                [("a".into(), "2".into()), ("a".into(), "1".into())]
            );
            assert!(matches!(
                got.int_prop(prop::MESSAGE_EXPIRY),
                Some(500..=600)
            ));
            client.fence().await;
        }
        published(node, &json!({ "topic": topic, "retain": true }));
        assert_eq!(ctl(node.admin(), &["retained", "get", &topic]).1, Some(1));
    });
}

#[test]
fn ctl_publishes_and_the_audit_log_has_no_payload() {
    on_shared(async |cluster| {
        let (topic, node, file) = (
            fresh("t"),
            &cluster.nodes[0],
            fresh_dir("payload").join("file"),
        );
        std::fs::write(&file, [0xFF, 0]).unwrap();
        let mut client = cluster.client(1, V5).await;
        client.subscribe(&topic, 1).await;
        let text = [
            "publish",
            &topic,
            "top secret",
            "-q",
            "1",
            "--user-property",
            "a=b=c",
        ];
        assert_eq!(ctl(node.admin(), &text), ("published\n".into(), Some(0)));
        assert_eq!(
            client.take("top secret").await.user_props(),
            [("a".into(), "b=c".into())]
        );
        let (said, _) = ctl(
            node.admin(),
            &["--json", "publish", &topic, "-f", file.to_str().unwrap()],
        );
        assert_eq!(
            serde_json::from_str::<Value>(&said).unwrap(),
            json!({ "matched": true })
        );
        client.take([0xFF, 0]).await;
        let line =
            format!(r#"body={{"bytes":10,"qos":1,"retain":false,"topic":"{topic}"}} result=200"#);
        until_blocking(START_LIMIT, &line, || node.logged(&line).then_some(()));
        assert!(!node.logged("top secret"));
    });
}

#[test]
fn ctl_reads_no_more_of_a_payload_than_the_node_accepts() {
    let node = Launch::new("payloads")
        .env("FLOTTE_MQTT__MAX_PACKET_SIZE", "2 MiB")
        .start();
    let (url, piece) = (format!("http://{}", node.admin()), vec![0; 1 << 20]);
    for pipe in ["-", "/dev/stdin"] {
        let mut command = Command::new(binary());
        command.args(["ctl", "--url", &url, "publish", "t", "--file", pipe]);
        command.stdin(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("it starts");
        let mut input = child.stdin.take().expect("piped");
        let written_mib = (0..8)
            .take_while(|_| input.write_all(&piece).is_ok())
            .count();
        drop(input);
        let done = child.wait_with_output().expect("it ends");
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(written_mib < 4, "{pipe}: {written_mib} MiB: {said}");
        assert_eq!(done.status.code(), Some(1), "{said}");
        assert!(said.contains("`mqtt.max_packet_size`"), "{said}");
    }
    let file = fresh_dir("payload").join("file");
    // The header takes 4 bytes, and the topic 3.
    for (bytes, code, words) in [((2 << 20) - 7, 0, "matched"), (300 << 20, 1, "413")] {
        std::fs::File::create(&file)
            .unwrap()
            .set_len(bytes)
            .unwrap();
        let arguments = ["--json", "publish", "t", "--file", file.to_str().unwrap()];
        let (said, found) = ctl(node.admin(), &arguments);
        assert!(found == Some(code) && said.contains(words), "{said}");
    }
}

#[test]
fn what_a_client_may_not_send_is_refused() {
    on_shared(async |cluster| {
        let long = STANDARD.encode(vec![0; 65_536]);
        for (field, value) in [
            ("topic", json!("")),
            ("topic", json!("a/+")),
            ("topic", json!("a\0")),
            ("topic", json!("$SYS/broker/uptime")),
            ("topic", json!("/".repeat(128))),
            ("qos", json!(3)),
            ("payload_base64", json!("*")),
            ("content_type", json!("\0")),
            ("response_topic", json!("#")),
            ("correlation_data_base64", json!(long)),
            ("user_properties", json!([{ "name": "a", "value": long }])),
        ] {
            let mut message = json!({ "topic": "refused" });
            message[field] = value;
            assert_refused(&cluster.nodes[0], &message, 400, &format!("`{field}`"));
        }
        let both = json!({ "topic": "t", "payload": "", "payload_base64": "" });
        assert_refused(&cluster.nodes[0], &both, 400, "`payload_base64`");
        assert_refused(
            &cluster.nodes[0],
            &json!({ "topic": "t", "retained": true }),
            422,
            "`retained`",
        );
    });
}

#[test]
fn limits_hold_to_the_byte_and_every_copy_is_counted() {
    let node = Launch::new("limits")
        .env("FLOTTE_RETAINED__MAX_MESSAGES", 1)
        .env("FLOTTE_RETAINED__MAX_PAYLOAD", 4)
        .env("FLOTTE_SESSION__QUEUE_QOS0", true)
        .env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", 1)
        .env("FLOTTE_SESSION__OVERFLOW", "refuse")
        .start();
    block_on(async {
        let mut live = Client::connect(node.mqtt(), V5, connect("live")).await;
        live.subscribe("t", 0).await;
        // The header takes 4 bytes, and the topic 3. In JSON each byte of this payload takes 6.
        let largest = "\u{1}".repeat((1 << 20) - 7);
        assert!(published(
            &node,
            &json!({ "topic": "t", "payload": largest })
        ));
        assert!(live.recv_publish().await.payload() == largest.as_bytes());
        for bytes in [largest.len() + 1, 7 << 20] {
            assert_refused(
                &node,
                &json!({ "topic": "t", "payload": "x".repeat(bytes) }),
                413,
                "mqtt.max_packet_size",
            );
        }
        let retained =
            |topic, payload| json!({ "topic": topic, "payload": payload, "retain": true });
        published(&node, &retained("r", "1234"));
        assert_refused(&node, &retained("r", "12345"), 413, "retained.max_payload");
        assert_refused(&node, &retained("t", "1"), 507, "retained.max_messages");
        live.fence().await;

        let mut lasting = Client::connect(node.mqtt(), V5, durable(V5, "kept")).await;
        lasting.subscribe("q", 1).await;
        published(&node, &json!({ "topic": "q", "payload": "once" }));
        lasting.take("once").await;
        lasting.fence().await;
        lasting.leave().await;
        let names = [
            "accepted_total",
            "delivered_total",
            "dropped_total",
            "queued",
        ]
        .map(|name| format!("flotte_copies_{name}"));
        let wait_copies = |wanted: [f64; 4]| {
            let copies = || admin::metrics(node.admin(), names.each_ref().map(String::as_str));
            until_blocking(START_LIMIT, &format!("copies {wanted:?}"), || {
                copies().filter(|found| *found == wanted)
            });
        };
        wait_copies([2.0, 2.0, 0.0, 0.0]);
        let reliable = json!({ "topic": "q", "payload": "x", "qos": 1 });
        published(&node, &reliable);
        assert_refused(&node, &reliable, 507, "session.overflow");
        wait_copies([4.0, 2.0, 1.0, 1.0]);
        let series = [
            "flotte_messages_received_total",
            r#"flotte_admin_publishes_total{result="placed"}"#,
        ];
        assert_eq!(admin::metrics(node.admin(), series), Some([6.0, 4.0]));
    });
}

#[test]
fn the_body_of_a_caller_without_a_token_is_not_kept() {
    let tokens = fresh_dir("tokens").join("tokens");
    std::fs::write(&tokens, format!("ci operator sha256:{}\n", "0".repeat(64))).unwrap();
    let node = Launch::new("tokens")
        .env("FLOTTE_ADMIN__TOKENS_FILE", tokens.display())
        .env("FLOTTE_MQTT__MAX_PACKET_SIZE", "128 MiB")
        .start();
    let (piece, pieces, before) = (vec![b' '; 1 << 20], 100, node.resident_kib());
    let mut stream = TcpStream::connect(node.admin()).unwrap();
    let head = "POST /api/v1/publish HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json";
    write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n", pieces << 20).unwrap();
    (1..pieces).for_each(|_| stream.write_all(&piece).unwrap());
    let grown_kib = node.resident_kib().saturating_sub(before);
    assert!(grown_kib < 32 << 10, "{grown_kib} KiB");
    stream.write_all(&piece).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 401"), "{answer}");
}

#[test]
fn a_message_is_not_confirmed_before_it_is_enqueued_nor_taken_without_a_quorum() {
    let mut cluster = Cluster::start_with(|launch| {
        let launch = launch.down_after(std::time::Duration::from_secs(4));
        launch.env("FLOTTE_MQTT__PUBLISH_TIMEOUT_MS", 500)
    });
    let (here, there) = (cluster.leader(), cluster.follower());
    let message = json!({ "topic": "t", "payload": "late", "qos": 1 });
    block_on(async {
        let mut client = cluster.client(there, V5).await;
        client.subscribe("t", 1).await;
        cluster.nodes[there].pause();
        assert_refused(
            &cluster.nodes[here],
            &message,
            504,
            "may have been delivered",
        );
        cluster.nodes[there].resume();
        client.take("late").await;
    });
    let alone = cluster.nodes.remove(here);
    cluster.nodes.iter_mut().for_each(Broker::kill9);
    until_blocking(START_LIMIT, "the end of the lease", || {
        (!admin::is_ready(alone.admin())).then_some(())
    });
    assert_refused(&alone, &json!({ "topic": "t" }), 503, "no lease");
    let ban = admin::post(
        alone.admin(),
        "/api/v1/bans",
        &json!({ "kind": "client", "value": "x" }),
    );
    assert_eq!(ban.expect("an answer").0, 503);
}
