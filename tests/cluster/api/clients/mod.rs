//! Operators search clients, subscriptions and shared groups at any node.

mod backlogs;
mod cost;
mod top;
mod why;

use std::time::Duration;

use flotte_tests::cluster::steady;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Shared, Version, connect, fresh, props, publish, subscribe, until,
};
use serde_json::{Value, json};

use crate::access::acl::Files;
use crate::common::{ctl, durable, publish_numbers, take};

const PATIENCE: Duration = Duration::from_secs(30);
const QUEUE_MAX: u64 = 40;
const RULES: &str = r#"
[[rule]]
effect = "deny"
action = "subscribe"
user = "bob"
topics = ["+/secret"]
[[rule]]
effect = "allow"
"#;

fn on_cluster(body: impl AsyncFnOnce(&Cluster)) {
    static SHARED: Shared = Shared::new(|| {
        let files = Files::new("flotte", RULES, "");
        Cluster::start_with(|launch| {
            (files.configure(steady(launch)))
                .env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", QUEUE_MAX)
                .env("FLOTTE_SESSION__OVERFLOW", "drop-new")
                .env("FLOTTE_LISTENER__TENANT__BIND", "127.0.0.1:0")
                .env("FLOTTE_LISTENER__TENANT__MOUNTPOINT", "site")
        })
    });
    SHARED.run(body);
}

/// Some answers take a second, and more on a busy machine.
fn request(node: &Broker, path: &str) -> (u16, Value) {
    let config = ureq::Agent::config_builder().timeout_global(Some(PATIENCE));
    let agent: ureq::Agent = config.http_status_as_error(false).build().into();
    let url = format!("http://{}/api/v1{path}", node.admin());
    let mut answer = agent.get(url).call().expect("an answer");
    let body = answer.body_mut().read_to_string().expect("text");
    (
        answer.status().as_u16(),
        serde_json::from_str(&body).unwrap_or(Value::String(body)),
    )
}

fn get(node: &Broker, path: &str) -> Value {
    let (status, body) = request(node, path);
    assert_eq!(status, 200, "{path}: {body}");
    body
}

/// The items of all pages.
fn walk(node: &Broker, path: &str) -> Vec<Value> {
    let (mut all, mut page) = (Vec::new(), get(node, path));
    loop {
        all.extend(page["items"].as_array().expect("a list").iter().cloned());
        match page["next"].as_str() {
            Some(next) => page = get(node, &format!("{path}&cursor={next}")),
            None => return all,
        }
    }
}

/// Some fields of each item.
fn columns(items: &[Value], names: &[&str]) -> Value {
    let row = |item: &Value| {
        names
            .iter()
            .map(|name| item[name].clone())
            .collect::<Value>()
    };
    items.iter().map(row).collect()
}

/// Waits until a list has these rows. Replicas may lag for a moment.
async fn wait_rows(node: &Broker, path: &str, names: &[&str], expected: Value) {
    let begin = std::time::Instant::now();
    until(2 * PATIENCE, path, async || {
        let rows = columns(&walk(node, path), names);
        assert!(
            rows == expected || begin.elapsed() < PATIENCE,
            "{path}: {rows}, not {expected}"
        );
        (rows == expected).then_some(())
    })
    .await;
}

async fn login(cluster: &Cluster, node: usize, id: &str, user: &str) -> Client {
    let packet = connect(id)
        .username(user)
        .password(crate::access::acl::PASSWORD);
    Client::connect(cluster.mqtt(node), Version::V5, packet).await
}

/// Leaves an offline durable session with this subscription.
async fn offline(cluster: &Cluster, id: &str, filter: &str, qos: u8) {
    let mut client = Client::connect(cluster.mqtt(0), Version::V5, durable(Version::V5, id)).await;
    client.subscribe(filter, qos).await;
    client.leave().await;
    let path = format!("/clients?state=offline&prefix={id}");
    wait_rows(
        &cluster.nodes[0],
        &path,
        &["client_id", "node"],
        json!([[id, ""]]),
    )
    .await;
}

