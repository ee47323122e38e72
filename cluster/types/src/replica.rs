//! A replica of a consensus group, as code sees it that does not run consensus itself.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::id::NodeId;

/// Largest log entry of all groups by default.
pub const ENTRY_BYTES_MAX: usize = 8 << 20;

/// Log indexes, epochs and keys go on at the next multiple of this number. No group gives out so many between two recoveries:
/// 100,000 a second would take three years. So this also covers groups that have no replica here.
pub const INDEX_STEP: u64 = 10_000_000_000_000;

/// A position in a group's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPosition {
    pub index: u64,
    pub term: u64,
}

/// How far a process of a peer has synced its journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalEnd {
    pub process: u64,
    /// The sequence number of the last durable record.
    pub synced: u64,
}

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
