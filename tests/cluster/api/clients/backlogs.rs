//! The tools report the queues of offline sessions and of shared subscriptions: before they are full, and while they overflow.

use std::cell::Cell;
use std::time::Duration;

use flotte_tests::cluster::steady;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, publish, until,
};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::{PATIENCE, columns, get, wait_rows};
use crate::common::{ctl, durable, publish_numbers};

const SHARE: &str = "$share/workers/jobs";
const OWNERS: [&str; 2] = [
    "client `backend`",
    "shared subscription `$share/workers/jobs`",
];
/// The pace of the publisher.
const GAP: Duration = Duration::from_millis(100);

/// Publishes to two queues that nobody reads.
struct Source {
    client: Mutex<Client>,
    published: Cell<u64>,
}

impl Source {
    async fn start(node: &Broker, messages: u64) -> Self {
        for (id, filter) in [("backend", "jobs"), ("worker", SHARE)] {
            let mut client =
                Client::connect(node.mqtt(), Version::V5, durable(Version::V5, id)).await;
            client.subscribe(filter, 1).await;
            client.leave().await;
        }
        wait_rows(node, "/sessions", &["connected"], json!([[false], [false]])).await;
        wait_rows(node, "/shares", &["connected", "away"], json!([[0, 1]])).await;
        let mut client = Client::connect(node.mqtt(), Version::V5, connect("source")).await;
        publish_numbers(&mut client, "jobs", 0..messages).await;
        Self {
            client: Mutex::new(client),
            published: Cell::new(messages),
        }
    }

    /// Keeps publishing until the condition holds.
    async fn until(&self, what: &str, holds: impl Fn() -> bool) {
        until(PATIENCE, what, async || {
            let next = self.published.replace(self.published.get() + 1);
            publish_numbers(&mut *self.client.lock().await, "jobs", next..next + 1).await;
            tokio::time::sleep(GAP).await;
            holds().then_some(())
        })
        .await;
    }
}

/// Tells whether a text has a line for each of the two queues, with these words and with the key to raise.
fn names_both(text: &str, words: &str) -> bool {
    OWNERS.iter().all(|owner| {
        let begin = format!("the queue of {owner} {words}");
        text.lines()
            .any(|line| line.contains(&begin) && line.contains("`session.queue_max_messages`"))
    })
}

/// Tells whether the row of a table that begins with `name` has this cell.
fn has_cell(table: &str, name: &str, cell: u64) -> bool {
    let mut rows = table.lines().filter(|line| line.starts_with(name));
    rows.any(|row| row.split_whitespace().any(|word| word == cell.to_string()))
}

/// Each group has two replicas, so one of the three nodes lacks the queue. `routing::lanes` tests a queue with lanes.
#[test]
fn every_node_names_the_queues_that_overflow() {
    let cluster = Cluster::start_with(|launch| {
        let launch = steady(launch).env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 2);
        let launch = launch.env("FLOTTE_SHARED__NO_LANES", "*");
        launch.env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", 20)
    });
    block_on(async {
        let (nodes, full) = (&cluster.nodes, "is full, and has dropped");
        let source = Source::start(&nodes[0], 50).await;
        let logs = || nodes.iter().map(Broker::whole_log).collect::<String>();
        source
            .until("the log lines", || names_both(&logs(), full))
            .await;
        for node in nodes {
            let status = || ctl(node.admin(), &["status"]).0;
            source
                .until("the problems", || names_both(&status(), full))
                .await;
        }
        let doctor = || ctl(nodes[0].admin(), &["doctor"]).0;
        source.until("the doctor", || doctor().contains(full)).await;
        let has_rates = || {
            let top = get(&nodes[1], "/top?by=drops");
            let drops = |one: &Value| one["dropped_per_s"].as_f64() > Some(0.0);
            let has = |list: &str| {
                top[list]
                    .as_array()
                    .is_some_and(|all| all.iter().any(drops))
            };
            has("queues") && has("nodes")
        };
        source.until("the rate of drops", has_rates).await;

        let dropped = source.published.get() - 20;
        for node in nodes {
            until(PATIENCE, "the number of drops", async || {
                let shown = |words: &[&str]| ctl(node.admin(), words).0;
                let top = shown(&["top", "--sort", "drops"]);
                let is_right = has_cell(&top, "backend", dropped)
                    && has_cell(&top, SHARE, dropped)
                    && has_cell(&shown(&["sessions"]), "backend", dropped)
                    && has_cell(&shown(&["shares"]), SHARE, dropped);
                is_right.then_some(())
            })
            .await;
        }
        until(PATIENCE, "both queues in the metrics", async || {
            let total = |name| {
                nodes
                    .iter()
                    .filter_map(|node| admin::metric(node.admin(), name))
                    .sum::<f64>()
            };
            (["flotte_subscriptions", "flotte_queues_nearly_full"].map(total) == [2.0; 2])
                .then_some(())
        })
        .await;
    });
}

