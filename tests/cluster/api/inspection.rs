//! Operators inspect subscriptions, routes and retained messages through the API and `flotte ctl`.

use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use flotte_tests::broker::{Broker, binary};
use flotte_tests::{Client, Version, admin, connect, fresh, publish, until};
use serde_json::{Value, json};

use crate::common::on_shared;

fn get(node: &Broker, path: &str) -> Value {
    admin::json(node.admin(), &format!("/api/v1{path}")).expect("200")
}

/// Output and exit code of `flotte ctl`.
fn ctl(node: &Broker, arguments: &[&str]) -> (Vec<u8>, Option<i32>) {
    let url = format!("http://{}", node.admin());
    let run = Command::new(binary())
        .args(["ctl", "--url", &url])
        .args(arguments)
        .output();
    let run = run.expect("it runs");
    (run.stdout, run.status.code())
}

/// As in a container: nothing but the data directory is known.
#[test]
fn ctl_uses_the_private_socket_in_the_data_directory() {
    on_shared(async |cluster| {
        let node = &cluster.nodes[1];
        let path = node.data_dir().join("admin.sock");
        let mode = std::fs::metadata(&path).expect("it is there").permissions();
        assert_eq!(mode.mode() & 0o777, 0o600);
        let ctl = |arguments: &[&str]| {
            let run = Command::new(binary())
                .arg("ctl")
                .args(arguments)
                .env("FLOTTE_NODE__DATA_DIR", node.data_dir())
                .output()
                .expect("it runs");
            (
                String::from_utf8_lossy(&run.stdout).into_owned(),
                run.status.code(),
            )
        };
        let (status, code) = ctl(&["status"]);
        assert_eq!(code, Some(0));
        assert!(
            status.contains(&format!("{} (id ", node.name())),
            "{status}"
        );
        assert_eq!(ctl(&["ready"]), ("ready\n".to_owned(), Some(0)));
    });
}

/// The node must not close the connection while the request is still being sent.
#[test]
fn every_reload_is_answered() {
    let node = flotte_tests::Launch::new("reloaded").start();
    for _ in 0..60 {
        let run = Command::new(binary())
            .args(["ctl", "--data-dir"])
            .arg(node.data_dir())
            .arg("reload")
            .output()
            .expect("it runs");
        let said = String::from_utf8_lossy(&run.stderr);
        assert_eq!(run.status.code(), Some(0), "{said}");
    }
}

#[test]
fn clients_of_the_whole_cluster_are_listed_page_by_page() {
    on_shared(async |cluster| {
        let id = fresh("everywhere");
        let mut clients = Vec::new();
        for number in 0..6 {
            let name = format!("{id}-{number}");
            let at = cluster.mqtt(number % 3);
            clients.push(Client::connect(at, Version::V5, connect(&name)).await);
        }
        // The cursor sorts just before the first client id.
        let mut path = format!("/clients?limit=2&cursor={id}-");
        let mut found = Vec::new();
        for _ in 0..3 {
            let page = get(&cluster.nodes[0], &path);
            for client in page["items"].as_array().expect("a list") {
                found.push((client["client_id"].clone(), client["node"].clone()));
            }
            let next = page["next"].as_str().unwrap_or_default();
            path = format!("/clients?limit=2&cursor={next}");
        }
        let expected = (0..6).map(|number| {
            let name = cluster.nodes[number % 3].name();
            (json!(format!("{id}-{number}")), json!(name))
        });
        assert_eq!(found, expected.collect::<Vec<_>>());
        let (all, code) = ctl(&cluster.nodes[1], &["clients"]);
        assert_eq!(code, Some(0));
        assert_eq!(String::from_utf8_lossy(&all).matches(&id).count(), 6);
    });
}

