//! The JSON types of backups and restores.

use std::time::{Duration, UNIX_EPOCH};

use flotte_cluster_backup::{self as backup, Contents};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The last moment that RFC 3339 can express, in ms since the Unix epoch.
const TIME_MS_MAX: u64 = 253_402_300_799_000;

/// What a backup file holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Backup {
    pub id: String,
    /// The version of the file format.
    pub format: u32,
    /// The cluster that it was taken from.
    pub cluster_id: String,
    /// When it began, as RFC 3339.
    pub taken_at: String,
    /// The size of the file.
    pub bytes: u64,
    #[serde(flatten)]
    pub items: Items,
    pub subscriptions: u64,
    /// Shared subscriptions that have a queue.
    pub shares: u64,
    /// Bans of client ids, users and addresses.
    #[serde(default)]
    pub bans: u64,
    /// Users of the cluster.
    #[serde(default)]
    pub users: u64,
    /// Their roles.
    #[serde(default)]
    pub roles: u64,
    /// A restore pauses them.
    #[serde(default)]
    pub sinks: u64,
    /// The patterns of device topics that its cluster had.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub device_topics: Vec<String>,
}

/// Numbers of retained messages, durable sessions and queued messages. A message counts once for each queue that holds it.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Items {
    pub retained: u64,
    pub sessions: u64,
    pub queued: u64,
}

/// The query of `GET` and `POST /api/v1/restore`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreQuery {
    /// The id of the backup, in hex.
    pub backup: Option<String>,
    /// Restore the backup even if it exceeds limits of this node.
    #[serde(default)]
    pub over_limits: bool,
    /// Do not add the backup's patterns of device topics to the cluster.
    #[serde(default)]
    pub without_device_topics: bool,
}

/// `GET` and `DELETE /api/v1/restore`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RestoreState {
    /// An earlier restore had begun and not ended.
    pub unfinished: bool,
}

/// One line of the answer to `POST /api/v1/restore`. The last line is `restored` or `error`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum RestoreLine {
    Percent(u64),
    Restored(Box<Restored>),
    Error(String),
}

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Restored {
    pub backup: Backup,
    /// What was left out because its time ran out. `None` if an interrupted restore had loaded everything.
    pub expired: Option<Items>,
    /// What was left out because a client has used the topic or the client id since, or because its session is left out.
    pub skipped: Option<Items>,
    /// The limits of the node that the backup exceeds.
    pub over_limits: Vec<String>,
    /// Each pattern of device topics that was not added to the cluster, with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub patterns_left_out: Vec<String>,
    /// Sentences about the users and roles that the cluster had, and that differ from the backup.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub user_notes: Vec<String>,
}

impl From<&Contents> for Backup {
    fn from(contents: &Contents) -> Self {
        let taken_at = UNIX_EPOCH + Duration::from_millis(contents.time_ms.min(TIME_MS_MAX));
        Self {
            id: format!("{:016x}", contents.id),
            format: contents.format,
            cluster_id: format!("{:016x}", contents.cluster_id),
            taken_at: humantime::format_rfc3339_seconds(taken_at).to_string(),
            bytes: contents.bytes,
            items: contents.items.into(),
            subscriptions: contents.subscriptions,
            shares: contents.shares,
            bans: contents.bans,
            users: contents.users,
            roles: contents.roles,
            sinks: contents.sinks,
            device_topics: contents.device_topics.clone(),
        }
    }
}

impl From<backup::Items> for Items {
    fn from(items: backup::Items) -> Self {
        Self {
            retained: items.retained,
            sessions: items.sessions,
            queued: items.queued,
        }
    }
}
