//! Schedules an incarnation's messages that are too large for one command. They enter the log in parts. Each message has only one
//! part in flight, so that other proposals can go in between.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::port::Refused;

/// How many messages are sent in parts at once; further messages wait. This limits their share of the proposer's window.
const AT_ONCE: usize = 3;
/// How often progress is reported to a publisher whose message waits for its turn.
const WAITING: Duration = Duration::from_secs(1);

/// Assigns turns and numbers to large messages.
pub(crate) struct Parting {
    /// Runs transfers to the end even if their caller is gone, because all replicas already hold the first parts.
    pub runtime: tokio::runtime::Handle,
    turns: Arc<Semaphore>,
    /// The last assigned message number.
    last: AtomicU64,
}

impl Parting {
    /// Must be called inside the cluster's runtime.
    pub fn new() -> Parting {
        Parting {
            runtime: tokio::runtime::Handle::current(),
            turns: Arc::new(Semaphore::new(AT_ONCE)),
            last: AtomicU64::new(0),
        }
    }

    /// Returns a message number that is unique within this incarnation.
    pub fn next_number(&self) -> u64 {
        self.last.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Waits until a message may be sent. Hold the permit for the whole transfer.
    pub async fn turn(
        &self,
        progressed: &(dyn Fn() + Sync),
    ) -> Result<OwnedSemaphorePermit, Refused> {
        let mut turn = std::pin::pin!(Arc::clone(&self.turns).acquire_owned());
        loop {
            match tokio::time::timeout(WAITING, &mut turn).await {
                Ok(turn) => return turn.map_err(|_| Refused::NotServing),
                // The wait is finite: earlier messages complete, or this incarnation ends.
                Err(_) => progressed(),
            }
        }
    }
}
