//! Carries out an ordered recovery, before the node opens anything else. It builds a new node in a new cluster from the old
//! node's data. The old members cannot reach the new node, because both its id and the id of its cluster are new.

use std::error::Error;
use std::path::Path;

use flotte_cluster_datadir::{Store, StoreError, recovery};
use flotte_cluster_journal::Journal;
use flotte_cluster_process::fatal::{FatalSignal, RECOVERY_FAILED};
use flotte_cluster_raft::{NodeInfo, Replicas, SnapshotStore};
use flotte_cluster_state::group::{GroupMachine, PayloadDir};
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::machine::Machine as _;
use flotte_proto::Member;
use tracing::{error, info, warn};

use crate::config::Config;
use crate::runtime::members::replicas::log_ends;

type Failure = Box<dyn Error + Send + Sync>;

/// Opens the data directory, and recovers first if that was ordered. If the recovery fails, the old node starts, and the reason
/// is returned. An exit would repeat at each start, and in a container nobody could withdraw the order.
pub async fn open_store(config: &Config) -> Result<(Store, Option<String>), StoreError> {
    let dir = &config.data_dir;
    let failed = |e| StoreError::Io(dir.clone(), e);
    let store = match config.rejoin {
        true => Store::open_or_renew(dir)?,
        false => Store::open(dir)?,
    };
    let Some(staging) = recovery::begin(dir).map_err(failed)? else {
        return Ok((store, None));
    };
    info!("recovering: building a cluster of one from the data of this node");
    if let Err(why) = build(config, &store, &staging).await {
        let problem = format!("{RECOVERY_FAILED}: {why}");
        error!("{problem}");
        recovery::cancel(dir).map_err(failed)?;
        return Ok((store, Some(problem)));
    }
    recovery::commit(dir).map_err(failed)?;
    drop(store);
    let store = Store::open(dir)?;
    let cluster = NodeId(store.cluster_id()?);
    warn!(%cluster, "recovered: this node is the only member of a new cluster");
    Ok((store, None))
}

/// Writes the new data directory. It holds the meta group and one session group in memory at a time.
async fn build(config: &Config, old_store: &Store, staging: &Path) -> Result<(), Failure> {
    let old_id = old_store.node_id()?;
    let id = {
        let store = Store::open(staging)?;
        let id = store.node_id()?;
        store.set_cluster_id(id.0)?;
        store.set_clock_leads(&old_store.clock_leads()?)?;
        id
    };
    // The node's Up replaces the address and adds the rest.
    let founder = Member {
        node_id: id.0,
        name: config.node_name.clone(),
        advertise: config.advertise.clone().unwrap_or_default(),
        feature_level: config.feature_level.number(),
        ..Member::default()
    };
    let info = NodeInfo::from(&founder);
    let (old, new) = (open(config, &config.data_dir)?, open(config, staging)?);
    let failed = |group| move |error| format!("group {group}: {error}");
    let meta = MetaMachine::default();
    let replayed = old.replay(GroupId::META, &meta);
    replayed.map_err(failed(GroupId::META))?;
    if meta.read().cluster_id() == 0 {
        return Err("this node has no data of a cluster".into());
    }
    let held = log_ends(&old, &meta.read(), old_id);
    let start = old.start_above();
    meta.recover(founder, start.index);
    let groups: Vec<GroupId> = meta.read().placement().keys().copied().collect();
    let (mut machines, mut lanes) = (Vec::new(), Vec::new());
    let (dir, memory) = (staging.join("payloads"), config.queue_memory_bytes);
    let payloads = PayloadDir::open(dir, memory, FatalSignal::new())?;
    for group in groups {
        let machine = GroupMachine::watched(group, Default::default(), Some(payloads.clone()))
            .with_chunks(old.snapshots.chunks());
        if held.contains_key(&group) {
            old.replay(group, &machine).map_err(failed(group))?;
        }
        machine.recover(start.index);
        lanes.extend(machine.read().wanted_lanes());
        machines.push((group, machine));
    }
    let count = meta.read().settings().session_groups;
    for (group, machine) in machines {
        machine.recover_lanes(group, count, &lanes);
        let nodes = machine.read().proposers();
        meta.recover_group(group, nodes, machine.read().wanted_routes());
        new.snapshots
            .chunks()
            .import(old.snapshots.chunks(), &machine.freeze().chunks())
            .map_err(failed(group))?;
        let seeded = new.seed(group, start, id, info.clone(), &machine).await;
        seeded.map_err(failed(group))?;
    }
    let seeded = new.seed(GroupId::META, start, id, info, &meta).await;
    Ok(seeded.map_err(failed(GroupId::META))?)
}

fn open(config: &Config, dir: &Path) -> Result<Replicas, Failure> {
    Ok(Replicas {
        journal: Journal::open(&dir.join("journal"), config.disk.journal.clone())?,
        snapshots: SnapshotStore::open(&dir.join("snapshots"))?,
    })
}
