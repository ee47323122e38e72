//! Schedules an incarnation's messages that are too large for one command. They enter the log in parts. Each message has only one
//! part in flight, so that other proposals can go in between.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotte_cluster_process::task::Tasks;
use flotte_cluster_steps::refused::Refused;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{Semaphore, SemaphorePermit};

/// How many messages are sent in parts at once; further messages wait. This limits their share of the proposer's window.
const AT_ONCE: usize = 3;
/// How often progress is reported to a publisher whose message waits for its turn.
const WAITING: Duration = Duration::from_secs(1);

/// Assigns turns and numbers to large messages.
pub struct Transfers {
    turns: Semaphore,
    /// The last assigned message number.
    last: AtomicU64,
}

impl Transfers {
    pub fn new() -> Transfers {
        Transfers {
            turns: Semaphore::new(AT_ONCE),
            last: AtomicU64::new(0),
        }
    }

    /// Waits until a message may be sent. Returns its number, unique within this incarnation, and a permit for the whole transfer.
    pub async fn turn(&self, progressed: impl Fn()) -> (u64, Option<SemaphorePermit<'_>>) {
        let mut turn = std::pin::pin!(self.turns.acquire());
        loop {
            match tokio::time::timeout(WAITING, &mut turn).await {
                Ok(turn) => return (self.last.fetch_add(1, Ordering::Relaxed) + 1, turn.ok()),
                // The wait is finite: earlier messages complete, or this incarnation ends.
                Err(_) => progressed(),
            }
        }
    }
}

/// Runs a transfer to its end even if the caller is gone, because all replicas already hold the first parts.
pub fn detach<T: Send + 'static>(
    tasks: &Tasks,
    transfer: impl Future<Output = Result<T, Refused>> + Send + 'static,
) -> BoxFuture<'static, Result<T, Refused>> {
    let task = tasks.spawn(transfer);
    Box::pin(task.map(|ended| ended.ok().flatten().unwrap_or(Err(Refused::NotServing))))
}
