//! One task for each group watches the consensus library. It publishes the group's status, triggers heartbeats on the node's
//! tick, triggers snapshots when they are due, and resumes replication to reconnected members. It runs the election timer only
//! while an election may be needed. It raises the fatal signal if the replica cannot continue.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_journal::Journal;
use flotte_cluster_net::Network;
use flotte_cluster_process::fatal::{FatalError, FatalSignal};
use flotte_cluster_process::tick;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::replica::{GroupStatus, Role};
use metrics::{Gauge, gauge};
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::apply::{Progress, Raft};
use super::config::GroupConfig;
use super::log::LogStore;
use super::purges::Purges;
use super::rounds::Rounds;
use super::snapshot::GroupSnapshots;
use super::status;
use super::types::Types;

/// Each entry changes the library's metrics several times, so the next check after a change waits about this long.
/// All groups check at the same moments, and thus share a wake-up.
const CHECK_EVERY: Duration = Duration::from_millis(10);
/// A replica counts its log as up to this share larger than it is, so its snapshots come a little early.
const JITTER_MAX: f64 = 0.2;

/// The state of the task.
pub struct Watcher {
    pub group: GroupId,
    pub config: GroupConfig,
    pub rounds: Rounds,
    /// The append requests that this replica has accepted.
    pub heard: Rounds,
    pub raft: Raft,
    pub purges: Purges,
    /// Set while a removed log has not grown past its previous end. The replica does not stand for election meanwhile.
    pub behind: Option<LogStore>,
    pub network: Network,
    pub journal: Journal,
    pub snapshots: Arc<GroupSnapshots>,
    pub progress: Arc<Progress>,
    pub status: watch::Sender<GroupStatus>,
    pub fatal: FatalSignal,
    /// Cancelled when a shutdown begins.
    pub stopping: CancellationToken,
    /// Cancelled by this task, when the group has stopped for whatever reason.
    pub stopped: CancellationToken,
}

impl Watcher {
    /// Runs until the group stops.
    pub async fn run(mut self) {
        let gauges = Gauges::new(self.group);
        let mut metrics = self.raft.metrics();
        let mut connections = self.network.changes();
        let mut connected = HashSet::new();
        let between = Duration::from_millis(self.config.heartbeat_ms);
        let (mut heartbeat, mut look) = (tick::interval(between), tick::interval(tick::SLOW));
        let (mut trimmed, mut is_electing) = (0, self.behind.is_none());
        // Replicas count the same entries. Without jitter, all of them would write their snapshots at once.
        let jitter = rand::random_range(0.0..=JITTER_MAX);
        loop {
            let (changed, leads, fatal) = {
                let seen = metrics.borrow_and_update();
                let changed = self
                    .status
                    .send_if_modified(|status| status::update(status, &seen));
                let leads = seen.state == ServerState::Leader;
                (changed, leads, seen.running_state.clone().err())
            };
            if let Some(fatal) = fatal {
                self.ended(&fatal);
                break;
            }
            self.catch_up();
            // The library answers each request with new metrics, also one that it ignores.
            let pauses = self.snapshot_if_due(&gauges, jitter).await || changed;
            self.trim(&mut trimmed).await;
            let hears_a_leader = self.hears_a_leader();
            let may_elect = self.behind.is_none() && !hears_a_leader;
            if std::mem::replace(&mut is_electing, may_elect) != may_elect {
                self.raft.runtime_config().elect(may_elect);
            }
            let changed = async {
                if pauses {
                    sleep_until(tick::aligned(Instant::now() + CHECK_EVERY / 2, CHECK_EVERY)).await;
                }
                metrics.changed().await
            };
            tokio::select! {
                // Only a panic ends the library without last metrics.
                changed = changed => if changed.is_err() { break self.ended(&Fatal::Panicked) },
                Ok(()) = connections.changed() => self.resume(&mut connected).await,
                _ = heartbeat.tick(), if leads && self.has_others() => self.beat(between).await,
                _ = look.tick(), if hears_a_leader => {}
            }
        }
        self.status
            .send_modify(|status| status.role = Role::Stopped);
        // A scrape sets these gauges for the replicas that the node holds. A removed one keeps its last values.
        gauges.show(&self.status.borrow());
        self.stopped.cancel();
    }

    /// The library waits for the longest election timeout and then for a random one. So its timer resumes long before that ends.
    fn hears_a_leader(&self) -> bool {
        let time = Duration::from_millis(self.config.election_min_ms);
        self.heard.began_within(time)
    }

    fn has_others(&self) -> bool {
        let status = self.status.borrow();
        status.voters.len() + status.learners.len() > 1
    }

