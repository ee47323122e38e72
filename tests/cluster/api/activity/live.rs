//! The live view of a topic filter.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotte_tests::client::websocket::Request;
use flotte_tests::{Broker, Client, Launch, Version, WebSocket, admin, block_on};
use flotte_tests::{connect, fresh, publish, will};
use serde_json::Value;

use super::{column, on_cluster};
use crate::api::admin_port::{Tokens, flotte};

fn request(filter: &str, token: Option<&str>) -> Request {
    let encoded = token.map(|token| format!(", bearer.{}", URL_SAFE_NO_PAD.encode(token)));
    let protocols = format!("flotte.v1{}", encoded.unwrap_or_default());
    Request::default()
        .line(&format!("GET /api/v1/live?filter={filter} HTTP/1.1"))
        .header("Sec-WebSocket-Protocol", Some(&protocols))
}

pub(super) async fn open(node: &Broker, filter: &str, token: Option<&str>) -> WebSocket {
    let view = WebSocket::ask(node.admin(), &request(filter, token)).await;
    view.assert_granted();
    let protocol = view.response.header("Sec-WebSocket-Protocol");
    assert_eq!(protocol, Some("flotte.v1"));
    view
}

/// Reads frames until `count` messages were shown or skipped. Returns those that were shown.
async fn read(view: &mut WebSocket, count: u64) -> Vec<Value> {
    let (mut shown, mut skipped) = (Vec::new(), 0);
    for _ in 0..100 {
        let (first, text) = view.next().await.expect("a frame");
        if first != 0x81 {
            continue;
        }
        let frame: Value = serde_json::from_slice(&text).expect("JSON");
        shown.extend(frame["messages"].as_array().unwrap().iter().cloned());
        skipped += frame["skipped"].as_u64().unwrap();
        if shown.len() as u64 + skipped >= count {
            break;
        }
    }
    assert_eq!(shown.len() as u64 + skipped, count);
    shown
}

/// Reads up to the close frame, and returns its code.
async fn close_code(view: &mut WebSocket) -> u16 {
    for _ in 0..100 {
        if let (0x88, payload) = view.next().await.expect("a close frame") {
            return u16::from_be_bytes([payload[0], payload[1]]);
        }
    }
    panic!("the view stays open");
}

#[test]
fn a_view_shows_the_whole_cluster_and_is_no_subscriber() {
    on_cluster(async |cluster| {
        let branch = format!("open/{}", fresh("t"));
        let mut view = open(&cluster.nodes[0], &format!("{branch}/%2B"), None).await;
        let last = will(format!("{branch}/will"), "bye");
        let packet = connect(fresh("p")).will(last);
        let mut publisher = Client::connect(cluster.mqtt(1), Version::V5, packet).await;
        publisher.send(publish(format!("{branch}/not/this"))).await;
        let large = publish(format!("{branch}/a")).qos1(1).payload([0; 9_000]);
        publisher.send(large).await;
        assert_eq!(publisher.recv_kind(4).await.reason(), 0x10);
        let name = publisher.name.clone();
        publisher.cut();
        let shown = read(&mut view, 2).await;
        assert_eq!(column(&shown, "client_id"), [&name, &name]);
        assert_eq!(shown[0]["node"], "n2");
        assert_eq!([&shown[0]["qos"], &shown[0]["bytes"]], [1, 9_000]);
        let payloads = column(&shown, "payload_base64");
        assert_eq!((payloads[0].len(), payloads[1]), (5_464, "Ynll"));

        let mut flooder = cluster.client(2, Version::V311).await;
        for _ in 0..10_000 {
            flooder.send(publish(format!("{branch}/flood"))).await;
        }
        let sampled = read(&mut view, 10_000).await.len();
        assert!((50..5_000).contains(&sampled), "{sampled}");
    });
}

#[test]
fn a_view_needs_a_token_and_a_place_and_ends_with_its_token_or_its_node() {
    let tokens = Tokens::new();
    let [eve, ann] = ["eve", "ann"].map(|name| tokens.add(name, "--role viewer"));
    let mut node = tokens.launch().start();
    block_on(async {
        let bearer = format!("Bearer {ann}");
        let by_header = request("a", None).header("Authorization", Some(&bearer));
        let with_token = || request("a", Some(&eve));
        for (asked, status) in [
            (request("a", None), 401),
            (request("a", Some(&"x".repeat(60))), 401),
            (with_token().line("GET /api/v1/status HTTP/1.1"), 401),
            (
                with_token().header("Origin", Some("http://other.example")),
                403,
            ),
            (with_token().header("Upgrade", None), 426),
            (request("a/%23/b", Some(&eve)), 400),
        ] {
            let answer = WebSocket::ask(node.admin(), &asked).await.response;
            assert_eq!(answer.status, status, "{asked:?}");
        }
        let mut revoked = open(&node, "a", Some(&eve)).await;
        let mut others = Vec::new();
        let refused = loop {
            let view = WebSocket::ask(node.admin(), &by_header).await;
            if view.response.status != 101 || others.len() > 16 {
                break view.response.status;
            }
            others.push(view);
        };
        assert_eq!(refused, 429);
        let views = admin::metric(node.admin(), "flotte_live_views ");
        assert_eq!(views, Some(others.len() as f64 + 1.0));

        let (code, ..) = flotte(&format!("token revoke {} eve", tokens.0.display()), &[]);
        assert_eq!(code, 0);
        node.sighup();
        assert_eq!(close_code(&mut revoked).await, 1008);
        node.ask_to_end();
        assert_eq!(close_code(&mut others[0]).await, 1001);
    });
    node.wait_end(flotte_tests::run::patience());
    let log = node.whole_log();
    assert!(!log.contains(&eve) && !log.contains(&URL_SAFE_NO_PAD.encode(&eve)));
}

#[test]
#[ignore = "waits half a minute for a viewer that reads nothing"]
fn a_viewer_that_reads_nothing_is_closed() {
    let node = Launch::new("stalled").start();
    block_on(async {
        let _view = open(&node, "a", None).await;
        let views = || admin::metric(node.admin(), "flotte_live_views ");
        assert_eq!(views(), Some(1.0));
        let limit = std::time::Duration::from_secs(60);
        let is_closed = || async { (views() == Some(0.0)).then_some(()) };
        flotte_tests::until(limit, "the end of the view", is_closed).await;
    });
}
