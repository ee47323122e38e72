//! Reads and writes a replica on disk without consensus, for the recovery from a lost majority.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use flotte_cluster_journal::Journal;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::machine::Machine;
use flotte_cluster_types::replica::{INDEX_STEP, LogPosition};
use openraft::EntryPayload;

use super::codec;
use super::log::{LogStore, READ_BYTES};
use super::snapshot::{SnapshotError, SnapshotStore};
use super::types::{Membership, NodeInfo, SnapshotMeta, StoredMembership, Vote};

/// Like [`INDEX_STEP`], for terms.
const TERM_STEP: u64 = 1_000_000_000;

/// The logs and snapshots of one data directory.
#[derive(Clone)]
pub struct Replicas {
    pub journal: Journal,
    pub snapshots: SnapshotStore,
}

impl Replicas {
    /// The last entry of a group. `None` if the group has no log here, or if its log was removed because the group moved away.
    pub fn log_end(&self, group: GroupId) -> Option<LogPosition> {
        let log = LogStore::new(group, self.journal.clone());
        let last = log
            .last_id()
            .filter(|_| matches!(log.is_behind(), Ok(false)))?;
        Some(LogPosition {
            index: last.index,
            term: *last.leader_id,
        })
    }

    /// Checks the snapshots of all logs, so that a start finds damage before any replica votes. Blocks.
    pub fn verify_snapshots(&self) -> Result<(), SnapshotError> {
        let groups = self.journal.groups().into_iter();
        groups
            .filter(|group| self.log_end(*group).is_some())
            .try_for_each(|group| {
                let purged = self.journal.purged(group).map(|boundary| boundary.index);
                self.snapshots.verify(group, purged)
            })
    }

    /// The position at which all logs of the recovered cluster start.
    pub fn start_above(&self) -> LogPosition {
        let groups = self.journal.groups().into_iter();
        let ends = groups.filter_map(|group| self.log_end(group));
        let (index, term) = ends.fold((0, 0), |(index, term), end| {
            (end.index.max(index), end.term.max(term))
        });
        LogPosition {
            index: (index / INDEX_STEP + 1) * INDEX_STEP,
            term: (term / TERM_STEP + 1) * TERM_STEP,
        }
    }

    /// Restores the snapshot into an empty machine and applies the whole log. This includes entries that are not known to be
    /// committed, because the lost leader may have acknowledged them. Returns the last voters: two sets during a change. Blocks.
    pub fn replay(
        &self,
        group: GroupId,
        machine: &dyn Machine,
    ) -> io::Result<Vec<BTreeSet<NodeId>>> {
        let (mut next, mut membership) = (0, Membership::default());
        if let Some(stored) = self.snapshots.group(group)?.current() {
            let index = stored.meta.last_log_id.map_or(0, |id| id.index);
            let restored = machine.restore(index, &mut stored.file.state());
            restored.map_err(io::Error::other)?;
            next = index + 1;
            membership = stored.meta.last_membership.membership().clone();
        }
        let log = LogStore::new(group, self.journal.clone());
        let end = log.last_id().map_or(0, |id| id.index + 1);
        while next < end {
            let entries = log.read(next..end, READ_BYTES)?;
            if entries
                .first()
                .is_none_or(|first| first.log_id.index != next)
            {
                return Err(io::Error::other(format!("entry {next} is missing")));
            }
            for entry in entries {
                match entry.payload {
                    EntryPayload::Blank => {}
                    EntryPayload::Membership(changed) => membership = changed,
                    EntryPayload::Normal(command) => {
                        let applied = machine.apply(next, *entry.log_id.leader_id, command.data);
                        applied.map_err(io::Error::other)?;
                    }
                }
                next += 1;
            }
        }
        Ok(membership.get_joint_config().clone())
    }

    /// Creates a replica with the machine's state and one voter. Its log goes on after `start`. Blocks.
    pub async fn seed(
        &self,
        group: GroupId,
        start: LogPosition,
        voter: NodeId,
        info: NodeInfo,
        machine: &dyn Machine,
    ) -> io::Result<()> {
        let last = Some(codec::log_id(start.term, start.index));
        let voters = vec![BTreeSet::from([voter])];
        let membership = Membership::new(voters, BTreeMap::from([(voter, info)]));
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: StoredMembership::new(last, membership.map_err(io::Error::other)?),
        };
        let snapshots = self.snapshots.group(group)?;
        snapshots.write(&meta, machine.freeze(), machine.live_bytes())?;
        // The first election takes its term from the vote, not from the log.
        let vote = codec::encode_vote(&Vote::new(start.term, voter), None);
        let saved = self.journal.save_vote_durably(group, vote).await;
        saved.map_err(io::Error::other)?;
        let purged = self.journal.purge_durably(group, start).await;
        purged.map_err(io::Error::other)
    }
}
