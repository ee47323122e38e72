//! How long a killed node interrupts other clients, with and without a subscriber at that node.
//! Every message must arrive once and in order. `tests/bench/limits` judges the times.

use std::time::{Duration, Instant};

use flotte_tests::cluster::{DEFAULT_DOWN_AFTER, NODE_DOWN_AFTER, wait_node_ready};
use flotte_tests::{Client, Cluster, Version, block_on, connect, figure, fresh, publish};

use crate::common::reconnect;

/// Pause between a PUBACK and the next message.
const PACE: Duration = Duration::from_millis(10);
/// Messages before the kill.
const RUN_UP: u16 = 50;
/// Messages after the kill that must not wait until the node is Down.
const EARLY: u16 = 10;
/// How long the pairs go on after the kill.
const AFTERMATH: Duration = Duration::from_secs(6);

/// How long each pair of clients was stalled.
#[derive(Debug, Clone, Copy)]
struct Interruption {
    /// Both clients are at surviving nodes: the longest wait for a delivery or a PUBACK.
    apart: Duration,
    /// The same, with one more subscriber at the node that is killed.
    waiting: Duration,
    /// The first pair passed `EARLY` messages before the killed node was Down.
    was_early: bool,
    /// The killed node led the meta group.
    led: bool,
}

/// A publisher, and a subscriber at another node.
struct Pair {
    topic: String,
    publisher: Client,
    subscriber: Client,
    published: u16,
}

impl Pair {
    async fn connect(cluster: &Cluster, from: usize, to: usize) -> Self {
        let topic = fresh("pair");
        let client = async |node| {
            let address = cluster.mqtt(node);
            reconnect(address, Version::V5, connect(fresh("c"))).await
        };
        let (publisher, mut subscriber) = (client(from).await, client(to).await);
        subscriber.subscribe(&topic, 1).await;
        Self {
            topic,
            publisher,
            subscriber,
            published: 0,
        }
    }

    /// Publishes one message and returns the time until it is delivered and acknowledged.
    async fn publish(&mut self) -> Duration {
        self.published += 1;
        let id = self.published;
        let begin = Instant::now();
        let message = publish(&self.topic).qos1(id).payload(id.to_string());
        self.publisher.send(message).await;
        let delivered = async {
            self.subscriber.take(id.to_string()).await;
        };
        futures::join!(delivered, self.publisher.recv_ack(4, id));
        begin.elapsed()
    }

    /// Publishes one message at a time until `end` returns true. Returns the longest time.
    async fn flow(&mut self, mut end: impl FnMut(u16) -> bool) -> Duration {
        let mut longest = Duration::ZERO;
        while !end(self.published) {
            longest = longest.max(self.publish().await);
            tokio::time::sleep(PACE).await;
        }
        longest
    }
}

async fn kill(cluster: &mut Cluster, victim: usize) -> Interruption {
    let led = cluster.leader() == victim;
    let (from, to) = ((victim + 1) % 3, (victim + 2) % 3);
    let mut apart = Pair::connect(cluster, from, to).await;
    let mut waiting = Pair::connect(cluster, from, to).await;
    let mut doomed = reconnect(cluster.mqtt(victim), Version::V5, connect(fresh("c"))).await;
    doomed.subscribe(&waiting.topic, 1).await;
    let run_up = |published| published >= RUN_UP;
    futures::join!(apart.flow(run_up), waiting.flow(run_up));
    cluster.nodes[victim].kill9();
    let killed = Instant::now();
    let over = |published| published > RUN_UP + EARLY && killed.elapsed() >= AFTERMATH;
    let apart = async {
        let early = apart.flow(|published| published >= RUN_UP + EARLY).await;
        let was_early = cluster.state(from, victim).as_deref() == Some("up");
        (early.max(apart.flow(over).await), was_early)
    };
    let ((apart, was_early), waiting) = futures::join!(apart, waiting.flow(over));
    cluster.wait_state(from, victim, "down");
    cluster.nodes[victim].restart();
    wait_node_ready(&cluster.nodes[victim]);
    for observer in 0..3 {
        cluster.wait_state(observer, victim, "up");
    }
    Interruption {
        apart,
        waiting,
        was_early,
        led,
    }
}

/// Kills one node per round. Every second round kills the meta leader.
fn kills(count: usize, down_after: Duration) -> Vec<Interruption> {
    block_on(async {
        let mut cluster = Cluster::start_with(|launch| launch.down_after(down_after));
        let mut found = Vec::new();
        for round in 0..count {
            let leader = cluster.leader();
            let victim = if round % 2 == 0 {
                leader
            } else {
                (leader + 1 + round / 2 % 2) % 3
            };
            let interruption = kill(&mut cluster, victim).await;
            println!("kill {round}: {interruption:?}");
            found.push(interruption);
        }
        found
    })
}

/// The longest interruptions: `apart`, `waiting` with a follower killed, `waiting` with the leader killed.
fn longest(found: &[Interruption]) -> [Duration; 3] {
    let most = |pick: &dyn Fn(&Interruption) -> Option<Duration>| {
        found.iter().filter_map(pick).max().unwrap_or_default()
    };
    [
        most(&|i| Some(i.apart)),
        most(&|i| (!i.led).then_some(i.waiting)),
        most(&|i| i.led.then_some(i.waiting)),
    ]
}

/// Clients that do not need the dead node do not wait until it is Down. The others go on after that.
#[test]
fn a_killed_node_interrupts_only_the_clients_that_need_it() {
    let found = kills(2, NODE_DOWN_AFTER);
    assert!(found.iter().all(|kill| kill.was_early), "{found:?}");
}

#[test]
#[ignore = "twenty kills; tests/run --long runs it"]
fn twenty_killed_nodes_lose_no_message_of_the_others() {
    let [apart, waiting, waiting_for_leader] =
        longest(&kills(20, DEFAULT_DOWN_AFTER)).map(|time| time.as_secs_f64());
    figure("kill, pause of unrelated clients, s", apart);
    figure("kill of a follower, pause of its publishers, s", waiting);
    figure(
        "kill of the leader, pause of its publishers, s",
        waiting_for_leader,
    );
}
