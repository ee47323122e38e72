//! Fault runs for durable sessions. These sessions survive any fault that leaves a majority of the disks intact. So several nodes
//! may fail at once, and a disconnect does not excuse a lost message.

mod bad_disks;
mod judge;
mod lanes;
mod plan;
mod record;
mod report;
mod roamer;
mod world;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use flotte_tests::Version::{self, V5, V311};
use flotte_tests::broker::fresh_dir;
use flotte_tests::cluster::tiny_chunks;
use flotte_tests::faults::slow::{Quality, SlowLink};
use flotte_tests::{Client, connect, fresh, puback, subscribe, until};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::arena::{Arena, Cause, Disks};
use crate::history::{Kind, Phase};
use crate::schedule::Length;
use plan::{Fault, Turn};
use record::{ADDRESSEE, Record, Role};
use report::{explain, summary};
use roamer::{Roamer, Session, TICK};
use world::World;

/// Clients whose names begin with `far` connect through slow links.
const RECEIVERS: [(&str, Role, Version); 12] = [
    ("subscriber", Role::Subscriber, V5),
    ("far-subscriber", Role::Subscriber, V311),
    (GUARDED, Role::Guarded, V311),
    ("latecomer1", Role::Latecomer(1), V311),
    ("latecomer2", Role::Latecomer(2), V5),
    ("member3", Role::Member, V311),
    ("member5", Role::Member, V5),
    ("far-member", Role::Member, V5),
    ("late-member", Role::LateMember, V311),
    ("sole-member", Role::SoleMember, V5),
    ("laggard", Role::Laggard, V5),
    ("resubscriber", Role::Resubscriber, V311),
];
const SENDERS: [(&str, Role, Version); 13] = [
    ("publisher3", Role::Publisher, V311),
    ("publisher5", Role::Publisher, V5),
    ("far-publisher", Role::Publisher, V5),
    ("clean-publisher", Role::CleanPublisher, V311),
    ("device1", Role::Device(1), V311),
    ("device2", Role::Device(2), V5),
    ("mortal1", Role::Mortal(1), V5),
    ("mortal2", Role::Mortal(2), V311),
    ("streamer", Role::Streamer, V5),
    ("pipeliner", Role::Pipeliner, V311),
    ("nomad1", Role::Nomad, V311),
    ("nomad2", Role::Nomad, V5),
    ("nomad3", Role::Nomad, V5),
];
const GUARDED: &str = "guarded";
const ALLOW_ALL: &str = "[[rule]]\neffect = \"allow\"\n";
const DENY_SECRETS: &str =
    "[[rule]]\neffect = \"deny\"\nclient = \"guarded\"\ntopics = [\"load/+/+/secret\"]\n";
const FAR: Quality = Quality {
    delay: Duration::from_millis(60),
    stalls_per_cent: 1,
    stall_ms: 100..=600,
};
/// How long a healthy cluster may make no progress before missing messages count as lost.
const STANDSTILL_MAX: Duration = Duration::from_secs(30);
/// Timeout for any wait in a healthy cluster, on a busy machine.
const WAIT_MAX: Duration = Duration::from_secs(180);

/// The cluster of a run.
#[derive(Clone, Copy, Debug)]
pub enum Setting<'a> {
    Three,
    /// Most clients are at a node without a replica of their group.
    Seven,
    /// This many nodes in three zones, with repair.
    Zones(u8),
    Single,
    /// Three nodes with `cluster.rejoin`, whose disks go bad in turn.
    BadDisks,
    /// Three nodes that start with this older binary and are then upgraded.
    UpgradedFrom(&'a Path),
}

impl Setting<'_> {
    fn nodes(self) -> u8 {
        match self {
            Self::Single => 1,
            Self::Three | Self::BadDisks | Self::UpgradedFrom(_) => 3,
            Self::Seven => 7,
            Self::Zones(nodes) => nodes,
        }
    }
}

struct Run<'a> {
    seed: u64,
    setting: Setting<'a>,
    /// Wall-clock time at the start of the record, for matching its times with the node logs.
    began: SystemTime,
    clients: JoinSet<()>,
    far_links: Vec<SlowLink>,
    world: Arc<World>,
    arena: Arena,
    /// The rule file of all nodes.
    rules: PathBuf,
    turns: Vec<Turn>,
}

