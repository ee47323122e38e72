//! Fault tests. A seeded schedule kills, pauses, restarts and partitions real nodes under client load. Then the cluster is healed
//! and the recorded history is checked. A failure prints the seed, the steps so far, violations with their events, and the path
//! of the history. `flotte verify` runs in parallel; its clients have durable sessions and change nodes. A second kind of run, in
//! `durable`, breaks several nodes at once and checks durable sessions. A third, in `bridge`, breaks a bridge.
//! A fourth, in `fleet`, judges revocations, presence events and a sink.
//!
//! `FLOTTE_TEST_SEED` sets the first seed. `FLOTTE_FAULTS_MINUTES` sets the duration of the ignored long test, which also
//! changes the membership and has runs with seven and nine nodes. `FLOTTE_FAULTS_RUN` restricts that test to one kind of run.

mod actor;
mod arena;
mod bridge;
mod checker;
mod durable;
mod fleet;
mod history;
mod load;
mod power;
mod roaming;
mod schedule;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use actor::Role;
use arena::{Arena, Disks};
use checker::Violation;
use durable::Setting;
use flotte_tests::release::Release;
use flotte_tests::{Verify, block_on, faults::netns, skip};
use history::{Ack, Event, NOBODY, Phase, Recorder, What};
use load::{Crowd, HUGE_TOPIC, Load, Mode, World};
use schedule::{Length, Schedule, Step};

/// The faults of a short run. A slow machine needs longer for them, and injects no fewer.
const SHORT_FAULTS: usize = 6;
/// The faults of a long run before its finale: each kind at least once.
const LONG_FAULTS: usize = 20;
/// How long messages in flight may take to arrive after the cluster is healed.
const ARRIVAL_LIMIT: Duration = Duration::from_secs(20);
/// Brief messages must have expired this long after the load stops.
const BRIEF_OVER: Duration = Duration::from_secs(4);
/// How many devices there are at each node, to begin with.
const DEVICES: usize = 2;
const SHOWN_OF_EACH: usize = 3;
/// The first feature level at which durable sessions outlive their nodes.
const DURABLE_SESSIONS: u64 = 4;
/// The kinds of long runs. The seed selects one entry.
const RUNS: [&[&str]; 6] = [
    &["zones", "durable"],
    &["live", "fleet"],
    &["single", "seven"],
    &["mixed", "disks"],
    &["upgraded"],
    &["bridge", "seven-live"],
];

/// Prints what is needed to understand a failed run, however it failed.
struct Report {
    seed: u64,
    steps: Vec<Step>,
    world: Option<Arc<World>>,
}

impl Drop for Report {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        eprintln!("--- seed {}, steps so far:", self.seed);
        self.steps.iter().for_each(|step| eprintln!("{step}"));
        if let Some(world) = &self.world {
            eprintln!("--- history: {}", world.recorder.keep().display());
        }
    }
}

