//! Timeouts and limits of a group.

use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::replica::ENTRY_BYTES_MAX;
use openraft::SnapshotPolicy;

/// How long a follower may take to restore a snapshot that it has received, in ms.
const INSTALL_SNAPSHOT_TIMEOUT_MS: u64 = 60_000;
/// Delays between retries to an unreachable member. They are needed because the transport fails such calls at once.
const BACKOFF: &str = "50ms 100ms 200ms ...400ms";
/// The library's heartbeat interval is ours times this factor, if that is below the election timeout. The library does not
/// schedule heartbeats here. It only derives some waits from the interval.
const TIMER_STRETCH: u64 = 2;
/// Limit for the entries in one append request. The size of one log read limits its bytes.
const APPEND_ENTRIES_MAX: u64 = 1_024;

/// Timeouts and limits of a group, the same on all its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupConfig {
    /// Interval between a leader's heartbeats. A multiple of the node's tick.
    pub heartbeat_ms: u64,
    /// The election timeout is a random time between this value and `election_max_ms`.
    pub election_min_ms: u64,
    pub election_max_ms: u64,
    /// A snapshot is due after this many entries, or after `snapshot_bytes`.
    pub snapshot_entries: u64,
    /// A snapshot is due after this many bytes of log. It is never due before the log is nearly as large as the last snapshot, so the
    /// cost of snapshots stays proportional to the data written.
    pub snapshot_bytes: u64,
    /// Entries that stay in the log after a snapshot, for followers that are a little behind.
    pub log_tail_entries: u64,
    /// Limit for the total bytes of those entries.
    pub log_tail_bytes: u64,
    pub entry_bytes_max: usize,
    /// Limit for requests queued for the group's task, and for pending entries.
    pub queue_max: u64,
}

impl GroupConfig {
    /// The defaults of group 0: an election fits into a serve lease.
    pub fn meta() -> Self {
        Self {
            heartbeat_ms: 100,
            election_min_ms: 300,
            election_max_ms: 600,
            snapshot_entries: 10_000,
            snapshot_bytes: 32 << 20,
            log_tail_entries: 2_000,
            log_tail_bytes: 64 << 20,
            entry_bytes_max: ENTRY_BYTES_MAX,
            queue_max: 4_096,
        }
    }

    /// The defaults of the session groups. A follower waits for the longest election timeout and then for a random one, so a dead leader is
    /// replaced within 1.3 s.
    pub fn sessions() -> Self {
        Self {
            heartbeat_ms: 250,
            election_min_ms: 410,
            election_max_ms: 600,
            ..Self::meta()
        }
    }

    /// The library's configuration.
    pub(super) fn library(&self, group: GroupId) -> openraft::Config {
        openraft::Config {
            cluster_name: format!("group {group}"),
            heartbeat_interval: (TIMER_STRETCH * self.heartbeat_ms).min(self.election_min_ms - 1),
            election_timeout_min: self.election_min_ms,
            election_timeout_max: self.election_max_ms,
            enable_pre_vote: Some(true),
            // A restarted leader asks by pre-vote, like any other replica. Otherwise it could disturb its successor.
            enable_leader_restore: Some(false),
            install_snapshot_timeout: INSTALL_SNAPSHOT_TIMEOUT_MS,
            max_payload_entries: APPEND_ENTRIES_MAX,
            // Snapshots are triggered by the group's watcher, which also looks at bytes.
            snapshot_policy: SnapshotPolicy::Never,
            // The watcher also triggers heartbeats, so that all groups send them at the same time.
            enable_heartbeat: false,
            enable_tick: false,
            // The watcher also purges the log, because the library knows neither entry sizes nor the rest of the journal.
            max_in_snapshot_log_to_keep: u64::MAX,
            api_channel_size: Some(self.queue_max),
            // The library records the times of recent entries for statistics that nobody reads.
            log_stage_capacity: Some(1),
            backoff: Some(BACKOFF.to_owned()),
            ..openraft::Config::default()
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_defaults_are_valid() {
        for config in [GroupConfig::meta(), GroupConfig::sessions()] {
            config.library(GroupId(1)).validate().unwrap();
        }
    }
}
