//! A rebalance spreads clients evenly over the nodes: by `flotte ctl rebalance`, or after a join.

use std::sync::Arc;
use std::time::Duration;

use flotte_tests::cluster::steady;
use flotte_tests::packets::Connect;
use flotte_tests::ports::free_address;
use flotte_tests::run::{patience, until};
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Cluster, Launch, Version, admin, block_on, connect, fresh, props, will,
};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use crate::common::{ctl, durable};

const CLIENTS: usize = 30;
const NODES: usize = 3;

/// Follows every redirect, for ever.
async fn obey(mut client: Client, wills: String) {
    loop {
        let goodbye = match client.next_or_end().await {
            Ok(goodbye) => goodbye.expect("a DISCONNECT"),
            // No redirect has come yet.
            Err(_) => continue,
        };
        assert_eq!(
            (goodbye.kind(), goodbye.reason()),
            (14, 0x9c),
            "{goodbye:?}"
        );
        let there = goodbye
            .bytes_prop(prop::SERVER_REFERENCE)
            .expect("a reference");
        let there = String::from_utf8(there).expect("text");
        let packet = connect(fresh("c")).will(will(&wills, "never").qos(1));
        client = Client::connect(there.parse().expect("an address"), Version::V5, packet).await;
    }
}

fn counts(cluster: &Cluster) -> Vec<u64> {
    let state = admin::json(cluster.nodes[1].admin(), "/api/v1/rebalance").expect("200");
    let nodes = state["nodes"].as_array().expect("a list");
    let clients = nodes.iter().map(|node| node["clients"].as_u64());
    clients
        .map(|clients| clients.expect("it answers"))
        .collect()
}

/// A client finds its session wherever it is sent: a second pass may move it again.
async fn follow(mut client: Client, packet: Connect, moved: Arc<Notify>) {
    loop {
        let Ok(goodbye) = client.next_or_end().await else {
            continue;
        };
        let goodbye = goodbye.expect("a DISCONNECT");
        let there = goodbye.bytes_prop(prop::SERVER_REFERENCE);
        let there = String::from_utf8(there.expect("a reference")).expect("text");
        let there = there.parse().expect("an address");
        client = Client::connect(there, Version::V5, packet.clone()).await;
        assert!(client.session_present());
        moved.notify_one();
    }
}

/// All clients but the watcher start at one node. No will is published.
#[test]
fn clients_are_spread_evenly_when_an_operator_says_so() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let wills = fresh("will");
        // A second pass may take a client from this node. It prefers 5.0 clients, so the watcher stays.
        let mut watcher = cluster.client(1, Version::V311).await;
        watcher.subscribe(&wills, 1).await;
        let mut moving = JoinSet::new();
        let moved = Arc::new(Notify::new());
        for _ in 0..CLIENTS / 2 {
            let packet = durable(Version::V5, &fresh("d"));
            let client = Client::connect(cluster.mqtt(0), Version::V5, packet.clone()).await;
            moving.spawn(follow(client, packet, Arc::clone(&moved)));
        }
        for _ in CLIENTS / 2 + 1..CLIENTS {
            let packet = connect(fresh("c")).will(will(&wills, "never").qos(1));
            let packet = packet.props(props().u32(prop::SESSION_EXPIRY, 0));
            let client = Client::connect(cluster.mqtt(0), Version::V5, packet).await;
            moving.spawn(obey(client, wills.clone()));
        }
        let mut before = counts(&cluster);
        before.sort_unstable();
        assert_eq!(before, [0, 1, CLIENTS as u64 - 1]);
        let asked = cluster.nodes[1].admin();
        let (text, code) = tokio::task::spawn_blocking(move || ctl(asked, &["rebalance"]))
            .await
            .expect("it runs");
        assert_eq!(code, Some(0), "{text}");
        // The last client may still be reconnecting.
        let after = until(patience(), "all clients are connected", async || {
            let after = counts(&cluster);
            (after.iter().sum::<u64>() == CLIENTS as u64).then_some(after)
        });
        let after = after.await;
        let (max, min) = (after.iter().max(), after.iter().min());
        assert!(
            max.zip(min).is_some_and(|(max, min)| max - min <= 1),
            "{after:?}"
        );
        assert_eq!(text.lines().count(), NODES, "{text}");
        assert!(moving.try_join_next().is_none(), "a client failed");
        let moved = tokio::time::timeout(patience(), moved.notified()).await;
        moved.expect("a client with a durable session has moved");
        watcher.expect_silence(Duration::from_millis(100)).await;
    });
}

#[test]
fn a_node_that_joins_gets_its_share_of_the_clients_without_a_command() {
    block_on(async {
        let automatic = |launch| steady(launch).env("FLOTTE_CLUSTER__REBALANCE_AFTER_JOIN", true);
        let mut cluster = Cluster::start_with(automatic);
        let mut moving = JoinSet::new();
        for node in (0..NODES).cycle().take(12) {
            let packet = durable(Version::V5, &fresh("d"));
            let client = Client::connect(cluster.mqtt(node), Version::V5, packet.clone()).await;
            moving.spawn(follow(client, packet, Arc::default()));
        }
        let joining = automatic(Launch::new("n4"))
            .bind("cluster", free_address())
            .arg("--join")
            .arg(cluster.nodes[0].cluster().to_string());
        cluster.nodes.push(joining.spawn());
        cluster.wait_ready();
        until(Duration::from_secs(90), "each node has three", async || {
            (counts(&cluster) == [3; 4]).then_some(())
        })
        .await;
        assert!(moving.try_join_next().is_none(), "a client failed");
    });
}

/// No node has more clients than the mean, rounded up. One client must move nevertheless.
#[test]
fn a_node_below_the_mean_gets_clients_from_nodes_at_the_mean() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let mut moving = JoinSet::new();
        for (node, clients) in [5, 5, 3].into_iter().enumerate() {
            for _ in 0..clients {
                let client = cluster.client(node, Version::V5).await;
                moving.spawn(obey(client, fresh("will")));
            }
        }
        let asked = cluster.nodes[1].admin();
        let (text, code) = tokio::task::spawn_blocking(move || ctl(asked, &["rebalance"]))
            .await
            .expect("it runs");
        assert_eq!(code, Some(0), "{text}");
        let mut after = counts(&cluster);
        after.sort_unstable();
        assert_eq!(after, [4, 4, 5], "{text}");
    });
}

/// A second pass would only disconnect more clients.
#[test]
fn rebalancing_stops_when_clients_do_not_reconnect() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let mut clients = Vec::new();
        for _ in 0..9 {
            clients.push(cluster.client(0, Version::V311).await);
        }
        let asked = cluster.nodes[2].admin();
        let (text, code) = tokio::task::spawn_blocking(move || ctl(asked, &["rebalance"]))
            .await
            .expect("it runs");
        assert_eq!(code, Some(1), "{text}");
        assert_eq!(counts(&cluster).iter().sum::<u64>(), 3, "{text}");
    });
}
