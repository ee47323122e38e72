//! Injects faults into real nodes and one more temporary node, the guest. If namespaces are permitted, each node has
//! its own address and can be partitioned. Clients run on the host, so partitions never block them.

mod admin_ports;
mod bad_disks;
mod members;
mod moves;
mod one_way;
mod outages;
mod versions;
mod zones;

pub use admin_ports::AdminPort;
pub use outages::Cause;
pub use zones::zone_of;

use std::io::Write as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotte_tests::faults::netns::{self, Netns};
use flotte_tests::ports::free_address;
use flotte_tests::{Broker, Launch, Volume, admin, cluster};
use serde_json::Value;

use crate::history::{Kind, NOBODY, Phase, Recorder, What, next};
use crate::schedule::{Aim, MINORITY_GRACE_MS, NODE_DOWN_AFTER_MS, Possible, Step, guest_of};
use flotte_tests::faults::preload::{Upset, Upsets};

/// How long a healed cluster may take to become ready, on a busy machine.
const READY_LIMIT: Duration = Duration::from_secs(60);

/// How long a node may take to drain and exit.
const ENDED_LIMIT: Duration = Duration::from_secs(60);

/// How long a node's counters may take to balance.
const REST_LIMIT: Duration = Duration::from_secs(10);
/// The size of a clock jump, in seconds.
const HOUR: i64 = 3_600;
/// A node's disk size: enough for the largest journal plus the node's free-space reserve.
const VOLUME_MIB: u32 = 1_024;
/// The delay that a slow disk adds to each sync.
const SYNC_TAKES: Duration = Duration::from_millis(150);

/// Where nodes store their data. A variant that the host does not permit falls back to the previous variant.
#[derive(Clone, Copy, Debug)]
pub enum Disks {
    Shared,
    /// Each node has a file system that can be filled.
    Own,
    /// As `Own`, and also supports power cuts.
    Ext4,
}

pub struct Arena {
    /// All nodes but the guest, from n1 on.
    nodes: Vec<Broker>,
    /// Start options of the guest. It gets an empty disk at each start.
    invitation: Launch,
    guest: Option<Broker>,
    guest_mqtt: SocketAddr,
    netns: Option<Netns>,
    upsets: Upsets,
    /// The disks of `nodes`. Empty if the disk is shared or mounting is not permitted.
    volumes: Vec<Volume>,
    /// The feature level before [`Arena::upgrade`].
    old_level: Option<u64>,
    /// The members before the latest one-way cut.
    before_bar: one_way::Incarnations,
}

impl Arena {
    /// Starts `count` nodes, each changed by `adjust` first, and waits until they are ready.
    pub fn start(count: u8, disks: Disks, adjust: impl Fn(u8, Launch) -> Launch) -> Self {
        let upsets = Upsets::new();
        let netns = netns::missing()
            .is_none()
            .then(|| Netns::new(guest_of(count)));
        let (launches, invitation, guest_mqtt) = match &netns {
            Some(netns) => launches_in(netns, count),
            None => launches(count),
        };
        let timed = |(node, launch)| timed(upsets.load(node, adjust(node, launch)));
        let volumes = mount_volumes(count, disks);
        let start = |(node, launch): (u8, Launch)| {
            let launch = match volumes.get(usize::from(node - 1)) {
                Some(volume) => launch.data_dir(&volume.data()),
                None => launch,
            };
            timed((node, launch)).spawn()
        };
        let nodes = (1..).zip(launches).map(start).collect();
        let mut arena = Self {
            nodes,
            invitation: timed((guest_of(count), invitation)),
            guest: None,
            guest_mqtt,
            netns,
            upsets,
            volumes,
            old_level: None,
            before_bar: one_way::Incarnations::new(),
        };
        arena.nodes.iter_mut().for_each(Broker::wait_ready);
        arena.wait_all_ready();
        arena
    }

    pub fn possible(&self) -> Possible {
        let metric = |address| admin::metric(address, "flotte_disk_full");
        Possible {
            nodes: self.count(),
            cuts: self.netns.is_some(),
            // Versions without this metric exit on a full disk.
            full_disks: !self.volumes.is_empty() && self.ask(1, metric).is_some(),
        }
    }

    /// The feature level that all members support.
    pub fn feature_level(&self) -> u64 {
        let level = self.status(1)["feature_level"].as_u64();
        level.expect("a ready node reports its feature level")
    }

