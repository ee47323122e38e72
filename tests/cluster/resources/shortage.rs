//! A derived limit drops messages only in a real shortage, the largest user pays for it, and a change of the cluster deletes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flotte_tests::broker::fresh_dir;
use flotte_tests::cluster::{Cluster, launches, no_chunks, steady, wait_node_ready};
use flotte_tests::packets::Connect;
use flotte_tests::{
    Broker, Client, Launch, Version, Volume, admin, block_on, connect, fresh, publish, skip, until,
};

use super::backlogs::{PATIENCE, abandon, come, drain, publisher};
use crate::common::{ctl, durable, numbers, publish_numbers, reconnect, take};

const BUSY: u8 = 0x89;
const UNAVAILABLE: u8 = 0x88;

/// A node whose configuration file a test can change.
struct Node {
    broker: Broker,
    file: PathBuf,
}

impl Node {
    fn start(launch: Launch) -> Self {
        let file = fresh_dir("shortage").join("flotte.toml");
        std::fs::write(&file, "").expect("the file can be written");
        let broker = launch.env("FLOTTE_CONFIG", file.display()).start();
        Self { broker, file }
    }

    fn resident_mib(&self) -> u64 {
        self.broker.resident_kib() >> 10
    }

    async fn set_high_water(&self, mib: u64) {
        let text = format!("[limits]\nmemory_high_water = \"{mib} MiB\"\n");
        std::fs::write(&self.file, text).expect("the file can be written");
        self.broker.sighup();
        wait_metric(&self.broker, "flotte_memory_high_water_bytes", mib << 20).await;
    }

    async fn until_resident_below(&self, mib: u64) {
        let is_so = async || (self.resident_mib() < mib).then_some(());
        until(PATIENCE, "the largest queues are cut", is_so).await;
    }
}

async fn wait_metric(node: &Broker, series: &str, value: u64) {
    let is_so = async || (admin::metric(node.admin(), series)? == value as f64).then_some(());
    until(PATIENCE, series, is_so).await;
}

pub(super) async fn wait_too_small(observer: &Broker, node: &Broker) {
    let problem = format!("node {} has too little memory or disk", node.name());
    let is_said = async || {
        let said = admin::json(observer.admin(), "/api/v1/status")?["problems"].to_string();
        said.contains(&problem).then_some(())
    };
    until(PATIENCE, "the reason in the status", is_said).await;
}

/// The reason code of a CONNACK.
async fn answer(node: &Broker, packet: Connect) -> u8 {
    let mut client = Client::dial(node.mqtt(), Version::V5).await;
    client.patience = PATIENCE;
    client.send(packet).await;
    client.recv_kind(2).await.reason()
}

/// A topic stays in memory, so a long one fills the memory with few messages. 250 of them take 1 MiB.
pub(super) fn long_topic() -> String {
    "t".repeat(4_000)
}

async fn publish_large(client: &mut Client, topic: &str, count: usize, kib: usize) {
    for _ in 0..count {
        let message = publish(topic).qos1(1).payload(vec![b'x'; kib << 10]);
        client.publish(message).await;
    }
}

#[test]
fn a_backlog_may_use_the_memory_that_is_free() {
    const COUNT: u64 = 16_000;
    let node = Node::start(no_chunks(Launch::new("roomy")));
    block_on(async {
        let (address, topic) = (node.broker.mqtt(), long_topic());
        node.set_high_water(node.resident_mib() + 128).await;
        abandon(address, "backend", "#").await;
        publish_numbers(&mut publisher(address).await, &topic, 0..COUNT).await;
        assert_eq!(
            drain(address, "backend", COUNT - 1).await.len() as u64,
            COUNT
        );
    });
}

#[test]
fn a_forgotten_session_keeps_no_client_out_of_a_nearly_full_node() {
    let node =
        Node::start(no_chunks(Launch::new("tight")).env("FLOTTE_RETAINED__MAX_BYTES", "1 GiB"));
    block_on(async {
        let (address, topic) = (node.broker.mqtt(), long_topic());
        abandon(address, "forgotten", &topic).await;
        abandon(address, "small", "small").await;
        let mut publisher = publisher(address).await;
        publish_numbers(&mut publisher, "small", 0..100).await;
        while node.resident_mib() < 150 {
            let message = publish(fresh("kept")).qos1(1).retain();
            publisher
                .publish(message.payload(vec![b'x'; 200 << 10]))
                .await;
        }
        let mark = node.resident_mib() + 40;
        node.set_high_water(mark).await;
        for step in 0..30 {
            publish_numbers(&mut publisher, &topic, step * 500..(step + 1) * 500).await;
            node.until_resident_below(mark - 8).await;
        }
        assert_eq!(answer(&node.broker, connect("new")).await, 0);
        node.broker
            .wait_logged("the queue of client `forgotten` is full");
        assert_eq!(drain(address, "small", 99).await.len(), 100);
    });
}