#[test]
fn clients_are_filtered_and_count_their_messages() {
    on_cluster(async |cluster| {
        let id = fresh("find");
        let name = |suffix: &str| format!("{id}-{suffix}");
        let mut ann = login(cluster, 0, &name("ann"), "ann").await;
        let mut lazy = Client::connect(cluster.mqtt(1), Version::V311, connect(name("lazy"))).await;
        let tenant = cluster.nodes[2].listener("tenant");
        let _old = Client::connect(tenant, Version::V31, connect(name("old"))).await;
        offline(cluster, &name("away"), &id, 1).await;
        lazy.subscribe(&id, 1).await;
        publish_numbers(&mut ann, &id, 0..QUEUE_MAX + 2).await;
        let fields = ["listener", "received", "sent", "queued", "dropped"];
        let rows = json!([
            ["mqtt", 42, 0, 0, 0],
            ["mqtt", 0, 40, 40, 2],
            ["tenant", 0, 0, 0, 0]
        ]);
        let path = |filter: &str| format!("/clients?limit=1&prefix={id}&{filter}");
        wait_rows(&cluster.nodes[2], &path(""), &fields, rows).await;
        let rows = json!([[null, 0, 0, 40, 2]]);
        wait_rows(&cluster.nodes[2], &path("state=offline"), &fields, rows).await;
        for (filter, expected) in [
            ("contains=-la", "lazy"),
            ("user=ann", "ann"),
            ("user=", "lazy old"),
            ("node=n3", "old"),
            ("node=n9", ""),
            ("address=127.0.0.0/8", "ann lazy old"),
            ("address=10.0.0.1", ""),
            ("version=3.1.1", "lazy"),
            ("state=connected&version=5.0", "ann"),
            ("backlog=40", "lazy"),
            ("backlog=41", ""),
            ("state=offline&backlog=40&contains=way", "away"),
            ("state=offline&user=ann", ""),
        ] {
            let found = walk(&cluster.nodes[1], &path(filter));
            let ids = found.iter().filter_map(|one| one["client_id"].as_str());
            let suffixes: Vec<_> = ids.map(|one| &one[id.len() + 1..]).collect();
            assert_eq!(suffixes.join(" "), expected, "{filter}");
        }
        for wrong in ["address=host", "version=4", "state=gone", "prefx=a"] {
            assert_eq!(request(&cluster.nodes[0], &path(wrong)).0, 400, "{wrong}");
        }
        let path = format!("/sessions?limit=1&prefix={}", name("a"));
        let rows = json!([[name("ann")], [name("away")]]);
        wait_rows(&cluster.nodes[1], &path, &["client_id"], rows).await;
        let line = ["clients", "list", "--prefix", &id, "--version", "3.1"];
        let (shown, code) = ctl(cluster.nodes[0].admin(), &line);
        assert_eq!((shown.lines().count(), code), (2, Some(0)), "{shown}");
        assert!(shown.contains(&name("old")), "{shown}");
    });
}

#[test]
fn subscriptions_and_receivers_of_all_nodes_are_listed() {
    on_cluster(async |cluster| {
        let id = fresh("subs");
        let [ann, away, bob] = ["ann", "away", "bob"].map(|name| format!("{id}-{name}"));
        let (all, shared) = (format!("{id}/#"), format!("$share/g/{id}/+"));
        let mut first = login(cluster, 0, &ann, "ann").await;
        first.subscribe(&shared, 0).await;
        first.subscribe(format!("{id}/other"), 1).await;
        let mut second = login(cluster, 1, &bob, "bob").await;
        second.subscribe(&all, 2).await;
        offline(cluster, &away, &all, 1).await;
        let (asked, path) = (
            &cluster.nodes[2],
            format!("/subscriptions?limit=1&filter={id}"),
        );
        let rows = json!([
            [ann, "n1", 0],
            [ann, "n1", 1],
            [away, null, 1],
            [bob, "n2", 2]
        ]);
        wait_rows(asked, &path, &["client_id", "node", "qos"], rows).await;
        wait_rows(
            asked,
            &format!("{path}&node=n2"),
            &["client_id"],
            json!([[bob]]),
        )
        .await;
        wait_rows(
            asked,
            &format!("{path}&client={away}"),
            &["filter"],
            json!([[all]]),
        )
        .await;
        let after = get(asked, &format!("{path}&cursor={ann}"));
        assert_eq!(after["items"][0]["client_id"], away, "a cursor of 0.1.0");

        let path = format!("/receivers?limit=2&topic={id}/secret");
        let rows = json!([
            [ann, true, true, true],
            [away, false, null, false],
            [bob, true, false, false]
        ]);
        wait_rows(
            asked,
            &path,
            &["client_id", "connected", "allowed", "shared"],
            rows,
        )
        .await;
        assert_eq!(request(asked, "/receivers?topic=a/%2B").0, 400);
        let (shown, _) = ctl(asked.admin(), &["receivers", &format!("{id}/x/y")]);
        assert!(shown.contains(&bob) && !shown.contains(&ann), "{shown}");
    });
}

