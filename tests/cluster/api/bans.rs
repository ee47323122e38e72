//! Bans keep clients out of all nodes, and outlive the nodes that they were added at.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::{launches, steady, wait_node_ready};
use flotte_tests::ports::free_address;
use flotte_tests::release::Release;
use flotte_tests::run::until_blocking;
use flotte_tests::{
    Authority, Broker, Client, Cluster, Connect, Launch, Shared, Version, admin, block_on, connect,
    fresh, publish, until, will,
};
use serde_json::{Value, json};

use crate::access::acl::{Files, user};
use crate::common::{ctl, durable};
use crate::listeners::proxies::dial;
use crate::listeners::tls::asking;
use crate::membership::recovery::recover;
use crate::operations::rolling_restart::restart_one;

const V5: Version = Version::V5;
const BANNED: u8 = 0x8A;
const ADMINISTRATIVE_ACTION: u8 = 0x98;

static SHARED: Shared = Shared::new(guarded);

/// A cluster with the users ann and bob, and a listener behind a proxy.
fn guarded() -> Cluster {
    let files = Files::new(
        "flotte",
        "[[rule]]\neffect = \"allow\"\ntopics = [\"#\"]\n",
        "",
    );
    Cluster::start_with(|launch| {
        let keys = [
            ("PROTOCOL", "mqtt"),
            ("BIND", "127.0.0.1:0"),
            ("PROXIES", "127.0.0.1"),
            ("PROXY_PROTOCOL", "true"),
        ];
        let set = |launch: Launch, (key, value)| {
            launch.env(&format!("FLOTTE_LISTENER__LB__{key}"), value)
        };
        keys.into_iter().fold(files.configure(steady(launch)), set)
    })
}

fn try_ban(admin: SocketAddr, ban: &Value) -> (u16, String) {
    admin::post(admin, "/api/v1/bans", ban).expect("an answer")
}

fn ban(admin: SocketAddr, kind: &str, value: &str) -> Value {
    let (status, text) = try_ban(admin, &json!({ "kind": kind, "value": value }));
    assert_eq!(status, 201, "{text}");
    serde_json::from_str(&text).expect("JSON")
}

/// All bans, read in pages of two.
fn bans(node: &Broker) -> Vec<Value> {
    let (mut all, mut cursor) = (Vec::new(), String::new());
    loop {
        let page =
            admin::json(node.admin(), &format!("/api/v1/bans?limit=2{cursor}")).expect("a page");
        all.extend(page["items"].as_array().expect("a list").clone());
        match page["next"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => return all,
        }
    }
}

/// The code of the CONNACK.
async fn code(node: &Broker, version: Version, packet: Connect) -> u8 {
    code_of(&mut Client::dial(node.mqtt(), version).await, packet).await
}

async fn code_of(client: &mut Client, packet: Connect) -> u8 {
    client.send(packet).await;
    client.recv_kind(2).await.reason()
}

async fn expect_sent_away(client: &mut Client) {
    assert_eq!(client.recv_kind(14).await.reason(), ADMINISTRATIVE_ACTION);
    client.expect_closed().await;
}