/// One run: injects the planned faults under load, lets the cluster settle, and checks the record.
pub async fn run(seed: u64, length: Length, setting: Setting<'_>) {
    let mut run = Run::start(seed, length, setting).await;
    let mut rng = StdRng::seed_from_u64(seed);
    run.invite(&RECEIVERS, &mut rng).await;
    if matches!(setting, Setting::Zones(_)) {
        run.invite(&[(ADDRESSEE, Role::Addressee, V5)], &mut rng)
            .await;
    }
    run.invite(&SENDERS, &mut rng).await;
    run.world.order(|orders| orders.load = true);
    let plan = plan::plan(seed, length, setting, run.arena.possible());
    // The queues of larger clusters begin with lanes.
    let grows = matches!(setting, Setting::Three | Setting::UpgradedFrom(_));
    let (lanes_at, mut adding) = (grows.then(|| rng.random_range(0..plan.len())), None);
    for (number, turn) in plan.iter().enumerate() {
        if lanes_at == Some(number) {
            // The change takes about a second, so the fault meets any of its steps.
            let ahead = Duration::from_millis(rng.random_range(0..1_500));
            let add = lanes::add(run.arena.admin_ports(), turn.rest.saturating_sub(ahead));
            adding = Some(tokio::spawn(add));
        }
        sleep(turn.rest).await;
        if length == Length::Long && number.is_multiple_of(3) && !turn.rest.is_zero() {
            // The fault is to meet this message in flight.
            run.world.order(|orders| orders.wants_huge = true);
            sleep(run.world.tick).await;
        }
        if matches!(turn.fault, Fault::Outage(..)) {
            run.wait("a nomad is connected", has_nomad).await;
        }
        run.world
            .order(|orders| orders.is_late = number >= plan.len() / 2);
        run.turns.push(turn.clone());
        let began = run.world.now();
        run.suffer(turn).await;
        if !matches!(turn.fault, Fault::One(_)) {
            run.arena.wait_all_ready();
        }
        run.world
            .record()
            .faults
            .push((turn.fault, began..=run.world.now()));
    }
    if let Some(adding) = adding {
        let added = tokio::time::timeout(WAIT_MAX, adding).await;
        added.expect("the queues get lanes").expect("no panic");
    }
    let situations = match (length, setting) {
        // They take longer than this run may, and the other runs have them.
        (Length::Short, Setting::Zones(_)) | (_, Setting::BadDisks) => Vec::new(),
        _ => run.await_situations().await,
    };
    run.world.order(|orders| orders.load = false);
    let violations = run.settle().await;
    let (seconds, summary) = (run.world.now() / 1_000, summary(&run.world.record()));
    println!(
        "seed {seed}, durable sessions, {seconds} s: {summary}; {situations:?}; {} violations",
        violations.len()
    );
    assert!(violations.is_empty(), "{}", explain(&violations));
    assert!(
        length == Length::Short || situations.iter().all(|(_, count)| *count > 0),
        "a situation has not occurred"
    );
    let ended = run.clients.try_join_next();
    assert!(ended.is_none(), "a client failed: {ended:?}");
}

impl<'a> Run<'a> {
    async fn start(seed: u64, length: Length, setting: Setting<'a>) -> Self {
        let rules = fresh_dir("rules").join("rules.toml");
        std::fs::write(&rules, ALLOW_ALL).expect("the file can be written");
        let disks = match (length, setting) {
            (Length::Short, Setting::Zones(_)) => Disks::Shared,
            _ => Disks::Ext4,
        };
        let mut arena = Arena::start(setting.nodes(), disks, |node, launch| {
            let launch = match setting {
                Setting::Zones(_) => zones::launch(node, launch),
                Setting::BadDisks => launch.env("FLOTTE_CLUSTER__REJOIN", true),
                _ => launch,
            };
            let launch = launch
                .env("FLOTTE_ACL__FILE", rules.display())
                .env("FLOTTE_MQTT__MAX_PACKET_SIZE", "8 MiB")
                .env("FLOTTE_SESSION__QUEUE_MAX_MESSAGES", 1_000_000)
                .env("FLOTTE_SESSION__QUEUE_MAX_BYTES", "1 GiB");
            match setting {
                Setting::UpgradedFrom(old) if node <= setting.nodes() => launch.program(old),
                // This node keeps payloads in files.
                _ if node == 1 => tiny_chunks(launch).env("FLOTTE_SESSION__QUEUE_MEMORY", "16 KiB"),
                _ => tiny_chunks(launch),
            }
        });
        if matches!(setting, Setting::UpgradedFrom(_)) {
            arena.upgrade();
        }
        let mut far_links = Vec::new();
        for address in arena.addresses() {
            far_links.push(SlowLink::start(address, FAR, seed).await);
        }
        // Debug builds on a busy machine have to keep up, and so have many nodes on two cores.
        let tick = match (length, setting) {
            (Length::Short, _) | (_, Setting::Seven | Setting::Zones(_)) => 3 * TICK,
            (Length::Long, _) => TICK,
        };
        Self {
            seed,
            setting,
            began: SystemTime::now(),
            clients: JoinSet::new(),
            far_links,
            world: Arc::new(World::new(length, tick)),
            arena,
            rules,
            turns: Vec::new(),
        }
    }

