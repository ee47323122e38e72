//! Starts a node: opens the storage, the network and the meta group.

use std::io;
use std::sync::Arc;

use flotte_cluster_datadir::quarantine::{Cause, Quarantine};
use flotte_cluster_datadir::{Observed, Store, StoreError};
use flotte_cluster_journal::{Journal, JournalError};
use flotte_cluster_net::{Claims, Identity, NameError, Names, NetConfig, NetError, Network};
use flotte_cluster_process::fatal::FatalSignal;
use flotte_cluster_process::task::Tasks;
use flotte_cluster_raft::{Group, GroupConfig, Host, Replicas, SnapshotError, SnapshotStore};
use flotte_cluster_state::group::PayloadDir;
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_steps::lease::Lease;
use flotte_cluster_steps::membership::Bootstrap;
use flotte_cluster_types::id::GroupId;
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
    /// The data must not take part in the cluster. `heal` may replace it.
    #[error("{0}; {advice}", advice = .0.cause.advice())]
    Quarantined(Quarantine),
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
    let (store, recovery_failure) = open_store(&config).await.map_err(quarantine_if_damaged)?;
    let fork = check_quarantine(&config)?;
    let (id, observed) = (store.node_id()?, Observed::read(&config.data_dir));
    let Replicas { journal, snapshots } =
        open_replicas(&config, &observed).map_err(quarantine_if_damaged)?;
    config.joins(store.joined()?);
    let net = net_config(&config)?;
    let names = net.names.clone();
    let fatal = FatalSignal::new();
    let dir = config.data_dir.join("payloads");
    let payloads = PayloadDir::open(dir, config.queue_memory_bytes, fatal.clone());
    let payloads = payloads.map_err(StartError::Payloads)?;
    let inbound = Arc::new(Inbound::default());
    let network = open_network(&config, &store, &journal, net, inbound.clone(), &shutdown).await?;
    network.journal_ends().restore(observed.peers);
    match fork {
        Some(fork) => network.isolate(fork.why),
        None => call_saved_peers(&store, &network)?,
    }
    let commits = Arc::new(observed.commits);
    let host = Host {
        node_id: id,
        journal,
        snapshots,
        network,
        fatal,
        commits,
    };
    let bootstrap = Bootstrap::new(id, config.expect(), store.grant()?, store.attempt()?);
    let recovery = Recovery::new(recovery_failure, payloads.clone());
    let node = start_node(config, store, host, recovery, local, shutdown).await?;
    let runtime = Arc::new(Runtime::new(Arc::new(node), names, bootstrap));
    inbound.set(Arc::clone(&runtime));
    runtime.spawn_tasks(payloads);
    Ok(runtime)
}

/// Starts the meta group, and builds the state that the tasks share.
async fn start_node(
    config: Config,
    store: Store,
    host: Host,
    recovery: Recovery,
    local: Arc<dyn Local>,
    shutdown: CancellationToken,
) -> Result<Node, StartError> {
    let (id, network, meta) = (
        host.node_id,
        host.network.clone(),
        Arc::new(MetaMachine::default()),
    );
    let meta_group = Group::start(GroupId::META, GroupConfig::meta(), meta.clone(), &host).await?;
    let tasks = Tasks::new(shutdown.clone());
    let remote = RemoteReads::new(id, network.clone(), Arc::clone(&meta), tasks);
    Ok(Node {
        meta_leader: start_meta_leader(&meta_group, &meta, &shutdown),
        lease: Arc::new(Lease::default()),
        incarnation: RwLock::default(),
        groups: RwLock::default(),
        remote: Arc::new(remote),
        devices: Default::default(),
        captures: Default::default(),
        progress: Mutex::new("starting".into()),
        without_quorum: Mutex::default(),
        lagging: Mutex::default(),
        full_members: Mutex::default(),
        lines: Mutex::default(),
        incarnations: watch::channel(0).0,
        draining: Default::default(),
        retained_budget: config.retained_budget.into(),
        disk: Default::default(),
        disk_reports: Default::default(),
        backlogs: Backlogs::new(&config.backlogs),
        verdicts: Default::default(),
        recovery,
        leaving: Default::default(),
        host,
        config,
        id,
        identity: Arc::clone(network.identity()),
        store,
        network,
        meta,
        meta_group,
        local,
        shutdown,
    })
}