#[test]
fn a_banned_client_id_gets_in_nowhere_and_keeps_its_session() {
    SHARED.run(async |cluster| {
        let (id, topic, first) = (fresh("c"), fresh("t"), &cluster.nodes[0]);
        let packet = durable(V5, &id).will(will(&id, "gone"));
        let mut client = Client::connect(cluster.mqtt(1), V5, packet).await;
        client.subscribe(&topic, 1).await;
        let mut bystander = cluster.client(1, V5).await;
        bystander.subscribe(&id, 0).await;
        let (said, exit) = ctl(
            first.admin(),
            &["bans", "add", "client", &id, "--reason", "floods"],
        );
        assert!(exit == Some(0) && said.contains("floods"), "{said}");
        let shown = admin::json(first.admin(), &format!("/api/v1/clients/{id}"));
        assert!(shown.is_none_or(|shown| shown["connected"] == false));
        expect_sent_away(&mut client).await;
        bystander.take("gone").await;
        for node in &cluster.nodes {
            assert_eq!(code(node, V5, connect(&id)).await, BANNED);
            assert_eq!(code(node, Version::V311, connect(&id)).await, 5);
            // The ban is checked before the password.
            assert_eq!(
                code(node, V5, connect(&id).username("ann").password("wrong")).await,
                BANNED
            );
        }
        bystander
            .publish(publish(&topic).qos1(1).payload("kept"))
            .await;
        assert!(ctl(cluster.nodes[2].admin(), &["bans"]).0.contains(&id));
        let series = [
            r#"flotte_connects_total{result="banned"}"#,
            r#"flotte_disconnects_total{reason="banned"}"#,
            "flotte_bans ",
        ];
        let counts = admin::metrics(cluster.nodes[1].admin(), series).expect("metrics");
        assert!(
            counts[0] >= 3.0 && counts[1] >= 1.0 && counts[2] >= 1.0,
            "{counts:?}"
        );
        let line = format!(r#""reason":"floods","value":"{id}"}} result=201"#);
        until_blocking(START_LIMIT, &line, || first.logged(&line).then_some(()));

        let remove = || ctl(cluster.nodes[2].admin(), &["bans", "remove", "client", &id]).1;
        assert_eq!((remove(), remove()), (Some(0), Some(1)));
        let mut back = Client::connect(cluster.mqtt(0), V5, durable(V5, &id)).await;
        back.take("kept").await;
    });
}

#[test]
fn no_client_of_a_banned_user_stays_connected_however_far_its_handshake_was() {
    SHARED.run(async |cluster| {
        let address = cluster.nodes[0].admin();
        let mut other = Client::connect(cluster.mqtt(1), V5, user("ann", &fresh("c"))).await;
        let mut early = Client::connect(cluster.mqtt(2), V5, user("bob", &fresh("c"))).await;
        let crowd = (0..12).map(|number| async move {
            let mut admitted = Vec::new();
            loop {
                let mut client = Client::dial(cluster.mqtt(number % 3), V5).await;
                match code_of(&mut client, user("bob", &fresh("c"))).await {
                    0 => admitted.push(client),
                    code => return (code, admitted),
                }
            }
        });
        let banning = tokio::task::spawn_blocking(move || ban(address, "user", "bob"));
        for (code, admitted) in futures::future::join_all(crowd).await {
            assert_eq!(code, BANNED);
            for mut client in admitted {
                expect_sent_away(&mut client).await;
            }
        }
        banning.await.expect("it is added");
        expect_sent_away(&mut early).await;
        other.fence().await;
        let unproven = connect(fresh("c")).username("bob").password("wrong");
        assert_eq!(code(&cluster.nodes[1], V5, unproven).await, 0x86);
    });
}

#[test]
fn a_user_ban_judges_the_name_in_a_certificate() {
    block_on(async {
        let authority = Authority::new();
        authority.revoke(&[]);
        let node = asking(&authority, "required")
            .env("FLOTTE_AUTH__CHAIN", "certificate")
            .start();
        ban(node.admin(), "user", "device-7");
        for (name, claimed, wanted) in [("device-7", "other", BANNED), ("device-8", "device-7", 0)]
        {
            let identity = authority.client(name, 7);
            let mut client = authority
                .client_at(node.listener("mqtts"), Some(&identity), V5)
                .await;
            assert_eq!(
                code_of(&mut client, connect(fresh("c")).username(claimed)).await,
                wanted
            );
        }
    });
}

#[test]
fn an_address_ban_judges_the_address_that_the_proxy_reports() {
    SHARED.run(async |cluster| {
        let from = async |address: &str| {
            let header = match address.contains(':') {
                true => format!("PROXY TCP6 {address} ::1 258 1883\r\n"),
                false => format!("PROXY TCP4 {address} 127.0.0.1 258 1883\r\n"),
            };
            let stream = dial(
                "127.0.0.1",
                cluster.nodes[1].listener("lb"),
                header.as_bytes(),
            )
            .await;
            let mut client = Client::over(stream, V5);
            (code_of(&mut client, connect(fresh("c"))).await, client)
        };
        let ((_, mut inside), (_, mut outside)) =
            (from("192.0.2.9").await, from("192.0.2.200").await);
        let address = cluster.nodes[0].admin();
        assert_eq!(
            ban(address, "address", "::ffff:192.0.2.77/121")["value"],
            "192.0.2.0/25"
        );
        assert_eq!(
            ban(address, "address", "2001:DB8::1/128")["value"],
            "2001:db8::1"
        );
        expect_sent_away(&mut inside).await;
        outside.fence().await;
        for banned in ["192.0.2.127", "::ffff:192.0.2.1", "2001:db8::1"] {
            assert_eq!(from(banned).await.0, BANNED, "{banned}");
        }
        assert_eq!(from("2001:db8::2").await.0, 0);
        let (said, exit) = ctl(address, &["bans", "remove", "address", "192.0.2.1/25"]);
        assert_eq!((exit, from("192.0.2.127").await.0), (Some(0), 0), "{said}");
    });
}

#[test]
fn a_ban_ends_by_itself() {
    SHARED.run(async |cluster| {
        let (id, node, start) = (fresh("c"), &cluster.nodes[1], Instant::now());
        let (said, _) = ctl(
            node.admin(),
            &["--json", "bans", "add", "client", &id, "--for", "2s"],
        );
        let ban: Value = serde_json::from_str(&said).expect("JSON");
        assert!(ban["until"].as_str() > ban["created_at"].as_str(), "{ban}");
        until(START_LIMIT, "the end of the ban", || async {
            (code(node, V5, connect(&id)).await == 0).then_some(())
        })
        .await;
        // State time may run 10 % fast.
        assert!(start.elapsed() > Duration::from_millis(1_800));
        assert!(!bans(node).contains(&ban));
    });
}

#[test]
fn an_invalid_ban_is_refused_with_the_name_of_its_field() {
    SHARED.run(async |cluster| {
        let address = cluster.nodes[0].admin();
        for (field, ban) in [
            ("value", json!({ "kind": "client", "value": "" })),
            (
                "value",
                json!({ "kind": "user", "value": "u".repeat(4_097) }),
            ),
            (
                "value",
                json!({ "kind": "address", "value": "192.0.2.0/33" }),
            ),
            (
                "reason",
                json!({ "kind": "user", "value": "u", "reason": "r".repeat(1_025) }),
            ),
            (
                "duration_s",
                json!({ "kind": "user", "value": "u", "duration_s": 0 }),
            ),
            (
                "duration",
                json!({ "kind": "user", "value": "u", "duration": 9 }),
            ),
            ("kind", json!({ "kind": "topic", "value": "u" })),
        ] {
            let (status, text) = try_ban(address, &ban);
            assert!(
                matches!(status, 400 | 422) && text.contains(field),
                "{status} {text}"
            );
        }
        assert_eq!(
            admin::get(address, "/api/v1/bans?cursor=x")
                .expect("an answer")
                .0,
            400
        );
    });
}

/// A node that leads neither the meta group nor the client's session group. The client can connect while that node is frozen.
async fn follower_beside_the_session(cluster: &Cluster, id: &str) -> usize {
    let _kept = Client::connect(cluster.mqtt(0), V5, durable(V5, id)).await;
    let leader = until_blocking(START_LIMIT, "the group of the session", || {
        let groups = admin::json(cluster.nodes[0].admin(), "/api/v1/groups")?;
        let mut groups = groups["items"].as_array()?.iter();
        Some(groups.find(|group| group["sessions"] == 1)?["leader"].clone())
    });
    let is_free = |at: &usize| *at != cluster.leader() && leader != cluster.nodes[*at].name();
    (0..3).find(is_free).expect("one of three nodes")
}

#[test]
fn a_ban_reaches_a_frozen_node_and_outlives_a_restart_and_a_recovery() {
    block_on(async {
        let mut cluster = Cluster::start_steady();
        let leader = cluster.leader();
        let late = follower_beside_the_session(&cluster, "x").await;
        let (address, frozen) = (cluster.nodes[leader].admin(), &cluster.nodes[late]);
        let mut former = Client::connect(frozen.mqtt(), V5, connect("x")).await;
        frozen.pause();
        // This handshake waits for the frozen node to end the former connection.
        let logins = || admin::metric(address, "flotte_auth_total").unwrap_or(0.0);
        let mut arriving = Client::dial(cluster.mqtt(leader), V5).await;
        arriving.send(connect("x")).await;
        until_blocking(START_LIMIT, "the login", || (logins() > 0.0).then_some(()));
        let banning = tokio::task::spawn_blocking(move || ban(address, "client", "x"));
        match arriving.recv_kind(2).await.reason() {
            // Only the task that follows the log can close it: the request still waits for the frozen node.
            0 => expect_sent_away(&mut arriving).await,
            code => assert_eq!(code, BANNED),
        }
        assert!(!banning.is_finished());
        frozen.resume();
        banning.await.expect("it is added");
        assert_eq!(code(frozen, V5, connect("x")).await, BANNED);
        former.expect_refused(&[ADMINISTRATIVE_ACTION, 0x8E]).await;

        let timed = json!({ "kind": "user", "value": "u", "reason": "r", "duration_s": 3_600 });
        assert_eq!(try_ban(address, &timed).0, 201);
        ban(address, "address", "2001:db8::/32");
        let all = bans(&cluster.nodes[late]);
        assert_eq!(all.len(), 3);
        cluster.nodes.iter_mut().for_each(Broker::kill9);
        let survivor = &mut cluster.nodes[leader];
        survivor.respawn();
        // A recovery replays the log and writes a snapshot. A node that joins gets that snapshot.
        recover(survivor, &["--force"]);
        let joining = Launch::new("new").bind("cluster", free_address());
        let joined = joining
            .arg("--join")
            .arg(survivor.cluster().to_string())
            .start();
        for node in [&*survivor, &joined] {
            wait_node_ready(node);
            assert_eq!(bans(node), all);
            assert_eq!(code(node, V5, connect("x")).await, BANNED);
        }
    });
}

#[test]
fn a_ban_during_the_handshake_leaves_queued_messages_unsent() {
    block_on(async {
        let cluster = Cluster::start_steady();
        let (node, frozen) = (
            &cluster.nodes[cluster.leader()],
            &cluster.nodes[cluster.follower()],
        );
        let ids = Vec::from_iter((0..12).map(|number| format!("c{number}")));
        for id in &ids {
            let mut client = Client::connect(node.mqtt(), V5, durable(V5, id)).await;
            client.subscribe("t", 1).await;
            client.leave().await;
        }
        let mut publisher = Client::connect(node.mqtt(), V5, connect("p")).await;
        publisher.publish(publish("t").qos1(1).payload("new")).await;
        let address = node.admin();
        let metric = |name| admin::metric(address, name).unwrap_or(0.0);
        let reaches = |name, count| {
            until_blocking(START_LIMIT, name, || (metric(name) >= count).then_some(()));
        };
        let logins = metric("flotte_auth_total");
        // Handshakes wait for the frozen node, after their login.
        frozen.pause();
        let mut arriving = Vec::new();
        for id in &ids {
            let mut client = Client::dial(node.mqtt(), V5).await;
            client.send(durable(V5, id)).await;
            arriving.push((id, client));
        }
        reaches("flotte_auth_total", logins + 12.0);
        let banning = tokio::task::spawn_blocking(move || ban(address, "address", "127.0.0.1"));
        reaches("flotte_bans ", 1.0);
        frozen.resume();
        banning.await.expect("it is added");
        let mut refused = Vec::new();
        for (id, mut client) in arriving {
            if client.recv_kind(2).await.reason() == BANNED {
                refused.push(id);
            }
        }
        assert!(!refused.is_empty(), "no handshake has waited");
        assert_eq!(
            ctl(address, &["bans", "remove", "address", "127.0.0.1"]).1,
            Some(0)
        );
        for id in refused {
            let mut back = Client::connect(node.mqtt(), V5, durable(V5, id)).await;
            assert!(!back.take("new").await.dup(), "{id} never got this message");
        }
    });
}

#[test]
#[ignore = "builds 0.1.0: tests/run --long runs it"]
fn bans_wait_for_the_last_node_of_an_upgrade() {
    let Some(old) = Release::V0_1_0.binary_or_skip() else {
        return;
    };
    block_on(async {
        let mut launches = launches(3);
        let last = launches.remove(2).program(&old);
        let nodes = launches
            .into_iter()
            .chain([last])
            .map(|launch| steady(launch).spawn());
        let mut cluster = Cluster {
            nodes: nodes.collect(),
        };
        cluster.wait_ready();
        let (address, asked) = (
            cluster.nodes[0].admin(),
            json!({ "kind": "client", "value": "x" }),
        );
        let (status, text) = try_ban(address, &asked);
        assert!(status == 409 && text.contains("feature level 6"), "{text}");
        let cluster = restart_one(cluster, 2, Broker::take_binary_under_test).await;
        until_blocking(START_LIMIT, "a ban", || {
            (try_ban(address, &asked).0 == 201).then_some(())
        });
        assert_eq!(code(&cluster.nodes[2], V5, connect("x")).await, BANNED);
    });
}