/// Leaves a session with three messages, and one without.
async fn leave_sessions(node: &Broker) {
    abandon(node.mqtt(), "reader", "t").await;
    abandon(node.mqtt(), "idle", "other").await;
    publish_numbers(&mut publisher(node.mqtt()).await, "t", 0..3).await;
}

async fn only_the_reader_gets_in(node: &Broker, refusal: u8) {
    assert!(!admin::is_ready(node.admin()));
    assert_eq!(answer(node, connect("new")).await, refusal);
    assert_eq!(answer(node, durable(Version::V5, "idle")).await, refusal);
    let mut reader =
        Client::connect(node.mqtt(), Version::V5, durable(Version::V5, "reader")).await;
    reader.patience = PATIENCE;
    assert_eq!(numbers(&take(&mut reader, 3).await), [0, 1, 2]);
    wait_metric(node, "flotte_copies_queued", 0).await;
}

#[test]
fn a_client_with_a_backlog_gets_into_a_node_that_is_short_of_memory() {
    let node = Node::start(Launch::new("short"));
    block_on(async {
        leave_sessions(&node.broker).await;
        node.set_high_water(1).await;
        wait_metric(&node.broker, "flotte_memory_above_high_water", 1).await;
        only_the_reader_gets_in(&node.broker, BUSY).await;
    });
}

#[test]
fn a_client_with_a_backlog_gets_into_a_node_whose_disk_is_full() {
    let Some(volume) = Volume::mount(200) else {
        skip!("nothing may be mounted here");
    };
    let node = Launch::new("full").data_dir(&volume.data()).start();
    block_on(async {
        leave_sessions(&node).await;
        volume.fill();
        wait_metric(&node, "flotte_disk_full", 1).await;
        only_the_reader_gets_in(&node, UNAVAILABLE).await;
    });
}

#[test]
fn new_workers_get_into_a_node_whose_disk_is_full_and_other_clients_do_not_stay() {
    let Some(volume) = Volume::mount(200) else {
        skip!("nothing may be mounted here");
    };
    let node = Launch::new("full").data_dir(&volume.data()).start();
    block_on(async {
        for topic in ["a", "b", "c"] {
            abandon(node.mqtt(), topic, &format!("$share/jobs/{topic}")).await;
            publish_numbers(&mut publisher(node.mqtt()).await, topic, 0..3).await;
        }
        volume.fill();
        wait_metric(&node, "flotte_disk_full", 1).await;
        let mut workers = Vec::new();
        for (topic, hello) in [
            ("a", connect("clean")),
            ("b", durable(Version::V5, "durable")),
        ] {
            let mut worker = Client::connect(node.mqtt(), Version::V5, hello).await;
            worker.subscribe(&format!("$share/jobs/{topic}"), 1).await;
            assert_eq!(numbers(&take(&mut worker, 3).await), [0, 1, 2]);
            workers.push(worker);
        }
        let mut device = Client::connect(node.mqtt(), Version::V5, connect("device")).await;
        device.patience = PATIENCE;
        assert_eq!(device.recv_kind(14).await.reason(), BUSY);
        assert_eq!(answer(&node, connect("device")).await, UNAVAILABLE);
        for worker in &mut workers {
            worker.fence().await;
        }
    });
}

