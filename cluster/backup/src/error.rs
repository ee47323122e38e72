//! Why a backup or a restore fails. Each message says the way out.

use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;

use super::FileError;

/// Why a backup or a restore fails.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// This node is not Up, or its incarnation ended.
    #[error("this node does not serve now: see `flotte ctl status`, then try again")]
    NotServing,
    /// A member runs an older version.
    #[error(
        "the cluster is at feature level {0}, and backups need level {needed}: upgrade all nodes first",
        needed = FeatureLevel::BACKUPS
    )]
    Level(FeatureLevel),
    /// A group or its replica failed or did not answer.
    #[error("group {group}: {why}: see `flotte ctl status`, then try again")]
    Group {
        group: GroupId,
        /// What happened.
        why: String,
    },
    /// A restore has begun and has not ended.
    #[error(
        "a restore is running or was interrupted, and clients cannot connect until it ends: \
         repeat `flotte ctl restore FILE`, or undo it with `flotte ctl restore --abort`"
    )]
    Unfinished,
    /// A copy could miss a message that moves between two groups.
    #[error(
        "retained messages are moving to the groups of a new pattern: \
         try again when `flotte ctl device-topics` shows all patterns as active"
    )]
    Moving,
    /// The cluster holds data.
    #[error(
        "the cluster is not empty: it has {retained} retained messages and {sessions} durable sessions or shared queues. \
         Restore into a new cluster before clients reach it, or delete these with `flotte ctl retained delete` and \
         `flotte ctl sessions purge`"
    )]
    NotEmpty {
        retained: u64,
        /// The durable sessions and the queues of shared subscriptions.
        sessions: u64,
    },
    /// The cluster holds data, and its last restore was of this backup.
    #[error(
        "the cluster is not empty: this backup was already restored into it completely, so nothing is left to do"
    )]
    Repeated,
    /// An unfinished restore has loaded all of its backup.
    #[error(
        "an unfinished restore has loaded all of backup {0:016x}, and clients may already have its messages: \
         finish it by running `flotte ctl restore` with that file"
    )]
    Sealed(u64),
    /// Another restore, or an undo, began later.
    #[error("another `flotte ctl restore` has taken over: see its result")]
    Superseded,
    /// The cluster does not take a ban of the backup.
    #[error("a ban cannot be restored: {0}")]
    Ban(String),
    /// The cluster does not take the users and roles of the backup.
    #[error("the users cannot be restored: {0}")]
    Users(String),
    /// The cluster has sinks of its own.
    #[error(
        "the cluster is not empty: it has sinks. Remove them with `flotte ctl sinks remove`; the backup brings its own"
    )]
    HasSinks,
    /// The backup has sinks, which some member does not know.
    #[error("the sinks of the backup need feature level {0}: upgrade all nodes first")]
    EarlySinks(FeatureLevel),
    /// This node's disk is full, or a group has no majority with room.
    #[error("the disk of this node is full, or those of a group are: make room, then try again")]
    DiskFull,
    /// This node cannot write or read its copy of the file.
    #[error("this node cannot keep a copy of the backup in its data directory: {0}")]
    Copy(#[from] std::io::Error),
    /// The file is not a complete backup.
    #[error(transparent)]
    File(#[from] FileError),
}
