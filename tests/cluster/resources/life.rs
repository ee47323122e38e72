//! One cluster through its life, with the default limits, little memory and small, unequal volumes. It fills up, and is then
//! upgraded, backed up onto its own volume, damaged, grown, shrunk and restored. Add each new feature to [`Fleet`].
//!
//! After each step, a node may stop, new clients get in, the short queues are whole, and the status names what is wrong.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flotte_tests::broker::fresh_dir;
use flotte_tests::cgroup::Cgroup;
use flotte_tests::cluster::{launches, steady, wait_node_ready};
use flotte_tests::faults::disk;
use flotte_tests::release::Release;
use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Launch, Volume, admin, block_on, publish, skip};
use futures::future::join_all;
use serde_json::json;

use super::backlogs::{abandon, come, drain, publisher};
use crate::backup::restore;
use crate::common::{ctl, numbers, publish_numbers, take};
use crate::sinks::Hook;

/// Copying the replicas of a full node takes a while.
const PATIENCE: Duration = Duration::from_secs(120);
const MEMORY_BYTES: u64 = 256 << 20;
const FORGOTTEN: [&str; 3] = ["forgotten-0", "forgotten-1", "forgotten-2"];
const READING_BYTES: usize = 20 << 10;
/// More than any volume holds. A limit of time would depend on the machine.
const FILL_BYTES_MAX: usize = 1 << 30;

struct Plan {
    /// The binary that founds the cluster, if it is not the one under test.
    founder: Option<PathBuf>,
    /// Three founders, and the node that joins.
    volumes_mib: [u32; 4],
    devices: u64,
    /// Each node stops after each step. Otherwise they take turns.
    stops_all: bool,
}

#[test]
fn a_full_cluster_keeps_serving_through_its_life() {
    live(&Plan {
        founder: None,
        volumes_mib: [400, 320, 400, 400],
        devices: 40,
        stops_all: false,
    });
}

#[test]
#[ignore = "builds the last release: tests/run --long runs it"]
fn a_full_cluster_of_the_last_release_keeps_serving_through_its_life() {
    let [.., last] = Release::ALL;
    if let Some(old) = last.binary_or_skip() {
        live(&Plan {
            founder: Some(old),
            volumes_mib: [640, 512, 640, 600],
            devices: 500,
            stops_all: true,
        });
    }
}

fn live(plan: &Plan) {
    let machines = plan.volumes_mib.into_iter().map(Machine::new);
    let machines = match machines.collect::<Result<Vec<_>, _>>() {
        Ok(machines) => machines,
        Err(why) => skip!(why),
    };
    let founders = launches(3)
        .into_iter()
        .zip(&machines)
        .map(|(launch, machine)| {
            let launch = machine.hold(launch);
            plan.founder
                .iter()
                .fold(launch, |launch, old| launch.program(old))
                .spawn()
        });
    let mut nodes = Vec::from_iter(founders);
    nodes
        .iter_mut()
        .for_each(|node| node.wait_ready_within(PATIENCE));
    nodes.iter().for_each(wait_node_ready);
    let mut fleet = Fleet::new(&nodes[0], plan);
    fleet.fill(&nodes);

    for node in nodes.iter_mut().filter(|_| plan.founder.is_some()) {
        node.stop();
        node.take_binary_under_test();
        start(node);
    }
    fleet.check("the fill", &mut nodes);

    let on_volume = nodes[2].data_dir().join("flotte.backup");
    succeed(&nodes[2], &["backup", &on_volume.to_string_lossy()]);
    fleet.fill(&nodes);
    std::fs::remove_file(on_volume).expect("the backup is there");
    fleet.check("a backup", &mut nodes);

    damage(&mut nodes);
    fleet.check("damage", &mut nodes);

    let joining = machines[3].hold(Launch::new("n4")).arg("--join");
    nodes.push(joining.arg(nodes[0].cluster().to_string()).start());
    succeed(&nodes[3], &["device-topics", "add", "status/{client}"]);
    succeed(&nodes[3], &["shares", "lanes", "$share/workers/jobs"]);
    fleet.check("a join, a new pattern and lanes", &mut nodes);

    let mut leaving = nodes.remove(1);
    succeed(&leaving, &["leave"]);
    until_blocking(PATIENCE, "the leave", || {
        leaving.logged("has left the cluster").then_some(())
    });
    leaving.stop();
    fleet.check("a leave", &mut nodes);

    let file = fresh_dir("life").join("flotte.backup");
    succeed(&nodes[0], &["backup", &file.to_string_lossy()]);
    nodes.iter_mut().for_each(Broker::kill9);
    drop((nodes, leaving));
    let mut nodes = restored(&machines, &file);
    succeed(&nodes[0], &["sinks", "resume", "archive"]);
    fleet.check("a restore", &mut nodes);
    fleet.wake_devices(&nodes[1]);
}

