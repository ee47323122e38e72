//! A node guards its memory, also against the clients of other nodes.

use std::path::{Path, PathBuf};

use flotte_tests::broker::{START_LIMIT, fresh_dir};
use flotte_tests::cgroup::Cgroup;
use flotte_tests::cluster::{launches, steady};
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, publish, skip, until,
};
use futures::future::join_all;

use crate::common::{durable, take};

const QUOTA_EXCEEDED: u8 = 0x97;
const MIB: f64 = 1_048_576.0;
const SHORT: &str = "flotte_memory_above_high_water";
const ROOM: &str = "flotte_retained_memory_limit_bytes";

/// Three nodes, and the configuration file of the first.
fn reloadable_cluster() -> (Cluster, PathBuf) {
    let file = fresh_dir("guard").join("flotte.toml");
    std::fs::write(&file, "").expect("the file can be written");
    let mut all: Vec<Launch> = launches(3).into_iter().map(steady).collect();
    all[0] = all[0].clone().arg("--config").arg(file.to_string_lossy());
    let mut cluster = Cluster {
        nodes: all.into_iter().map(Launch::spawn).collect(),
    };
    cluster.wait_ready();
    (cluster, file)
}

fn mark(mib: u32) -> String {
    format!("[limits]\nmemory_high_water = \"{mib} MiB\"\n")
}

fn reload(node: &Broker, file: &Path, text: &str) {
    std::fs::write(file, text).expect("the file can be written");
    node.sighup();
}

async fn wait_metric(node: &Broker, series: &str, is_right: impl Fn(f64) -> bool) {
    let seen = async || admin::metric(node.admin(), series).filter(|value| is_right(*value));
    until(START_LIMIT, series, seen).await;
}

/// Returns the reason code.
async fn retain(client: &mut Client, number: usize, bytes: usize) -> u8 {
    let message = publish(format!("r/{number}")).qos1(1).retain();
    client.send(message.payload(vec![b'x'; bytes])).await;
    client.recv_kind(4).await.reason()
}

/// Retains messages on new topics until one is refused, and returns how many were stored.
async fn fill(client: &mut Client, bytes: usize, count_max: usize) -> usize {
    for number in 0..count_max {
        if retain(client, number, bytes).await == QUOTA_EXCEEDED {
            return number;
        }
    }
    panic!("{count_max} messages of {bytes} bytes were all retained");
}

#[test]
fn the_smallest_node_bounds_the_retained_messages_of_all() {
    const BYTES: usize = 64 << 10;
    let (cluster, file) = reloadable_cluster();
    let (small, large) = (&cluster.nodes[0], &cluster.nodes[1]);
    reload(small, &file, &mark(8));
    block_on(async {
        let mut client = cluster.client(1, Version::V5).await;
        wait_metric(large, ROOM, |room| room == 2.0 * MIB).await;
        let stored = fill(&mut client, BYTES, 33).await;
        assert!(stored >= 24, "only {stored} messages fit into 2 MiB");
        // The second size travels in parts.
        for bytes in [BYTES, 600 << 10] {
            assert_eq!(retain(&mut client, stored, bytes).await, QUOTA_EXCEEDED);
        }
        let line = "retained messages are refused";
        until(START_LIMIT, line, async || large.logged(line).then_some(())).await;
        assert_eq!(large.log().matches(line).count(), 1);
        let status = admin::json(large.admin(), "/api/v1/status").expect("a status");
        let problems = status["problems"].to_string();
        let words = "`limits.memory_high_water` of n1";
        assert!(problems.contains(words), "{problems}");

        // The stored messages exceed the new room, and they stay.
        reload(small, &file, &mark(4));
        wait_metric(large, ROOM, |room| room == MIB).await;
        assert!(retain(&mut client, 0, BYTES).await < 0x80);
        assert!(retain(&mut client, 0, BYTES + 1).await < 0x80);
        assert_eq!(retain(&mut client, 0, 2 * BYTES).await, QUOTA_EXCEEDED);
        wait_metric(small, SHORT, |short| short == 1.0).await;
        let deleted = admin::delete(small.admin(), "/api/v1/retained?topic=r/1");
        assert_eq!(deleted.map(|(code, _)| code), Some(204));
        let left = (stored - 1) as f64;
        wait_metric(large, "flotte_retained_messages", |count| count == left).await;

        reload(small, &file, &format!("{}memory_guard = false\n", mark(4)));
        wait_metric(large, ROOM, |room| room > 8.0 * MIB).await;
        wait_metric(small, SHORT, |short| short == 0.0).await;
        assert!(retain(&mut client, stored, 600 << 10).await < 0x80);
    });
}

