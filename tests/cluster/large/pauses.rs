//! A large state pauses nobody. A pair of clients that needs none of it works on while the nodes write snapshots and compare
//! their replicas, while a message goes to all devices, and while another node dies and returns.
//! No lease is lost.
//!
//! `FLOTTE_TEST_DEVICES` sets the number of devices, and there are ten times as many routes. `tests/bench/limits` runs these tests
//! with a million devices, and judges the waits.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use flotte_tests::cluster::DEFAULT_DOWN_AFTER;
use flotte_tests::packets::{subscribe, will};
use flotte_tests::run::until_blocking;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, figure, fresh, publish,
};

use super::wire::{Raw, noise};
use super::{Pair, is_long};

/// How long one step may take while the nodes are filled.
const PATIENCE: Duration = Duration::from_secs(300);
/// Clients that fill the nodes at the same time.
const FILLERS: usize = 200;
const FILTERS_PER_PACKET: usize = 100;
/// Each message on this topic goes into the logs of both groups.
const BALLAST: &str = "ballast";
/// All devices subscribe to this topic.
const BROADCAST: &str = "everybody";

/// Three nodes. The victim is the one that dies.
struct Scene {
    cluster: Cluster,
    victim: usize,
    survivors: [usize; 2],
}

#[test]
fn many_routes_pause_nobody() {
    let routes = 10 * devices();
    let mut scene = Scene::start(|launch| launch);
    let address = scene.cluster.mqtt(scene.victim);
    block_on(async {
        let _holders = fill(routes, |numbers| hold_routes(address, numbers)).await;
        scene.wait_for("flotte_routes{kind=\"node\"}", routes..routes + 10);
        scene.write_snapshots("routes");
        scene.lose_victim("routes", |scene| {
            scene.wait_for("flotte_routes{kind=\"node\"}", 0..10);
        });
    });
}

#[test]
fn many_devices_pause_nobody() {
    fleet(Scene::start(|launch| launch), "devices");
}

#[test]
#[ignore = "repeats the test above: tests/run --long runs it"]
fn many_devices_with_device_topics_pause_nobody() {
    let patterns = "fleet/{client}/cmd/#,fleet/{client}/status";
    let scene = Scene::start(|launch| launch.device_topics(patterns));
    fleet(scene, "device topics");
}

/// Each device has a durable session, two filters and a retained status. Some are connected to the victim, and have wills.
fn fleet(mut scene: Scene, what: &str) {
    let devices = devices();
    let address = scene.cluster.mqtt(scene.victim);
    block_on(async {
        let connected = fill(devices, |numbers| register_devices(address, numbers)).await;
        let mut observer = Raw::connect(scene.cluster.mqtt(scene.survivors[0]));
        observer.subscribe("wills/#");
        scene.write_snapshots(what);
        scene.broadcast(what);
        scene.lose_victim(what, |_| {
            for _ in &connected {
                observer.take(b"gone");
            }
        });
        // The victim starts from a snapshot that it wrote while entries were applied.
        scene.undisturbed(&format!("{what}, return of a node"), |scene| {
            let victim = &mut scene.cluster.nodes[scene.victim];
            victim.respawn();
            victim.wait_ready_within(PATIENCE);
            // The ready line does not wait for a large group. Until it has caught up, the cluster cannot spare another node.
            until_blocking(PATIENCE, "/readyz of the node that has returned", || {
                admin::is_ready(victim.admin()).then_some(())
            });
        });
        let victim = &scene.cluster.nodes[scene.victim];
        let last = format!("d{}", devices - 1);
        let (mut device, is_present) = Raw::open(victim.mqtt(), &connect(&last).resume());
        assert!(is_present, "the session is lost");
        device.take(b"update");
        device.subscribe(&format!("fleet/{last}/status"));
        device.take(b"online");
        // Leases outlast an election only on an idle machine.
        if chosen_devices().is_some() {
            scene.choose_victim(scene.cluster.leader());
            scene.lose_victim(&format!("{what}, as meta leader"), |_| {});
        }
    });
}

