//! Recognises a process that runs on a copy of a peer's disk. Such a process has forgotten votes and entries, so it must not take
//! part in consensus.
//!
//! Each control frame says how far its sender has synced its journal. A new process that starts below that has an outdated copy.
//! It is a clone if the previous process still answers.

use std::collections::BTreeMap;
use std::time::Duration;

use flotte_cluster_base::replica::JournalEnd;
use flotte_proto::{DiskCopy, Hello};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::identity::Named;
use super::network::Shared;
use super::{MEMBERS_MAX, NodeId, PeerIdentity};

/// Entries for members, and for nodes that this one does not know as members yet.
const ENTRIES_MAX: usize = 4 * MEMBERS_MAX;
/// How long a handshake waits for the previous process. It is below the timeout of the handshake.
const ORIGINAL_ANSWERS_WITHIN: Duration = Duration::from_millis(1_500);

/// The highest position that the latest admitted process of each peer has reported.
#[derive(Debug, Default)]
pub struct JournalEnds {
    all: Mutex<BTreeMap<NodeId, JournalEnd>>,
    changed: Notify,
}

impl JournalEnds {
    pub fn all(&self) -> BTreeMap<NodeId, JournalEnd> {
        self.all.lock().clone()
    }

    /// Sets what an earlier run has saved. Call it before any peer is set.
    pub fn restore(&self, saved: BTreeMap<NodeId, JournalEnd>) {
        *self.all.lock() = saved;
    }

    /// Resolves if a position has risen since the last call. Only one task may wait.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(super) fn handle_admitted(&self, theirs: &Hello) {
        let (mut all, id) = (self.all.lock(), NodeId(theirs.node_id));
        let is_new = all.get(&id).map_or(all.len() < ENTRIES_MAX, |known| {
            known.process != theirs.process
        });
        if is_new {
            let (process, synced) = (theirs.process, theirs.synced_at_start.unwrap_or(0));
            all.insert(id, JournalEnd { process, synced });
        }
    }

    pub(super) fn handle_frame(&self, from: &PeerIdentity, synced: u64) {
        if let Some(known) = self.all.lock().get_mut(&from.node_id)
            && known.process == from.process
            && known.synced < synced
        {
            known.synced = synced;
            self.changed.notify_one();
        }
    }

    pub(super) fn remove(&self, id: NodeId) {
        self.all.lock().remove(&id);
    }

    fn is_admitted(&self, theirs: &Hello) -> bool {
        self.all
            .lock()
            .get(&NodeId(theirs.node_id))
            .is_some_and(|known| known.process == theirs.process)
    }

    fn check(&self, theirs: &Hello) -> Result<(), String> {
        let known = self.all.lock().get(&NodeId(theirs.node_id)).copied();
        match known.zip(theirs.synced_at_start) {
            Some((known, start)) if known.process != theirs.process && start < known.synced => {
                Err(format!(
                    "{} has started with {start} journal records, but it had synced {}: its disk is an older copy",
                    Named(theirs),
                    known.synced
                ))
            }
            _ => Ok(()),
        }
    }
}

impl Shared {
    /// Rejects a process whose incarnation or journal is behind what is known of its node.
    pub(super) fn check_age(&self, theirs: &Hello) -> Result<(), String> {
        let known = self.peers.read().get(&NodeId(theirs.node_id)).cloned();
        known.map_or(Ok(()), |peer| peer.check_incarnation(theirs))?;
        self.handler.check_incarnation(theirs)?;
        self.journal_ends.check(theirs)
    }

    /// Rejects a process if another one with its node id answers.
    pub(super) async fn check_unique(&self, theirs: &Hello) -> Result<(), String> {
        let known = self.peers.read().get(&NodeId(theirs.node_id)).cloned();
        if let Some(Ok(session)) = known.map(|peer| peer.session())
            && session.peer.process != theirs.process
            && timeout(ORIGINAL_ANSWERS_WITHIN, session.is_alive()).await == Ok(true)
        {
            let original = &session.peer;
            return Err(format!(
                "{} is a clone: node {:?} at {:?} has the same id, and is running",
                Named(theirs),
                original.name,
                original.advertise
            ));
        }
        Ok(())
    }

    /// See [`Network::disk_copy`](super::Network::disk_copy).
    pub(super) async fn disk_copy(&self, theirs: &Hello) -> Option<DiskCopy> {
        // A late probe of an admitted process may name its previous incarnation.
        if self.journal_ends.is_admitted(theirs) {
            return None;
        }
        let (is_clone, why) = match self.check_unique(theirs).await {
            Err(why) => (true, why),
            Ok(()) => (false, self.check_age(theirs).err()?),
        };
        Some(DiskCopy { is_clone, why })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(process: u64, synced_at_start: Option<u64>) -> Hello {
        Hello {
            node_id: 7,
            process,
            synced_at_start,
            ..Hello::default()
        }
    }

    #[test]
    fn only_a_new_process_that_starts_below_the_highest_report_is_refused() {
        let (ends, first) = (JournalEnds::default(), hello(1, Some(10)));
        ends.handle_admitted(&first);
        for synced in [30, 20] {
            ends.handle_frame(&first.clone().into(), synced);
        }
        ends.handle_admitted(&first);
        ends.handle_frame(&hello(9, None).into(), 99);
        let callers = [
            first,
            hello(2, Some(30)),
            hello(2, None),
            hello(2, Some(29)),
            hello(2, Some(0)),
        ];
        assert_eq!(
            callers.map(|one| ends.check(&one).is_ok()),
            [true, true, true, false, false]
        );
        ends.handle_admitted(&hello(2, None));
        assert_eq!(ends.check(&hello(3, Some(5))), Ok(()));
    }
}