    /// Sends a heartbeat, unless a ReadIndex has just done so.
    async fn beat(&self, between: Duration) {
        // The lease rounds of a large cluster begin on the same tick.
        if !self.status.borrow().learners.is_empty() {
            tokio::task::yield_now().await;
        }
        if !self.rounds.began_within(between / 2) {
            // If the group has stopped, the metrics report it.
            let _ = self.raft.trigger().heartbeat().await;
        }
    }

    /// Lets the replica stand for election once its log has grown past its previous end.
    fn catch_up(&mut self) {
        let has_caught_up = |log: &LogStore| log.is_behind().is_ok_and(|is_behind| !is_behind);
        if self.behind.as_ref().is_some_and(has_caught_up) {
            self.behind = None;
        }
    }

    fn ended(&self, fatal: &Fatal<Types>) {
        match fatal {
            Fatal::Stopped if self.stopping.is_cancelled() => {}
            Fatal::StorageError(_) => {
                let death = match self.progress.unreadable() {
                    Some(why) => FatalError::State(format!("group {}: {why}", self.group)),
                    None => FatalError::Disk(format!("group {}: {fatal}", self.group)),
                };
                self.fatal.raise(death);
            }
            // After a panic of the machine, the library reports an ordinary stop.
            Fatal::Panicked | Fatal::Stopped => {
                let why = format!("group {}: {fatal}", self.group);
                self.fatal.raise(FatalError::State(why));
            }
        }
    }

    /// Resets the backoff of reconnected members, so that replication resumes at once.
    async fn resume(&self, connected: &mut HashSet<NodeId>) {
        let up = self.network.peers().into_iter().filter(|(_, up)| *up);
        let up: HashSet<NodeId> = up.map(|(id, _)| id).collect();
        let new: Vec<NodeId> = up.difference(connected).copied().collect();
        *connected = up;
        if !new.is_empty() {
            // The caller notices if the group has stopped.
            let _ = self.raft.trigger().reset_backoff(new).await;
        }
    }

    /// After each snapshot, purges the covered entries except for the configured tail.
    async fn trim(&self, trimmed: &mut u64) {
        let snapshot = self.status.borrow().snapshot;
        if snapshot == *trimmed {
            return;
        }
        *trimmed = snapshot;
        let config = &self.config;
        let before_bytes = self
            .journal
            .index_before_last(self.group, config.log_tail_bytes);
        let before_entries = snapshot.checked_sub(config.log_tail_entries);
        if let Some(before) = before_entries.max(before_bytes) {
            // The caller notices if the group has stopped.
            let _ = self.purges.ask(before.min(snapshot)).await;
        }
    }

    /// Returns whether it has asked for a snapshot.
    async fn snapshot_if_due(&self, gauges: &Gauges, jitter: f64) -> bool {
        let (entries, bytes) = self.progress.log_since_snapshot();
        let ahead = |count: u64| count + (count as f64 * jitter) as u64;
        let (entries, bytes) = (ahead(entries), ahead(bytes));
        let config = &self.config;
        let enough = entries >= config.snapshot_entries || bytes >= config.snapshot_bytes;
        let last_bytes = self.snapshots.current_bytes();
        gauges.snapshot_bytes.set(last_bytes as f64);
        // Without disk space the snapshot would not start, and every change would trigger it again.
        if !enough || bytes < last_bytes || !self.snapshots.has_capacity(last_bytes) {
            return false;
        }
        tracing::debug!(group = %self.group, entries, bytes, "snapshot is due");
        // Does nothing while a snapshot is being written. The caller notices if the group has stopped.
        let _ = self.raft.trigger().snapshot().await;
        true
    }
}

/// The metrics of a group.
struct Gauges {
    /// 0 learner, 1 follower, 2 candidate, 3 leader, -1 stopped.
    role: Gauge,
    term: Gauge,
    commit_index: Gauge,
    applied_index: Gauge,
    snapshot_bytes: Gauge,
}

impl Gauges {
    fn new(group: GroupId) -> Self {
        let group = group.to_string();
        Self {
            role: gauge!("flotte_raft_role", "group" => group.clone()),
            term: gauge!("flotte_raft_term", "group" => group.clone()),
            commit_index: gauge!("flotte_raft_commit_index", "group" => group.clone()),
            applied_index: gauge!("flotte_raft_applied_index", "group" => group.clone()),
            snapshot_bytes: gauge!("flotte_raft_snapshot_bytes", "group" => group),
        }
    }

    fn show(&self, status: &GroupStatus) {
        self.role.set(match status.role {
            Role::Stopped => -1.0,
            Role::Learner => 0.0,
            Role::Follower => 1.0,
            Role::Candidate => 2.0,
            Role::Leader => 3.0,
        });
        self.term.set(status.term as f64);
        self.commit_index.set(status.committed as f64);
        self.applied_index.set(status.applied as f64);
    }
}