/// One answer of a node holds fewer than 1,000 subscriptions.
#[test]
fn a_large_page_is_filled_from_several_answers() {
    on_cluster(async |cluster| {
        let id = fresh("many");
        let mut client = Client::connect(cluster.mqtt(0), Version::V5, connect(&id)).await;
        client.patience = PATIENCE;
        let filters: Vec<_> = (0..1_100)
            .map(|number| format!("{id}/{number:04}"))
            .collect();
        let packet = filters
            .iter()
            .fold(subscribe(1), |packet, filter| packet.to(filter, 0));
        client.send(packet).await;
        client.recv_kind(9).await;
        let (asked, path) = (
            &cluster.nodes[1],
            format!("/subscriptions?limit=1000&client={id}"),
        );
        assert_eq!(
            get(asked, &path)["items"].as_array().map(Vec::len),
            Some(1_000)
        );
        let listed = walk(asked, &path);
        assert!(
            listed
                .iter()
                .map(|one| one["filter"].as_str())
                .eq(filters.iter().map(|one| Some(&**one)))
        );
    });
}

#[test]
fn pages_of_very_long_ids_and_filters_have_short_cursors() {
    on_cluster(async |cluster| {
        let id = fresh("long");
        let (mut clients, mut rows) = (Vec::new(), Vec::new());
        for node in 0..3 {
            let name = format!("{id}{}{node}", "i".repeat(40_000));
            let mut client = Client::connect(cluster.mqtt(node), Version::V5, connect(&name)).await;
            for last in ["a", "b"] {
                let filter = format!("{id}/{}{last}", "f".repeat(30_000));
                client.subscribe(&filter, 0).await;
                rows.push([name.clone(), filter]);
            }
            clients.push(client);
        }
        let found = walk(
            &cluster.nodes[0],
            &format!("/subscriptions?limit=1&filter={id}"),
        );
        assert!(columns(&found, &["client_id", "filter"]) == json!(rows));
        let found = walk(&cluster.nodes[1], &format!("/clients?limit=1&prefix={id}"));
        let names: Vec<_> = rows.iter().step_by(2).map(|[name, _]| [name]).collect();
        assert!(columns(&found, &["client_id"]) == json!(names));
    });
}

#[test]
fn shared_groups_show_their_members_and_lag() {
    on_cluster(async |cluster| {
        let id = fresh("lag");
        let (lasting, live) = (format!("$share/{id}k/{id}"), format!("$share/{id}l/{id}"));
        let [away, quick, slow] = ["away", "quick", "slow"].map(|name| format!("{id}-{name}"));
        offline(cluster, &away, &lasting, 1).await;
        let mut first = Client::connect(cluster.mqtt(1), Version::V5, connect(&slow)).await;
        first.subscribe(&live, 1).await;
        let mut publisher = cluster.client(0, Version::V5).await;
        publish_numbers(&mut publisher, &id, 0..3).await;
        let mut second = Client::connect(cluster.mqtt(2), Version::V5, connect(&quick)).await;
        second.subscribe(&live, 1).await;
        let member = |id: &str, node: Option<&str>, backlog: u64| json!({ "client_id": id, "node": node, "connected": node.is_some(), "backlog": backlog });
        let rows = json!([
            [lasting, true, 0, 1, 3, [member(&away, None, 0)]],
            [
                live,
                false,
                2,
                0,
                3,
                [member(&slow, Some("n2"), 3), member(&quick, Some("n3"), 0)]
            ],
        ]);
        let fields = [
            "filter",
            "durable",
            "connected",
            "away",
            "messages",
            "members",
        ];
        let ours = || {
            let mut all = walk(&cluster.nodes[0], "/shares?limit=1");
            all.retain(|one| one["filter"].to_string().contains(&id));
            columns(&all, &fields)
        };
        until(PATIENCE, "both groups", async || {
            (ours() == rows).then_some(())
        })
        .await;
        let (shown, _) = ctl(cluster.nodes[2].admin(), &["shares"]);
        assert!(
            shown.contains(&format!("{slow} (3), {quick} (0)")),
            "{shown}"
        );
        take(&mut first, 3).await;
        first.leave().await;
        second.leave().await;
        let rest = json!([rows[0]]);
        until(PATIENCE, "one group", async || {
            (ours() == rest).then_some(())
        })
        .await;
    });
}

/// Publishes at QoS 0 until the sockets on the way are full, and `is_done` says so.
async fn flood(publisher: &mut Client, topic: &str, mut is_done: impl FnMut() -> bool) {
    let (begin, payload) = (std::time::Instant::now(), vec![0; 30_000]);
    while !is_done() {
        assert!(begin.elapsed() < PATIENCE, "the flood has no effect");
        for _ in 0..100 {
            publisher.send(publish(topic).payload(&payload)).await;
        }
        publisher.publish(publish(topic).qos1(1)).await;
    }
}

/// Properties of a client that takes two messages at a time.
fn narrow() -> flotte_tests::Props {
    props().u16(prop::RECEIVE_MAXIMUM, 2)
}
