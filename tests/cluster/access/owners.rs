//! Ownership of client ids: connects by another user with the same id, and ACL rules on ids.

use std::time::Duration;

use flotte_tests::broker::Broker;
use flotte_tests::cluster::steady;
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Cluster, Connect, Version, block_on, connect, fresh, props, publish, until, will,
};

use crate::access::acl::{Files, NOBODYS, PASSWORD, denied, reload, user};
use crate::common::{VERSIONS, durable};

const ALL: &str = "[[rule]]\neffect = \"allow\"\n";

fn of(version: Version, name: &str, id: &str) -> Connect {
    durable(version, id).username(name).password(PASSWORD)
}

async fn is_refused(node: &Broker, version: Version, packet: Connect, reason: u8, return_code: u8) {
    let mut client = Client::dial(node.mqtt(), version).await;
    client.send(packet).await;
    let answer = client.recv_kind(2).await;
    let expected = if version.is_v5() { reason } else { return_code };
    assert_eq!(answer.reason(), expected, "{version:?}");
    client.expect_closed().await;
}

#[test]
fn another_user_gets_neither_the_connection_nor_the_session() {
    let files = Files::new("flotte", ALL, "");
    let cluster = Cluster::start_with(|launch| files.configure(steady(launch)));
    block_on(async {
        for version in VERSIONS {
            let id = fresh("d");
            let mut ann = Client::connect(cluster.mqtt(0), version, of(version, "ann", &id)).await;
            ann.subscribe("secret", 1).await;
            for node in &cluster.nodes {
                for stranger in [of(version, "bob", &id), durable(version, &id)] {
                    is_refused(node, version, stranger, 0x85, 2).await;
                }
            }
            ann.fence().await;
            ann.leave().await;
            let mut root = Client::connect(cluster.mqtt(1), version, connect(fresh("r"))).await;
            root.publish(publish("secret").qos1(1).payload("for ann"))
                .await;
            // Ann's session continues as long as no other user connects with its id.
            let mut ann = Client::connect(cluster.mqtt(0), version, of(version, "ann", &id)).await;
            assert!(ann.session_present());
            ann.take("for ann").await;
            root.publish(publish("secret").qos1(2).payload("last"))
                .await;
            ann.take("last").await;
            ann.leave().await;
            let mut bob = Client::connect(cluster.mqtt(0), version, of(version, "bob", &id)).await;
            assert!(!bob.session_present());
            root.publish(publish("secret").qos1(3).payload("not for bob"))
                .await;
            bob.fence().await;
            let end = connect(&id).username("bob").password(PASSWORD);
            Client::connect(cluster.mqtt(0), version, end)
                .await
                .leave()
                .await;
        }
    });
}

#[test]
fn rules_tie_client_ids_to_users_and_a_reload_disconnects_violators() {
    let tied = "[[rule]]\neffect = \"allow\"\naction = \"connect\"\nclients = [\"%u-*\"]\n\
                [[rule]]\neffect = \"deny\"\naction = \"connect\"\nuser = \"*\"\n";
    let files = Files::new("flotte", &format!("{tied}{ALL}"), "");
    let node = files.start();
    block_on(async {
        for version in VERSIONS {
            let theirs = Client::connect(node.mqtt(), version, user("ann", "ann-1")).await;
            is_refused(&node, version, user("bob", "ann-2"), 0x87, 5).await;
            let free = Client::connect(node.mqtt(), version, connect("ann-3")).await;
            theirs.leave().await;
            free.leave().await;
        }
        assert_eq!(denied(&node, "connect"), 2.0);
        let mut ann = Client::connect(node.mqtt(), Version::V5, user("ann", "ann-1")).await;
        files.rules(&format!("{}{ALL}", tied.replace("%u-*", "%u")));
        reload(&node);
        ann.expect_refused(&[0x87]).await;
    });
}

/// The rules change between the CONNECT and the publication of the will.
#[test]
fn a_will_is_checked_when_it_is_published() {
    let files = Files::new("flotte", ALL, "");
    let node = files.start();
    block_on(async {
        for version in VERSIONS {
            files.rules(ALL);
            reload(&node);
            let mut watcher = Client::connect(node.mqtt(), version, connect(fresh("w"))).await;
            watcher.subscribe("wills/#", 1).await;
            let with = |topic: &str, name: &str| {
                user(name, &fresh("c")).will(will(topic, "gone").qos(1).retain())
            };
            let hidden = Client::connect(node.mqtt(), version, with("wills/x", "ann")).await;
            let seen = Client::connect(node.mqtt(), version, with("wills/x", "bob")).await;
            let before = denied(&node, "will");
            files.rules(&format!(
                "[[rule]]\neffect = \"deny\"\nuser = \"ann\"\ntopics = [\"wills/#\"]\n{ALL}"
            ));
            reload(&node);
            hidden.cut();
            let what = "the will of ann to be refused";
            until(Duration::from_secs(10), what, || async {
                (denied(&node, "will") > before).then_some(())
            })
            .await;
            watcher.fence().await;
            seen.cut();
            watcher.take("gone").await;
            watcher.fence().await;
            let mut late = Client::connect(node.mqtt(), version, connect(fresh("l"))).await;
            late.subscribe("wills/#", 1).await;
            late.take("gone").await;
            // Delete the retained will before the round for the next MQTT version.
            let mut root = Client::connect(node.mqtt(), version, connect(fresh("r"))).await;
            root.publish(publish("wills/x").qos1(1).retain()).await;
        }
    });
}

#[test]
fn without_belongs_to_user_any_user_can_take_over_a_client() {
    let files = Files::new("flotte", ALL, NOBODYS);
    let node = files.start();
    block_on(async {
        let id = fresh("d");
        let expiry = || props().u32(prop::SESSION_EXPIRY, 300);
        let packet = |name: &str| user(name, &id).resume().props(expiry());
        let mut ann = Client::connect(node.mqtt(), Version::V5, packet("ann")).await;
        let bob = Client::connect(node.mqtt(), Version::V5, packet("bob")).await;
        assert!(bob.session_present());
        ann.expect_refused(&[0x8e]).await;
    });
}
