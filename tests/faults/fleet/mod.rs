//! Devices come and go, and an operator adds and revokes users, while nodes fail. A durable subscriber, a shared queue and a sink
//! must get the presence events of all connections in order, and the last event of each client must be true. Beside that, sinks
//! take and republish readings, and backends ask a device.

mod judge;
mod operator;
mod outputs;
mod requests;
mod sink;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use flotte_tests::cluster::tiny_chunks;
use flotte_tests::{Client, Connect, Version, connect, disconnect, fresh, puback};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::arena::{Arena, Cause, Disks};
use crate::roaming::Roaming;
use crate::schedule::{Length, Schedule};
use judge::{Event, Truth};

const FILTERS: [&str; 2] = ["$SYS/presence/+", "$share/backend/$SYS/presence/+"];
const ROAMERS: u64 = 8;
/// How long a client waits for an answer.
const PATIENCE: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(100);
const HEAL_LIMIT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct World {
    addresses: Vec<SocketAddr>,
    record: Mutex<Record>,
    is_ending: AtomicBool,
}

#[derive(Default)]
struct Record {
    clients: BTreeMap<String, Truth>,
    /// What came for each filter and then for the sink, by client.
    events: [BTreeMap<String, Vec<Event>>; FILTERS.len() + 1],
    readings: sink::Readings,
    outputs: outputs::Outputs,
    requests: requests::Requests,
}

pub async fn run(seed: u64, length: Length, nodes: u8, faults: usize) {
    let disks = if length == Length::Long {
        Disks::Own
    } else {
        Disks::Shared
    };
    let mut arena = Arena::start(nodes, disks, |_, launch| with_keys(launch));
    let world = Arc::new(World {
        addresses: arena.addresses()[..nodes.into()].to_vec(),
        ..World::default()
    });
    let mut clients = JoinSet::new();
    for (number, filter) in FILTERS.iter().enumerate() {
        let mut reader = Roaming::new(&world.addresses, format!("reader{number}")).await;
        reader.client.patience = HEAL_LIMIT;
        reader.client.subscribe(filter, 1).await;
        clients.spawn(read(Arc::clone(&world), reader, number));
    }
    let admin = &arena.admin_ports()[0];
    sink::add(&world, admin, seed).await;
    clients.spawn(outputs::read(
        Arc::clone(&world),
        outputs::add(&world, admin).await,
    ));
    clients.spawn(requests::answer(
        Arc::clone(&world),
        requests::subscribed_device(&world).await,
    ));
    for port in arena.admin_ports() {
        clients.spawn(requests::ask(Arc::clone(&world), port));
    }
    for meter in 0..sink::METERS {
        clients.spawn(sink::measure(Arc::clone(&world), meter));
    }
    for number in 0..ROAMERS {
        clients.spawn(roam(Arc::clone(&world), number, seed));
    }
    for node in 0..world.addresses.len() {
        clients.spawn(stay(Arc::clone(&world), node));
    }
    let operating = tokio::spawn(operator::run(Arc::clone(&world), arena.admin_ports(), seed));
    for step in Schedule::new(seed, length, arena.possible()).take(faults) {
        sleep(step.rest).await;
        println!("seed {seed}: {step}");
        arena.suffer(step, |_, _, _| ()).await;
    }
    arena.stop(&arena.numbers(), Cause::Kill);
    arena.revive(&arena.numbers());
    arena.wait_all_ready();
    world.is_ending.store(true, Ordering::Relaxed);
    let revoked = operating.await.expect("all revocations hold");

    let began = Instant::now();
    while let Err(violation) = world.judge() {
        assert!(began.elapsed() < HEAL_LIMIT, "seed {seed}: {violation}");
        admin
            .post("/api/v1/sinks/all/dead", serde_json::json!({}))
            .await;
        sleep(PAUSE).await;
    }
    outputs::await_newest_retained(&world).await;
    assert!(clients.try_join_next().is_none(), "a client failed");
    let mut reasons = BTreeMap::<String, usize>::new();
    for event in world.record().events[0].values().flatten() {
        *reasons
            .entry(event.reason.clone().unwrap_or("connected".into()))
            .or_default() += 1;
    }
    println!(
        "seed {seed}: {revoked} revocations; events: {reasons:?}; {:?}",
        world.judge()
    );
    assert!(
        revoked > 0 && reasons.contains_key("node_down"),
        "too little was judged"
    );
}

