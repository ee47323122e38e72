//! The cluster that non-destructive tests share, and common test steps.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use flotte_tests::broker::{START_LIMIT, binary};
use flotte_tests::packets::Connect;
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Cluster, Received, Retries, Shared, Version, admin, connect, fresh, props, publish,
    retries,
};

/// Versions whose clients differ in what they see of a cluster.
pub const VERSIONS: [Version; 2] = [Version::V311, Version::V5];

/// Runs a test on the shared cluster with the default settings.
pub fn on_shared(body: impl AsyncFnOnce(&Cluster)) {
    static SHARED: Shared = Shared::new(Cluster::start_steady);
    SHARED.run(body);
}

/// A CONNECT for a durable session.
pub fn durable(version: Version, id: &str) -> Connect {
    let packet = connect(id).resume();
    if version.is_v5() {
        packet.props(props().u32(prop::SESSION_EXPIRY, 300))
    } else {
        packet
    }
}

/// Receives and acknowledges `count` messages.
pub async fn take(client: &mut Client, count: usize) -> Vec<Received> {
    let mut taken = Vec::with_capacity(count);
    for _ in 0..count {
        let message = client.recv_publish().await;
        client.acknowledge(&message).await;
        taken.push(message);
    }
    taken
}

/// The payloads as numbers.
pub fn numbers(messages: &[Received]) -> Vec<u64> {
    let number = |message: &Received| {
        let text = String::from_utf8(message.payload()).expect("the payload is text");
        text.parse().expect("the payload is a number")
    };
    messages.iter().map(number).collect()
}

/// Publishes numbers at QoS 1, one window at a time, and waits for every PUBACK.
pub async fn publish_numbers(client: &mut Client, topic: &str, numbers: std::ops::Range<u64>) {
    const WINDOW: usize = 50;
    let all: Vec<_> = numbers.collect();
    for window in all.chunks(WINDOW) {
        for number in window {
            let id = u16::try_from(number % 60_000 + 1).expect("below 65,536");
            client
                .send(publish(topic).qos1(id).payload(number.to_string()))
                .await;
        }
        for number in window {
            let id = u16::try_from(number % 60_000 + 1).expect("below 65,536");
            client.recv_ack(4, id).await;
        }
    }
}

/// Retries until the node accepts the connection, as a real client would. [`Retries`] allows that only after a fault.
pub async fn reconnect(address: SocketAddr, version: Version, packet: Connect) -> Client {
    let (begin, mut retries) = (Instant::now(), Retries::at(address));
    loop {
        match try_connect(address, version, packet.clone()).await {
            Ok(client) => return client,
            Err(why) => {
                assert!(begin.elapsed() < START_LIMIT, "{address}: {why}");
                retries.count(why);
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn try_connect(
    address: SocketAddr,
    version: Version,
    packet: Connect,
) -> Result<Client, String> {
    let dialed = Client::try_dial(address, version).await;
    let mut client = dialed.map_err(|e| e.to_string())?;
    client.name = packet.id();
    client.try_send(packet).await.map_err(|e| e.to_string())?;
    let answer = client.next_or_end().await?.ok_or("closed")?;
    if answer.kind() != 2 || answer.reason() != 0 {
        return Err(format!("{answer:?}"));
    }
    client.connack = Some(answer);
    Ok(client)
}

/// A publisher that survives failures. It repeats each message on a new connection until the message is
/// acknowledged, so every number arrives at least once.
pub struct Stubborn {
    address: SocketAddr,
    version: Version,
    client: Client,
    /// The longest time a message took, reconnects included.
    pub slowest: Duration,
}

impl Stubborn {
    pub async fn connect(address: SocketAddr, version: Version) -> Self {
        let client = reconnect(address, version, connect(fresh("p"))).await;
        Self {
            address,
            version,
            client,
            slowest: Duration::ZERO,
        }
    }

    pub async fn publish(&mut self, topic: &str, number: u64) {
        let (start, mut retries) = (Instant::now(), Retries::at(self.address));
        while !self.try_publish(topic, number).await {
            retries.count("no PUBACK");
            assert!(
                start.elapsed() < Duration::from_secs(30),
                "{number} was never acknowledged"
            );
            self.client = reconnect(self.address, self.version, connect(fresh("p"))).await;
        }
        self.slowest = self.slowest.max(start.elapsed());
    }

    async fn try_publish(&mut self, topic: &str, number: u64) -> bool {
        // The broker gives up on a publish after 10 s, so wait longer than that.
        self.client.patience = Duration::from_secs(12);
        let packet = publish(topic).qos1(1).payload(number.to_string());
        if self.client.try_send(packet).await.is_err() {
            return false;
        }
        matches!(self.client.next_or_end().await, Ok(Some(answer)) if answer.kind() == 4 && answer.reason() < 0x80)
    }
}

/// Receives messages until `last` arrives, and asserts that every number from 0 arrived at least once.
pub async fn take_all_numbers(client: &mut Client, last: u64) -> Vec<u64> {
    let mut seen = Vec::new();
    while !seen.contains(&last) {
        let message = client.recv_publish().await;
        client.acknowledge(&message).await;
        seen.extend(numbers(&[message]));
    }
    for number in 0..=last {
        assert!(
            seen.contains(&number),
            "{number} of {last} never came: {seen:?}"
        );
    }
    seen
}

/// Runs `flotte ctl` against this admin address. Returns stdout followed by stderr, and the exit code.
pub fn ctl(admin: SocketAddr, arguments: &[&str]) -> (String, Option<i32>) {
    arguments.iter().copied().for_each(retries::note_command);
    let url = format!("http://{admin}");
    let run = Command::new(binary())
        .args(["ctl", "--url", &url])
        .args(arguments)
        .output();
    let run = run.expect("it runs");
    let text = [run.stdout, run.stderr].concat();
    (String::from_utf8(text).expect("text"), run.status.code())
}

/// Waits until both followers of each of nine groups have compared their replicas with the leader's, and none differs.
pub fn wait_replicas_agree(cluster: &Cluster) {
    until_blocking(START_LIMIT, "replicas that agree", || {
        let findings = admin::json(cluster.nodes[0].admin(), "/api/v1/doctor")?;
        let findings = findings["items"].as_array()?.iter();
        let mut compared = 0;
        for one in findings.filter(|one| one["check"] == "replicas") {
            let count = one["finding"].as_str()?.split(' ').next()?;
            compared += count
                .parse::<u32>()
                .ok()
                .filter(|_| one["verdict"] == "ok")?;
        }
        (compared >= 18).then_some(())
    });
}
