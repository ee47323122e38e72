//! Login services and tokens that were made for EMQX.

use flotte_tests::block_on;
use serde_json::json;

use super::issuer::{SECRET, token};
use super::*;
use crate::access::acl::ask;
use flotte_tests::service::{Reply, Service};

/// The code of CONNACK if it refuses. Otherwise that of a SUBSCRIBE to `of/ann` at QoS 1.
async fn outcome(node: &Broker, packet: Connect) -> u8 {
    let mut client = Client::dial(node.mqtt(), Version::V5).await;
    client.send(packet).await;
    match client.recv_kind(2).await.reason() {
        OK => ask(&mut client, "of/ann").await,
        code => code,
    }
}

#[test]
fn the_answers_of_a_service_mean_what_they_mean_there() {
    let service = Service::start(None);
    let node = start(&format!(
        "acl.default = 'deny'\n[auth.http]\ndialect = 'emqx'\nurl = '{}'\n",
        service.url("/")
    ));
    for (status, body, expected) in [
        (
            200,
            r#"{"result":"allow","is_superuser":false,"client_attrs":{}}"#,
            NOT_AUTHORIZED,
        ),
        (200, r#"{"result":"allow","is_superuser":true}"#, 1),
        (200, "result=allow&is_superuser=true", 1),
        (
            200,
            r#"{"result":"allow","acl":{"sub":["of/${username}"]}}"#,
            1,
        ),
        (
            200,
            r#"{"result":"allow","acl":[{"permission":"allow","action":"all","topic":"of/+"}]}"#,
            1,
        ),
        (204, "", NOT_AUTHORIZED),
        (200, r#"{"result":"deny"}"#, BAD),
        (200, r#"{"result":"allow","expire_at":1}"#, BAD),
        (200, "", BAD),
        (404, r#"{"result":"allow"}"#, BAD),
        (200, r#"{"result":"allow","acl":[{"topic":"t"}]}"#, AWAY),
    ] {
        service.always(Reply::With(status, body.into()));
        assert_eq!(
            block_on(outcome(&node, login("ann", "p"))),
            expected,
            "{status} {body}"
        );
    }
    let asked = &service.requests()[0].json;
    assert!(
        asked["username"] == "ann" && asked["password"] == "p" && asked["clientid"].is_string()
    );
}

#[test]
fn a_request_has_the_configured_form_and_a_client_cannot_change_it() {
    for (encoding, start_of_head, json) in [
        (
            "json",
            "POST /x%20%3F ",
            json!({ "u": "${password}", "w": "-a&b=\"" }),
        ),
        (
            "query",
            "GET /x%20%3F?u=%24%7Bpassword%7D&w=-a%26b%3D%22 ",
            json!(null),
        ),
        ("form", "POST /x%20%3F ", json!(null)),
    ] {
        let service = Service::start(None);
        service.always(Reply::With(204, String::new()));
        let (url, body) = (
            service.url("/${clientid}"),
            "{ u = '${username}', w = '-${password}' }",
        );
        let node = start(&format!(
            "[auth.http]\ndialect = 'emqx'\nurl = '{url}'\nencoding = '{encoding}'\nbody = {body}\n"
        ));
        for _ in 0..2 {
            assert_eq!(
                block_on(code(
                    &node,
                    connect("x ?").username("${password}").password("a&b=\"")
                )),
                OK
            );
        }
        assert_eq!(block_on(code(&node, connect("../health"))), BAD);
        let [request] = &service.requests()[..] else {
            panic!("the second login is cached")
        };
        assert!(
            request.head.starts_with(start_of_head) && request.json == json,
            "{}",
            request.head
        );
        assert_eq!(
            request.head.contains("x-www-form-urlencoded"),
            encoding == "form"
        );
        assert_kept_secret(node, &["a%26b", "a&b"]);
    }
}

#[test]
fn a_token_needs_no_sub_and_its_claims_can_be_tied_to_connect() {
    let config = format!(
        "[auth.jwt]\ndialect = 'emqx'\nsecret_file = {:?}\n",
        file(SECRET)
    );
    let (open, tied) = (
        start(&config),
        start(&(config.clone() + "verify_claims.username = '${username}'")),
    );
    for (node, user, signed, expected) in [
        (&open, "ann", None, 1),
        (&open, "ann", Some("bob"), NOT_AUTHORIZED),
        (&tied, "ann", Some("ann"), 1),
        (&tied, "ann", Some("bob"), BAD),
        (&tied, "ann", None, BAD),
    ] {
        let token =
            token(json!({ "sub": null, "username": signed, "acl": { "all": ["of/${username}"] } }));
        assert_eq!(
            block_on(outcome(node, login(user, &token))),
            expected,
            "{signed:?}"
        );
    }
}

#[test]
fn a_token_may_have_its_expiry_as_text_and_several_audiences() {
    let node = start(&format!(
        "[auth.jwt]\ndialect = 'emqx'\nsecret_file = {:?}\nverify_claims.aud = 'mqtt'",
        file(SECRET)
    ));
    for (exp, aud, expected) in [
        ("99999999999", json!(["web", "mqtt"]), OK),
        ("99999999999.5", json!("mqtt"), OK),
        ("99999999999", json!(["web"]), BAD),
        ("1000", json!("mqtt"), BAD),
        ("inf", json!("mqtt"), BAD),
    ] {
        let token = token(json!({ "exp": exp, "aud": aud }));
        assert_eq!(
            block_on(code(&node, login("ann", &token))),
            expected,
            "{exp} {aud}"
        );
    }
}
