//! Recognises a process that runs on a copy of a peer's disk. Such a process has forgotten votes and entries, so it must not take
//! part in consensus.
//!
//! Each control frame says how far its sender has synced its journal. A new process that starts below that has an outdated copy.
//! It is a clone if the previous process still answers. While that process only seems paused, the new one waits.

use std::collections::BTreeMap;
use std::time::Duration;

use flotte_cluster_types::replica::JournalEnd;
use flotte_proto::{DiskCopy, Hello, ProbeRequest};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::identity::Named;
use super::network::Shared;
use super::peer::Peer;
use super::{CallError, MEMBERS_MAX, NodeId, PeerIdentity};

/// Entries for members, and for nodes that this one does not know as members yet.
const ENTRIES_MAX: usize = 4 * MEMBERS_MAX;
/// How long a handshake waits for the previous process. It is below the timeout of the handshake.
const ORIGINAL_ANSWERS_WITHIN: Duration = Duration::from_millis(1_500);
/// The part of that time in which its address must accept a connection.
const ACCEPTS_WITHIN: Duration = Duration::from_millis(300);
/// After this silence, the previous process counts as dead although its address accepts connections.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// What a node finds out about the disk of a process.
#[derive(Debug, Clone, PartialEq)]
pub enum DiskVerdict {
    Own,
    /// The previous process of that node may be paused. The text says so.
    Pending(String),
    Copy(DiskCopy),
}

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

    /// Looks for another process with the same node id.
    pub(super) async fn check_unique(&self, theirs: &Hello) -> DiskVerdict {
        let Some(peer) = self.peers.read().get(&NodeId(theirs.node_id)).cloned() else {
            return DiskVerdict::Own;
        };
        let on_stream = async {
            let session = peer
                .session()
                .ok()
                .filter(|one| one.peer.process != theirs.process)?;
            let is_alive = timeout(ORIGINAL_ANSWERS_WITHIN, session.is_alive()).await == Ok(true);
            is_alive.then(|| clone_of(theirs, &session.peer))
        };
        let (on_stream, at_address) = tokio::join!(on_stream, self.ask_address(&peer, theirs));
        on_stream.unwrap_or(at_address)
    }

    /// Asks at the previous address of a node that has a new one. The kernel accepts connections for a paused process.
    async fn ask_address(&self, peer: &Peer, theirs: &Hello) -> DiskVerdict {
        let (address, has_stream) = (peer.address(), peer.session().is_ok());
        // A running process also ends its streams, for example when it begins a new incarnation.
        let recent_end = (*peer.last_end.lock()).filter(|end| end.heard_at.elapsed() < PAUSE_MAX);
        let is_recent = has_stream || recent_end.is_some();
        let may_be_paused = has_stream || recent_end.is_some_and(|end| end.was_silent);
        let has_moved =
            peer.advertised() != theirs.advertise && !self.journal_ends.is_admitted(theirs);
        let accepts = async || {
            let connected = timeout(ACCEPTS_WITHIN, TcpStream::connect(&address)).await;
            connected.is_ok_and(|socket| socket.is_ok())
        };
        if !is_recent || !has_moved || !accepts().await {
            return DiskVerdict::Own;
        }
        let request = ProbeRequest {
            hello: Some(self.identity.hello()),
            ..ProbeRequest::default()
        };
        let within = ORIGINAL_ANSWERS_WITHIN - ACCEPTS_WITHIN;
        let is_twin = |one: &Hello| one.node_id == theirs.node_id && one.process != theirs.process;
        match self.config.probe(&address, request, within).await {
            Ok(answer) => (answer.hello.filter(is_twin)).map_or(DiskVerdict::Own, |original| {
                clone_of(theirs, &original.into())
            }),
            Err(CallError::Timeout) if may_be_paused => DiskVerdict::Pending(format!(
                "{} may be a clone: a process at {address:?}, where that node was, does not answer. End it, or wait a minute",
                Named(theirs)
            )),
            Err(_) => DiskVerdict::Own,
        }
    }

    /// See [`Network::disk_verdict`](super::Network::disk_verdict).
    pub(super) async fn disk_verdict(&self, theirs: &Hello) -> DiskVerdict {
        // A late probe of an admitted process may name its previous incarnation.
        if self.journal_ends.is_admitted(theirs) {
            return DiskVerdict::Own;
        }
        match (self.check_unique(theirs).await, self.check_age(theirs)) {
            (DiskVerdict::Own, Err(why)) => DiskVerdict::Copy(DiskCopy {
                is_clone: false,
                why,
            }),
            (verdict, _) => verdict,
        }
    }
}

fn clone_of(theirs: &Hello, original: &PeerIdentity) -> DiskVerdict {
    let why = format!(
        "{} is a clone: node {:?} at {:?} has the same id, and is running",
        Named(theirs),
        original.name,
        original.advertise
    );
    DiskVerdict::Copy(DiskCopy {
        is_clone: true,
        why,
    })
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
