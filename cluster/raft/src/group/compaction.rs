//! Log compaction and snapshot sizes of a group.

use std::sync::Arc;

use flotte_cluster_chunks::ChunkFile;
use futures::future::BoxFuture;

use super::Group;
use crate::snapshot::SnapshotError;
use crate::snapshot::chunks::Repair;
use crate::status::Stopped;

impl Group {
    /// Starts a snapshot of the applied state, unless one is being written.
    pub fn snapshot(&self) -> BoxFuture<'_, Result<(), Stopped>> {
        Box::pin(async move {
            let trigger = self.inner.raft.trigger();
            trigger.snapshot().await.map_err(|_| Stopped)
        })
    }

    /// Purges the log up to `upto`, for a group that pins old journal segments. Only entries covered by a snapshot are purged
    /// now. For the rest it starts a snapshot, so that a later call can purge them.
    pub fn release(&self, upto: u64) -> BoxFuture<'_, Result<(), Stopped>> {
        Box::pin(async move {
            self.inner.purges.ask(upto).await.map_err(|_| Stopped)?;
            match self.status().snapshot < upto.min(self.applied()) {
                true => self.snapshot().await,
                false => Ok(()),
            }
        })
    }

    /// Returns a blocking function that reads the newest snapshot at a limited rate, and gives its bytes or names new damage.
    pub fn scrubber(&self) -> impl FnOnce() -> Result<u64, SnapshotError> + Send + use<> {
        let snapshots = Arc::clone(&self.inner.snapshots);
        move || snapshots.scrub()
    }

    /// Whether [`Group::snapshot`] must replace a damaged snapshot. `None` if that cannot be told at this moment.
    pub fn has_damaged_snapshot(&self) -> Option<bool> {
        self.inner.snapshots.is_damaged()
    }

    /// Fetches a damaged chunk from another voter.
    pub fn repair_chunk<'a>(&'a self, file: &'a ChunkFile) -> BoxFuture<'a, Repair> {
        Box::pin(async move {
            let (host, mut voters) = (&self.inner.host, self.status().voters.to_vec());
            if voters.is_empty() {
                return Repair::Unanswered;
            }
            voters.retain(|id| *id != host.node_id);
            voters.sort_by_cached_key(|id| !host.network.connected(*id));
            self.inner
                .snapshots
                .repair_chunk(&host.network, &voters, file)
                .await
        })
    }

    /// About how many bytes a new replica has to copy: the next snapshot and the chunks. Visits all chunks.
    pub fn stored_bytes(&self) -> u64 {
        self.live_bytes() + self.inner.snapshots.chunks().bytes_of(self.id())
    }

    /// Bytes of the newest snapshot, roughly the size of the state. 0 if there is no snapshot.
    pub fn snapshot_bytes(&self) -> u64 {
        self.inner.snapshots.current_bytes()
    }

    /// Bytes of replaced snapshots that are still being read or closed.
    pub fn former_snapshot_bytes(&self) -> u64 {
        self.inner.snapshots.former_bytes()
    }

    /// Estimated bytes of the next snapshot, based on the data added and removed since the last snapshot.
    pub fn live_bytes(&self) -> u64 {
        let live = self.inner.machine.live_bytes();
        self.inner.snapshots.next_bytes(live)
    }

    /// The disk space for the next snapshot, or for the one that is being written if that is larger.
    pub fn needed_snapshot_bytes(&self) -> u64 {
        let live = self.inner.machine.live_bytes();
        self.inner.snapshots.needed_bytes(live)
    }

    /// Snapshots the applied state and purges the whole log before it.
    pub async fn compact(&self) -> Result<(), Stopped> {
        let (target, mut status) = (self.applied(), self.watch());
        loop {
            let reached = status.borrow_and_update().snapshot;
            if reached >= target {
                return self.release(reached).await;
            }
            // The trigger does nothing while a snapshot is being written, so the loop repeats it.
            self.snapshot().await?;
            let again = std::time::Duration::from_millis(500);
            if let Ok(changed) = tokio::time::timeout(again, status.changed()).await {
                changed.map_err(|_| Stopped)?;
            }
        }
    }
}
