//! Asks the consensus library to purge log entries that a snapshot covers. A leader postpones a purge while it still sends
//! entries before the target to a member. So only one target is pending at a time. If the target kept moving, a slow member would
//! never reach it and nothing would be purged.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotte_cluster_journal::Journal;
use flotte_cluster_types::id::GroupId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;

use super::apply::Raft;
use super::holds::Holds;
use super::host::Host;
use super::snapshot::GroupSnapshots;
use super::types::Types;

/// The purges of a group's log on this node.
#[derive(Clone)]
pub struct Purges {
    raft: Raft,
    journal: Journal,
    group: GroupId,
    holds: Holds,
    snapshots: Arc<GroupSnapshots>,
    /// Index of the last target.
    target: Arc<AtomicU64>,
}

impl Purges {
    pub fn new(
        raft: Raft,
        host: &Host,
        group: GroupId,
        holds: Holds,
        snapshots: Arc<GroupSnapshots>,
    ) -> Self {
        Self {
            raft,
            journal: host.journal.clone(),
            group,
            holds,
            snapshots,
            target: Arc::default(),
        }
    }

    /// Purges the log up to `upto`, as far as a snapshot covers it and no transfer holds it. On a leader, does nothing while the
    /// last purge is pending.
    pub async fn ask(&self, upto: u64) -> Result<(), Fatal<Types>> {
        let (leads, covered, purged) = {
            let metrics = self.raft.metrics();
            let seen = metrics.borrow_watched();
            let index = |id: &Option<_>| id.as_ref().map_or(0, super::types::LogId::index);
            let leads = seen.state == ServerState::Leader;
            (leads, index(&seen.snapshot), index(&seen.purged))
        };
        if leads && purged < self.target.load(Ordering::Relaxed) {
            return Ok(());
        }
        let upto = upto.min(covered).min(self.floor().unwrap_or(u64::MAX));
        if upto <= purged {
            return Ok(());
        }
        self.target.store(upto, Ordering::Relaxed);
        self.raft.trigger().purge_log(upto).await
    }

    /// The last entry that the transfers allow to purge. They hold nothing if the disk lacks the space for two more snapshots,
    /// and for a quarter more chunks.
    fn floor(&self) -> Option<u64> {
        let fits = |index, bytes| self.journal.index_before_last(self.group, bytes) <= Some(index);
        let has_space = |_: &u64| {
            self.snapshots.has_capacity(
                2 * self.snapshots.current_bytes() + self.snapshots.chunks().disk_bytes() / 4,
            )
        };
        self.holds.floor(fits).filter(has_space)
    }
}