#[test]
fn routes_tell_where_a_topic_goes() {
    on_shared(async |cluster| {
        let topic = fresh("routes/a");
        let mut plain = cluster.client(1, Version::V5).await;
        plain.subscribe(&topic, 1).await;
        let mut member = cluster.client(2, Version::V311).await;
        member.subscribe(format!("$share/g/{topic}"), 1).await;
        let found = get(&cluster.nodes[0], &format!("/routes?topic={topic}"));
        assert_eq!(found["nodes"], json!([cluster.nodes[1].name()]));
        let members = json!([{ "node": cluster.nodes[2].name(), "members": 1, "connected": true }]);
        let share = json!([{ "group": "g", "filter": topic, "members": members }]);
        assert_eq!(found["shares"], share);
        let (shown, code) = ctl(&cluster.nodes[0], &["routes", "match", &topic]);
        let shown = String::from_utf8(shown).expect("text");
        assert_eq!(code, Some(0));
        assert!(shown.contains(cluster.nodes[1].name()), "{shown}");
        assert!(shown.contains(&format!("$share/g/{topic}")), "{shown}");
        let (_, code) = ctl(&cluster.nodes[0], &["routes", "match", "a/+"]);
        assert_eq!(code, Some(1), "a filter is no topic");
    });
}

#[test]
fn subscriptions_of_a_client_are_listed_by_every_node() {
    on_shared(async |cluster| {
        let id = fresh("subs");
        let (plain, shared) = (format!("{id}/+/thing"), format!("$share/g/{id}/#"));
        let mut client = Client::connect(cluster.mqtt(0), Version::V5, connect(&id)).await;
        client.subscribe(&plain, 2).await;
        client.subscribe(&shared, 0).await;
        let listed =
            |node: usize| get(&cluster.nodes[node], &format!("/subscriptions?client={id}"));
        let mut filters: Vec<_> = listed(0)["items"].as_array().expect("a list").clone();
        filters.sort_by_key(|one| one["filter"].to_string());
        let filters: Vec<_> = filters
            .iter()
            .map(|one| (&one["filter"], &one["qos"]))
            .collect();
        assert_eq!(
            filters,
            [(&json!(shared), &json!(0)), (&json!(plain), &json!(2))]
        );
        assert_eq!(listed(1), listed(0));
        let (shown, _) = ctl(&cluster.nodes[0], &["subscriptions", "--client", &id]);
        assert!(String::from_utf8_lossy(&shown).contains(&plain));
    });
}

#[test]
fn retained_messages_are_listed_shown_and_deleted() {
    on_shared(async |cluster| {
        let root = fresh("kept");
        let payload = b"\xff\x00binary";
        let mut publisher = cluster.client(0, Version::V5).await;
        for number in 1..=3 {
            let message = publish(format!("{root}/{number}"))
                .payload(payload)
                .retain();
            publisher.publish(message.qos1(number)).await;
        }
        let seen = |node: usize| {
            let path = format!("/retained?filter={root}/%23&limit=2");
            get(&cluster.nodes[node], &path)["items"]
                .as_array()
                .map_or(0, Vec::len)
        };
        // Other nodes apply it a moment later.
        until(flotte_tests::broker::START_LIMIT, "a page", async || {
            (seen(2) == 2).then_some(())
        })
        .await;
        let topic = format!("{root}/2");
        let (shown, code) = ctl(&cluster.nodes[0], &["retained", "get", &topic]);
        assert_eq!((shown.as_slice(), code), (&payload[..], Some(0)));
        let (listed, _) = ctl(
            &cluster.nodes[0],
            &["retained", "list", &format!("{root}/#")],
        );
        assert_eq!(String::from_utf8_lossy(&listed).matches(&root).count(), 3);
        let mut subscriber = cluster.client(1, Version::V5).await;
        subscriber.subscribe(&topic, 1).await;
        subscriber.take(payload).await;
        assert_eq!(
            ctl(&cluster.nodes[0], &["retained", "delete", &topic]).1,
            Some(0)
        );
        assert_eq!(
            ctl(&cluster.nodes[0], &["retained", "delete", &topic]).1,
            Some(1),
            "it is gone"
        );
        assert!(
            subscriber.collect_to_fence().await.is_empty(),
            "the deletion is not delivered"
        );
        let (listed, _) = ctl(
            &cluster.nodes[0],
            &["--json", "retained", "list", &format!("{root}/#")],
        );
        let listed: Value = serde_json::from_slice(&listed).expect("JSON");
        assert_eq!(listed["items"].as_array().map(Vec::len), Some(2));
    });
}