impl World {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().expect("no panic")
    }

    fn is_ending(&self) -> bool {
        self.is_ending.load(Ordering::Relaxed)
    }

    fn judge(&self) -> Result<String, String> {
        let record = self.record();
        for (filter, events) in FILTERS.iter().chain(&["the sink"]).zip(&record.events) {
            for (id, truth) in &record.clients {
                let events = events.get(id).map_or(&[][..], Vec::as_slice);
                judge::check(truth, events)
                    .map_err(|why| format!("{filter}, client {id}: {why}"))?;
            }
        }
        record.outputs.judge(&record.readings.acknowledged)?;
        let (readings, requests) = (record.readings.judge()?, record.requests.judge()?);
        Ok(format!("{readings}; requests by status: {requests:?}"))
    }

    /// Connects once, and records a success. The error has the code of the CONNACK, if one came.
    async fn connect(&self, node: usize, packet: Connect) -> Result<Client, Option<u8>> {
        let id = packet.id();
        let mut client = Client::try_dial(self.addresses[node], Version::V311)
            .await
            .map_err(|_| None)?;
        self.record().clients.entry(id.clone()).or_default();
        client.patience = PATIENCE;
        client.try_send(packet).await.map_err(|_| None)?;
        let answer = client
            .next_or_end()
            .await
            .ok()
            .flatten()
            .map(|answer| answer.reason());
        if answer != Some(0) {
            return Err(answer);
        }
        self.record()
            .clients
            .entry(id)
            .or_default()
            .nodes
            .push(format!("n{}", node + 1));
        Ok(client)
    }

    fn set_online(&self, id: &str, is_online: bool) {
        self.record()
            .clients
            .entry(id.into())
            .or_default()
            .is_online = is_online;
    }

    /// Keeps a connection until the broker ends it.
    async fn hold(&self, id: &str, mut client: Client) {
        self.set_online(id, true);
        while client.next_or_end().await.is_err() {}
        self.set_online(id, false);
    }
}

async fn read(world: Arc<World>, mut reader: Roaming, number: usize) {
    loop {
        if let Some(packet) = reader.next().await {
            let (client, event) = Event::parse(&packet.payload());
            world.record().events[number]
                .entry(client)
                .or_default()
                .push(event);
            reader
                .client
                .try_send(puback(packet.packet_id()))
                .await
                .ok();
        }
    }
}

/// A device that changes its node all the time: after a DISCONNECT, after a cut, or by a takeover. Every other one is durable.
async fn roam(world: Arc<World>, number: u64, seed: u64) {
    let (id, mut rng) = (
        format!("roamer{number}"),
        StdRng::seed_from_u64(seed * ROAMERS + number),
    );
    let packet = if number.is_multiple_of(2) {
        connect(&id).resume()
    } else {
        connect(&id)
    };
    let mut previous = None;
    loop {
        let connected = world
            .connect(rng.random_range(0..world.addresses.len()), packet.clone())
            .await;
        drop(previous.take());
        sleep(rng.random_range(0..6) * PAUSE).await;
        let Ok(mut client) = connected else { continue };
        match rng.random_range(0..3) {
            _ if world.is_ending() => world.hold(&id, client).await,
            0 => drop(client.try_send(disconnect()).await),
            1 => client.cut(),
            _ => previous = Some(client),
        }
    }
}

/// Devices that end with their node, and never return.
async fn stay(world: Arc<World>, node: usize) {
    loop {
        let id = fresh("stayer");
        if let Ok(client) = world.connect(node, connect(&id)).await {
            world.hold(&id, client).await;
        }
        sleep(PAUSE).await;
    }
}

fn with_keys(launch: flotte_tests::Launch) -> flotte_tests::Launch {
    tiny_chunks(launch)
        .env("FLOTTE_SYS__PRESENCE", true)
        .env("FLOTTE_AUTH__CLUSTER", "{}")
        .env("FLOTTE_AUTH__ALLOW_ANONYMOUS", true)
        .env("FLOTTE_ACL__DEFAULT", "allow")
}