/// The size that the caller has chosen, for a release build.
fn chosen_devices() -> Option<usize> {
    let text = std::env::var("FLOTTE_TEST_DEVICES").ok()?;
    Some(text.parse().expect("FLOTTE_TEST_DEVICES is a number"))
}

fn devices() -> usize {
    chosen_devices().unwrap_or(if is_long() { 50_000 } else { 1_000 })
}

/// Shares the numbers below `count` among tasks, and returns the client that each of them leaves connected.
async fn fill<F>(count: usize, task: impl Fn(Range<usize>) -> F) -> Vec<Client>
where
    F: Future<Output = Client> + Send + 'static,
{
    let numbers = |place| place * count / FILLERS..(place + 1) * count / FILLERS;
    let tasks = Vec::from_iter((0..FILLERS).map(|place| tokio::spawn(task(numbers(place)))));
    let mut clients = Vec::new();
    for task in tasks {
        clients.push(task.await.expect("the node accepts everything"));
    }
    clients
}

async fn hold_routes(address: SocketAddr, numbers: Range<usize>) -> Client {
    let mut client = Client::dial(address, Version::V311).await;
    client.patience = PATIENCE;
    let mut client = client.accepted(connect(fresh("holder"))).await;
    for first in numbers.clone().step_by(FILTERS_PER_PACKET) {
        let some = first..numbers.end.min(first + FILTERS_PER_PACKET);
        let filters = some.map(|number| format!("site/{}/{number}/+", number / 1_000));
        let packet = filters.fold(subscribe(1), |packet, filter| packet.to(filter, 1));
        client.send(packet).await;
        let codes = client.recv_kind(9).await.codes();
        assert!(codes.iter().all(|code| *code == 1), "{codes:?}");
    }
    client
}

/// Only the last device stays connected.
async fn register_devices(address: SocketAddr, numbers: Range<usize>) -> Client {
    let mut last: Option<Client> = None;
    for id in numbers.map(|number| format!("d{number}")) {
        if let Some(device) = last.take() {
            device.leave().await;
        }
        let mut device = Client::dial(address, Version::V311).await;
        device.patience = PATIENCE;
        let packet = connect(&id).resume();
        let packet = packet.will(will(format!("wills/{id}"), "gone").qos(1));
        let mut device = device.accepted(packet).await;
        let filters = subscribe(1).to(format!("fleet/{id}/cmd/#"), 1);
        device.send(filters.to(BROADCAST, 1)).await;
        assert_eq!(device.recv_kind(9).await.codes(), [1, 1]);
        let status = publish(format!("fleet/{id}/status")).qos1(1).retain();
        device.publish(status.payload("online")).await;
        last = Some(device);
    }
    last.expect("each task has a device")
}

impl Scene {
    /// There is one session group, because a pause would grow with the size of a group.
    fn start(adjust: impl Fn(Launch) -> Launch) -> Self {
        let cluster = Cluster::start_with(|launch| {
            let launch = adjust(launch)
                .env("FLOTTE_CLUSTER__SESSION_GROUPS", 1)
                .env("FLOTTE_SESSION__QUEUE_MAX_BYTES", 1 << 20)
                .comparing();
            // A debug build needs a longer lease.
            if chosen_devices().is_some() {
                launch.down_after(DEFAULT_DOWN_AFTER)
            } else {
                launch
            }
        });
        let mut scene = Self {
            cluster,
            victim: 0,
            survivors: [1, 2],
        };
        scene.choose_victim(scene.cluster.follower());
        scene
    }

    fn choose_victim(&mut self, victim: usize) {
        (self.victim, self.survivors) = (victim, [(victim + 1) % 3, (victim + 2) % 3]);
    }

