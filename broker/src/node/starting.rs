//! Starts the cluster side of a node. That may first recover its data, or replace it.

use std::sync::Arc;

use flotte_api::Exit;
use flotte_cluster::handle::{
    Cluster, Config, JournalError, Local, StartError, StoreError, heal, is_recovery_ordered,
};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{error, info};

const RECOVERING: &str = "this node is carrying out `flotte ctl recover`: wait, and see its log";

/// While this guard exists, `stop` exits the process at once, because startup can hang on an address, other nodes or the disk. No
/// data is lost: every write during startup is safe to interrupt.
pub(super) struct Starting(tokio::task::JoinHandle<()>);

impl Starting {
    pub(super) fn new(stop: CancellationToken) -> Self {
        Self(tokio::spawn(async move {
            stop.cancelled().await;
            info!("stopped during startup");
            std::process::exit(Exit::Done as i32);
        }))
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// `stay_alive` makes the admin port answer during a long wait, with the given text.
pub(super) async fn start_cluster(
    config: Config,
    local: Arc<dyn Local>,
    shutdown: &CancellationToken,
    mut stay_alive: impl FnMut(watch::Receiver<String>) -> Result<DropGuard, Exit>,
) -> Result<Cluster, Exit> {
    let detail = watch::Sender::new(RECOVERING.to_owned());
    let recovers = is_recovery_ordered(&config.data_dir);
    let alive = recovers
        .then(|| stay_alive(detail.subscribe()))
        .transpose()?;
    let start = || Cluster::start(config.clone(), Arc::clone(&local), shutdown.clone());
    let quarantine = match start().await {
        Err(StartError::Quarantined(quarantine)) => quarantine,
        started => return started.map_err(|e| refused_start(&e)),
    };
    detail.send_replace(format!("this node is in quarantine, because {quarantine}"));
    let _alive = alive.map_or_else(|| stay_alive(detail.subscribe()), Ok)?;
    heal(&config, quarantine, &detail)
        .await
        .map_err(|e| refused_start(&e))?;
    start().await.map_err(|e| refused_start(&e))
}

fn refused_start(error: &StartError) -> Exit {
    error!(%error, "the node does not start");
    match error {
        StartError::Net(_) => Exit::CannotBind,
        StartError::Names(_) => Exit::BadConfiguration,
        StartError::Store(StoreError::Io(..))
        | StartError::Payloads(_)
        | StartError::Journal(JournalError::Dead { .. }) => Exit::DiskFailed,
        StartError::Quarantined(_)
        | StartError::Store(_)
        | StartError::Journal(_)
        | StartError::Group(_)
        | StartError::Snapshots(_) => Exit::DataDirectory,
    }
}
