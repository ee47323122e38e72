//! A rolling restart of three nodes under load, as an operator or orchestrator does it: SIGTERM, start, wait for /readyz,
//! next node. Clients follow the Server Reference, or else their own list of nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flotte_tests::cluster::wait_node_ready;
use flotte_tests::packets::Publish;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Received, Version, admin, block_on, connect, fresh, pingreq, puback,
    publish, subscribe, will,
};

const PUBLISHERS: u64 = 4;
const SUBSCRIBERS: usize = 2;
/// Between two messages of a publisher.
const PACE: Duration = Duration::from_millis(20);
/// The shortest time between two pings of a subscriber. It has one unanswered ping at most.
const PING_EVERY: Duration = Duration::from_millis(100);
/// A message is due at a subscriber whose node answers this many pings that were sent after the acknowledgement. One is not
/// enough, because a draining node may hold messages back while it waits for a PUBACK.
const PINGS: usize = 8;
/// The longest time that a subscriber waits for a message.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long the load runs before and after the change.
const AROUND: Duration = Duration::from_secs(2);
/// How long one connection attempt may take before the next node is tried.
const ATTEMPT: Duration = Duration::from_secs(10);

/// State shared by all clients.
struct World {
    nodes: Vec<SocketAddr>,
    stop: AtomicBool,
    wills: String,
}

/// A client that reconnects to another node whenever its connection ends.
struct Roamer {
    world: Arc<World>,
    id: String,
    version: Version,
    /// The node to try first at the next connect.
    next: SocketAddr,
}

impl Roamer {
    fn new(world: &Arc<World>, index: usize, version: Version) -> Roamer {
        Roamer {
            world: Arc::clone(world),
            id: fresh("roamer"),
            version,
            next: world.nodes[index % world.nodes.len()],
        }
    }

    /// Tries `next` first, then the other nodes in order. One node must accept.
    async fn connect(&mut self) -> Client {
        let mut others = self.world.nodes.clone();
        let first = others.iter().position(|node| *node == self.next);
        others.rotate_left(first.expect("a node of the cluster"));
        let mut refused = Vec::new();
        for node in others {
            match self.attempt(node).await {
                Ok(client) => return client,
                Err(why) => refused.push(format!("{node}: {why}")),
            }
        }
        panic!("{} is refused everywhere: {refused:?}", self.id);
    }

    async fn attempt(&mut self, node: SocketAddr) -> Result<Client, String> {
        let dialed = Client::try_dial(node, self.version).await;
        let mut client = dialed.map_err(|e| e.to_string())?;
        client.name.clone_from(&self.id);
        client.patience = ATTEMPT;
        let last = will(format!("{}/{}", self.world.wills, self.id), "fired")
            .qos(1)
            .retain();
        let sent = client.try_send(connect(&self.id).will(last)).await;
        sent.map_err(|e| e.to_string())?;
        match client.next_or_end().await? {
            Some(answer) if answer.kind() == 2 && answer.reason() == 0 => Ok(client),
            Some(answer) => Err(format!("{answer:?}")),
            None => Err("closed".into()),
        }
    }

    /// Chooses the next node after the connection ended, with or without a DISCONNECT.
    fn sent_away(&mut self, goodbye: Option<&Received>) {
        let node = self.world.nodes.iter().position(|node| *node == self.next);
        let around = node.map_or(0, |node| node + 1) % self.world.nodes.len();
        self.next = self.world.nodes[around];
        let Some(goodbye) = goodbye else {
            assert!(!self.version.is_v5(), "{}: no DISCONNECT", self.id);
            return;
        };
        assert_eq!(
            (goodbye.kind(), goodbye.reason()),
            (14, 0x9c),
            "{goodbye:?}"
        );
        let reference = goodbye
            .bytes_prop(prop::SERVER_REFERENCE)
            .expect("a reference");
        let reference = String::from_utf8(reference)
            .expect("text")
            .parse()
            .expect("an address");
        assert!(
            self.world.nodes.contains(&reference),
            "{reference} is unknown"
        );
        self.next = reference;
    }
}

/// When each number was sent last, and acknowledged.
struct Published {
    sent: Vec<Instant>,
    acked: Vec<Instant>,
}