/// One run: faults, then the heal phase, then the checker. One node runs the `old` binary, if there is one.
async fn run(seed: u64, length: Length, nodes: u8, old: Option<&Path>) {
    let (faults, disks) = match length {
        Length::Short => (SHORT_FAULTS, Disks::Shared),
        Length::Long => (LONG_FAULTS, Disks::Own),
    };
    let mut report = Report {
        seed,
        steps: Vec::new(),
        world: None,
    };
    let mut arena = Arena::start(nodes, disks, |node, launch| match old {
        Some(old) if node == 1 => launch.program(old),
        _ => launch.env("FLOTTE_MQTT__MAX_PACKET_SIZE", "8 MiB"),
    });
    let crowd = match length {
        Length::Long if nodes == 3 && seed.is_multiple_of(2) => Crowd::Few,
        _ => Crowd::Many,
    };
    let devices = match arena.feature_level() {
        // Level 1 does not order a device's will before its later messages.
        1 => 0,
        _ => DEVICES,
    };
    let verify = (arena.feature_level() >= DURABLE_SESSIONS).then(|| {
        let few = ["--publishers", "2", "--subscribers", "2", "--rate", "10"];
        Verify::start(&arena.addresses()[..nodes.into()], &few)
    });
    let others = other_roles(length, crowd, old);
    let recorder = Recorder::new(seed);
    let load = Load::start(recorder, arena.addresses(), seed, crowd, devices, &others);
    let world = Arc::clone(&load.world);
    report.world = Some(Arc::clone(&world));
    let possible = arena.possible();
    let steps = Schedule::new(seed, length, possible).take(faults);
    let finale = (length == Length::Long).then(|| schedule::finale(seed, possible));
    for step in steps.chain(finale.into_iter().flatten()) {
        report.steps.push(step);
        tokio::time::sleep(step.rest).await;
        let note = |node, kind, phase| world.note(NOBODY, What::Fault { node, kind, phase });
        arena.suffer(step, note).await;
    }
    world.recorder.note(NOBODY, What::Healed);
    let situations = await_situations(&world, &others).await;
    verify.iter().for_each(Verify::settle);
    settle(&load).await;
    arena.account(&world.recorder).await;
    load.end().await;
    let verified = verify.map(Verify::result);
    let events = world.recorder.events();
    let violations = checker::check(&events);
    println!(
        "seed {seed}: {}; situations: {situations:?}",
        summary(&events, report.steps.len(), violations.len())
    );
    if let Some((code, result)) = &verified {
        println!("seed {seed}, durable sessions: {result}");
        let all_arrived = result["under_way"] == 0;
        assert!(*code == Some(0) && all_arrived, "verify failed: {result}");
    }
    assert!(violations.is_empty(), "{}", explain(&violations, &events));
    assert!(
        length == Length::Short || situations.iter().all(|(_, count)| *count > 0),
        "a situation has not occurred"
    );
}

/// The clients with unusual habits.
fn other_roles(length: Length, crowd: Crowd, old: Option<&Path>) -> Vec<Role> {
    if crowd == Crowd::Few {
        return Vec::new();
    }
    let mut roles = vec![Role::Laggard];
    // The releases lose messages of these clients.
    if old.is_none() {
        roles.extend([Role::Pipeliner, Role::Streamer, Role::Resubscriber]);
    }
    roles.extend((length == Length::Long).then_some(Role::Huge));
    roles
}

