//! `$SYS/presence/ID`, and what `/sessions` says about connections. The fault run `fleet` breaks nodes under these events.

use std::time::UNIX_EPOCH;

use flotte_tests::Version::{V5, V311};
use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::{launches, steady};
use flotte_tests::release::Release;
use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Client, Cluster, Launch, admin, block_on, connect, fresh};
use serde_json::{Value, json};

use crate::backup::{backup, restore};
use crate::common::{ctl, durable, reconnect, take, wait_replicas_agree};
use crate::failures::lost_group::{GROUPS, homes, id_in};
use crate::membership::recovery::recover;
use crate::operations::rolling_restart::restart_one;

fn with_presence(launch: Launch) -> Launch {
    steady(launch).env("FLOTTE_SYS__PRESENCE", true)
}

/// A cluster with one replica of each group, and a function that makes a client id whose group is at a given node.
fn unreplicated() -> (Cluster, impl Fn(usize) -> String) {
    let cluster = Cluster::start_with(|launch| {
        with_presence(launch)
            .env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 1)
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", GROUPS)
    });
    let homes = until_blocking(START_LIMIT, "one replica for each group", || {
        homes(&cluster)
    });
    let id_at = move |node| {
        id_in(
            homes
                .iter()
                .find(|(_, home)| *home == node)
                .expect("a group")
                .0,
        )
    };
    (cluster, id_at)
}

async fn watcher(node: &Broker, id: &str, filter: &str) -> Client {
    let mut client = reconnect(node.mqtt(), V5, durable(V5, id)).await;
    if !client.session_present() {
        client.subscribe(filter, 1).await;
    }
    client.patience = START_LIMIT;
    client
}

async fn event(watcher: &mut Client) -> Value {
    let message = take(watcher, 1).await.remove(0);
    assert_eq!((message.qos(), message.retain()), (1, false));
    serde_json::from_slice(&message.payload()).expect("JSON")
}

/// Expects events at these nodes, each with its reason. "+" stands for a connect.
async fn expect(watcher: &mut Client, wanted: &[(&Broker, &str)]) {
    for (node, reason) in wanted {
        let event = event(watcher).await;
        let (kind, reason) = if *reason == "+" {
            ("connected", None)
        } else {
            ("disconnected", Some(*reason))
        };
        assert_eq!(
            json!([event["event"], event["node"], event["reason"]]),
            json!([kind, node.name(), reason])
        );
    }
}

fn get(node: &Broker, path: &str) -> Value {
    admin::json(node.admin(), &format!("/api/v1/{path}")).expect("an answer")
}

#[test]
fn events_and_sessions_agree_on_who_is_online() {
    block_on(async {
        let node = with_presence(Launch::new("one")).start();
        let mut live = Client::connect(node.mqtt(), V311, connect("live")).await;
        live.subscribe("$SYS/presence/a%2F%23\"", 1).await;
        let device = Client::connect(node.mqtt(), V5, durable(V5, "a/#\"")).await;
        let (came, online) = (
            event(&mut live).await,
            get(&node, "sessions?connected=true")["items"][0].take(),
        );
        let wanted = json!({
            "event": "connected", "clientid": "a/#\"", "username": null, "node": "one", "epoch": online["epoch"], "ts": came["ts"],
            "reason": null,
        });
        assert_eq!(came, wanted);
        let now_ms = UNIX_EPOCH.elapsed().expect("a date").as_millis() as u64;
        assert!(now_ms.abs_diff(came["ts"].as_u64().expect("a number")) < 60_000);
        assert!(online["connected_since"].is_string(), "{online}");
        assert_eq!(get(&node, "sessions?connected=false")["items"], json!([]));

        device.cut();
        expect(&mut live, &[(&node, "lost")]).await;
        let offline = get(&node, "sessions?connected=false")["items"][0].take();
        assert!(
            offline["connected_since"].is_null() && offline["away_since"].is_string(),
            "{offline}"
        );
        assert_eq!(offline["epoch"], came["epoch"]);
        let (table, _) = ctl(node.admin(), &["sessions", "list", "--offline"]);
        assert!(table.contains("a/#") && !table.contains("live"), "{table}");
    });
}

#[test]
fn epochs_go_on_rising_after_a_restore_and_in_a_new_cluster() {
    block_on(async {
        let [old, new] = ["old", "new"].map(|name| Launch::new(name).start());
        let visit = async |node: &Broker| {
            Client::connect(node.mqtt(), V5, durable(V5, "d"))
                .await
                .leave()
                .await;
            get(node, "sessions/d")["epoch"].as_u64().expect("a number")
        };
        let mut last = 0;
        for _ in 0..10 {
            last = visit(&old).await;
        }
        restore(&new, &backup(&old));
        assert!(visit(&new).await > last);
        assert!(visit(&Launch::new("empty").start()).await > last);
    });
}

#[test]
fn pages_of_sessions_pass_the_longest_ids() {
    let node = Launch::new("one").start();
    let ids = ["a", "b", "c", "d"].map(|end| "z".repeat(65_534) + end);
    for id in &ids {
        block_on(async {
            Client::connect(node.mqtt(), V5, durable(V5, id))
                .await
                .leave()
                .await
        });
    }
    let mut cursor = String::new();
    for id in ids {
        assert!(cursor.len() < 2_000);
        let page = get(&node, &format!("sessions?limit=1&cursor={cursor}"));
        assert!(page["items"][0]["client_id"] == id);
        cursor = page["next"].as_str().unwrap_or_default().into();
    }
}