#[test]
fn a_new_worker_gets_into_a_group_whose_other_disk_is_full() {
    let Some(volume) = Volume::mount(200) else {
        skip!("nothing may be mounted here");
    };
    let mut all = launches(2).into_iter().map(steady);
    let full = all.next().map(|launch| launch.data_dir(&volume.data()));
    let mut cluster = Cluster {
        nodes: all.chain(full).map(Launch::spawn).collect(),
    };
    cluster.wait_ready();
    let node = &cluster.nodes[0];
    block_on(async {
        abandon(node.mqtt(), "former", "$share/jobs/a").await;
        abandon(node.mqtt(), "device", "b").await;
        publish_numbers(&mut publisher(node.mqtt()).await, "a", 0..3).await;
        volume.fill();
        until(PATIENCE, "a refusal", async || {
            let mut client = publisher(node.mqtt()).await;
            client.send(publish("b").qos1(1)).await;
            (client.recv_kind(4).await.reason() != 0).then_some(())
        })
        .await;
        let mut worker =
            Client::connect(node.mqtt(), Version::V311, durable(Version::V311, "new")).await;
        worker.subscribe("$share/jobs/a", 1).await;
        assert_eq!(numbers(&take(&mut worker, 3).await), [0, 1, 2]);
    });
}

#[test]
fn a_node_at_its_limit_of_connections_is_not_ready() {
    let node = Launch::new("one")
        .env("FLOTTE_LIMITS__MAX_CONNECTIONS", 1)
        .start();
    block_on(async {
        let only = publisher(node.mqtt()).await;
        let (code, why) = admin::get(node.admin(), "/readyz").expect("an answer");
        assert!(
            code == 503 && why.contains("`limits.max_connections`"),
            "{why}"
        );
        only.leave().await;
        until(PATIENCE, "readiness", async || {
            admin::is_ready(node.admin()).then_some(())
        })
        .await;
    });
}

fn is_writing_snapshot(data: &Path) -> bool {
    let files = std::fs::read_dir(data.join("snapshots")).expect("the node has started");
    let mut paths = files.flatten().map(|file| file.path());
    paths.any(|path| path.extension().is_some_and(|one| one == "tmp"))
}

#[test]
#[ignore = "needs snapshots that keep up with the publisher: tests/run --long runs it"]
fn a_forgotten_session_does_not_fill_a_disk_that_other_files_share() {
    let Some(volume) = Volume::mount(900) else {
        skip!("nothing may be mounted here");
    };
    volume.occupy(620);
    let node = Launch::new("shared")
        .data_dir(&volume.data())
        .env("FLOTTE_SESSION__QUEUE_MEMORY", "8 MiB")
        .start();
    block_on(async {
        abandon(node.mqtt(), "forgotten", "t").await;
        let mut publisher = publisher(node.mqtt()).await;
        for _ in 0..40 {
            publish_large(&mut publisher, "t", 32, 128).await;
            // The pace of a fleet: the node has the time to cut the queue, and to shorten its journal.
            let series = ["flotte_backlog_disk_bytes", "flotte_backlog_disk_max_bytes"];
            let has_room = async || {
                let [used, max] = admin::metrics(node.admin(), series)?;
                (used <= max && !is_writing_snapshot(&volume.data())).then_some(())
            };
            until(PATIENCE, "the cut and the snapshot", has_room).await;
        }
        assert_eq!(answer(&node, connect("new")).await, 0);
        node.wait_logged("the queue of client `forgotten` is full");
    });
}

#[test]
fn abandoned_sessions_cost_a_connected_client_on_their_topic_nothing() {
    const COUNT: u64 = 1_500;
    let node = no_chunks(Launch::new("crowd"))
        .env("FLOTTE_SESSION__BACKLOG_MEMORY", "4 MiB")
        .start();
    block_on(async {
        let ids = Vec::from_iter((0..400).map(|number| format!("gone-{number}")));
        for some in ids.chunks(50) {
            futures::future::join_all(some.iter().map(|id| abandon(node.mqtt(), id, "t"))).await;
        }
        let mut reader = come(node.mqtt(), "reader").await;
        reader.subscribe("t", 1).await;
        let mut publisher = publisher(node.mqtt()).await;
        for first in (0..COUNT).step_by(500) {
            publish_numbers(&mut publisher, "t", first..first + 500).await;
            assert_eq!(
                numbers(&take(&mut reader, 500).await),
                Vec::from_iter(first..first + 500)
            );
        }
        assert!(drain(node.mqtt(), "gone-7", COUNT - 1).await.len() < 500);
    });
}