    /// The MQTT addresses of all nodes, including the guest.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        let guest = std::iter::once(self.guest_mqtt);
        self.nodes.iter().map(Broker::mqtt).chain(guest).collect()
    }

    /// Injects one fault, holds it, and waits for recovery. Tells `note` each phase, with the node that the step has found.
    pub async fn suffer(&mut self, step: Step, note: impl Fn(u8, Kind, Phase)) {
        let visit = |phases: &[Phase], guest| {
            let phases = phases.iter().filter(|_| step.aim.needs_guest());
            phases.for_each(|phase| note(guest, Kind::Guest, *phase));
        };
        visit(&[Phase::Begins, Phase::Holds], self.guest_number());
        let node = match step.aim {
            Aim::Drawn => step.node,
            Aim::MetaLeader => self.leader(),
            Aim::MetaFollower if self.leader() == step.node => next(step.node),
            Aim::MetaFollower => step.node,
            Aim::Outgoing | Aim::Incoming => self.catch_move(step.aim),
        };
        let step = Step { node, ..step };
        note(node, step.kind, Phase::Begins);
        self.begin(step);
        note(node, step.kind, Phase::Holds);
        if step.aim.needs_guest() {
            self.speed_up_guest();
        }
        tokio::time::sleep(step.hold).await;
        note(node, step.kind, Phase::Ends);
        self.recover(step);
        note(node, step.kind, Phase::Over);
        visit(&[Phase::Ends], self.guest_number());
        if step.aim.needs_guest() {
            self.wait_guest_ready();
            let kind = Kind::Guest;
            self.recover(Step { kind, ..step });
        }
        visit(&[Phase::Over], self.guest_number());
    }

    /// Reverts a fault, and waits until the cluster has recovered.
    fn recover(&mut self, step: Step) {
        self.end(step);
        if step.kind == Kind::HastyWipe {
            return self.wait_readyz(step.node);
        }
        self.wait_all_ready();
        if step.kind.changes_members() {
            self.wait_whole();
        }
    }

    /// The numbers of the nodes, without the guest.
    pub fn numbers(&self) -> Vec<u8> {
        (1..=self.count()).collect()
    }

    fn count(&self) -> u8 {
        u8::try_from(self.nodes.len()).expect("few nodes")
    }

    fn guest_number(&self) -> u8 {
        guest_of(self.count())
    }

    fn peers(&self, node: u8) -> Vec<u8> {
        (1..=self.count()).filter(|peer| *peer != node).collect()
    }

    /// A node's status; null if it does not answer.
    fn status(&self, node: u8) -> Value {
        let status = self.ask(node, |address| admin::json(address, "/api/v1/status"));
        status.unwrap_or_default()
    }

    /// The metrics page of each node, or the first node that does not answer.
    pub fn metrics(&self) -> Result<Vec<String>, u8> {
        let page = |node| self.get(node, "/metrics").ok_or(node);
        self.numbers().into_iter().map(page).collect()
    }

    /// Describes where copies wait, for the record of a failed run: each node's counters, and all queues as n1 sees them.
    pub fn queues(&self) -> String {
        let mut lines = Vec::new();
        for node in self.numbers() {
            let page = self.get(node, "/metrics").unwrap_or_default();
            let counters = page
                .lines()
                .filter(|line| line.starts_with("flotte_copies_") && !line.ends_with(" 0"));
            lines.extend(counters.map(|line| format!("n{node}: {line}\n")));
        }
        for path in ["/api/v1/groups", "/api/v1/sessions", "/api/v1/shares"] {
            let answer = self.get(1, path).unwrap_or_default();
            lines.push(format!("{path}: {answer}\n"));
        }
        lines.concat()
    }

    fn get(&self, node: u8, path: &'static str) -> Option<String> {
        Some(self.ask(node, move |address| admin::get(address, path))?.1)
    }

    /// How many messages each node retains; 0 where it does not answer.
    pub fn retained_counts(&self) -> Vec<usize> {
        let metric = |address| admin::metric(address, "flotte_retained_messages");
        let count = |node| self.ask(node, metric).unwrap_or_default() as usize;
        self.numbers().into_iter().map(count).collect()
    }

    fn begin(&mut self, step @ Step { kind, node, .. }: Step) {
        match kind {
            Kind::Kill | Kind::QuickRestart | Kind::Expel | Kind::Wipe | Kind::HastyWipe => {
                self.node(node).kill9()
            }
            Kind::PauseShort | Kind::PauseLong => self.node(node).pause(),
            Kind::Term => {
                self.node(node).ask_to_end();
                if step.aim.needs_guest() {
                    self.node(node).resume();
                }
                self.wait_end(node);
            }
            Kind::Drain => self.drain(node),
            Kind::Guest => self.welcome(),
            Kind::Leave => self.leave(node),
            Kind::Split => self.netns().cut(node, next(node)),
            Kind::Barred | Kind::OneWay => self.bar(step),
            Kind::ClockAhead => self.upsets.set(node, Upset::clock(HOUR)),
            Kind::ClockBehind => self.upsets.set(node, Upset::clock(-HOUR)),
            Kind::SlowDisk => self.upsets.set(node, Upset::slow_disk(SYNC_TAKES)),
            Kind::FullDisk => self.volumes[usize::from(node - 1)].fill(),
            Kind::Cut | Kind::Deaf | Kind::Mute => {
                let netns = self.netns();
                for peer in self.peers(node) {
                    match kind {
                        Kind::Deaf => netns.deafen(node, peer),
                        Kind::Mute => netns.deafen(peer, node),
                        _ => netns.cut(node, peer),
                    }
                }
            }
        }
    }

    fn end(&mut self, step @ Step { kind, node, .. }: Step) {
        match kind {
            Kind::Kill | Kind::QuickRestart | Kind::Term => self.node(node).restart(),
            Kind::Drain => {
                self.stop_drained(node);
                self.node(node).restart();
            }
            Kind::Guest => self.see_off(),
            Kind::Leave | Kind::Wipe | Kind::HastyWipe => self.return_anew(node),
            Kind::Expel => {
                self.expel(node);
                self.return_anew(node);
            }
            Kind::PauseShort | Kind::PauseLong => self.node(node).resume(),
            Kind::ClockAhead | Kind::ClockBehind | Kind::SlowDisk => {
                self.upsets.set(node, Upset::NONE);
            }
            Kind::FullDisk => self.volumes[usize::from(node - 1)].free(),
            Kind::Cut | Kind::Deaf | Kind::Split => self.heal(node),
            Kind::Barred | Kind::OneWay => self.unbar(step),
            Kind::Mute => self
                .peers(node)
                .into_iter()
                .for_each(|peer| self.heal(peer)),
        }
    }

    fn node(&mut self, node: u8) -> &mut Broker {
        let founder = self.nodes.get_mut(usize::from(node - 1));
        founder.or(self.guest.as_mut()).expect("the guest is there")
    }

    /// Waits for the process to exit, and expects code 0.
    fn wait_end(&mut self, node: u8) {
        let broker = self.node(node);
        let code = broker.wait_end(ENDED_LIMIT).code();
        assert_eq!(code, Some(0), "{} ends\n{}", broker.name(), broker.log());
    }

    fn heal(&self, node: u8) {
        self.netns().heal(node);
    }

    pub fn netns(&self) -> &Netns {
        let netns = self.netns.as_ref();
        netns.expect("link faults are scheduled only with namespaces")
    }

    /// Records each node's copy counters, once they balance or `REST_LIMIT` has passed.
    pub async fn account(&self, recorder: &Recorder) {
        for (node, broker) in (1..).zip(&self.nodes) {
            let begin = Instant::now();
            let [accepted, accounted] = loop {
                let counts = self.ask(node, accounts);
                let is_over = begin.elapsed() > REST_LIMIT;
                match counts {
                    Some([accepted, accounted]) if accepted == accounted || is_over => {
                        break [accepted, accounted];
                    }
                    None if is_over => panic!("no metrics of {}\n{}", broker.name(), broker.log()),
                    _ => tokio::time::sleep(Duration::from_millis(200)).await,
                }
            };
            let what = What::Accounted {
                node,
                accepted,
                accounted,
            };
            recorder.note(NOBODY, what);
        }
    }

    /// Waits until all nodes report ready several times in a row. One check is not enough: a node that was declared Down reports
    /// ready until it learns of that.
    pub fn wait_all_ready(&self) {
        const LOOKS: u32 = 4;
        const LOOK_AGAIN: Duration = Duration::from_millis(150);
        let mut good = 0;
        let begin = Instant::now();
        while good < LOOKS {
            assert!(
                begin.elapsed() < READY_LIMIT,
                "not all nodes are ready\n{}",
                self.logs()
            );
            std::thread::sleep(LOOK_AGAIN);
            let ready = self
                .numbers()
                .into_iter()
                .all(|node| self.ask(node, admin::is_ready));
            good = if ready { good + 1 } else { 0 };
        }
    }

    fn logs(&self) -> String {
        self.nodes
            .iter()
            .chain(&self.guest)
            .map(Broker::log)
            .collect()
    }

    /// Asks a node at its admin port, which is on the loopback of its namespace.
    fn ask<T: Send + 'static>(
        &self,
        node: u8,
        question: impl FnOnce(SocketAddr) -> T + Send + 'static,
    ) -> T {
        let founder = self.nodes.get(usize::from(node - 1));
        let broker = founder.or(self.guest.as_ref()).expect("the guest is there");
        let address = broker.admin();
        match &self.netns {
            Some(netns) => netns.inside(node, move || question(address)),
            None => question(address),
        }
    }
}