/// Lets the load go on until the habit of each role has shown, but at most `ARRIVAL_LIMIT`. Returns how often each has.
async fn await_situations(world: &World, roles: &[Role]) -> Vec<(Role, usize)> {
    let begin = Instant::now();
    loop {
        let events = world.recorder.events();
        let count =
            |pick: &dyn Fn(&What) -> bool| events.iter().filter(|one| pick(&one.what)).count();
        let came = |start: &str, is_replay| {
            count(
                &|what| matches!(what, What::Delivered { topic, retain, .. } if topic.starts_with(start) && *retain == is_replay),
            )
        };
        let shown = |role| match role {
            Role::Laggard => count(&|what| matches!(what, What::AckingLate { count: 2.. })),
            Role::Pipeliner => checker::acked::pipelined(&checker::View::new(&events)),
            Role::Streamer => came("flow/", false),
            Role::Resubscriber => came("flow/", true),
            _ => came(HUGE_TOPIC, false),
        };
        let counts: Vec<_> = roles.iter().map(|role| (*role, shown(*role))).collect();
        if counts.iter().all(|(_, count)| *count > 0) || begin.elapsed() > ARRIVAL_LIMIT {
            return counts;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Waits for outstanding deliveries, then reads the retained messages. The checker reports anything still missing.
async fn settle(load: &Load) {
    let world = &load.world;
    load.set(Mode::Quiet);
    let begin = Instant::now();
    loop {
        let events = world.recorder.events();
        if !is_under_way(&events) && checker::outstanding(&events).is_empty()
            || begin.elapsed() > ARRIVAL_LIMIT
        {
            break;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    // Wait for the brief messages to expire.
    tokio::time::sleep(BRIEF_OVER.saturating_sub(begin.elapsed())).await;
    world.mark_last().await;
    for node in (1..).take(world.nodes()) {
        world.read_retained(node).await;
    }
    world.recorder.note(NOBODY, What::Settled);
}

/// Whether a message on an open connection waits for its acknowledgement.
fn is_under_way(events: &[Event]) -> bool {
    let view = checker::View::new(events);
    let waits = |message: &checker::view::Message| {
        let alive = view
            .connections
            .get(&message.conn)
            .is_some_and(|conn| conn.ended.is_none());
        message.qos > 0 && message.acked.is_none() && alive
    };
    view.messages.values().any(waits)
}

/// Summarizes the run and how much was checked. Panics if no delivery was required, because such a run proves nothing.
fn summary(events: &[Event], faults: usize, violations: usize) -> String {
    let count = |pick: fn(&What) -> bool| events.iter().filter(|event| pick(&event.what)).count();
    let view = checker::View::new(events);
    let [lasting, ended] = checker::acked::judged(&view);
    let shared = checker::shared::judged(&view);
    let [wills, goodbyes] = checker::wills::judged(&view);
    let devices = checker::presence::judged(&view);
    assert!(lasting + ended > 0, "no delivery was required");
    let kinds = by_kind(events);
    format!(
        "{faults} faults ({kinds}), {} connections, {} messages, {} acknowledged, {} deliveries; had to arrive: {lasting} copies \
         to connections that last and {ended} to others, {shared} to members, {wills} wills, and not {goodbyes}; {devices} answers about devices that are there; {violations} violations",
        count(|what| matches!(what, What::Connected { .. })),
        count(|what| matches!(what, What::Published { .. })),
        count(|what| matches!(
            what,
            What::Acked {
                ack: Ack::Puback | Ack::Pubrec,
                ..
            }
        )),
        count(|what| matches!(what, What::Delivered { .. })),
    )
}

/// How many faults of each kind there were.
fn by_kind(events: &[Event]) -> String {
    let mut counts = BTreeMap::<String, u32>::new();
    for event in events {
        if let What::Fault {
            kind,
            phase: Phase::Begins,
            ..
        } = event.what
        {
            *counts.entry(format!("{kind:?}")).or_default() += 1;
        }
    }
    let words = counts.iter().map(|(kind, count)| format!("{kind} {count}"));
    words.collect::<Vec<_>>().join(", ")
}

/// The first violations of each promise, with the events around them, and how many there are of each.
fn explain(violations: &[Violation], events: &[Event]) -> String {
    let mut found: BTreeMap<&str, Vec<&Violation>> = BTreeMap::new();
    for violation in violations {
        found.entry(violation.promise).or_default().push(violation);
    }
    let mut text = format!("{} violations\n", violations.len());
    for (promise, violations) in found {
        let _ = writeln!(text, "--- {promise}: {} violations", violations.len());
        for violation in violations.iter().take(SHOWN_OF_EACH) {
            let lines = checker::around(violation, events).join("\n    ");
            let _ = write!(text, "{violation}\n    {lines}\n");
        }
    }
    text
}

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|e| panic!("{name} = {text}: {e}")),
    )
}

fn first_seed() -> u64 {
    flotte_tests::seed()
}

#[test]
fn promises_hold_through_the_faults_of_one_seed() {
    block_on(run(first_seed(), Length::Short, 3, None));
}

#[test]
fn promises_hold_through_the_faults_of_another_seed() {
    block_on(run(first_seed() + 1, Length::Short, 3, None));
}

#[test]
fn durable_sessions_outlive_faults_of_several_nodes() {
    block_on(durable::run(first_seed(), Length::Short, Setting::Three));
}

#[test]
fn durable_sessions_outlive_faults_of_a_cluster_of_one() {
    block_on(durable::run(first_seed(), Length::Short, Setting::Single));
}

#[test]
fn six_nodes_serve_through_the_cut_and_the_loss_of_a_zone() {
    block_on(durable::run(first_seed(), Length::Short, Setting::Zones(6)));
}

#[test]
fn a_bridge_loses_nothing_on_a_connection_that_breaks() {
    block_on(bridge::run(first_seed(), 1));
}

#[test]
fn revocations_hold_and_presence_is_true_through_faults() {
    block_on(fleet::run(first_seed(), Length::Short, 3, SHORT_FAULTS));
}

/// Runs consecutive seeds until the time is up.
#[test]
#[ignore = "tests/run --long --minutes N runs it"]
fn promises_hold_through_the_faults_of_many_seeds() {
    let minutes = variable("FLOTTE_FAULTS_MINUTES").unwrap_or(15);
    let only = std::env::var("FLOTTE_FAULTS_RUN").ok();
    let end = Instant::now() + Duration::from_secs(60 * minutes);
    for seed in first_seed().. {
        match &only {
            Some(kind) => long_run(seed, kind),
            None => RUNS[seed as usize % RUNS.len()]
                .iter()
                .for_each(|kind| long_run(seed, kind)),
        }
        if Instant::now() >= end {
            return;
        }
    }
}

fn long_run(seed: u64, kind: &str) {
    println!("seed {seed} begins: {kind}");
    let old = matches!(kind, "mixed" | "upgraded")
        .then(|| old_binary(seed))
        .flatten();
    let durable = |setting| block_on(durable::run(seed, Length::Long, setting));
    match (kind, old.as_deref()) {
        ("live", _) => block_on(run(seed, Length::Long, 3, None)),
        ("seven-live", _) => block_on(run(seed, Length::Long, 7, None)),
        // A short run changes no members. Removing the old node would raise the feature level.
        ("mixed", old) => block_on(run(seed, Length::Short, 3, old)),
        ("bridge", _) => block_on(bridge::run(seed, 6)),
        ("fleet", _) => block_on(fleet::run(seed, Length::Long, 5, LONG_FAULTS)),
        ("disks", _) => durable(Setting::BadDisks),
        ("single", _) => durable(Setting::Single),
        ("seven", _) => durable(Setting::Seven),
        ("zones", _) => durable(Setting::Zones(9)),
        ("upgraded", Some(old)) => durable(Setting::UpgradedFrom(old)),
        ("durable" | "upgraded", _) => durable(Setting::Three),
        _ => panic!(
            "FLOTTE_FAULTS_RUN = {kind}: it is none of {:?}",
            RUNS.concat()
        ),
    }
}

/// The binary of the release that `FLOTTE_FAULTS_RELEASE` names. Without it, the releases take turns, both over consecutive
/// seeds and over the seeds of one kind.
fn old_binary(seed: u64) -> Option<PathBuf> {
    let turn = seed as usize + seed as usize / RUNS.len();
    let release = match std::env::var("FLOTTE_FAULTS_RELEASE") {
        Ok(number) => Release::ALL
            .into_iter()
            .find(|release| release.0 == number)
            .expect("FLOTTE_FAULTS_RELEASE is the number of a release"),
        Err(_) => Release::ALL[turn % Release::ALL.len()],
    };
    println!("seed {seed}: the old version is {}", release.0);
    release.binary_or_skip()
}

/// Records a skip if the runs above must omit link faults.
#[test]
fn links_can_be_cut_and_slowed_here() {
    if let Some(reason) = netns::missing() {
        skip!(format!(
            "no cut, deaf or mute nodes in the schedule: {reason}"
        ));
    }
    if let Err(reason) = netns::Netns::new(1).throttle(1, 1_000) {
        skip!(format!("no slow links between nodes: {reason}"));
    }
}