    /// Starts clients, and waits until they are connected and subscribed.
    async fn invite(&mut self, clients: &[(&'static str, Role, Version)], rng: &mut StdRng) {
        for &(name, role, version) in clients {
            let addresses = match name.starts_with("far") {
                true => self.far_links.iter().map(SlowLink::address).collect(),
                false => self.arena.addresses(),
            };
            let mut record = self.world.record();
            record.roles.insert(name, role);
            record
                .waiting
                .insert(name, "its first connection".to_owned());
            let roamer = Roamer {
                world: Arc::clone(&self.world),
                name,
                role,
                version,
                addresses,
                rng: StdRng::seed_from_u64(rng.random()),
                session: Session::default(),
            };
            self.clients.spawn(roamer.run());
        }
        self.wait("all clients are there", |record| record.waiting.is_empty())
            .await;
    }

    async fn wait(&self, what: &str, condition: impl Fn(&Record) -> bool) {
        until(WAIT_MAX, what, || async {
            condition(&self.world.record()).then_some(())
        })
        .await;
    }

    /// Lets the load go on until each situation has occurred, for a limited time. Returns how often each has.
    async fn await_situations(&self) -> Vec<(String, usize)> {
        let limit = match self.world.length {
            Length::Short => STANDSTILL_MAX,
            Length::Long => WAIT_MAX,
        };
        let began = Instant::now();
        loop {
            let counts = judge::habits::situations(&self.world.record(), self.world.length);
            if counts.iter().all(|(_, count)| *count > 0) || began.elapsed() > limit {
                return counts;
            }
            sleep(5 * TICK).await;
        }
    }

    /// Injects one fault and reverts it.
    async fn suffer(&mut self, turn: &Turn) {
        let (first, hold) = (turn.nodes[0], turn.hold);
        match turn.fault {
            Fault::One(step) => {
                let world = &self.world;
                let note = |node, kind: Kind, phase| {
                    if phase == Phase::Holds && kind.kills() {
                        world.record().deaths.push((node, world.now()));
                    }
                };
                self.arena.suffer(step, note).await;
            }
            Fault::Outage(cause, count) => {
                let victims = &turn.nodes[..count];
                self.stop(victims, cause);
                sleep(hold).await;
                self.arena.revive(&victims[1..]);
                self.arena.revive(&[first]);
            }
            Fault::KillsInTurn => {
                self.stop(&[first], Cause::Kill);
                sleep(hold).await;
                self.stop(&turn.nodes[1..2], Cause::Kill);
                self.arena.revive(&[first]);
                self.arena.revive(&turn.nodes[1..2]);
            }
            // If the kernel cannot throttle, another test records the skip.
            Fault::SlowLink(kbit_per_s) => {
                if self.arena.netns().throttle(first, kbit_per_s).is_ok() {
                    sleep(hold).await;
                    self.arena
                        .netns()
                        .unthrottle(first)
                        .expect("it was throttled");
                }
            }
            Fault::ZoneLoss(cause) => self.lose_zone(first, cause, &[], hold).await,
            Fault::ZoneCut => self.cut_zone(first, hold).await,
            Fault::Repair => self.repair(first, hold).await,
            Fault::Disk(fault) => self.spoil_disk(first, fault, hold).await,
            Fault::Rules => self.forbid_secrets().await,
            Fault::Downgrade => {
                let Setting::UpgradedFrom(old) = self.setting else {
                    unreachable!("only upgraded clusters have an old version");
                };
                self.stop(&[first], Cause::Kill);
                self.arena.try_downgrade(first, old);
                self.arena.revive(&[first]);
            }
        }
    }

    fn stop(&mut self, nodes: &[u8], cause: Cause) {
        self.arena.stop(nodes, cause);
        let deaths = nodes.iter().map(|node| (*node, self.world.now()));
        self.world.record().deaths.extend(deaths);
    }

    /// Queues secrets for the offline guarded subscriber. Then denies them until it has reconnected and got a later message.
    async fn forbid_secrets(&self) {
        self.world.order(|orders| orders.guarded_is_away = true);
        let left = self.world.record().messages.len();
        self.wait("secrets wait", |record| {
            let since = record.messages[left..].iter();
            since
                .filter(|message| message.is_secret() && message.is_acked())
                .count()
                >= 5
        })
        .await;
        self.set_rules(&format!("{DENY_SECRETS}{ALLOW_ALL}"));
        let since = self.world.now();
        self.world.order(|orders| orders.guarded_is_away = false);
        self.wait(
            "the guarded subscriber gets a message newer than the secrets",
            |record| {
                record
                    .deliveries_to(GUARDED)
                    .any(|delivery| record.messages[delivery.message].began > since)
            },
        )
        .await;
        self.world
            .record()
            .forbidden
            .push(since..=self.world.now() - 1);
        self.set_rules(ALLOW_ALL);
    }

    fn set_rules(&self, text: &str) {
        std::fs::write(&self.rules, text).expect("the file can be written");
        self.arena.reload();
    }

    /// Repeats the checks until they pass, deliveries stall, or `WAIT_MAX` has passed. The open messages of late clients stay
    /// open until all others have arrived.
    async fn settle(&self) -> Vec<String> {
        let (began, mut moved, mut arrived) = (Instant::now(), Instant::now(), 0);
        loop {
            sleep(Duration::from_millis(500)).await;
            let record = self.world.record().clone();
            if record.deliveries.len() > arrived {
                (moved, arrived) = (Instant::now(), record.deliveries.len());
            }
            let is_over = moved.elapsed() > STANDSTILL_MAX || began.elapsed() > WAIT_MAX;
            let mut violations = judge::check(&record);
            if violations.is_empty() {
                self.world.order(|orders| orders.is_closing = true);
                violations = self.judge_with_nodes().await;
            }
            if is_over || violations.is_empty() {
                return violations;
            }
        }
    }

    /// Reads the counters and retained messages of the nodes, and checks them together with the record.
    async fn judge_with_nodes(&self) -> Vec<String> {
        let copies = copies(&self.world.record());
        let mut violations = match self.arena.metrics() {
            Ok(pages) => judge::accounts::check(&pages, copies),
            Err(node) => vec![format!("P8: n{node} does not answer with its metrics")],
        };
        let mut retained = Vec::new();
        let counts = self.arena.retained_counts();
        for (address, count) in self.arena.addresses().into_iter().zip(counts) {
            retained.push(read_retained(address, count).await.unwrap_or_default());
        }
        // Copy the record last. The queues were already empty, so no duplicate is still in flight.
        let record = Record {
            retained,
            ..self.world.record().clone()
        };
        violations.extend(judge::check(&record));
        violations
    }
}

/// Prints what is needed to understand a failed run, however it failed.
impl Drop for Run<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        eprintln!(
            "--- seed {}, durable sessions, {:?}, faults so far:",
            self.seed, self.setting
        );
        self.turns.iter().for_each(|turn| eprintln!("{turn:?}"));
        let name = format!("flotte-faults-{}-{}.txt", self.seed, fresh(""));
        let path = std::env::temp_dir().join(name);
        let (record, queues) = (self.world.record().text(), self.arena.queues());
        let text = format!("began at {:?}\n{record}{queues}", self.began);
        match std::fs::write(&path, text) {
            Ok(()) => eprintln!("--- record: {}", path.display()),
            Err(why) => eprintln!("--- cannot save the record: {why}"),
        }
    }
}

