//! A client renews its token by AUTH.

use flotte_tests::packets::auth;
use flotte_tests::wire::{Props, prop};
use flotte_tests::{block_on, props, puback, publish, will};
use serde_json::{Value, json};

use super::issuer::{SECRET, now_s, token};
use super::*;

const METHOD: &str = "OAUTH2-JWT";
const AUTH: u8 = 15;
const DISCONNECT: u8 = 14;
const EXPIRED: u8 = 0xA0;

fn node() -> Broker {
    start(&format!(
        "[auth.jwt]\nleeway_s = 0\nsecret_file = {:?}\n",
        file(SECRET)
    ))
}

fn with_token(claims: Value) -> Props {
    props()
        .text(prop::AUTH_METHOD, METHOD)
        .text(prop::AUTH_DATA, token(claims))
}

async fn join(node: &Broker, packet: Connect, claims: Value) -> Client {
    let mut client = Client::dial(node.mqtt(), Version::V5).await;
    client.send(packet.props(with_token(claims))).await;
    let connack = client.recv_kind(2).await;
    assert_eq!(
        (connack.reason(), connack.bytes_prop(prop::AUTH_METHOD)),
        (OK, Some(METHOD.into()))
    );
    client
}

async fn renew(client: &mut Client, claims: Value) {
    client
        .send(auth().reason(0x19).props(with_token(claims)))
        .await;
    client
        .recv(auth().props(props().text(prop::AUTH_METHOD, METHOD)))
        .await;
}

fn allowing(filters: &[&str]) -> Value {
    json!({ "rules": [{ "effect": "allow", "topics": filters }] })
}

#[test]
fn a_connection_ends_with_its_latest_token() {
    let node = node();
    block_on(async {
        let end = now_s() + 5.0;
        let mut longer = join(&node, connect("longer"), json!({ "exp": end })).await;
        renew(&mut longer, json!({})).await;
        let mut shorter = join(&node, connect("shorter"), json!({})).await;
        renew(&mut shorter, json!({ "exp": end + 0.5 })).await;
        shorter.patience = flotte_tests::broker::START_LIMIT;
        assert_eq!(shorter.recv_kind(DISCONNECT).await.reason(), EXPIRED);
        longer.fence().await;
    });
}

#[test]
fn no_message_is_lost_across_three_renewals() {
    let node = node();
    block_on(async {
        let mut reader = join(&node, connect("reader"), json!({})).await;
        let mut writer = join(&node, connect("writer"), json!({})).await;
        reader.subscribe("t", 1).await;
        for number in 0..90 {
            if number % 30 == 15 {
                reader
                    .send(
                        auth()
                            .reason(0x19)
                            .props(with_token(allowing(&["t", &fresh("t")]))),
                    )
                    .await;
            }
            writer.publish(publish("t").qos1(1).payload([number])).await;
        }
        let (mut got, mut renewals) = (Vec::new(), 0);
        while got.len() < 90 || renewals < 3 {
            let packet = reader.next().await;
            if packet.kind() == AUTH {
                renewals += 1;
            } else {
                got.extend(packet.payload());
                reader.acknowledge(&packet).await;
            }
        }
        assert!(got.into_iter().eq(0..90));
    });
}

#[test]
fn new_rules_apply_to_publishes_subscriptions_and_the_will() {
    let node = node();
    block_on(async {
        let mut watcher = join(&node, connect("watcher"), json!({})).await;
        watcher.subscribe("will", 1).await;
        let with_will = |payload| connect("c").will(will("will", payload).qos(1));
        let mut client = join(&node, with_will("forbidden"), allowing(&["#"])).await;
        client.publish(publish("a/old").qos1(1)).await;
        client.subscribe("a/#", 1).await;
        renew(&mut client, allowing(&["a/new"])).await;
        client.send(publish("a/old").qos1(1)).await;
        client.recv(puback(1).reason(NOT_AUTHORIZED)).await;
        for topic in ["a/old", "a/new"] {
            watcher.publish(publish(topic).qos1(1).payload(topic)).await;
        }
        client.take("a/new").await;
        drop(client);
        let mut client = join(&node, with_will("allowed"), json!({})).await;
        renew(&mut client, allowing(&["will"])).await;
        drop(client);
        watcher.take("allowed").await;
    });
}

#[test]
fn a_bad_renewal_ends_the_connection() {
    let node = node();
    block_on(async {
        for (asked, reason) in [
            (with_token(json!({ "sub": "bob" })), NOT_AUTHORIZED),
            (with_token(json!({ "exp": 1 })), NOT_AUTHORIZED),
            (props().text(prop::AUTH_METHOD, METHOD), NOT_AUTHORIZED),
            (props().text(prop::AUTH_METHOD, "OTHER"), 0x82),
        ] {
            let mut client = join(&node, connect(fresh("c")), json!({})).await;
            client.send(auth().reason(0x19).props(asked)).await;
            assert_eq!(client.recv_kind(DISCONNECT).await.reason(), reason);
        }
    });
    assert_kept_secret(node, &["eyJhbGci"]);
}
