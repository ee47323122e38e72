//! Limits the message bytes that one node has in flight to the logs of all groups.
//!
//! A log has one order, so a CONNECT waits for all entries before it: on the wire, in the journal and in apply. The budget keeps these
//! queues short. The other messages wait in their proposers, where they delay nothing else.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_steps::proposer::{Load, Scale};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Size of the budget, before it is scaled. A larger batch takes the whole budget and is sent alone.
const BYTES: usize = 512 << 10;
/// A batch without a reply releases its share after this time, so a hanging leader does not block other groups.
const HELD_MAX: Duration = Duration::from_millis(500);

/// From this size on, a batch shows that the window of its group is used up.
const LARGE_BYTES: usize = 64 << 10;

/// The budget shared by all proposers of a node. Requests are served in FIFO order.
#[derive(Debug, Clone)]
pub struct Budget {
    free: Arc<Semaphore>,
    scale: Arc<Mutex<Scale>>,
}

/// The part of the budget held by one batch. The default share is empty.
#[derive(Debug, Default)]
pub(super) struct Share(Option<OwnedSemaphorePermit>);

impl Default for Budget {
    fn default() -> Self {
        Self {
            free: Arc::new(Semaphore::new(BYTES)),
            scale: Arc::default(),
        }
    }
}

impl Budget {
    /// By how much the budget and the windows have grown.
    pub(super) fn factor(&self) -> usize {
        self.scale.lock().factor()
    }

    /// Waits until a batch of this size may be sent.
    pub(super) async fn take(self, bytes: usize) -> Share {
        let cost = bytes.div_ceil(self.factor()).min(BYTES);
        Share(self.free.acquire_many_owned(cost as u32).await.ok())
    }

    /// The load at which the batch with this share is sent.
    pub(super) fn load(&self, share: &Share) -> Load {
        let (free, own) = (
            self.free.available_permits(),
            share
                .0
                .as_ref()
                .map_or(0, OwnedSemaphorePermit::num_permits),
        );
        if free < BYTES / 4 || own * self.factor() >= LARGE_BYTES {
            Load::Full
        } else if free + own == BYTES {
            Load::Idle
        } else {
            Load::Some
        }
    }

    pub(super) fn handle_commit(&self, took: Duration, load: Load) {
        self.scale.lock().handle_commit(took, load);
    }
}

impl Share {
    /// Waits for the reply to the batch. Releases the share on the reply, or after `HELD_MAX`.
    pub(super) async fn hold_during<T>(self, mut call: impl Future<Output = T> + Unpin) -> T {
        if let Some(_held) = self.0
            && let Ok(answer) = tokio::time::timeout(HELD_MAX, &mut call).await
        {
            return answer;
        }
        call.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_batch_waits_for_others_but_not_for_a_leader_that_hangs() {
        let (budget, began) = (Budget::default(), tokio::time::Instant::now());
        let share = budget.clone().take(2 * BYTES).await;
        share.hold_during(std::future::ready(())).await;
        let share = budget.clone().take(BYTES).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        tokio::spawn(share.hold_during(std::future::pending::<()>()));
        budget.take(1).await;
        assert_eq!(began.elapsed(), HELD_MAX);
    }
}
