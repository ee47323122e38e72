//! What an attack does to everyone else: a pair of clients that exchange messages all the while, and the memory of the node.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flotte_tests::{Broker, until};
use tokio::task::JoinHandle;

use super::Bystanders;

/// The most that the node may work while one message of others is under way, on one core: a debug build in which a client
/// holds up everyone takes longer. Not the time that passes: this machine may have other work.
pub const STALL_MAX: Duration = Duration::from_secs(3);
/// When bystanders give up.
const PATIENCE: Duration = Duration::from_secs(60);
/// Clock ticks of /proc in a second.
const TICKS: u64 = 100;
/// A pause between two messages.
const PAUSE: Duration = Duration::from_millis(50);

/// A message of others.
#[derive(Debug, Clone, Copy)]
struct Message {
    took: Duration,
    /// What the node worked meanwhile.
    worked: Duration,
}

/// What the messages of others took.
pub struct Waits {
    count: usize,
    /// Of 100 messages one took longer.
    p99: Duration,
    slowest: Duration,
    /// What the node worked during one message: as above.
    worked_p99: Duration,
    worked_most: Duration,
}

impl Waits {
    fn of(messages: &[Message]) -> Self {
        let sorted = |by: fn(&Message) -> Duration| {
            let mut times: Vec<Duration> = messages.iter().map(by).collect();
            times.sort_unstable();
            let most = times.last().copied().expect("others were served");
            (times[(times.len() - 1) * 99 / 100], most)
        };
        let (p99, slowest) = sorted(|message| message.took);
        let (worked_p99, worked_most) = sorted(|message| message.worked);
        Self {
            count: messages.len(),
            p99,
            slowest,
            worked_p99,
            worked_most,
        }
    }

    /// So long at most does the node work during 99 of 100 messages: on a machine without other work they take no longer.
    pub fn check_p99(&self, most: Duration) {
        assert!(self.worked_p99 <= most, "others waited: {self}");
    }
}

/// What the node has worked since it was started, on all cores.
fn worked(pid: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the node runs");
    let (_, fields) = stat.rsplit_once(") ").expect("a name in parentheses");
    let ticks = fields.split(' ').skip(11).take(2);
    let ticks: u64 = ticks
        .map(|field| field.parse::<u64>().expect("ticks"))
        .sum();
    Duration::from_millis(ticks * 1_000 / TICKS)
}

impl fmt::Display for Waits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} messages took {:?} at most, 99 of 100 {:?}; the node worked {:?} and {:?} meanwhile",
            self.count, self.slowest, self.p99, self.worked_most, self.worked_p99
        )
    }
}

/// An attack under way.
pub struct Watch<'a> {
    node: &'a Broker,
    before_kib: u64,
    over: Arc<AtomicBool>,
    prober: JoinHandle<Vec<Message>>,
    worked: Duration,
}

impl<'a> Watch<'a> {
    /// Begins to measure.
    pub async fn begin(node: &'a Broker) -> Self {
        let mut bystanders = Bystanders::at(node).await;
        bystanders.check().await;
        let over = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&over);
        bystanders.publisher.patience = PATIENCE;
        bystanders.subscriber.patience = PATIENCE;
        let pid = node.pid();
        let prober = tokio::spawn(async move {
            let mut messages = Vec::new();
            while !seen.load(Ordering::Acquire) {
                let (begin, before) = (Instant::now(), worked(pid));
                bystanders.check().await;
                messages.push(Message {
                    took: begin.elapsed(),
                    worked: worked(pid).saturating_sub(before),
                });
                tokio::time::sleep(PAUSE).await;
            }
            messages
        });
        Self {
            node,
            before_kib: node.resident_kib(),
            worked: worked(pid),
            over,
            prober,
        }
    }

    /// What the node has grown by.
    pub fn grown_kib(&self) -> u64 {
        self.node.resident_kib().saturating_sub(self.before_kib)
    }

    /// The node has not grown by more than this.
    pub fn check_memory(&self, what: &str, kib_max: u64) {
        let grown = self.grown_kib();
        eprintln!("{what}: {grown} KiB");
        assert!(
            grown <= kib_max,
            "{what}: {grown} KiB, {kib_max} are allowed"
        );
    }

    /// The node has given back all but this.
    pub async fn wait_released(&self, what: &str, kib_max: u64) {
        let limit = Duration::from_secs(60);
        until(limit, what, || async {
            (self.grown_kib() <= kib_max).then_some(())
        })
        .await;
        eprintln!("{what}: {} KiB left", self.grown_kib());
    }

    /// The attack is over: nobody else had to wait for long.
    pub async fn end(self) -> Waits {
        self.over.store(true, Ordering::Release);
        let worked = worked(self.node.pid()).saturating_sub(self.worked);
        let messages = self.prober.await.expect("the bystanders were served");
        let waits = Waits::of(&messages);
        eprintln!("the node worked {worked:?}; messages of others: {waits}");
        assert!(waits.worked_most < STALL_MAX, "others waited: {waits}");
        waits
    }
}