fn has_nomad(record: &Record) -> bool {
    record.connections.iter().any(|one| {
        record.roles[one.client] == Role::Nomad && one.accepted.is_some() && one.end.is_none()
    })
}

/// Reads `count` retained messages from a node with a new subscriber; `None` if the connection fails.
async fn read_retained(address: SocketAddr, count: usize) -> Option<BTreeMap<String, usize>> {
    let mut client = Client::connect(address, V5, connect(fresh("reader"))).await;
    client.try_send(subscribe(1).to("#", 1)).await.ok()?;
    let mut retained = BTreeMap::new();
    while retained.len() < count {
        let packet = client.next_or_end().await.ok()??;
        if packet.is_publish() && packet.retain() {
            retained.insert(packet.topic(), record::number(&packet.payload())?);
            client.try_send(puback(packet.packet_id())).await.ok()?;
        }
    }
    Some(retained)
}

/// A lower bound of the copies that the groups accepted. A job is one copy for all members; a replay may bypass the queue.
fn copies(record: &Record) -> u64 {
    let copies = record.deliveries.iter().filter_map(|delivery| {
        let client = record.connections[delivery.connection].client;
        match record.roles[client] {
            Role::Latecomer(_) => None,
            Role::Resubscriber if delivery.is_replay => None,
            Role::Member | Role::LateMember => Some((delivery.message, "")),
            _ => Some((delivery.message, client)),
        }
    });
    copies.collect::<BTreeSet<_>>().len() as u64
}