/// Saves the complete logs of a failed run, because the cause may be much earlier than the failure.
impl Drop for Arena {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for node in self.nodes.iter().chain(&self.guest) {
            let mut builder = tempfile::Builder::new();
            let prefix = format!("flotte-faults-{}-", node.name());
            let file = builder.prefix(&prefix).suffix(".log").tempfile();
            let saved = file.and_then(|mut file| {
                file.write_all(node.whole_log().as_bytes())?;
                Ok(file.keep()?)
            });
            match saved {
                Ok((_, path)) => eprintln!("--- whole log of {}: {}", node.name(), path.display()),
                Err(why) => eprintln!("--- cannot save the log of {}: {why}", node.name()),
            }
        }
    }
}

/// Mounts a disk for each node. The result is empty if mounting is not permitted.
fn mount_volumes(count: u8, disks: Disks) -> Vec<Volume> {
    let mount = |_| match disks {
        Disks::Shared => None,
        Disks::Own => Volume::mount(VOLUME_MIB),
        Disks::Ext4 => Volume::mount_ext4(VOLUME_MIB)
            .ok()
            .or_else(|| Volume::mount(VOLUME_MIB)),
    };
    let volumes: Option<Vec<_>> = (0..count).map(mount).collect();
    volumes.unwrap_or_default()
}