/// Publishes number after number, each until it is acknowledged.
async fn publisher(mut roamer: Roamer, message: Publish) -> Published {
    let (mut sent_at, mut acked) = (Vec::new(), Vec::new());
    let mut client = roamer.connect().await;
    while !roamer.world.stop.load(Ordering::Acquire) {
        let number = acked.len() as u64;
        let id = u16::try_from(number % 60_000 + 1).expect("below 65,536");
        let packet = message.clone().qos1(id).payload(number.to_string());
        let began = Instant::now();
        let sent = client.try_send(packet).await;
        let answer = match sent {
            Ok(()) => client.next_or_end().await.expect("an answer in time"),
            // A packet may have arrived before the socket closed.
            Err(_) => client.next_or_end().await.ok().flatten(),
        };
        match answer {
            Some(answer) if answer.kind() == 4 => {
                assert_eq!(
                    (answer.packet_id(), answer.reason() < 0x80),
                    (id, true),
                    "{answer:?}"
                );
                sent_at.push(began);
                acked.push(Instant::now());
                tokio::time::sleep(PACE).await;
            }
            end => {
                roamer.sent_away(end.as_ref());
                client = roamer.connect().await;
            }
        }
    }
    client.leave().await;
    Published {
        sent: sent_at,
        acked,
    }
}

/// One connection of a subscriber.
struct Stay {
    /// When the SUBACK arrived, if it did.
    from: Option<Instant>,
    /// When each answered ping was sent.
    pings: Vec<Instant>,
    got: BTreeSet<u64>,
}

/// Receives a topic across reconnects until the "end" message arrives.
async fn subscriber(mut roamer: Roamer, topic: String) -> Vec<Stay> {
    let mut stays = Vec::new();
    loop {
        let mut client = roamer.connect().await;
        client.patience = SILENCE_MAX;
        let _ = client.try_send(subscribe(1).to(&topic, 1)).await;
        let (mut from, mut got) = (None, BTreeSet::new());
        let (mut pings, mut asked) = (Vec::<Instant>::new(), None);
        let mut heard = Instant::now();
        let end = loop {
            assert!(heard.elapsed() < SILENCE_MAX, "{}: no messages", roamer.id);
            let is_time = pings.last().is_none_or(|at| at.elapsed() >= PING_EVERY);
            if is_time && asked.is_none() {
                asked = Some(Instant::now());
                let _ = client.try_send(pingreq()).await;
            }
            let Ok(next) = tokio::time::timeout(PING_EVERY, client.next_or_end()).await else {
                continue;
            };
            match next.expect("more messages") {
                Some(answer) if answer.kind() == 13 => pings.push(asked.take().expect("a ping")),
                Some(answer) if answer.kind() == 9 => {
                    assert_eq!(answer.codes(), [1]);
                    from = Some(Instant::now());
                }
                Some(message) if message.is_publish() => {
                    heard = Instant::now();
                    if client.try_send(puback(message.packet_id())).await.is_err() {
                        continue;
                    }
                    let text = String::from_utf8(message.payload()).expect("text");
                    if text == "end" {
                        break None;
                    }
                    got.insert(text.parse().expect("a number"));
                }
                end => break Some(end),
            }
        };
        stays.push(Stay { from, pings, got });
        match end {
            None => {
                if asked.is_some() {
                    client.recv_kind(13).await;
                }
                client.leave().await;
                return stays;
            }
            Some(goodbye) => roamer.sent_away(goodbye.as_ref()),
        }
    }
}

/// Asserts that each connection got every message acknowledged while it was subscribed, without gaps.
fn judge(name: &str, published: &Published, stays: &[Stay]) {
    for (index, stay) in stays.iter().enumerate() {
        let Some(from) = stay.from else { continue };
        let last = stay.got.last().copied();
        let times = published.sent.iter().zip(&published.acked);
        for (number, (sent, acked)) in (0..).zip(times) {
            let before_others = last.is_some_and(|last| number < last);
            let pings = stay.pings.len() - stay.pings.partition_point(|at| at <= acked);
            let is_due = *sent > from && (before_others || pings >= PINGS);
            assert!(
                !is_due || stay.got.contains(&number),
                "{name}, connection {index}: {number} is missing; the last is {last:?}, and {pings} later pings were answered"
            );
        }
    }
}

