//! Reads the status of a group from the consensus library, and defines the errors of its operations.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::replica::{GroupStatus, Joint, Role};
use openraft::ServerState;
use openraft::metrics::RaftMetrics;

use super::snapshot::SnapshotError;
use super::types::Types;

/// Updates the status from the library's metrics. Returns whether it changed.
pub(super) fn update(status: &mut GroupStatus, metrics: &RaftMetrics<Types>) -> bool {
    let membership = metrics.membership_config.membership();
    let index = |id: Option<super::types::LogId>| id.map_or(0, |id| id.index);
    let next = GroupStatus {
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
        voters: reused(&status.voters, membership.voter_ids()),
        joint: match membership.get_joint_config().as_slice() {
            [old, .., new] => Some(Arc::new(Joint {
                old: old.clone(),
                new: new.clone(),
            })),
            [] | [_] => None,
        },
        learners: reused(&status.learners, membership.non_write_voter_ids()),
        is_changing: metrics.membership_config.log_id().as_ref() > metrics.local_committed.as_ref()
            || !has_led(metrics),
    };
    let differs = *status != next;
    *status = next;
    differs
}

/// Returns false for a leader that has not committed an entry of its term yet. Such a leader must not change the membership,
/// because the last entries of a previous leader could still replace its own.
fn has_led(metrics: &RaftMetrics<Types>) -> bool {
    let committed = metrics.local_committed.as_ref();
    let term = committed.map_or(0, |id| *id.leader_id);
    metrics.state != ServerState::Leader || term == metrics.current_term
}

/// Reuses `known` if the ids are unchanged, so that a status update does not allocate.
fn reused(known: &Arc<[NodeId]>, ids: impl Iterator<Item = NodeId>) -> Arc<[NodeId]> {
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