/// The memory and the disk of one node.
struct Machine {
    cgroup: Cgroup,
    volume: Volume,
}

impl Machine {
    fn new(mib: u32) -> Result<Self, String> {
        // Files on a tmpfs would count against the memory.
        let volume = Volume::mount_ext4(mib)?;
        Cgroup::with_memory(MEMORY_BYTES).map(|cgroup| Self { cgroup, volume })
    }

    fn hold(&self, launch: Launch) -> Launch {
        self.cgroup
            .hold(steady(launch))
            .data_dir(&self.volume.data())
    }
}

/// The clients of the cluster.
struct Fleet {
    /// They sleep, and each gets a command in each round. Each has a retained status.
    devices: Vec<String>,
    sink: Hook,
    /// The rounds so far. Each also has a job for the worker, and a record for the sink.
    rounds: u64,
    stops_all: bool,
}

impl Fleet {
    fn new(node: &Broker, plan: &Plan) -> Self {
        let devices = Vec::from_iter((0..plan.devices).map(|number| format!("device-{number}")));
        block_on(async {
            for some in devices.chunks(50) {
                join_all(
                    some.iter()
                        .map(async |id| abandon(node.mqtt(), id, &format!("commands/{id}")).await),
                )
                .await;
            }
            abandon(node.mqtt(), "worker", "$share/workers/jobs").await;
            for (id, filter) in FORGOTTEN.into_iter().zip(["#", "readings/#", "readings/+"]) {
                abandon(node.mqtt(), id, filter).await;
            }
            let mut gateway = publisher(node.mqtt()).await;
            for id in &devices {
                gateway
                    .publish(publish(format!("status/{id}")).qos1(1).retain().payload(id))
                    .await;
            }
        });
        Self {
            devices,
            sink: Hook::add_named(node, "archive", json!({})),
            rounds: 0,
            stops_all: plan.stops_all,
        }
    }

    /// Publishes readings until the forgotten sessions have lost some more, and the status says so.
    fn fill(&self, nodes: &[Broker]) {
        let dropped = || {
            let each = nodes
                .iter()
                .filter_map(|node| admin::metric(node.admin(), "flotte_copies_dropped_total"));
            each.sum::<f64>()
        };
        let (before, mut sent) = (dropped(), 0);
        block_on(async {
            let mut sensor = publisher(nodes[0].mqtt()).await;
            while dropped() < before + 300.0 || !problems(&nodes[0]).contains("forgotten-") {
                assert!(sent < FILL_BYTES_MAX, "{}", problems(&nodes[0]));
                for _ in 0..20 {
                    sent += READING_BYTES;
                    let reading = publish("readings/1").qos1(1);
                    sensor
                        .publish(reading.payload(vec![b'x'; READING_BYTES]))
                        .await;
                }
            }
        });
    }

    fn check(&mut self, step: &str, nodes: &mut [Broker]) {
        println!("after {step}");
        let count = nodes.len();
        let turn = self.rounds as usize % count;
        for stopped in (0..count)
            .filter(|number| self.stops_all || *number == turn)
            .collect::<Vec<_>>()
        {
            wait_all_replicas(nodes);
            nodes[stopped].kill9();
            let (name, serving) = (nodes[stopped].name(), &nodes[(stopped + 1) % count]);
            until_blocking(PATIENCE, "the dead node in the status", || {
                let said = problems(serving);
                (said.contains(&format!("node {name} ")) && said.contains("is down")).then_some(())
            });
            self.round(serving);
            start(&mut nodes[stopped]);
        }
        wait_all_replicas(nodes);
        for id in &self.devices {
            let session = until_blocking(PATIENCE, id, || {
                admin::json(nodes[0].admin(), &format!("/api/v1/sessions/{id}"))
            });
            assert_eq!(session["queue"]["messages"], self.rounds, "{session}");
        }
    }