#[test]
fn a_warning_with_the_time_left_comes_before_a_queue_is_full() {
    let node = Launch::new("filling")
        .env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", 1_000)
        .start();
    block_on(async {
        let left_s = || admin::metric(node.admin(), "flotte_backlog_seconds_left");
        let source = Source::start(&node, 100).await;
        let soon = "will be full in about";
        let is_warned = || {
            let is_soon =
                |left: &Value| left.as_u64().is_some_and(|left| (1..1_800).contains(&left));
            names_both(&node.whole_log(), soon)
                && names_both(&ctl(node.admin(), &["status"]).0, soon)
                && is_soon(&get(&node, "/sessions/backend")["queue"]["full_in_s"])
                && is_soon(&get(&node, "/shares")["items"][0]["full_in_s"])
                && left_s().is_some_and(|left| left > 0.0 && left < 1_800.0)
        };
        source.until("the warnings", is_warned).await;
        let top = get(&node, "/top?by=backlog");
        let queues = columns(
            top["queues"].as_array().expect("a list"),
            &["name", "dropped", "limit"],
        );
        assert_eq!(
            queues,
            json!([[SHARE, 0, "messages"], ["backend", 0, "messages"]])
        );

        assert_eq!(
            ctl(node.admin(), &["sessions", "purge", "backend"]).1,
            Some(0)
        );
        until(PATIENCE, "the end of the warning", async || {
            (!ctl(node.admin(), &["status"]).0.contains(OWNERS[0])).then_some(())
        })
        .await;
    });
}

/// A QoS 2 message moves from the shared queue into the session of its member.
#[test]
fn a_message_that_moves_to_a_member_is_no_drop() {
    let node = Launch::new("moved").start();
    block_on(async {
        let samples_from_now = async || {
            let now_ms = get(&node, "/overview")["now_ms"].as_u64();
            until(PATIENCE, "a new sample", async || {
                let samples = get(&node, "/overview")["nodes"][0]["samples"]
                    .as_array()?
                    .clone();
                (samples.last()?["at_ms"].as_u64() > now_ms.map(|ms| ms + 100)).then_some(samples)
            })
            .await
        };
        let mut member =
            Client::connect(node.mqtt(), Version::V5, durable(Version::V5, "worker")).await;
        member.subscribe(SHARE, 2).await;
        samples_from_now().await;
        let mut source = Client::connect(node.mqtt(), Version::V5, connect("source")).await;
        source.publish(publish("jobs").qos2(1)).await;
        until(PATIENCE, "the move in the metrics", async || {
            let (_, text) = admin::get(node.admin(), "/metrics")?;
            text.contains(",reason=\"share_moved\"} 1\n").then_some(())
        })
        .await;
        for sample in samples_from_now().await {
            assert_eq!(sample["dropped_per_s"], json!({}));
        }
    });
}

#[test]
fn a_session_that_expires_with_messages_is_announced_and_logged() {
    block_on(async {
        let node = Launch::new("expiring")
            .env("FLOTTE_MQTT__SESSION_EXPIRY_3X_S", 24)
            .start();
        let mut device =
            Client::connect(node.mqtt(), Version::V311, durable(Version::V311, "device")).await;
        device.subscribe("commands", 1).await;
        let mut source = Client::connect(node.mqtt(), Version::V5, connect("source")).await;
        device.leave().await;
        publish_numbers(&mut source, "commands", 0..7).await;
        let shown = |words: &[&str]| ctl(node.admin(), words).0;
        let metric = |name: &str| admin::metric(node.admin(), name).unwrap_or_default();
        until(2 * PATIENCE, "the warning", async || {
            let status = shown(&["status"]);
            let is_named = status.contains("with its 7 queued messages")
                && status.contains("the session expiry of client `device`");
            is_named.then_some(())
        })
        .await;
        assert!(metric("flotte_backlog_expiry_seconds_left") <= 12.0);
        assert!(metric("flotte_backlog_oldest_seconds") > 0.0);
        assert!(get(&node, "/sessions/device")["expires_in_s"].as_u64() <= Some(13));
        let client = get(&node, "/clients/device");
        assert_eq!(
            (&client["connected"], &client["queued"]),
            (&json!(false), &json!(7))
        );
        assert!(shown(&["clients", "kick", "device"]).contains("is not connected"));
        until(2 * PATIENCE, "the loss", async || {
            let is_logged = node.logged("the session of client `device` has expired");
            (is_logged && metric("flotte_backlog_oldest_seconds") == 0.0).then_some(())
        })
        .await;
        assert_eq!(metric("flotte_backlog_expired_total"), 7.0);
    });
}

#[test]
fn the_doctor_names_a_limit_that_cannot_hold() {
    let node = Launch::new("limits")
        .env("FLOTTE_SESSION__BACKLOG_DISK", "1 PiB")
        .start();
    let (found, _) = ctl(node.admin(), &["doctor"]);
    assert!(
        found.contains("`session.backlog_disk` cannot hold"),
        "{found}"
    );
}