/// The copies accepted, and the sum of copies delivered, queued, expired and dropped.
fn accounts(admin_address: SocketAddr) -> Option<[u64; 2]> {
    let series = [
        "flotte_copies_accepted_total",
        "flotte_copies_delivered_total",
        "flotte_copies_queued",
        "flotte_copies_expired_total",
        "flotte_copies_dropped_total",
    ];
    let [accepted, rest @ ..] = admin::metrics(admin_address, series)?.map(|count| count as u64);
    Some([accepted, rest.iter().sum()])
}

fn timed(launch: Launch) -> Launch {
    let launch = launch.env("FLOTTE_CLUSTER__NODE_DOWN_AFTER_MS", NODE_DOWN_AFTER_MS);
    let launch = launch.env("FLOTTE_CLUSTER__MINORITY_GRACE_MS", MINORITY_GRACE_MS);
    launch.comparing()
}

/// The start options of the founders and the guest, and the guest's MQTT address.
fn launches(count: u8) -> (Vec<Launch>, Launch, SocketAddr) {
    let founders = cluster::launches(count.into());
    let (mqtt, mut guest) = (free_address(), Launch::new(&name(guest_of(count))));
    for founder in &founders {
        guest = guest
            .arg("--join")
            .arg(founder.address("cluster").to_string());
    }
    let guest = guest
        .bind("mqtt", mqtt)
        .bind("cluster", free_address())
        .bind("admin", free_address());
    (founders, guest, mqtt)
}

/// As `launches`, with each node in its own namespace.
fn launches_in(netns: &Netns, count: u8) -> (Vec<Launch>, Launch, SocketAddr) {
    let seats = std::sync::Arc::new(flotte_tests::budget::Seats::take(count.into()));
    let founder = |node| {
        netns
            .launch(node, count)
            .seated(&seats)
            .arg("--bootstrap-expect")
            .arg(count.to_string())
    };
    let guest = netns.launch(guest_of(count), count);
    let founders = (1..=count).map(founder).collect();
    (founders, guest, netns.socket(guest_of(count), netns::MQTT))
}

fn name(node: u8) -> String {
    format!("n{node}")
}
