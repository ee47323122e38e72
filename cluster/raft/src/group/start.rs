//! Restores a replica from its snapshot and log, and starts its tasks.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use flotte_cluster_process::task::spawn;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::machine::Machine;
use flotte_cluster_types::replica::GroupStatus;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::Inner;
use crate::apply::{Applier, Progress, Raft};
use crate::config::GroupConfig;
use crate::holds::Holds;
use crate::host::Host;
use crate::inbound::Inbound;
use crate::log::LogStore;
use crate::peers::Peers;
use crate::purges::Purges;
use crate::quorum_loss::QuorumLoss;
use crate::rounds::Rounds;
use crate::snapshot::GroupSnapshots;
use crate::status::StartError;
use crate::watcher::Watcher;

impl Inner {
    pub(super) async fn start(
        id: GroupId,
        config: GroupConfig,
        machine: Arc<dyn Machine>,
        host: &Host,
    ) -> Result<Self, StartError> {
        let snapshots = Arc::new(host.snapshots.group(id)?);
        let progress = Arc::new(Progress::new());
        let stopped = CancellationToken::new();
        let log = open_log(id, host, &snapshots);
        let applier = Applier::new(
            log.clone(),
            Arc::clone(&machine),
            Arc::clone(&snapshots),
            Arc::clone(&progress),
            stopped.clone(),
        );
        let urgent = Arc::new(AtomicUsize::new(0));
        let holds = Holds::default();
        let (status_sender, status) = watch::channel(GroupStatus::default());
        let quorum_loss = QuorumLoss::new(&config);
        let peers = Peers {
            quorum_loss: quorum_loss.clone(),
            status: status.clone(),
            group: id,
            log: log.clone(),
            network: host.network.clone(),
            append_timeout: Duration::from_millis(2 * config.election_max_ms),
            urgent: Arc::clone(&urgent),
            holds: holds.clone(),
            snapshots: Arc::clone(&snapshots),
        };
        let seen = log.seen().map_err(|error| unstored(id, error))?;
        let is_behind = log.is_behind().map_err(|error| unstored(id, error))?;
        // After a power cut, the snapshot may hold entries that the log had not synced.
        let in_snapshot = snapshots.current().and_then(|one| one.meta.last_log_id);
        let last_log_at_start = log.last_id().max(in_snapshot).map_or(0, |id| id.index);
        let behind = is_behind.then(|| log.clone());
        let library = validated(config.library(id), behind.as_ref())?;
        let raft = Raft::new(host.node_id, Arc::new(library), peers, log, applier)
            .await
            .map_err(|error| unstored(id, error))?;
        quorum_loss.watch(&raft);
        let purges = Purges::new(raft.clone(), host, id, holds.clone(), snapshots.clone());
        let inbound = Inbound::new(host, id, raft.clone(), Arc::clone(&snapshots), seen);
        let inner = Self {
            id,
            config,
            host: host.clone(),
            inbound: Arc::new(inbound),
            machine,
            snapshots,
            raft,
            purges,
            holds,
            learners: Default::default(),
            progress,
            status,
            urgent,
            rounds: Rounds::default(),
            last_log_at_start,
            stopping: CancellationToken::new(),
            stopped,
        };
        spawn(inner.watcher(behind, status_sender).run());
        Ok(inner)
    }

    fn watcher(&self, behind: Option<LogStore>, status: watch::Sender<GroupStatus>) -> Watcher {
        Watcher {
            group: self.id,
            rounds: self.rounds.clone(),
            heard: self.inbound.heard.clone(),
            config: self.config.clone(),
            raft: self.raft.clone(),
            purges: self.purges.clone(),
            behind,
            network: self.host.network.clone(),
            journal: self.host.journal.clone(),
            snapshots: Arc::clone(&self.snapshots),
            progress: Arc::clone(&self.progress),
            status,
            fatal: self.host.fatal.clone(),
            stopping: self.stopping.clone(),
            stopped: self.stopped.clone(),
        }
    }
}

/// Also completes the history of the snapshot with the committed part of the log.
fn open_log(id: GroupId, host: &Host, snapshots: &GroupSnapshots) -> LogStore {
    let observed = host.commits.get(&id).copied();
    LogStore::new(id, host.journal.clone()).with_history(Arc::clone(&snapshots.history), observed)
}

/// A replica whose log is `behind` must not stand for election.
fn validated(
    mut library: openraft::Config,
    behind: Option<&LogStore>,
) -> Result<openraft::Config, StartError> {
    library.enable_elect = behind.is_none();
    library
        .validate()
        .map_err(|error| StartError::Config(error.to_string()))
}

fn unstored(group: GroupId, error: impl ToString) -> StartError {
    StartError::Storage {
        group,
        cause: error.to_string(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use flotte_cluster_process::fatal::FatalError;

    use crate::tests::nodes::{BUG, Cluster, LIMIT, steady};

    /// Otherwise the node would go on with a replica that serves nobody.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_panic_of_the_library_stops_the_node() {
        let cluster = Cluster::start(1, steady()).await;
        cluster.found(&[1]).await;
        let node = cluster.leader().await;
        let raft = &node.group.inner.raft;
        raft.external_request(|_| panic!("a bug")).await.unwrap();
        let reason = tokio::time::timeout(LIMIT, node.fatal.raised()).await;
        assert!(matches!(reason, Ok(FatalError::State(_))), "{reason:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_panic_of_the_machine_stops_the_node_with_the_next_entry() {
        let cluster = Cluster::start(1, steady()).await;
        cluster.found(&[1]).await;
        let node = cluster.leader().await;
        let submitting = async {
            while let Ok(pending) = node.group.submit(BUG.into()).await {
                assert!(pending.await.is_err());
            }
            node.fatal.raised().await
        };
        let reason = tokio::time::timeout(LIMIT, submitting).await;
        assert!(matches!(reason, Ok(FatalError::State(_))), "{reason:?}");
    }
}