/// Restarts all nodes in turn, and applies `change` to each while it is down.
pub(crate) async fn restart_all(mut cluster: Cluster, change: fn(&mut Broker)) -> Cluster {
    for node in 0..cluster.nodes.len() {
        cluster = restart_one(cluster, node, change).await;
    }
    cluster
}

/// Restarts one node and waits until it is safe to stop the next.
pub(crate) async fn restart_one(
    mut cluster: Cluster,
    node: usize,
    change: fn(&mut Broker),
) -> Cluster {
    tokio::task::spawn_blocking(move || {
        let broker = &mut cluster.nodes[node];
        assert_eq!(broker.sigterm(), Some(0), "{}", broker.log());
        change(broker);
        broker.restart();
        wait_node_ready(broker);
        // Readiness must mean that it is safe to stop the next node.
        let status = admin::json(broker.admin(), "/api/v1/status").expect("200");
        let groups = status["groups"].as_array().expect("a list");
        assert_eq!(groups.len(), 9, "all replicas are back: {status:#}");
        assert!(
            groups.iter().all(|group| group["leader"].is_string()),
            "{status:#}"
        );
        cluster
    })
    .await
    .expect("no panic")
}

#[test]
fn a_rolling_restart_under_load_loses_nothing_and_nobody() {
    block_on(async {
        let restart = async |cluster| restart_all(cluster, |_| ()).await;
        under_load(Cluster::start_steady(), restart).await;
    });
}

/// Runs `change` under load: publishers, subscribers, wills, and a retained message that is constantly replaced.
/// `change` must redirect each client at least once.
pub(crate) async fn under_load(
    cluster: Cluster,
    change: impl AsyncFnOnce(Cluster) -> Cluster,
) -> Cluster {
    let root = fresh("rolling");
    let world = Arc::new(World {
        nodes: (0..3).map(|node| cluster.mqtt(node)).collect(),
        stop: AtomicBool::new(false),
        wills: format!("{root}/wills"),
    });
    let (mut publishers, mut subscribers) = (Vec::new(), Vec::new());
    for number in 0..PUBLISHERS {
        let topic = format!("{root}/{number}");
        let index = usize::try_from(number).expect("small");
        let versions = [Version::V5, Version::V311];
        let version = versions[index % 2];
        for more in 0..SUBSCRIBERS {
            let roamer = Roamer::new(&world, index + more, versions[(index + more) % 2]);
            subscribers.push((number, tokio::spawn(subscriber(roamer, topic.clone()))));
        }
        let roamer = Roamer::new(&world, index, version);
        publishers.push(tokio::spawn(publisher(roamer, publish(topic))));
    }
    let retained = format!("{root}/retained");
    let retainer = Roamer::new(&world, 0, Version::V5);
    let retainer = tokio::spawn(publisher(retainer, publish(&retained).retain()));
    tokio::time::sleep(AROUND).await;
    let cluster = change(cluster).await;
    tokio::time::sleep(AROUND).await;
    world.stop.store(true, Ordering::Release);
    let mut published = Vec::new();
    for task in publishers {
        published.push(task.await.expect("no panic"));
    }
    let mut last = cluster.client(0, Version::V5).await;
    for number in 0..PUBLISHERS {
        let packet = publish(format!("{root}/{number}")).qos1(1).payload("end");
        last.publish(packet).await;
    }
    let mut moves = 0;
    for (number, task) in subscribers {
        let stays = task.await.expect("no panic");
        moves += stays.len() - 1;
        let index = usize::try_from(number).expect("small");
        judge(&format!("topic {number}"), &published[index], &stays);
    }
    assert!(moves >= 8, "each was sent away at least once: {moves}");
    let newest = retainer.await.expect("no panic").acked.len() - 1;
    for node in 0..3 {
        let mut reader = cluster.client(node, Version::V311).await;
        reader.subscribe(&retained, 1).await;
        reader.take(newest.to_string()).await;
    }
    // A will would be retained.
    last.subscribe(format!("{}/#", world.wills), 1).await;
    assert!(
        last.collect_to_fence().await.is_empty(),
        "a will was published"
    );
    let count: usize = published.iter().map(|one| one.acked.len()).sum();
    eprintln!(
        "{count} messages, {moves} moves of subscribers, {newest} retained messages replaced"
    );
    cluster
}