#[test]
fn a_store_at_its_limit_of_messages_says_so() {
    let node = Launch::new("counted")
        .env("FLOTTE_RETAINED__MAX_MESSAGES", 3)
        .start();
    block_on(async {
        let mut client = Client::connect(node.mqtt(), Version::V5, connect("p")).await;
        assert_eq!(fill(&mut client, 1, 9).await, 3);
        let line = "`retained.max_messages` or `retained.max_bytes` is reached";
        until(START_LIMIT, line, async || node.logged(line).then_some(())).await;
        for command in ["status", "doctor"] {
            let (said, _) = crate::common::ctl(node.admin(), &[command]);
            assert!(said.contains("100% of `retained.max_messages`"), "{said}");
        }
    });
}

#[test]
fn publishers_at_other_nodes_do_not_fill_the_live_queues_of_a_node_above_its_mark() {
    let (cluster, file) = reloadable_cluster();
    let node = &cluster.nodes[0];
    block_on(async {
        let mut stuck = cluster.client(0, Version::V5).await;
        stuck.subscribe("t", 1).await;
        reload(node, &file, &mark(1));
        wait_metric(node, SHORT, |short| short == 1.0).await;
        let mut publisher = cluster.client(1, Version::V5).await;
        for _ in 0..40 {
            let message = publish("t").qos1(1).payload(vec![b'x'; 32 << 10]);
            publisher.publish(message).await;
        }
        let dropped = "flotte_copies_dropped_total{reason=\"queue_full\"}";
        wait_metric(node, dropped, |copies| (32.0..=33.0).contains(&copies)).await;
    });
}

#[test]
fn a_node_in_a_small_cgroup_refuses_retained_messages_and_starts_again() {
    let cgroup = match Cgroup::with_memory(256 << 20) {
        Ok(cgroup) => cgroup,
        Err(why) => skip!(why),
    };
    let mut node = cgroup.hold(Launch::new("small")).start();
    let stored = block_on(async {
        let mut client = Client::connect(node.mqtt(), Version::V5, connect("p")).await;
        fill(&mut client, 256 << 10, 400).await
    });
    assert!(stored >= 150, "only {stored} messages fit into 48 MiB");
    node.kill9();
    node.restart();
    block_on(async {
        let mark = "flotte_memory_high_water_bytes";
        wait_metric(&node, mark, |bytes| bytes == 192.0 * MIB).await;
        let status = admin::json(node.admin(), "/api/v1/status").expect("a status");
        assert_eq!(status["node"]["memory"]["limit_bytes"], 256 << 20);
        let all = stored as f64;
        wait_metric(&node, "flotte_retained_messages", |count| count == all).await;
        let mut client = Client::connect(node.mqtt(), Version::V5, connect("p")).await;
        assert!(retain(&mut client, 0, 0).await < 0x80);
        assert!(retain(&mut client, stored, 128 << 10).await < 0x80);
    });
}

/// The queues hold each broadcast once, but each connection encodes it.
#[test]
fn a_fleet_that_returns_at_once_to_broadcasts_stays_below_the_mark() {
    const DEVICES: usize = 800;
    const COUNT: usize = 150;
    let node = steady(Launch::new("fleet"))
        .env("FLOTTE_LIMITS__MEMORY_HIGH_WATER", "160 MiB")
        .start();
    block_on(async {
        let come = async |number: usize| {
            let packet = durable(Version::V311, &format!("d{number}")).keep_alive(0);
            Client::connect(node.mqtt(), Version::V311, packet).await
        };
        join_all((0..DEVICES).map(async |number| {
            let mut device = come(number).await;
            device.subscribe("all", 1).await;
            device.leave().await;
        }))
        .await;
        let mut publisher = Client::connect(node.mqtt(), Version::V311, connect("p")).await;
        for _ in 0..COUNT {
            publisher
                .publish(publish("all").qos1(1).payload([0; 4_000]))
                .await;
        }
        let mut devices = join_all((0..DEVICES).map(come)).await;
        for device in &mut devices {
            take(device, 1).await;
        }
        let used =
            admin::metric(node.admin(), "process_resident_memory_bytes").expect("the metric");
        assert!(used < 160.0 * MIB, "{} MiB", used / MIB);
        for device in devices.iter_mut().step_by(20) {
            take(device, COUNT - 1).await;
        }
    });
}