/// Fails if the data is in quarantine. Only a forked node starts, so that it can be recovered. Its record is returned.
fn check_quarantine(config: &Config) -> Result<Option<Quarantine>, StartError> {
    let dir = &config.data_dir;
    let failed = |e| StoreError::Io(dir.clone(), e);
    match Quarantine::read(dir).map_err(failed)? {
        Some(fork) if fork.cause == Cause::Forked => return Ok(Some(fork)),
        Some(_) if config.accept_old_disk => Quarantine::remove(dir).map_err(failed)?,
        Some(quarantine) => return Err(StartError::Quarantined(quarantine)),
        None => {}
    }
    Ok(None)
}

fn open_replicas(config: &Config, observed: &Observed) -> Result<Replicas, StartError> {
    let mut journal = config.disk.journal.clone();
    if !config.accept_old_disk {
        journal.synced_min = observed.synced;
    }
    let replicas = Replicas {
        journal: Journal::open(&config.data_dir.join("journal"), journal)?,
        snapshots: SnapshotStore::open(&config.data_dir.join("snapshots"))?,
    };
    replicas.verify_snapshots()?;
    replicas.snapshots.chunks().expect_repairs();
    Ok(replicas)
}

/// An unknown format or a failed read is no damage: another version or a later start may succeed.
fn quarantine_if_damaged(error: impl Into<StartError>) -> StartError {
    let why = match error.into() {
        StartError::Store(error @ StoreError::Corrupt(..)) => error.to_string(),
        StartError::Journal(error @ JournalError::Corrupt { .. }) => error.to_string(),
        StartError::Snapshots(error @ SnapshotError::Corrupt { .. }) => error.to_string(),
        other => return other,
    };
    StartError::Quarantined(Quarantine {
        cause: Cause::Damaged,
        why,
    })
}

pub(super) fn net_config(config: &Config) -> Result<NetConfig, StartError> {
    let names = config
        .dns_server
        .map_or_else(|| Ok(Names::system()), Names::of_server);
    Ok(NetConfig {
        names: names.map_err(StartError::Names)?,
        tls: config.tls.clone(),
        ..NetConfig::default()
    })
}

fn start_meta_leader(
    group: &Group,
    meta: &Arc<MetaMachine>,
    shutdown: &CancellationToken,
) -> Leader {
    let (time, no_copies) = (Arc::clone(meta.time()), Box::new(|| (0, None)));
    Leader::start(
        group.clone(),
        time,
        Arc::clone(meta),
        no_copies,
        shutdown.clone(),
    )
}

/// Binds the cluster port.
async fn open_network(
    config: &Config,
    store: &Store,
    journal: &Journal,
    net: NetConfig,
    inbound: Arc<Inbound>,
    shutdown: &CancellationToken,
) -> Result<Network, StartError> {
    let bound = Network::bind(config.bind).await?;
    let local = || bound.local_addr().to_string();
    let advertise = config.advertise.clone().unwrap_or_else(local);
    if config.accept_old_disk {
        store.skip_incarnations()?;
    }
    let claims = Claims {
        cluster_id: store.cluster_id()?,
        incarnation: store.next_incarnation()?,
    };
    let identity = Identity::new(store.node_id()?, &config.node_name, &advertise, claims);
    let identity = identity
        .knowing(config.feature_level)
        .bound_to(bound.local_addr().ip());
    let identity = identity.in_zone(config.zone.clone().unwrap_or_default());
    let identity = identity
        .of_process(rand::random_range(1..=u64::MAX))
        .with_journal(journal.synced());
    if config.accept_old_disk {
        identity.trust_disk();
    }
    Ok(Network::start(
        net,
        bound,
        Arc::new(identity),
        inbound,
        shutdown.clone(),
    ))
}

fn call_saved_peers(store: &Store, network: &Network) -> Result<(), StoreError> {
    for (peer, ip) in store.ips()? {
        network.last_ips().set(peer, ip);
    }
    for (peer, address) in store.addresses()? {
        network.set_peer(peer, &address, 0);
    }
    Ok(())
}
