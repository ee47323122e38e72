//! The public status of a group, and the errors of its operations.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::metrics::RaftMetrics;
use tokio::sync::watch;

use super::snapshot::SnapshotError;
use super::types::Types;
use crate::journal::GroupId;
use crate::net::NodeId;

/// The role of this replica in its group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Not a voter, or not a member yet.
    #[default]
    Learner,
    Follower,
    Candidate,
    Leader,
    /// The group has stopped on this node.
    Stopped,
}

/// A group as this replica sees it. Index 0 is the entry that created the group. An index is also 0 if there is no such entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupStatus {
    pub role: Role,
    pub term: u64,
    /// The leader of this term, if this replica knows it.
    pub leader: Option<NodeId>,
    pub last_log: u64,
    pub committed: u64,
    pub applied: u64,
    /// Last entry in the newest snapshot.
    pub snapshot: u64,
    /// The voters, sorted. In a joint configuration this includes both sets.
    pub voters: Arc<[NodeId]>,
    /// The old and new voters during a change. The group stays joint if the change was interrupted.
    pub joint: Option<Arc<Joint>>,
    pub learners: Arc<[NodeId]>,
    /// No membership change may start: the last is not known to be committed, or this leader has no commit in its term yet.
    pub is_changing: bool,
}

/// A joint configuration: while the voters change, a decision needs a majority of both the old and the new voters. So the loss of
/// one node can break the quorum, even if most voters remain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joint {
    pub old: BTreeSet<NodeId>,
    pub new: BTreeSet<NodeId>,
}

impl Joint {
    /// The voters that the change should end with: the new set, unless only the old set has a majority available.
    pub fn way_out(&self, is_there: impl Fn(&NodeId) -> bool) -> &BTreeSet<NodeId> {
        match !has_majority(&self.new, &is_there) && has_majority(&self.old, &is_there) {
            true => &self.old,
            false => &self.new,
        }
    }

    /// Tells whether both sets have a majority available.
    pub fn has_quorum(&self, is_there: impl Fn(&NodeId) -> bool) -> bool {
        has_majority(&self.old, &is_there) && has_majority(&self.new, &is_there)
    }
}

fn has_majority(voters: &BTreeSet<NodeId>, is_there: impl Fn(&NodeId) -> bool) -> bool {
    voters.iter().filter(|id| is_there(id)).count() * 2 > voters.len()
}

impl GroupStatus {
    /// Updates the status from the library's metrics. Returns whether it changed.
    pub(super) fn update(&mut self, metrics: &RaftMetrics<Types>) -> bool {
        let membership = metrics.membership_config.membership();
        let index = |id: Option<super::types::LogId>| id.map_or(0, |id| id.index);
        let next = Self {
            role: match metrics.state {
                ServerState::Learner => Role::Learner,
                ServerState::Follower => Role::Follower,
                ServerState::Candidate => Role::Candidate,
                ServerState::Leader => Role::Leader,
                ServerState::Shutdown => Role::Stopped,
            },
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(metrics.local_committed),
            applied: index(metrics.last_applied),
            snapshot: index(metrics.snapshot),
            voters: kept(&self.voters, membership.voter_ids()),
            joint: match membership.get_joint_config().as_slice() {
                [old, .., new] => Some(Arc::new(Joint {
                    old: old.clone(),
                    new: new.clone(),
                })),
                [] | [_] => None,
            },
            learners: kept(&self.learners, membership.learner_ids()),
            is_changing: metrics.membership_config.log_id().as_ref()
                > metrics.local_committed.as_ref()
                || !has_led(metrics),
        };
        let differs = *self != next;
        *self = next;
        differs
    }
}

/// Returns false for a leader that has not committed an entry of its term yet. Such a leader must not change the membership,
/// because the last entries of a previous leader could still replace its own.
fn has_led(metrics: &RaftMetrics<Types>) -> bool {
    let committed = metrics.local_committed.as_ref();
    let term = committed.map_or(0, |id| *id.leader_id);
    metrics.state != ServerState::Leader || term == metrics.current_term
}

/// Reuses `known` if the ids are unchanged, so that a status update does not allocate.
fn kept(known: &Arc<[NodeId]>, ids: impl Iterator<Item = NodeId>) -> Arc<[NodeId]> {
    let ids: smallvec::SmallVec<[NodeId; 8]> = ids.collect();
    if **known == *ids {
        Arc::clone(known)
    } else {
        Arc::from(&*ids)
    }
}