    /// Queues one message for all devices.
    fn broadcast(&mut self, what: &str) {
        let mut publisher = Raw::connect(self.cluster.mqtt(self.survivors[0]));
        self.undisturbed(&format!("{what}, broadcast"), |scene| {
            publisher.publish(BROADCAST, 1, 1, b"update");
            publisher.recv_puback(1);
            let applied = "flotte_raft_applied_index{group=\"1\"}";
            let nodes = scene.cluster.nodes.iter();
            let indexes = nodes.filter_map(|node| admin::metric(node.admin(), applied));
            scene.wait_for(applied, indexes.fold(0.0, f64::max) as usize..usize::MAX);
        });
    }

    /// Waits until a metric lies in this range at both survivors.
    fn wait_for(&self, series: &str, range: Range<usize>) {
        for node in self.survivors.map(|place| &self.cluster.nodes[place]) {
            until_blocking(PATIENCE, &format!("{series} in {range:?}"), || {
                let value = admin::metric(node.admin(), series)? as usize;
                range.contains(&value).then_some(())
            });
        }
    }

    /// Lengthens the logs of both groups until each node has snapshots of all that they hold now.
    fn write_snapshots(&mut self, what: &str) {
        let address = self.cluster.mqtt(self.survivors[0]);
        let (mut absent, _) = Raw::open(address, &connect("absent").resume());
        absent.subscribe(BALLAST);
        absent.leave();
        let (mut publisher, payload) = (Raw::connect(address), noise(100 << 10, 1));
        self.undisturbed(&format!("{what}, snapshots"), |scene| {
            let nodes = &scene.cluster.nodes;
            let filled = [0, 1].map(|group| {
                let series = format!("flotte_raft_applied_index{{group=\"{group}\"}}");
                let index = admin::metric(nodes[scene.victim].admin(), &series);
                (group, index.expect("the node has a replica") as u64)
            });
            let has_all = |node: &Broker| {
                let mut groups = filled.iter();
                groups.all(|(group, index)| snapshot_index(node, *group) > *index)
            };
            until_blocking(3 * PATIENCE, "snapshots at all nodes", || {
                for _ in 0..10 {
                    let sent = publisher.retain(BALLAST, 1, &payload);
                    sent.expect("the node reads");
                    publisher.recv_puback(1);
                }
                nodes.iter().all(has_all).then_some(())
            });
        });
    }

    /// Kills the victim. `settle` waits for what its death causes.
    fn lose_victim(&mut self, what: &str, settle: impl FnOnce(&Self)) {
        self.undisturbed(&format!("{what}, death of a node"), |scene| {
            scene.cluster.nodes[scene.victim].kill9();
            for survivor in scene.survivors {
                scene.cluster.wait_state(survivor, scene.victim, "down");
            }
            settle(scene);
            // No metric shows when the survivors have freed the routes. They need about a second for 300,000.
            std::thread::sleep(Duration::from_micros(40 * devices() as u64));
        });
    }

    /// Reports how long a pair at the survivors waits for `event`, and asserts that these keep their leases.
    fn undisturbed(&mut self, what: &str, event: impl FnOnce(&mut Self)) {
        let admins = self.survivors.map(|at| self.cluster.nodes[at].admin());
        let lost = || admins.map(|admin| admin::metrics(admin, ["flotte_leases_lost_total"]));
        let before = lost();
        let pair = Pair::start(&self.cluster, self.survivors[0], self.survivors[1]);
        event(self);
        let [deliveries, acknowledgements] = pair.stop().map(|times| times.percentile(100));
        let longest = deliveries.max(acknowledgements);
        figure(&format!("{what}, longest wait, s"), longest.as_secs_f64());
        assert_eq!(lost(), before, "{what}: a lease was lost");
    }
}

/// The log index of the newest finished snapshot of a group, or 0.
fn snapshot_index(node: &Broker, group: u32) -> u64 {
    let files = std::fs::read_dir(node.data_dir().join("snapshots")).expect("a directory");
    let index = |name: &str| {
        let rest = name.strip_prefix(&format!("{group}-"))?;
        rest.strip_suffix(".snap")?.parse().ok()
    };
    let indexes = files.filter_map(|file| index(file.ok()?.file_name().to_str()?));
    indexes.max().unwrap_or(0)
}
