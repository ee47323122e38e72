//! Logins by an HTTP service: the request, the cache, and a service that is away, slow or wrong.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use flotte_tests::{Authority, block_on};
use futures::future::join_all;
use serde_json::json;

use super::issuer::{now_s, token};
use super::*;
use crate::access::acl::{ask, reload};
use crate::common::ctl;
use crate::listeners::proxies::{dial, v2};
use flotte_tests::service::{Reply, Service, ok};

fn allow() -> Reply {
    ok(json!({"result": "allow"}))
}

fn with(service: &Service, more: &str) -> Broker {
    start(&format!(
        "[auth.http]\nurl = {:?}\n{more}",
        service.url("/login")
    ))
}

fn tries(node: &Broker, user: &str, password: &str) -> u8 {
    block_on(code(node, connect(user).username(user).password(password)))
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn the_service_of_the_manual_works() {
    let page = include_str!("../../../deploy/docs/guide/authentication.md");
    let (_, rest) = page
        .split_once("```python\n")
        .expect("the page has a service");
    let (program, _) = rest.split_once("```").expect("the block ends");
    assert!(program.lines().count() <= 20);
    let mut python = Command::new("python3");
    python.args([&file(program), "0"]).stdout(Stdio::piped());
    let mut service = Process(
        python
            .stderr(Stdio::null())
            .spawn()
            .expect("python3 is installed"),
    );
    let mut lines = BufReader::new(service.0.stdout.take().expect("a pipe")).lines();
    let line = lines.next().expect("a line").expect("text");
    let port = line.rsplit(' ').next().expect("a port");
    let node = start(&format!(
        "[auth.http]\nurl = 'http://127.0.0.1:{port}/login'"
    ));
    block_on(async {
        let mut ann = Client::connect(node.mqtt(), Version::V5, login("ann", "change me")).await;
        assert_eq!(ask(&mut ann, "users/ann/#").await, 1);
        assert_eq!(ask(&mut ann, "users/#").await, NOT_AUTHORIZED);
        for packet in [
            login("ann", "wrong"),
            login("bob", "change me"),
            connect("c").username("ann"),
        ] {
            assert_eq!(code(&node, packet).await, BAD);
        }
    });
}

#[test]
fn the_service_gets_the_credentials_over_tls_and_names_the_user() {
    let authority = Authority::new();
    let service = Service::start(Some(&authority));
    let (ca, headers) = (
        file(&Authority::new().pem()),
        file("# ours\r\nAuthorization: Bearer first-key\r\n"),
    );
    let node = with(
        &service,
        &format!("ca = {ca:?}\nheaders_file = {headers:?}\ntimeout_ms = 5000"),
    );
    service.always(allow());
    assert_eq!(tries(&node, "ann", "ann's password"), AWAY);
    assert!(service.requests().is_empty() && problems(&node).contains("certificate"));
    std::fs::write(&ca, authority.pem()).unwrap();
    std::fs::write(&headers, "Authorization: Bearer second-key").unwrap();
    node.wait_logged("reloaded");
    assert_eq!(tries(&node, "ann", "ann's password"), OK);
    let request = service.requests().remove(0);
    assert!(
        request.head.starts_with("POST /login ")
            && request.head.contains("authorization: Bearer second-key")
    );
    let expected = json!({
        "username": "ann", "password": "ann's password", "client_id": "ann",
        "certificate": null, "address": "127.0.0.1", "listener": "mqtt",
    });
    assert_eq!(request.json, expected);
    let token = token(json!({}));
    block_on(async {
        let user_of = |id| {
            admin::json(node.admin(), &format!("/api/v1/clients/{id}")).unwrap()["username"].clone()
        };
        let packet = connect("nameless").username(&token).password([0xff]);
        assert_eq!(code(&node, packet).await, AWAY);
        assert!(problems(&node).contains("needs `user`"));
        assert_eq!(service.requests()[1].json["password_base64"], "/w==");
        let prefixed = connect("nameless").username(format!("Bearer {token}"));
        assert_eq!(code(&node, prefixed).await, AWAY);
        service.always(ok(
            json!({"result": "allow", "user": "bob", "expires_at": now_s() + 4.0}),
        ));
        let mut named =
            Client::connect(node.mqtt(), Version::V5, connect("named").username(&token)).await;
        assert_eq!(user_of("named"), "bob");
        named.expect_refused(&[0xA0]).await;
        assert_eq!(code(&node, connect("named").username(&token)).await, BAD);
    });
    assert_kept_secret(node, &["ann's password", "first-key", "second-key", &token]);
}

#[test]
fn invalid_answers_let_nobody_in() {
    let service = Service::start(None);
    let node = with(&service, "timeout_ms = 3000\nbreaker_failures = 100");
    let text = |status, body: &str| Reply::With(status, body.into());
    let allowed = r#"{"result": "allow"}"#;
    for (reply, why) in [
        (text(500, allowed), "status 500"),
        (text(307, allowed), "status 307"),
        (text(200, ""), "invalid JSON"),
        (text(200, "echo: the password"), "invalid JSON"),
        (ok(json!({"result": "the password"})), "`result`"),
        (
            ok(json!({"result": "allow", "rule": []})),
            "unknown field `rule`",
        ),
        (
            ok(json!({"result": "allow", "rules": [{"effect": "allow", "topics": "a"}]})),
            "rule 1: `topics`",
        ),
        (
            text(200, &(allowed.to_owned() + &" ".repeat(200_000))),
            "larger than 128 KiB",
        ),
        (Reply::Stall(""), "no answer within"),
        (Reply::Close, "connection"),
        (
            Reply::Stall("HTTP/1.1 200 X\r\ncontent-length: 99\r\n\r\n{\"result\": \"allow\"}"),
            "no answer within",
        ),
        (Reply::Stall("allow\r\n\r\n"), "invalid HTTP"),
    ] {
        service.always(reply);
        assert_eq!(tries(&node, "ann", "the password"), AWAY, "{why}");
        assert!(problems(&node).contains(why), "{why}: {}", problems(&node));
        assert!(!is_up(&node, "login"));
    }
    for reply in [
        text(401, ""),
        text(403, allowed),
        ok(json!({"result": "deny"})),
    ] {
        service.always(reply);
        assert_eq!(tries(&node, "ann", "the password"), BAD);
    }
    assert!(is_up(&node, "login") && problems(&node) == "[]");
    assert_eq!(decided(&node, "http", "bad_credentials"), 3.0);
    assert_kept_secret(node, &["the password"]);
}

#[test]
fn cache_and_breaker_spare_the_service_and_when_away_decides_meanwhile() {
    for (when_away, known) in [("refuse", AWAY), ("cached", OK)] {
        let service = Service::start(None);
        let node = with(
            &service,
            &format!("when_away = '{when_away}'\nbreaker_failures = 2\nbreaker_pause_s = 2"),
        );
        service.always(allow());
        assert_eq!(
            ["ann", "ann", "gone"].map(|user| tries(&node, user, "a")),
            [OK; 3]
        );
        assert_eq!(service.requests().len(), 2);
        service.always(ok(json!({"result": "deny"})));
        assert_eq!(tries(&node, "ann", "b"), BAD);
        reload(&node);
        assert_eq!(tries(&node, "gone", "a"), BAD);
        service.always(Reply::With(503, String::new()));
        let (before, began) = (service.requests().len(), std::time::Instant::now());
        for _ in 0..3 {
            let codes = [("ann", "a"), ("ann", "b"), ("gone", "a")]
                .map(|(user, password)| tries(&node, user, password));
            assert_eq!(codes, [known, AWAY, AWAY]);
        }
        let sent = (service.requests().len() - before) as u64;
        assert!(
            (2..=2 + began.elapsed().as_secs() / 2).contains(&sent),
            "{sent}"
        );
        assert_eq!(
            metric(
                &node,
                "flotte_auth_requests_total{service=\"login\",auth_service=\"login\",result=\"paused\"}"
            ),
            (9 - sent) as f64
        );
        let (status, _) = ctl(node.admin(), &["status"]);
        assert!(
            status.contains("login service") && status.contains("503"),
            "{status}"
        );
        node.wait_logged("a request failed");
        service.always(allow());
        wait_for("the end of the pause", || tries(&node, "bob", "b") == OK);
        node.wait_logged("the service answers again");
    }
}

#[test]
fn many_clients_share_few_connections_and_a_slow_answer_holds_up_nobody() {
    let service = Service::start(None);
    service.answer(|request| match request.json["username"] == "slow" {
        true => Reply::Stall(""),
        false => allow(),
    });
    let node = with(
        &service,
        "max_requests = 4\ntimeout_ms = 60000\n[mqtt]\nconnect_timeout_s = 60",
    );
    block_on(async {
        let mut slow = Vec::new();
        for _ in 0..3 {
            let mut client = Client::dial(node.mqtt(), Version::V5).await;
            client.send(login("slow", "a")).await;
            slow.push(client);
        }
        wait_for("the slow requests", || service.requests().len() == 3);
        let codes = join_all((0..200).map(|_| code(&node, login("ann", "a")))).await;
        assert_eq!(codes, [OK; 200]);
    });
    assert_eq!(service.requests().len(), 203);
    // The pool may open a connection while another one is on its way back.
    assert!(service.connections() <= 20, "{}", service.connections());
}

#[test]
fn a_long_name_is_no_token() {
    let (service, name) = (
        Service::start(None),
        "build-framework@engineering.example.com",
    );
    let node = with(&service, "");
    service.always(ok(json!({"result": "deny"})));
    assert_eq!(tries(&node, name, "a"), BAD);
    service.always(allow());
    block_on(async {
        let _client = Client::connect(node.mqtt(), Version::V5, connect("c").username(name)).await;
        let shown = admin::json(node.admin(), "/api/v1/clients/c").unwrap();
        assert_eq!(shown["username"], name);
    });
    node.wait_logged(&format!("user {name}"));
}

#[test]
fn the_service_must_name_the_user_if_connect_and_certificate_differ() {
    let service = Service::start(None);
    let listener =
        "[[listener]]\nproxy_protocol = true\nproxies = ['127.0.0.1']\nproxy_identity = true";
    let node = with(
        &service,
        &format!("[auth]\nchain = ['http', 'certificate']\n[auth.certificate]\n{listener}"),
    );
    let as_user = |user: &str| {
        // The proxy has verified a certificate of ann.
        let header = v2(b"\x20\0\x0b\x03\0\0\0\0\x22\0\x03ann");
        block_on(code_from(&node, "127.0.0.1", &header, login(user, "a")))
    };
    service.always(allow());
    assert_eq!([as_user("ann"), as_user("admin")], [OK, AWAY]);
    service.always(ok(json!({"result": "allow", "user": "ann"})));
    assert_eq!(as_user("admin"), OK);
}

#[test]
fn a_service_for_emqx_vouches_for_the_name_in_connect_if_it_gets_that_name() {
    let service = Service::start(None);
    service.always(allow());
    for (body, expected) in [
        ("", OK),
        ("body.name = '${cert_common_name}'", AWAY),
        ("body.name = '${username}'", AWAY),
    ] {
        let listener =
            "[[listener]]\nproxy_protocol = true\nproxies = ['127.0.0.1']\nproxy_identity = true";
        let node = with(&service, &format!("dialect = 'emqx'\n{body}\n{listener}"));
        let header = v2(b"\x20\0\x0b\x03\0\0\0\0\x22\0\x03ann");
        assert_eq!(
            block_on(code_from(&node, "127.0.0.1", &header, login("bob", "a"))),
            expected,
            "{body}"
        );
    }
}

async fn code_from(node: &Broker, address: &str, first: &[u8], packet: Connect) -> u8 {
    let mut client = Client::over(dial(address, node.mqtt(), first).await, Version::V5);
    client.send(packet).await;
    client.recv_kind(2).await.reason()
}

#[test]
fn an_error_earns_no_fallback_and_one_address_does_not_open_the_breaker() {
    for (status, second) in [(500, "address"), (429, "known user")] {
        let service = Service::start(None);
        let node = with(
            &service,
            "when_away = 'cached'\ncache_s = 0\nbreaker_failures = 2\nbreaker_pause_s = 600",
        );
        service.always(allow());
        assert_eq!(["ann", "bob"].map(|user| tries(&node, user, "a")), [OK; 2]);
        service.always(Reply::With(status, String::new()));
        for user in ["ann", "x", "y", "ann", "ann"] {
            assert_eq!(tries(&node, user, "a"), AWAY, "{user}");
        }
        let code = match second {
            "address" => block_on(code_from(&node, "127.0.0.2", b"", login("z", "a"))),
            _ => tries(&node, "bob", "a"),
        };
        assert_eq!((code, service.requests().len()), (AWAY, 8));
        assert_eq!(
            (tries(&node, "ann", "a"), service.requests().len()),
            (OK, 8)
        );
    }
}

#[test]
fn a_request_keeps_its_turn_after_its_client_has_left_and_waiting_earns_no_fallback() {
    let service = Service::start(None);
    service.always(allow());
    let node = with(
        &service,
        "when_away = 'cached'\ncache_s = 0\nmax_requests = 1\ntimeout_ms = 60000\n[mqtt]\nconnect_timeout_s = 2",
    );
    assert_eq!(tries(&node, "ann", "a"), OK);
    service.always(Reply::Stall(""));
    block_on(async {
        let stream = dial("127.0.0.1", node.mqtt(), b"").await;
        stream.set_zero_linger().unwrap();
        let mut leaving = Client::over(stream, Version::V5);
        leaving.send(login("slow", "a")).await;
        wait_for("the slow request", || service.requests().len() == 2);
    });
    service.always(allow());
    assert_eq!(
        (tries(&node, "ann", "a"), service.requests().len()),
        (AWAY, 2)
    );
}
