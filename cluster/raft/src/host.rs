//! The resources that all groups of a node share, and the cleanup of a replica whose group has moved away.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use flotte_cluster_journal::Journal;
use flotte_cluster_net::Network;
use flotte_cluster_process::fatal::FatalSignal;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::replica::LogPosition;

use super::apply::blocking;
use super::log::LogStore;
use super::snapshot::SnapshotStore;
use crate::recovery::Replicas;

/// The resources that all groups of a node share.
#[derive(Clone)]
pub struct Host {
    pub node_id: NodeId,
    pub journal: Journal,
    pub snapshots: SnapshotStore,
    pub network: Network,
    pub fatal: FatalSignal,
    /// The last commits that the previous run has saved. They only serve to find a fork.
    pub commits: Arc<BTreeMap<GroupId, LogPosition>>,
}

impl Host {
    /// The logs and snapshots, as they are on disk.
    pub fn replicas(&self) -> Replicas {
        Replicas {
            journal: self.journal.clone(),
            snapshots: self.snapshots.clone(),
        }
    }

    /// Removes the log and the snapshot of a group that this node no longer runs or belongs to. Keeps the vote and the id of the
    /// last entry. If the group returns, this node votes for no candidate whose log ends before that entry, and does not stand for
    /// election until its own log is past that entry.
    pub async fn erase(&self, group: GroupId) -> io::Result<()> {
        let log = LogStore::new(group, self.journal.clone());
        log.note_seen().await?;
        // The log goes first. A snapshot without a log is a valid replica, but a purged log without its snapshot is not.
        let reset = self.journal.reset_durably(group).await;
        reset.map_err(io::Error::other)?;
        let snapshots = self.snapshots.clone();
        blocking(move || Ok(snapshots.forget(group)?)).await
    }

    /// As [`Self::erase`], but keeps the snapshot. Versions below feature level 9 need it, because they cannot remove a purge mark.
    pub async fn clear(&self, group: GroupId) -> io::Result<()> {
        let snapshots = self.snapshots.clone();
        let newest = blocking(move || Ok(snapshots.group(group)?.current())).await?;
        let covered = newest.and_then(|stored| stored.meta.last_log_id);
        let journal = &self.journal;
        let last_kept = covered.map(|id| id.index);
        LogStore::new(group, journal.clone()).note_seen().await?;
        if journal.last(group).map(|(index, _)| index) > last_kept {
            let cut = journal.truncate_after_durably(group, last_kept);
            cut.await.map_err(io::Error::other)?;
        }
        if let Some(id) = covered {
            let boundary = LogPosition {
                index: id.index,
                term: *id.leader_id,
            };
            let purged = journal.purge_durably(group, boundary);
            purged.await.map_err(io::Error::other)?;
        }
        Ok(())
    }
}