    /// A new client sends a command to each device, a job and a record.
    fn round(&mut self, node: &Broker) {
        let round = self.rounds..self.rounds + 1;
        block_on(async {
            let mut backend = publisher(node.mqtt()).await;
            let commands = self.devices.iter().map(|id| format!("commands/{id}"));
            for topic in commands.chain(["jobs".into(), self.sink.topic("a")]) {
                publish_numbers(&mut backend, &topic, round.clone()).await;
            }
            backend.subscribe("status/+", 1).await;
            let statuses = take(&mut backend, self.devices.len()).await;
            assert!(
                statuses
                    .iter()
                    .all(|one| one.topic().as_bytes().ends_with(&one.payload()))
            );
            let mut worker = come(node.mqtt(), "worker").await;
            // The acknowledgement of an earlier job may have died with its node.
            while numbers(&take(&mut worker, 1).await) != [round.start] {}
            worker.leave().await;
        });
        self.rounds += 1;
        self.sink.expect(0..self.rounds);
    }

    fn wake_devices(&self, node: &Broker) {
        for id in &self.devices {
            let commands = block_on(drain(node.mqtt(), id, self.rounds - 1));
            assert_eq!(commands, Vec::from_iter(0..self.rounds), "{id}");
        }
    }
}

/// One node has a flipped bit in a chunk, and another one loses its journal. That one heals by itself.
fn damage(nodes: &mut [Broker]) {
    let chunks = disk::named(&nodes[0].data_dir().join("snapshots/chunks"), ".chunk");
    chunks
        .iter()
        .take(3)
        .for_each(|chunk| disk::flip(chunk, 100));
    until_blocking(PATIENCE, "the repair", || {
        ctl(nodes[0].admin(), &["doctor"]);
        admin::metric(nodes[0].admin(), "flotte_damaged_files_total").filter(|count| *count > 0.0)
    });
    nodes[1].stop();
    for segment in disk::named(&nodes[1].data_dir().join("journal"), ".seg") {
        disk::flip(&segment, 100);
    }
    nodes[1].set_env("FLOTTE_CLUSTER__REJOIN", true);
    start(&mut nodes[1]);
    assert!(!disk::named(nodes[1].data_dir(), "left-").is_empty());
}

/// Founds a new cluster on the first three machines. A node that is dropped leaves no data.
fn restored(machines: &[Machine], file: &Path) -> Vec<Broker> {
    let all = launches(3).into_iter().zip(machines);
    let mut nodes = Vec::from_iter(all.map(|(launch, machine)| machine.hold(launch).spawn()));
    nodes.iter_mut().for_each(Broker::wait_ready);
    nodes.iter().for_each(wait_node_ready);
    restore(&nodes[0], file);
    nodes
}

fn start(node: &mut Broker) {
    node.respawn();
    node.wait_ready_within(PATIENCE);
    until_blocking(PATIENCE, "readiness", || {
        admin::is_ready(node.admin()).then_some(())
    });
}

fn succeed(node: &Broker, arguments: &[&str]) {
    let (said, code) = ctl(node.admin(), arguments);
    assert_eq!(code, Some(0), "{said}");
}

fn problems(node: &Broker) -> String {
    admin::json(node.admin(), "/api/v1/status")
        .map_or(String::new(), |status| status["problems"].to_string())
}

fn wait_all_replicas(nodes: &[Broker]) {
    let is_whole = |node: &Broker| {
        let shape = admin::json(node.admin(), "/api/v1/cluster/shape")?;
        let mut groups = shape["groups"].as_array()?.iter();
        let has_all = groups.all(|group| {
            group["nodes"]
                .as_array()
                .is_some_and(|nodes| nodes.len() >= 3)
        });
        (has_all && shape["done"] == true && admin::is_ready(node.admin())).then_some(())
    };
    let began = Instant::now();
    until_blocking(2 * PATIENCE, "all replicas", || {
        assert!(began.elapsed() < PATIENCE, "{}", problems(&nodes[0]));
        nodes.iter().try_for_each(is_whole)
    });
}
