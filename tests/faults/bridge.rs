//! A cluster of three is bridged to a single node, over a line that breaks. Numbers cross in both directions at QoS 1 and 2, while
//! a seeded schedule breaks the line, the holder of the bridge and the remote broker. Every acknowledged number must arrive, in
//! order, and at QoS 2 once.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flotte_tests::bridge::{wait_for, wait_up};
use flotte_tests::{
    Broker, Cluster, Launch, Relay, admin, puback, pubcomp, publish, pubrec, pubrel, until,
};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::roaming::Roaming;

const HEAL_LIMIT: Duration = Duration::from_secs(60);
/// The pause between two numbers of one stream.
const PACE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The line is down for a while, and then breaks again and again while the queues drain.
    Cut,
    Silence,
    KillHolder,
    PauseHolder,
    KillRemote,
}

/// The numbers of one topic.
struct Stream {
    topic: String,
    qos: u8,
    arrived: Mutex<Vec<u64>>,
}

/// Each round has each fault once.
pub async fn run(seed: u64, rounds: usize) {
    let mut remote = Launch::new("remote").start();
    let relay = Relay::to(remote.mqtt());
    let keys = [
        ("topics", "#"),
        ("direction", "both"),
        ("qos", "2"),
        ("keep_alive_s", "1"),
    ];
    let mut cluster = Cluster::start_with(|launch| launch.bridge("up", relay.address(), &keys));
    let (here, there) = (
        Vec::from_iter(cluster.nodes.iter().map(Broker::mqtt)),
        vec![remote.mqtt()],
    );
    wait_up(cluster.nodes[0].admin(), "up");
    until(HEAL_LIMIT, "the bridge subscribes", async || {
        admin::metric(remote.admin(), "flotte_routes{kind=\"group\"}").filter(|count| *count > 0.0)
    })
    .await;
    let stop = Arc::new(AtomicBool::new(false));
    let mut streams = Vec::new();
    for (way, from, to) in [("out", &here, &there), ("in", &there, &here)] {
        for qos in [1, 2] {
            let stream = Arc::new(Stream {
                topic: format!("{way}{qos}"),
                qos,
                arrived: Mutex::default(),
            });
            let mut reader = Roaming::new(to, format!("reader-{way}{qos}")).await;
            reader.client.patience = HEAL_LIMIT;
            reader.client.subscribe(&stream.topic, qos).await;
            let reading = tokio::spawn(read(reader, Arc::clone(&stream)));
            let writer = Roaming::new(from, format!("writer-{way}{qos}")).await;
            streams.push((
                tokio::spawn(write(writer, Arc::clone(&stream), Arc::clone(&stop))),
                reading,
                stream,
            ));
        }
    }
    let mut random = StdRng::seed_from_u64(seed);
    for _ in 0..rounds {
        let mut faults = [
            Fault::Cut,
            Fault::Silence,
            Fault::KillHolder,
            Fault::PauseHolder,
            Fault::KillRemote,
        ];
        faults.shuffle(&mut random);
        for fault in faults {
            sleep(Duration::from_millis(random.random_range(100..500))).await;
            println!("seed {seed}: {fault:?}");
            suffer(fault, &mut cluster, &relay, &mut remote, &mut random).await;
        }
    }
    stop.store(true, Ordering::Relaxed);
    for (writing, reading, stream) in streams {
        let count = writing.await.expect("the writer ends");
        let arrived = || stream.arrived.lock().expect("no panic").clone();
        let what = format!("seed {seed}: number {count} of {}", stream.topic);
        until(HEAL_LIMIT, &what, async || {
            arrived().contains(&count).then_some(())
        })
        .await;
        reading.abort();
        stream.assert_whole(seed, count);
    }
}

impl Stream {
    /// The numbers have arrived in order, and at QoS 2 once.
    fn assert_whole(&self, seed: u64, count: u64) {
        let all = self.arrived.lock().expect("no panic").clone();
        let mut seen = BTreeSet::new();
        let firsts = Vec::from_iter(all.iter().filter(|number| seen.insert(**number)).copied());
        println!(
            "seed {seed}, {}: {count} sent, {} arrived",
            self.topic,
            all.len()
        );
        let wrong = (1..)
            .zip(if self.qos == 2 { &all } else { &firsts })
            .find(|(due, came)| due != *came);
        assert_eq!(wrong, None, "seed {seed}, {}: (due, came)", self.topic);
    }
}

async fn suffer(
    fault: Fault,
    cluster: &mut Cluster,
    relay: &Relay,
    remote: &mut Broker,
    random: &mut StdRng,
) {
    let name = block_in_place(|| wait_up(cluster.nodes[0].admin(), "up"))["node"].clone();
    let holder = cluster
        .nodes
        .iter()
        .position(|node| name == node.name())
        .expect("a member");
    let other = cluster.nodes[(holder + 1) % 3].admin();
    let wait_moved = || {
        let has_moved =
            |bridge: &serde_json::Value| bridge["state"] == "up" && bridge["node"] != name;
        block_in_place(|| wait_for(other, "up", "another holder", has_moved));
    };
    let reconnects = async |before| {
        until(HEAL_LIMIT, "a new connection", async || {
            (relay.connections() > before).then_some(())
        })
        .await;
    };
    match fault {
        Fault::Cut => {
            relay.cut();
            sleep(Duration::from_secs(1)).await;
            for _ in 0..8 {
                let before = relay.connections();
                relay.break_after(random.random_range(100..3_000));
                relay.heal();
                reconnects(before).await;
            }
        }
        Fault::Silence => {
            let before = relay.connections();
            relay.silence();
            reconnects(before).await;
        }
        Fault::KillHolder => {
            cluster.nodes[holder].kill9();
            wait_moved();
            cluster.nodes[holder].respawn();
        }
        Fault::PauseHolder => {
            cluster.nodes[holder].pause();
            wait_moved();
            cluster.nodes[holder].resume();
        }
        Fault::KillRemote => {
            remote.kill9();
            block_in_place(|| remote.restart());
        }
    }
    block_in_place(|| cluster.wait_ready());
}

/// Publishes 1, 2, 3 and so on, one at a time. Returns the last number.
async fn write(mut writer: Roaming, stream: Arc<Stream>, stop: Arc<AtomicBool>) -> u64 {
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        number += 1;
        let id = (number % 60_000 + 1) as u16;
        let mut message = publish(&stream.topic)
            .qos_bits(stream.qos, id)
            .payload(number.to_string());
        // A failed write shows in the next read.
        while writer.client.try_send(message.clone()).await.is_err() | writer.next().await.is_none()
        {
            message = message.dup();
        }
        while stream.qos == 2
            && writer.client.try_send(pubrel(id)).await.is_err() | writer.next().await.is_none()
        {
        }
        sleep(PACE).await;
    }
    number
}

async fn read(mut reader: Roaming, stream: Arc<Stream>) {
    let mut unreleased = BTreeSet::new();
    loop {
        let Some(packet) = reader.next().await else {
            continue;
        };
        let id = packet.packet_id();
        let answer = if !packet.is_publish() {
            unreleased.remove(&id);
            pubcomp(id)
        } else {
            if packet.qos() == 1 || unreleased.insert(id) {
                let number = String::from_utf8_lossy(&packet.payload())
                    .parse()
                    .expect("a number");
                stream.arrived.lock().expect("no panic").push(number);
            }
            if packet.qos() == 1 {
                puback(id)
            } else {
                pubrec(id)
            }
        };
        reader.client.try_send(answer).await.ok();
    }
}
