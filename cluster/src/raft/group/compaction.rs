//! How the log of a group is cut short, and what its snapshots take.

use std::time::Duration;

use tokio::time::timeout;

use super::Group;
use crate::raft::status::Stopped;

/// How long [`Group::compact`] waits for its snapshot.
const COMPACT_TIMEOUT: Duration = Duration::from_secs(60);

/// A snapshot that was not begun is asked for again after this.
const AGAIN: Duration = Duration::from_millis(500);

impl Group {
    /// Writes a snapshot of what is applied now and drops the whole log before it: for a group that
    /// keeps old segments of the journal from going.
    pub async fn compact(&self) -> Result<(), Stopped> {
        let target = self.applied();
        let mut status = self.watch();
        let snapshot = async {
            loop {
                let reached = status.borrow_and_update().snapshot;
                if reached >= target {
                    return Ok(reached);
                }
                // Does nothing while one is being written: it is asked for again.
                let trigger = self.inner.raft.trigger();
                trigger.snapshot().await.map_err(|_| Stopped)?;
                if let Ok(changed) = timeout(AGAIN, status.changed()).await {
                    changed.map_err(|_| Stopped)?;
                }
            }
        };
        let reached = match timeout(COMPACT_TIMEOUT, snapshot).await {
            Ok(reached) => reached?,
            // It goes on by itself; the log goes with the next attempt.
            Err(_) => return Ok(()),
        };
        let trigger = self.inner.raft.trigger();
        trigger.purge_log(reached).await.map_err(|_| Stopped)
    }

    /// Begins a snapshot of what is applied now, if none is being written.
    pub async fn snapshot(&self) -> Result<(), Stopped> {
        let trigger = self.inner.raft.trigger();
        trigger.snapshot().await.map_err(|_| Stopped)
    }

    /// Lets the log go up to an entry, for a group that keeps old segments of the journal: as far as a snapshot covers it at once;
    /// for the rest the next snapshot is begun, and the next call finds it.
    pub async fn release(&self, upto: u64) -> Result<(), Stopped> {
        self.inner.purges.ask(upto).await.map_err(|_| Stopped)?;
        match self.status().snapshot < upto.min(self.applied()) {
            true => self.snapshot().await,
            false => Ok(()),
        }
    }

    /// Bytes of the newest snapshot, about what the state takes; 0 without one.
    pub fn snapshot_bytes(&self) -> u64 {
        self.inner.snapshots.current_bytes()
    }

    /// Bytes of older ones that are still read.
    pub fn former_snapshot_bytes(&self) -> u64 {
        self.inner.snapshots.former_bytes()
    }

    /// About how long another one would be, with what came and went since.
    pub fn live_bytes(&self) -> u64 {
        let live = self.inner.machine.live_bytes();
        self.inner.snapshots.next_bytes(live)
    }
}