#[test]
fn offline_subscribers_get_the_events_of_all_nodes_also_across_a_recovery() {
    block_on(async {
        let mut cluster = Cluster::start_with(|launch| with_presence(launch).comparing());
        let readers = [
            ("own", "$SYS/presence/d"),
            ("worker", "$share/g/$SYS/presence/d"),
        ];
        for (id, filter) in readers {
            watcher(&cluster.nodes[0], id, filter).await.leave().await;
        }
        let _first = Client::connect(cluster.mqtt(1), V5, connect("d")).await;
        Client::connect(cluster.mqtt(2), V311, connect("d"))
            .await
            .leave()
            .await;
        let _last = Client::connect(cluster.mqtt(2), V5, connect("d")).await;
        let [a, b, c] = &cluster.nodes[..] else {
            unreachable!()
        };
        for (id, filter) in readers {
            let mut reader = watcher(a, id, filter).await;
            expect(
                &mut reader,
                &[
                    (b, "+"),
                    (b, "taken_over"),
                    (c, "+"),
                    (c, "client"),
                    (c, "+"),
                ],
            )
            .await;
            reader.leave().await;
        }
        wait_replicas_agree(&cluster);
        cluster.nodes.iter_mut().for_each(Broker::kill9);
        let a = &mut cluster.nodes[0];
        a.respawn();
        recover(a, &["--force"]);
        for (id, filter) in readers {
            let mut reader = watcher(a, id, filter).await;
            // The last acknowledgements may be lost.
            while event(&mut reader).await["reason"] != "node_down" {}
        }
    });
}

#[test]
fn a_subscriber_in_a_lost_group_holds_up_no_other_and_misses_nothing() {
    block_on(async {
        let (mut cluster, id_at) = unreplicated();
        let (here, killed) = (cluster.leader(), cluster.follower());
        let (device, lost) = (id_at(here), id_at(killed));
        let filter = format!("$SYS/presence/{device}");
        let [node, killed] = cluster
            .nodes
            .get_disjoint_mut([here, killed])
            .expect("two nodes");
        watcher(node, &lost, &filter).await.leave().await;
        let mut other = watcher(node, &id_at(here), &filter).await;
        killed.kill9();
        let visit = [(&*node, "+"), (node, "client")];
        for _ in 0..20 {
            Client::connect(node.mqtt(), V5, connect(&device))
                .await
                .leave()
                .await;
            expect(&mut other, &visit).await;
        }
        assert!(admin::metric(node.admin(), "flotte_presence_lag_seconds") > Some(0.0));
        killed.restart();
        expect(&mut watcher(node, &lost, &filter).await, &visit.repeat(20)).await;
    });
}

#[test]
fn a_live_worker_gets_the_events_that_a_dead_one_has_not_acknowledged() {
    block_on(async {
        let (mut cluster, id_at) = unreplicated();
        let (here, killed) = (cluster.leader(), cluster.follower());
        let [node, killed] = cluster
            .nodes
            .get_disjoint_mut([here, killed])
            .expect("two nodes");
        let id = id_at(here);
        let share = |name| format!("$share/{name}/$SYS/presence/{id}");
        let mut dying = Client::connect(killed.mqtt(), V5, connect(id_at(here))).await;
        let mut worker = Client::connect(node.mqtt(), V5, connect(id_at(here))).await;
        dying.subscribe(share("g"), 1).await;
        // Through this subscription, the worker's node learns that the first event is done.
        worker.subscribe(share("other"), 1).await;
        let device = Client::connect(node.mqtt(), V5, connect(&id)).await;
        dying.recv_publish().await;
        device.leave().await;
        dying.recv_publish().await;
        let visit = [(&*node, "+"), (node, "client")];
        expect(&mut worker, &visit).await;
        worker.subscribe(share("g"), 1).await;
        killed.kill9();
        killed.restart();
        worker.patience = START_LIMIT;
        expect(&mut worker, &visit).await;
    });
}

#[test]
#[ignore = "builds 0.4.0: tests/run --long runs it"]
fn a_client_that_connects_during_an_upgrade_from_0_4_0_gets_its_events_afterwards() {
    let Some(old) = Release::V0_4_0.binary_or_skip() else {
        return;
    };
    let mut launches = launches(3);
    let last = steady(launches.remove(2).program(&old));
    let nodes = launches.into_iter().map(with_presence).chain([last]);
    let mut cluster = Cluster {
        nodes: nodes.map(Launch::spawn).collect(),
    };
    cluster.wait_ready();
    block_on(async {
        let mut reader = watcher(&cluster.nodes[0], &fresh("w"), "$SYS/presence/d").await;
        let device = Client::connect(cluster.mqtt(1), V5, connect("d")).await;
        let cluster = restart_one(cluster, 2, Broker::take_binary_under_test).await;
        let node = &cluster.nodes[1];
        expect(&mut reader, &[(node, "+")]).await;
        device.leave().await;
        expect(&mut reader, &[(node, "client")]).await;
        assert!(
            get(node, "doctor")
                .to_string()
                .contains("lacks `sys.presence`")
        );
    });
}
