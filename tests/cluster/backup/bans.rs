//! Backups of bans.

use flotte_tests::broker::START_LIMIT;
use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Client, Cluster, Version, admin, block_on, connect};
use serde_json::Value;

use super::{backup, done, restore, single};
use crate::common::ctl;

fn ban(node: &Broker, words: &str) {
    let (said, code) = ctl(
        node.admin(),
        &Vec::from_iter(["bans", "add"].into_iter().chain(words.split(' '))),
    );
    assert_eq!(code, Some(0), "{said}");
}

fn bans(node: &Broker) -> Vec<Value> {
    let page = admin::json(node.admin(), "/api/v1/bans").expect("an answer");
    page["items"].as_array().expect("a list").clone()
}

#[test]
fn a_restore_keeps_banned_clients_out_and_shortens_no_ban() {
    let old = single();
    assert_eq!(
        done(&old, &["restore", "--check"], &backup(&old))["format"],
        1
    );
    for words in [
        "client both --for 1h",
        "client stolen --reason theft",
        "user ann --for 7d",
        "address 192.0.2.0/24",
    ] {
        ban(&old, words);
    }
    let mut expected = bans(&old);
    ban(&old, "client brief --for 2");
    let file = backup(&old);
    until_blocking(START_LIMIT, "the end of a ban", || {
        (bans(&old).len() == 4).then_some(())
    });
    drop(old);

    let new = Cluster::start_steady();
    ban(&new.nodes[0], "client both");
    expected[0] = bans(&new.nodes[0]).remove(0);
    let restored = restore(&new.nodes[1], &file);
    for node in &new.nodes {
        assert_eq!(bans(node), expected);
        block_on(async {
            let mut stolen = Client::dial(node.mqtt(), Version::V5).await;
            stolen.send(connect("stolen")).await;
            assert_eq!(stolen.recv_kind(2).await.reason(), 0x8a);
        });
    }
    assert_eq!(restored["backup"]["format"], 2);
}