/// Why a group did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("group configuration: {0}")]
    Config(String),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The replica could not be restored because of an error in the log, the snapshot or the machine.
    #[error("group {group} cannot start: {cause}")]
    Storage { group: GroupId, cause: String },
}

/// Why an entry was rejected. It is not in the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// Another node leads. `None` if the leader is unknown, or if this node leads but its disk is full.
    #[error("this node does not lead the group")]
    NotLeader(Option<NodeId>),
    #[error("an entry of {size} bytes is over the limit of {max}")]
    TooLarge { size: usize, max: usize },
    /// The group has stopped on this node.
    #[error("the group has stopped")]
    Stopped,
}

/// Why an entry has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The entry is not in the log. Another node leads, or this node cannot accept entries now (`None`): it was just elected, has
    /// lost contact with the other members, or is transferring its leadership.
    #[error("this node does not lead the group")]
    NotLeader(Option<NodeId>),
    /// Leadership was lost: the entry may or may not become committed.
    #[error("leadership was lost; the entry may or may not be committed")]
    Lost,
    /// The group stopped on this node: the entry may or may not become committed.
    #[error("the group has stopped; the entry may or may not be committed")]
    Fatal,
}

/// Why there is no read index.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("this node does not lead the group")]
    NotLeader(Option<NodeId>),
    /// No quorum answered in time.
    #[error("no quorum answered in time")]
    NoQuorum,
    #[error("the group has stopped")]
    Stopped,
}

/// Why the members did not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    #[error("this node does not lead the group")]
    NotLeader(Option<NodeId>),
    /// Leadership was lost: the change may or may not become committed.
    #[error("leadership was lost; the change may or may not be committed")]
    Lost,
    /// Another change is in progress, or this change is invalid.
    #[error("the members cannot be changed: {0}")]
    Rejected(String),
    #[error("the group has stopped")]
    Stopped,
}

/// Why a group was not initialised.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InitializeError {
    /// The replica already has a log or a vote.
    #[error("the group is already initialized")]
    NotEmpty,
    #[error("this node is not among the initial members")]
    NotAMember,
    #[error("the group has stopped")]
    Stopped,
}

/// Why leadership was not handed over.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("this node does not lead the group")]
    NotLeader,
    /// No other voter is connected, or the named one is not a voter or not connected.
    #[error("no voter can take over")]
    NobodyThere,
    #[error("no voter took over within {0:?}")]
    Timeout(Duration),
    #[error("the group has stopped")]
    Stopped,
}

/// The group has stopped on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the group has stopped")]
pub struct Stopped;

/// Why the process has to end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FatalError {
    /// The disk failed, so pending writes may be lost.
    #[error("{0}")]
    Disk(String),
    /// This version cannot interpret stored or committed data, or the state built from that data cannot be trusted.
    #[error("{0}")]
    State(String),
    /// The cluster does not accept this node as a member.
    #[error("the cluster refuses this node: {0}")]
    Refused(String),
}

/// Raised when the node cannot continue and the process must exit. Clones share the signal. Only the first reason is kept.
#[derive(Clone, Debug)]
pub struct FatalSignal {
    reason: Arc<watch::Sender<Option<FatalError>>>,
}

impl FatalSignal {
    /// Creates a signal that is not raised.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        Self {
            reason: Arc::new(watch::Sender::new(None)),
        }
    }

    /// Signals that the process must exit.
    pub fn raise(&self, death: FatalError) {
        self.reason.send_if_modified(|reason| {
            if reason.is_some() {
                return false;
            }
            tracing::error!(reason = %death, "the node cannot continue");
            *reason = Some(death);
            true
        });
    }

    /// Whether, and why, the process has to end.
    pub fn reason(&self) -> Option<FatalError> {
        self.reason.borrow().clone()
    }

    /// Resolves with the reason once raised.
    pub async fn raised(&self) -> FatalError {
        let mut watch = self.reason.subscribe();
        if let Ok(reason) = watch.wait_for(Option::is_some).await
            && let Some(death) = reason.clone()
        {
            return death;
        }
        // Never reached, because `self` keeps the sender alive.
        std::future::pending().await
    }
}
