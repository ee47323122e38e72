//! Chooses the heartbeats that a member gets. The library sends each heartbeat and each ReadIndex round to all members, but a learner
//! confirms no round and starts no election. It gets entries and the commit index from the stream of the log. A heartbeat only
//! repairs what that stream has lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::replica::GroupStatus;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::peers::Peers;
use super::quorum_loss::QuorumLoss;
use super::types::{LogId, Types, Vote};

/// The least time between two heartbeats to a learner.
const UPDATES_EVERY: Duration = Duration::from_millis(200);
/// The time between two heartbeats that tell a learner nothing new.
const REPEAT_EVERY: Duration = Duration::from_secs(5);

/// Chooses the heartbeats that one member gets. Clones share their state.
#[derive(Clone)]
pub struct Heartbeats {
    target: NodeId,
    began: Instant,
    quorum_loss: QuorumLoss,
    status: watch::Receiver<GroupStatus>,
    connections: watch::Receiver<u64>,
    last: Arc<Mutex<Option<Sent>>>,
    is_accepted: Arc<AtomicBool>,
}

/// What a heartbeat tells a member.
#[derive(Debug, PartialEq)]
struct Content {
    vote: Vote,
    matched: Option<LogId>,
    committed: Option<LogId>,
    /// Changes with each new stream, because its peer may have restarted.
    connections: u64,
}

#[derive(Debug)]
struct Sent {
    at: Instant,
    content: Content,
    is_confirmed: bool,
}

impl Heartbeats {
    pub fn new(target: NodeId, peers: &Peers) -> Self {
        Self {
            target,
            began: Instant::now(),
            quorum_loss: peers.quorum_loss.clone(),
            status: peers.status.clone(),
            connections: peers.network.changes(),
            last: Arc::default(),
            is_accepted: Arc::default(),
        }
    }

    /// Tells whether to send this heartbeat. A voter gets every one, while the leader has a quorum.
    pub fn poll_send(&self, request: &AppendEntriesRequest<Types>) -> bool {
        if !self.status.borrow().learners.contains(&self.target) {
            return !self.quorum_loss.is_paused(self.began);
        }
        let content = Content {
            vote: request.vote,
            matched: request.prev_log_id,
            committed: request.leader_commit,
            connections: *self.connections.borrow(),
        };
        let (mut last, now) = (self.last.lock(), Instant::now());
        if last.as_ref().is_some_and(|last| now < last.next(&content)) {
            return false;
        }
        *last = Some(Sent {
            at: now,
            content,
            is_confirmed: false,
        });
        true
    }

    /// Tells whether the member has accepted any heartbeat of this leader.
    pub fn is_accepted(&self) -> bool {
        self.is_accepted.load(Ordering::Relaxed)
    }

    /// The member has accepted the last heartbeat.
    pub fn handle_confirmed(&self) {
        self.is_accepted.store(true, Ordering::Relaxed);
        if let Some(last) = &mut *self.last.lock() {
            last.is_confirmed = true;
        }
    }
}

impl Sent {
    /// The time from which a heartbeat with `content` is due.
    fn next(&self, content: &Content) -> Instant {
        if self.is_confirmed && self.content == *content {
            self.at + REPEAT_EVERY
        } else {
            self.at + UPDATES_EVERY
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learner_waits_long_only_for_what_it_has_confirmed() {
        let content = |connections| Content {
            vote: Vote::new_committed(1, NodeId(1)),
            matched: None,
            committed: None,
            connections,
        };
        let at = Instant::now();
        let mut sent = Sent {
            at,
            content: content(1),
            is_confirmed: false,
        };
        assert_eq!(sent.next(&content(1)), at + UPDATES_EVERY);
        sent.is_confirmed = true;
        assert_eq!(sent.next(&content(1)), at + REPEAT_EVERY);
        assert_eq!(sent.next(&content(2)), at + UPDATES_EVERY);
    }
}
