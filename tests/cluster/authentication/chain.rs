//! The order of methods, and that refusals do not tell which users exist.

use std::time::{Duration, Instant};

use flotte_tests::block_on;
use futures::future::join_all;
use serde_json::json;

use super::issuer::{SECRET, token};
use super::*;
use crate::access::acl::{HASH, PASSWORD, ask};
use flotte_tests::service::{Reply, Service, ok};

const TIMEOUT: Duration = Duration::from_secs(3);

/// A node whose file has ann. Its service accepts bob, denies eve and ignores all others.
fn with_all(chain: &str, more: &str) -> (Broker, Service) {
    let service = Service::start(None);
    service.answer(|request| match request.json["username"].as_str() {
        Some("bob") => ok(json!({"result": "allow"})),
        Some("eve") => ok(json!({"result": "deny"})),
        _ => ok(json!({"result": "ignore"})),
    });
    let (users, secret) = (file(&format!("ann:{HASH}")), file(SECRET));
    let node = start(&format!(
        "[auth]\n{chain}\nallow_anonymous = true\npassword-file.file = {users:?}\njwt.secret_file = {secret:?}\n\
         [auth.http]\nurl = {:?}\ntimeout_ms = {}\n{more}",
        service.url("/login"),
        TIMEOUT.as_millis()
    ));
    (node, service)
}

#[test]
fn the_first_yes_or_no_decides() {
    let (node, service) = with_all("", "");
    let (valid, expired) = (token(json!({})), token(json!({"exp": 1})));
    for (packet, method, asked) in [
        (login("ann", PASSWORD), "password-file", 0),
        (login("bob", &valid), "jwt", 0),
        (connect("c"), "anonymous", 0),
        (login("bob", "no.token.here"), "http", 1),
    ] {
        assert_eq!(block_on(code(&node, packet)), OK, "{method}");
        assert_eq!(decided(&node, method, "ok"), 1.0, "{method}");
        assert_eq!(service.requests().len(), asked, "{method}");
    }
    // A refusal may take the whole timeout, so these run together.
    let refused = [
        ("ann", "wrong", "password-file"),
        ("bob", expired.as_str(), "jwt"),
        ("eve", "any", "http"),
        ("nobody", "any", "none"),
    ];
    let codes = refused.map(|(user, password, _)| code(&node, login(user, password)));
    assert_eq!(block_on(join_all(codes)), [BAD; 4]);
    for (_, _, method) in refused {
        assert_eq!(decided(&node, method, "bad_credentials"), 1.0, "{method}");
    }
    let requests = service.requests();
    let mut asked: Vec<_> = requests[1..]
        .iter()
        .map(|request| request.json["username"].as_str())
        .collect();
    asked.sort_unstable();
    assert_eq!(asked, [Some("eve"), Some("nobody")]);
}

#[test]
fn a_wrong_password_and_an_unknown_user_get_the_same_code_after_the_same_wait() {
    let (node, service) = with_all("chain = ['password-file', 'jwt', 'http']", "");
    let refused = |expected| {
        for user in ["eve", "ann"] {
            let began = Instant::now();
            assert_eq!(
                block_on(code(&node, login(user, "wrong"))),
                expected,
                "{user}"
            );
            assert!(began.elapsed() >= TIMEOUT, "{user}");
        }
    };
    refused(BAD);
    service.always(Reply::Close);
    refused(AWAY);
    assert_eq!(block_on(code(&node, login("ann", PASSWORD))), OK);
    assert_eq!(
        metric(&node, "flotte_auth_wait_seconds_count"),
        5.0,
        "one hash each"
    );
    assert_eq!(block_on(code(&node, login("bob", &token(json!({}))))), OK);
    assert_eq!(
        metric(&node, "flotte_auth_wait_seconds_count"),
        5.0,
        "none for a token"
    );
}

#[test]
fn a_service_that_is_away_can_be_passed_over_but_not_one_that_answers() {
    let (node, service) = with_all("chain = ['http', 'password-file']", "when_away = 'next'");
    let tries = |user, password| block_on(code(&node, login(user, password)));
    service.always(Reply::Close);
    assert_eq!(
        [
            tries("ann", PASSWORD),
            tries("ann", "wrong"),
            tries("bob", "b")
        ],
        [OK, AWAY, AWAY]
    );
    service.always(Reply::With(500, String::new()));
    assert_eq!(tries("ann", PASSWORD), AWAY);
    service.always(ok(json!({"result": "allow", "rules": 1})));
    assert_eq!(tries("ann", PASSWORD), AWAY);
    service.always(ok(json!({"result": "deny"})));
    assert_eq!(tries("ann", PASSWORD), BAD);
}

#[test]
fn a_second_address_gives_rules_to_the_clients_of_listed_methods() {
    let rules = Service::start(None);
    rules.always(ok(
        json!({"result": "allow", "rules": [{"effect": "allow", "topics": ["%u"]}]}),
    ));
    let more = format!(
        "rules_url = {:?}\nrules_for = ['http', 'password-file']",
        rules.url("/")
    );
    let (node, _service) = with_all("", &more);
    block_on(async {
        for (user, password) in [("ann", PASSWORD), ("bob", "b")] {
            let mut client = Client::connect(node.mqtt(), Version::V5, login(user, password)).await;
            assert_eq!(
                [ask(&mut client, user).await, ask(&mut client, "+").await],
                [1, NOT_AUTHORIZED]
            );
        }
        let asked = &rules.requests()[0].json;
        assert!(
            asked["method"] == "password-file" && asked.get("password").is_none(),
            "{asked}"
        );
        for (reply, expected) in [
            (Reply::With(403, String::new()), NOT_AUTHORIZED),
            (ok(json!({"result": "allow"})), AWAY),
            (Reply::Close, AWAY),
        ] {
            rules.always(reply);
            assert_eq!(code(&node, login("ann", PASSWORD)).await, expected);
        }
        assert_eq!(code(&node, login("any", &token(json!({})))).await, OK);
    });
    assert!(!is_up(&node, "rules") && is_up(&node, "login"));
}