#[test]
fn viewers_that_do_not_read_keep_no_client_out() {
    let node = Node::start(Launch::new("viewed"));
    block_on(async {
        let mark = node.resident_mib() + 64;
        node.set_high_water(mark).await;
        let mut viewers = Vec::new();
        for (id, packet) in [
            ("a", connect("viewer-a")),
            ("b", durable(Version::V5, "viewer-b")),
        ] {
            let mut viewer = Client::connect(node.broker.mqtt(), Version::V5, packet).await;
            viewer.subscribe(id, 0).await;
            viewers.push(viewer);
        }
        let mut camera = publisher(node.broker.mqtt()).await;
        for topic in ["a", "b"].repeat(20) {
            for _ in 0..96 {
                camera
                    .send(publish(topic).payload(vec![b'x'; 32 << 10]))
                    .await;
            }
            camera.fence().await;
            node.until_resident_below(mark - 8).await;
        }
        assert_eq!(answer(&node.broker, connect("new")).await, 0);
        node.broker
            .wait_logged("the clients with the longest queues lose messages");
        node.broker.wait_logged("viewer-");
    });
}

#[test]
fn a_consumer_that_reads_ahead_of_its_acknowledgements_holds_little_memory() {
    const COUNT: usize = 400;
    let node = Node::start(Launch::new("ahead").env("FLOTTE_SESSION__QUEUE_MEMORY", "1 MiB"));
    block_on(async {
        let address = node.broker.mqtt();
        abandon(address, "consumer", "t").await;
        publish_large(&mut publisher(address).await, "t", COUNT, 256).await;
        let (before, mut consumer) = (node.resident_mib(), come(address, "consumer").await);
        let mut read = Vec::new();
        for _ in 0..COUNT {
            read.push(consumer.recv_publish().await);
        }
        let after = node.resident_mib();
        assert!(after < before + 40, "from {before} to {after} MiB");
        for message in &read {
            consumer.acknowledge(message).await;
        }
        wait_metric(&node.broker, "flotte_copies_queued", 0).await;
    });
}

#[test]
fn a_worker_that_reads_ahead_holds_at_most_an_eighth_of_the_mark() {
    const COUNT: usize = 250;
    let node = Node::start(Launch::new("ahead").env("FLOTTE_SESSION__QUEUE_MEMORY", "1 MiB"));
    block_on(async {
        let address = node.broker.mqtt();
        abandon(address, "worker", "$share/jobs/t").await;
        publish_large(&mut publisher(address).await, "t", COUNT, 256).await;
        node.set_high_water(160).await;
        let (mut worker, mut done) = (come(address, "worker").await, 0);
        while done < COUNT {
            let mut read = vec![worker.recv_publish().await];
            let pause = Duration::from_millis(300);
            while let Ok(message) = tokio::time::timeout(pause, worker.recv_publish()).await {
                read.push(message);
            }
            assert!(read.len() <= 82, "{} messages in flight", read.len());
            for message in &read {
                worker.acknowledge(message).await;
            }
            done += read.len();
        }
        wait_metric(&node.broker, "flotte_copies_queued", 0).await;
    });
}

/// The bytes that wait in each socket of a local port, by the peer's address. The kernel repeats lines if its table grows while
/// it is read.
fn unsent_bytes(port: u16) -> BTreeMap<String, u64> {
    let table = std::fs::read_to_string("/proc/net/tcp").expect("this is Linux");
    let unsent = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let bytes = u64::from_str_radix(fields.get(4)?.split_once(':')?.0, 16).ok()?;
        let is_of_port = fields[1].ends_with(&format!(":{port:04X}"));
        is_of_port.then(|| (fields[2].to_owned(), bytes))
    };
    table.lines().filter_map(unsent).collect()
}

#[test]
fn only_a_few_clients_that_do_not_read_get_a_large_socket_buffer() {
    let node = Node::start(Launch::new("buffers"));
    block_on(async {
        let (address, mut stuck) = (node.broker.mqtt(), Vec::new());
        node.set_high_water(256).await;
        for _ in 0..20 {
            let mut client = Client::connect(address, Version::V5, connect(fresh("stuck"))).await;
            client.subscribe("t", 0).await;
            stuck.push(client);
        }
        publish_large(&mut publisher(address).await, "t", 256, 32).await;
        let large = || {
            unsent_bytes(address.port())
                .values()
                .filter(|bytes| **bytes > 512 << 10)
                .count()
        };
        until(PATIENCE, "large buffers", async || {
            (large() >= 8).then_some(())
        })
        .await;
        assert_eq!(large(), 8, "an eighth of the mark, at 4 MiB each");
    });
}

