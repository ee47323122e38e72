//! Measures the effect of an attack on the node's memory and on two bystanders, clients that keep exchanging messages.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flotte_tests::{Broker, until};
use tokio::task::JoinHandle;

use super::Bystanders;

/// The most CPU time that the node may use while one bystander message is in flight. A debug build exceeds it if one client
/// blocks all others. Wall-clock time is not used, because the host may be busy.
pub const STALL_MAX: Duration = Duration::from_secs(3);
/// Timeout of the bystanders.
const PATIENCE: Duration = Duration::from_secs(60);
/// Clock ticks of /proc in a second.
const TICKS: u64 = 100;
/// A pause between two messages.
const PAUSE: Duration = Duration::from_millis(50);

/// The timing of one bystander message.
#[derive(Debug, Clone, Copy)]
struct Message {
    took: Duration,
    /// CPU time that the node used meanwhile.
    worked: Duration,
}

/// Latency statistics of the bystander messages.
pub struct Waits {
    count: usize,
    p99: Duration,
    slowest: Duration,
    /// The node's CPU time per message: 99th percentile and maximum.
    pub worked_p99: Duration,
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
}

/// CPU time that the node has used since it started, on all cores.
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
            "{} messages: latency max {:?}, p99 {:?}; node CPU time max {:?}, p99 {:?}",
            self.count, self.slowest, self.p99, self.worked_most, self.worked_p99
        )
    }
}

/// The measurements of a running attack.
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
            // A short attack may be over before this task begins.
            while messages.is_empty() || !seen.load(Ordering::Acquire) {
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

    /// Growth of the node's resident memory since `begin`.
    pub fn grown_kib(&self) -> u64 {
        self.node.resident_kib().saturating_sub(self.before_kib)
    }

    /// Asserts that the node has grown by at most `kib_max`.
    pub fn check_memory(&self, what: &str, kib_max: u64) {
        let grown = self.grown_kib();
        eprintln!("{what}: {grown} KiB");
        assert!(
            grown <= kib_max,
            "{what}: {grown} KiB, {kib_max} are allowed"
        );
    }

    /// Waits until the growth has fallen to `kib_max` or less.
    pub async fn wait_released(&self, what: &str, kib_max: u64) {
        let limit = Duration::from_secs(60);
        until(limit, what, || async {
            (self.grown_kib() <= kib_max).then_some(())
        })
        .await;
        eprintln!("{what}: {} KiB left", self.grown_kib());
    }

    /// Stops measuring and asserts that the bystanders were never stalled.
    pub async fn end(self) -> Waits {
        self.over.store(true, Ordering::Release);
        let worked = worked(self.node.pid()).saturating_sub(self.worked);
        let messages = self.prober.await.expect("the bystanders were served");
        let waits = Waits::of(&messages);
        eprintln!("node CPU time {worked:?}; bystanders: {waits}");
        assert!(waits.worked_most < STALL_MAX, "others waited: {waits}");
        waits
    }
}
