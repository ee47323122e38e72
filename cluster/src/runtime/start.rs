//! Starts a node: opens the storage, the network and the meta group.

use std::io;
use std::sync::Arc;

use flotte_cluster_base::fatal::FatalSignal;
use flotte_cluster_base::id::GroupId;
use flotte_cluster_base::task::Tasks;
use flotte_cluster_journal::{Journal, JournalError};
use flotte_cluster_net::{Claims, Identity, NameError, Names, NetConfig, NetError, Network};
use flotte_cluster_raft::{Group, GroupConfig, Host, SnapshotError, SnapshotStore};
use flotte_cluster_state::group::PayloadDir;
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_steps::lease::Lease;
use flotte_cluster_steps::membership::Bootstrap;
use flotte_cluster_store::{Store, StoreError};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::backlog_limits::Backlogs;
use super::inbound::Inbound;
use super::lifecycle::Runtime;
use super::node::{Node, Recovery};
use super::recovery::rebuild::open_store;
use super::remote_replicas::RemoteReads;
use crate::config::Config;
use crate::leader::Leader;
use crate::local::Local;

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The journal cannot be used.
    #[error("journal: {0}")]
    Journal(#[from] JournalError),
    /// The cluster port cannot be bound.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The meta group cannot be opened.
    #[error("meta group: {0}")]
    Group(#[from] flotte_cluster_raft::StartError),
    /// The configured DNS server cannot be used.
    #[error("DNS server: {0}")]
    Names(NameError),
    /// Files for queued messages cannot be created in the data directory.
    #[error("the directory \"payloads\" in the data directory cannot be used: {0}")]
    Payloads(io::Error),
    /// The snapshots in the data directory cannot be used.
    #[error(transparent)]
    Snapshots(#[from] SnapshotError),
}

/// Opens the data directory, binds the cluster port, and starts to found, join or rejoin a cluster.
pub async fn start(
    mut config: Config,
    local: Arc<dyn Local>,
    shutdown: CancellationToken,
) -> Result<Arc<Runtime>, StartError> {
    let (store, recovery_failure) = open_store(&config).await?;
    let id = store.node_id()?;
    config.joins(store.joined()?);
    let names = names_of(&config).map_err(StartError::Names)?;
    let dir = config.data_dir.join("journal");
    let journal = Journal::open(&dir, config.disk.journal.clone())?;
    let snapshots = SnapshotStore::open(&config.data_dir.join("snapshots"))?;
    let fatal = FatalSignal::new();
    let dir = config.data_dir.join("payloads");
    let payloads = PayloadDir::open(dir, config.queue_memory_bytes, fatal.clone());
    let payloads = payloads.map_err(StartError::Payloads)?;
    let inbound = Arc::new(Inbound::default());
    let (identity, network) =
        open_network(&config, &store, &names, inbound.clone(), &shutdown).await?;
    let meta = Arc::new(MetaMachine::default());
    let host = Host {
        node_id: id,
        journal,
        snapshots,
        network: network.clone(),
        fatal,
    };
    let meta_group = Group::start(GroupId::META, GroupConfig::meta(), meta.clone(), &host).await?;
    let bootstrap = Bootstrap::new(id, config.expect(), store.grant()?, store.attempt()?);
    let tasks = Tasks::new(shutdown.clone());
    let remote = RemoteReads::new(id, network.clone(), Arc::clone(&meta), tasks);
    let meta_leader = start_meta_leader(&meta_group, &meta, &shutdown);
    let node = Arc::new(Node {
        meta_leader,
        lease: Arc::new(Lease::default()),
        incarnation: RwLock::default(),
        groups: RwLock::default(),
        remote: Arc::new(remote),
        devices: Default::default(),
        captures: Default::default(),
        progress: Mutex::new("starting".into()),
        without_quorum: Mutex::default(),
        lines: Mutex::default(),
        incarnations: watch::channel(0).0,
        draining: Default::default(),
        retained_budget: config.retained_budget.into(),
        disk: Default::default(),
        backlogs: Backlogs::new(&config.backlogs),
        verdicts: Default::default(),
        recovery: Recovery::new(recovery_failure, payloads.clone()),
        leaving: Default::default(),
        host,
        config,
        id,
        identity,
        store,
        network,
        meta,
        meta_group,
        local,
        shutdown,
    });
    let runtime = Arc::new(Runtime::new(node, names, bootstrap));
    inbound.set(Arc::clone(&runtime));
    runtime.spawn_tasks(payloads);
    Ok(runtime)
}

fn names_of(config: &Config) -> Result<Names, NameError> {
    config
        .dns_server
        .map_or_else(|| Ok(Names::system()), Names::of_server)
}

fn start_meta_leader(
    group: &Group,
    meta: &Arc<MetaMachine>,
    shutdown: &CancellationToken,
) -> Leader {
    let (time, no_copies) = (Arc::clone(meta.time()), Box::new(|| 0));
    Leader::start(
        group.clone(),
        time,
        Arc::clone(meta),
        no_copies,
        shutdown.clone(),
    )
}

/// Binds the cluster port and connects to the peers saved by the previous run.
async fn open_network(
    config: &Config,
    store: &Store,
    names: &Names,
    inbound: Arc<Inbound>,
    shutdown: &CancellationToken,
) -> Result<(Arc<Identity>, Network), StartError> {
    let bound = Network::bind(config.bind).await?;
    let local = || bound.local_addr().to_string();
    let advertise = config.advertise.clone().unwrap_or_else(local);
    let claims = Claims {
        cluster_id: store.cluster_id()?,
        incarnation: store.next_incarnation()?,
    };
    let identity = Identity::new(store.node_id()?, &config.node_name, &advertise, claims);
    let identity = identity
        .knowing(config.feature_level)
        .bound_to(bound.local_addr().ip());
    let identity = identity.in_zone(config.zone.clone().unwrap_or_default());
    let identity = Arc::new(identity.of_process(rand::random_range(1..=u64::MAX)));
    let network = Network::start(
        NetConfig {
            names: names.clone(),
            tls: config.tls.clone(),
            ..NetConfig::default()
        },
        bound,
        Arc::clone(&identity),
        inbound,
        shutdown.clone(),
    );
    for (peer, ip) in store.ips()? {
        network.last_ips().set(peer, ip);
    }
    for (peer, address) in store.addresses()? {
        network.set_peer(peer, &address, 0);
    }
    Ok((identity, network))
}
