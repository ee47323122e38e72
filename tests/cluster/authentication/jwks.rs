//! Keys from an address: rotation, the limit on fetches, and an address that fails.

use flotte_tests::{Authority, block_on};
use serde_json::json;

use super::issuer::{Key, SECRET};
use super::*;
use crate::access::acl::{HASH, reload};
use flotte_tests::service::{Reply, Service, ok};

fn tries(node: &Broker, key: &Key, kid: &str) -> u8 {
    block_on(code(node, login("any", &key.token("EdDSA", kid))))
}

#[test]
fn an_unknown_kid_fetches_the_keys_but_not_each_time() {
    let (authority, old, new) = (Authority::new(), Key::ed(), Key::ed());
    let (service, secret) = (Service::start(Some(&authority)), Key::Secret(SECRET.into()));
    service.always(ok(json!({"keys": [old.jwk("old")]})));
    let (url, ca) = (service.url("/keys"), authority.path("ca.pem"));
    let node = start(&format!("[auth.jwt]\njwks_url = {url:?}\njwks_ca = {ca:?}"));
    assert_eq!(tries(&node, &old, "old"), OK);
    service.always(ok(
        json!({"keys": [new.jwk("new"), secret.jwk("published")]}),
    ));
    let began = std::time::Instant::now();
    assert_eq!(tries(&node, &new, "new"), OK);
    // The node may not fetch again yet, so it cannot know. Then it can.
    assert_eq!(tries(&node, &old, "old"), AWAY);
    wait_for("the next fetch", || tries(&node, &old, "old") == BAD);
    assert_eq!(tries(&node, &old, "old"), BAD);
    let of_secret = login("any", &secret.token("HS256", "published"));
    assert_ne!(block_on(code(&node, of_secret)), OK);
    (0..20).for_each(|_| assert_ne!(tries(&node, &new, &fresh("kid")), OK));
    let fetches = service.requests().len() as u64;
    assert!(fetches <= 2 + began.elapsed().as_secs() / 5, "{fetches}");
}

#[test]
fn a_failing_address_is_reported_and_leaves_the_keys_in_memory() {
    let (service, old, new) = (Service::start(None), Key::ed(), Key::ed());
    let url = service.url("/keys?key=hidden");
    let node = start(&format!(
        "[auth.jwt]\njwks_url = {url:?}\njwks_refresh_s = 1\njwks_timeout_ms = 500"
    ));
    assert_eq!(tries(&node, &old, "old"), AWAY);
    node.wait_logged("the keys in memory stay in use");
    service.always(ok(json!({"keys": [old.jwk("old")]})));
    node.wait_logged("the service answers again");
    let huge = json!({"keys": [new.jwk("new")], "more": "x".repeat(1 << 20)});
    for (reply, why) in [
        (Reply::With(503, String::new()), "status 503"),
        (Reply::With(302, String::new()), "status 302"),
        (Reply::With(200, "<html>".into()), "invalid JSON"),
        (ok(json!({"keys": [{"kty": "new"}]})), "no key is usable"),
        (ok(huge), "larger than 1 MiB"),
        (
            Reply::Stall("HTTP/1.1 200 X\r\ncontent-length: 9\r\n\r\n{"),
            "no answer within 500 ms",
        ),
    ] {
        service.always(reply);
        reload(&node);
        wait_for(why, || problems(&node).contains(why));
        assert!(!is_up(&node, "jwks") && !problems(&node).contains("hidden"));
        assert_eq!(tries(&node, &old, "old"), OK, "{why}");
        assert_eq!(tries(&node, &new, "new"), AWAY, "{why}");
        assert_eq!(tries(&node, &new, "old"), BAD, "{why}");
    }
    assert!(admin::is_ready(node.admin()));
    service.always(ok(json!({"keys": [new.jwk("new")]})));
    wait_for("the periodic fetch", || problems(&node) == "[]");
    assert!(is_up(&node, "jwks"));
    assert_eq!(tries(&node, &new, "new"), OK);
    assert_ne!(tries(&node, &old, "old"), OK);
    assert_kept_secret(node, &["hidden"]);
}

#[test]
fn an_empty_set_withdraws_all_keys() {
    let (service, key) = (Service::start(None), Key::ed());
    service.always(ok(json!({"keys": [key.jwk("k")]})));
    let node = start(&format!("[auth.jwt]\njwks_url = {:?}", service.url("/")));
    assert_eq!(tries(&node, &key, "k"), OK);
    let accept = "accept: application/jwk-set+json, application/json";
    assert!(service.requests()[0].head.contains(accept));
    service.always(ok(json!({"keys": []})));
    reload(&node);
    wait_for("the refusal", || tries(&node, &key, "k") == BAD);
    assert!(is_up(&node, "jwks"));
}

#[test]
fn an_unknown_kid_does_not_tell_which_users_exist() {
    let (service, key) = (Service::start(None), Key::ed());
    service.always(ok(json!({"keys": [key.jwk("old")]})));
    let (users, url) = (file(&format!("ann:{HASH}")), service.url("/keys"));
    let node = start(&format!(
        "[auth]\npassword-file.file = {users:?}\njwt.jwks_url = {url:?}\njwt.jwks_timeout_ms = 300"
    ));
    wait_for("the keys", || tries(&node, &key, "old") == OK);
    service.always(Reply::Close);
    for user in ["ann", "nobody"] {
        let packet = login(user, &key.token("EdDSA", "new"));
        assert_eq!(block_on(code(&node, packet)), AWAY, "{user}");
    }
}