#[test]
fn a_small_node_that_joins_gets_no_replica_that_it_cannot_hold() {
    const COUNT: u64 = 600;
    let launch = |name| {
        steady(Launch::new(name))
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", 2)
            .env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 1)
    };
    let first = launch("first").start();
    block_on(async {
        // So many ids that both groups have some.
        let ids = Vec::from_iter((0..12).map(|number| format!("away-{number}")));
        for id in &ids {
            abandon(first.mqtt(), id, "#").await;
        }
        publish_numbers(&mut publisher(first.mqtt()).await, &long_topic(), 0..COUNT).await;
        let small = launch("small").env("FLOTTE_SESSION__BACKLOG_MEMORY", "1 MiB");
        let small = small.arg("--join").arg(first.cluster().to_string()).start();
        wait_too_small(&first, &small).await;
        wait_node_ready(&small);
        for id in &ids {
            assert_eq!(drain(small.mqtt(), id, COUNT - 1).await.len() as u64, COUNT);
        }
    });
}

#[test]
fn a_repair_takes_no_node_above_its_limit_but_a_removal_does() {
    const COUNT: u64 = 800;
    let with_limit = |launch, limit| {
        steady(no_chunks(launch))
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", 1)
            .env("FLOTTE_CLUSTER__REPLACE_AFTER_S", 1)
            .env("FLOTTE_SESSION__BACKLOG_MEMORY", limit)
    };
    let mut cluster = Cluster::start_with(|launch| with_limit(launch, "4 MiB"));
    let spare = with_limit(Launch::new("spare"), "2 MiB").arg("--join");
    let spare = spare.arg(cluster.nodes[0].cluster().to_string()).start();
    wait_node_ready(&spare);
    block_on(async {
        let (address, topic) = (cluster.mqtt(0), long_topic());
        abandon(address, "away", "#").await;
        publish_numbers(&mut publisher(address).await, &topic, 0..COUNT).await;
        cluster.nodes[2].kill9();
        wait_too_small(&cluster.nodes[0], &spare).await;
        publish_numbers(&mut publisher(address).await, &topic, COUNT..COUNT + 50).await;

        let dead = cluster.nodes[2].name();
        let (said, code) = ctl(spare.admin(), &["leave", "--force", dead]);
        assert_eq!(code, Some(0), "{said}");
        let is_whole = async || {
            let shape = admin::json(spare.admin(), "/api/v1/cluster/shape")?;
            let is_here = shape["groups"][0]["nodes"].to_string().contains("spare");
            (is_here && shape["done"] == true).then_some(())
        };
        until(PATIENCE, "the replica at the spare node", is_whole).await;
        let kept = drain(spare.mqtt(), "away", COUNT + 49).await;
        assert_eq!(kept.len() as u64, COUNT + 50);
    });
}

#[test]
fn wills_take_only_a_part_of_a_full_disk_and_the_others_wait() {
    const COUNT: usize = 160;
    let Some(volume) = Volume::mount(300) else {
        skip!("nothing may be mounted here");
    };
    let node = Launch::new("full").data_dir(&volume.data()).start();
    let metric = |series| admin::metric(node.admin(), series);
    block_on(async {
        abandon(node.mqtt(), "backend", "gone").await;
        let mut devices = Vec::new();
        for number in 0..COUNT {
            let will = flotte_tests::will("gone", vec![b'x'; 60_000]).qos(1);
            let hello = connect(format!("device-{number}")).will(will);
            devices.push(reconnect(node.mqtt(), Version::V5, hello).await);
        }
        let mut watcher = publisher(node.mqtt()).await;
        watcher.subscribe("gone", 0).await;
        volume.occupy((metric("flotte_disk_free_bytes").unwrap() as u64 >> 20) - 32);
        let is_full = async || (metric("flotte_disk_full")? == 1.0).then_some(());
        until(PATIENCE, "the full disk", is_full).await;
        for device in devices {
            device.cut();
            watcher.recv_publish().await;
        }
        assert!(metric("flotte_backlog_disk_bytes") < Some(5e6));
        volume.free();
        let has_space = async || admin::is_ready(node.admin()).then_some(());
        until(PATIENCE, "the space", has_space).await;
        take(&mut come(node.mqtt(), "backend").await, COUNT).await;
    });
}
