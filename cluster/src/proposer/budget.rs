//! Limits the message bytes that one node has in flight to the logs of all groups.
//!
//! A log has one order, so a CONNECT waits for all entries before it: on the wire, in the journal and in apply. The budget keeps these
//! queues short. The other messages wait in their proposers, where they delay nothing else.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Size of the budget. A larger batch takes the whole budget and is sent alone.
const BYTES: usize = 512 << 10;
/// A batch without a reply releases its share after this time, so a hanging leader does not block other groups.
const HELD_MAX: Duration = Duration::from_millis(500);

/// The budget shared by all message proposers of a node. Requests are served in FIFO order.
#[derive(Debug, Clone)]
pub struct Budget(Arc<Semaphore>);

/// The part of the budget held by one batch. The default share is empty.
#[derive(Debug, Default)]
pub(super) struct Share(Option<OwnedSemaphorePermit>);

impl Default for Budget {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(BYTES)))
    }
}

impl Budget {
    /// Waits until a batch of this size may be sent.
    pub(super) async fn take(self, bytes: usize) -> Share {
        Share(
            self.0
                .acquire_many_owned(bytes.min(BYTES) as u32)
                .await
                .ok(),
        )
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
