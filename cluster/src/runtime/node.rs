//! The cluster state and components of a node that live as long as the process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use flotte_cluster_datadir::Store;
use flotte_cluster_datadir::quarantine::{Cause, Quarantine};
use flotte_cluster_net::{Identity, Network};
use flotte_cluster_process::fatal::FatalError;
use flotte_cluster_process::log_limit::LogLimit;
use flotte_cluster_raft::{Group, Host};
use flotte_cluster_state::group::{GroupMachine, PayloadDir};
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_steps::lease::Lease;
use flotte_cluster_types::id::{GroupId, NodeId, NodeRef};
use flotte_proto::{LaggingReplica, Member, ProbeRequest};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::backlog_limits::Backlogs;
use super::captures::Captures;
use super::devices::Devices;
use super::incarnation::Incarnation;
use super::members::unfit_groups::Verdicts;
use super::quarantine::probes::Reports;
use super::remote_replicas::RemoteReads;
use super::scrub::Scrubs;
use crate::config::Config;
use crate::disk_space::Usage;
use crate::leader::Leader;
use crate::local::Local;

/// A session group of which this node holds a replica.
#[derive(Clone)]
pub struct Replica {
    pub group: Group,
    pub machine: Arc<GroupMachine>,
    pub leader: Leader,
    /// Cancelled when the replica is removed from this node.
    pub stop: CancellationToken,
    /// A random id that distinguishes this replica from later local replicas of the same group.
    pub token: u64,
}

/// Keys of rate-limited log lines, which repeat while their cause lasts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogKey {
    /// The membership change of a group is stuck.
    Unchanged(GroupId),
    /// A cluster cannot be founded, for this reason.
    NotFounded(String),
    /// This node gives up the meta leadership because it has no lease.
    MetaGivenUp,
    /// A group is moving to these nodes.
    Moves(GroupId, Vec<NodeId>),
    /// A member is being removed.
    Forgotten(NodeId),
    /// A link from this peer was rejected.
    LinkRefused(NodeId),
    /// A recovered cluster and the cluster that it has replaced both run.
    Rival,
    /// A retained message does not fit into the store.
    RetainedBudget,
    /// No replica of a group answers a read of its retained messages.
    SilentGroup(GroupId),
    /// The local replica of a group differs from that of its leader.
    Differs(GroupId),
    /// A member is in quarantine, or another process has its id.
    BadDisk(NodeId),
    /// A group has outgrown this node, which can give it up or not.
    Outgrown(GroupId, bool),
}

/// What a node keeps for the recovery from a lost majority.
pub struct Recovery {
    /// Why the recovery at the start of this process failed.
    pub failure: Option<String>,
    /// For the copies of replicas that a plan builds.
    pub payloads: PayloadDir,
    /// Held while a plan builds such copies, because they take much memory.
    pub planning: Arc<tokio::sync::Mutex<()>>,
    /// The last meeting of a recovered cluster and the cluster that it has replaced, as text for operators.
    pub rival: Mutex<Option<(Instant, String)>>,
}

impl Recovery {
    pub fn new(failure: Option<String>, payloads: PayloadDir) -> Self {
        Self {
            failure,
            payloads,
            planning: Arc::default(),
            rival: Mutex::default(),
        }
    }
}

/// The state of this node's disk at the last check.
#[derive(Debug, Default)]
pub struct Disk {
    pub is_full: AtomicBool,
    /// A damaged file is not replaced yet.
    pub is_damaged: AtomicBool,
    pub scrubs: Scrubs,
    /// This node is sending its clients to other nodes that have disk space.
    pub sheds: AtomicBool,
    pub usage: Mutex<Usage>,
    /// The groups whose disks are full, on whichever nodes, as of the last lease.
    full_groups: RwLock<Vec<GroupId>>,
    /// Each publish asks this, so it takes no lock.
    has_full_groups: AtomicBool,
    /// See [`Disk::lends`].
    lent_bytes: AtomicUsize,
}

impl Disk {
    /// Tells whether requests that need disk space must be rejected.
    pub fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub fn has_full_groups(&self) -> bool {
        self.has_full_groups.load(Ordering::Relaxed)
    }

    pub fn full_groups(&self) -> Vec<GroupId> {
        self.full_groups.read().clone()
    }

    /// Tells whether this node must give a group no new data.
    pub fn is_full_for(&self, group: GroupId) -> bool {
        self.is_full() || self.has_full_groups() && self.full_groups.read().contains(&group)
    }

    /// Tells whether a message that cannot be refused may enter a full group. Some may, so that wills still reach their readers.
    pub fn lends(&self, message_bytes: usize) -> bool {
        const LENT_BYTES_MAX: usize = 4 << 20;
        const ENTRY_BYTES: usize = 256;
        let take =
            |lent: usize| (lent < LENT_BYTES_MAX).then(|| lent + message_bytes + ENTRY_BYTES);
        let lent = &self.lent_bytes;
        lent.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take)
            .is_ok()
    }

    /// Waits until the group is not full.
    pub async fn space_for(&self, group: GroupId) {
        while self.is_full_for(group) {
            tokio::time::sleep(flotte_cluster_process::tick::SLOW).await;
        }
    }

    pub fn set_full_groups(&self, groups: Vec<GroupId>) {
        if groups.is_empty() && !self.is_full() {
            self.lent_bytes.store(0, Ordering::Relaxed);
        }
        self.has_full_groups
            .store(!groups.is_empty(), Ordering::Relaxed);
        *self.full_groups.write() = groups;
    }

    pub fn usage(&self) -> Usage {
        *self.usage.lock()
    }
}

/// The state that all tasks of a node share. Membership, client duties and status build on it.
pub struct Node {
    pub config: Config,
    pub id: NodeId,
    pub identity: Arc<Identity>,
    pub store: Store,
    /// Resources that all groups of this node share.
    pub host: Host,
    pub network: Network,
    pub meta: Arc<MetaMachine>,
    pub meta_group: Group,
    pub meta_leader: Leader,
    pub lease: Arc<Lease>,
    pub local: Arc<dyn Local>,
    /// The current incarnation, while the node is Up.
    pub incarnation: RwLock<Option<Arc<Incarnation>>>,
    pub groups: RwLock<BTreeMap<GroupId, Replica>>,
    /// Lets local clients read their durable sessions.
    pub remote: Arc<RemoteReads>,
    pub devices: Devices,
    /// What running backups have copied from the local replicas.
    pub captures: Captures,
    /// What the node is doing or waiting for, as text for operators.
    pub progress: Mutex<String>,
    /// The session groups for which no node has confirmed a quorum for some seconds.
    pub without_quorum: Mutex<Vec<GroupId>>,
    /// The replicas that have not caught up, on whichever nodes, as of the last lease.
    pub lagging: Mutex<Vec<LaggingReplica>>,
    /// The members that take no new data, as of the last lease.
    pub full_members: Mutex<Vec<NodeId>>,
    pub lines: Mutex<LogLimit<LogKey>>,
    /// Incremented whenever an incarnation comes Up or ends.
    pub incarnations: watch::Sender<u64>,
    /// An operator has asked this process to drain. The flag outlives incarnations.
    pub draining: AtomicBool,
    /// The memory that this node has for retained messages; 0 means no limit. The upkeep reports a change to the cluster.
    pub retained_budget: AtomicU64,
    pub disk: Disk,
    pub disk_reports: Reports,
    pub backlogs: Backlogs,
    pub verdicts: Verdicts,
    pub recovery: Recovery,
    /// Cancelled before this node proposes its final command, so that no new incarnation comes Up afterwards.
    pub leaving: CancellationToken,
    pub shutdown: CancellationToken,
}

impl Node {
    /// The current incarnation, while the node is Up.
    pub fn incarnation(&self) -> Option<Arc<Incarnation>> {
        self.incarnation.read().clone()
    }

    /// Resolves when this node is Up and holds its lease.
    pub async fn up(&self) {
        let mut incarnations = self.incarnations.subscribe();
        loop {
            incarnations.borrow_and_update();
            if self.incarnation().is_some() && self.lease.held() {
                return;
            }
            // Poll for the lease: it arrives with the first renewal after the Up.
            let _ =
                tokio::time::timeout(std::time::Duration::from_millis(20), incarnations.changed())
                    .await;
        }
    }

    /// Resolves when this node has applied a meta index.
    pub async fn meta_applied(&self, index: u64) {
        if self.meta_group.wait_applied(index).await.is_err() {
            // The meta group has stopped, so the process is exiting.
            futures::future::pending::<()>().await;
        }
    }

    /// The local replica of a session group.
    pub fn replica(&self, id: GroupId) -> Option<Replica> {
        self.groups.read().get(&id).cloned()
    }

    /// The local part of the meta group or of a session group.
    pub fn group(&self, id: GroupId) -> Option<Group> {
        match id {
            GroupId::META => Some(self.meta_group.clone()),
            _ => Some(self.groups.read().get(&id)?.group.clone()),
        }
    }

    pub fn session_groups(&self) -> Vec<Group> {
        let held = self.groups.read();
        held.values().map(|replica| replica.group.clone()).collect()
    }

    /// The local session groups and the meta group.
    pub fn all_groups(&self) -> Vec<Group> {
        let mut groups = self.session_groups();
        groups.push(self.meta_group.clone());
        groups
    }

    /// Tells whether clients and leaderships should move away, on an operator's request or because the disk is full.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire) || self.disk.sheds.load(Ordering::Relaxed)
    }

    /// The state of a session group's local replica, if there is one.
    pub fn machine_of(&self, group: GroupId) -> Option<Arc<GroupMachine>> {
        Some(Arc::clone(&self.groups.read().get(&group)?.machine))
    }

    /// The states of all local replicas of session groups.
    pub fn machines(&self) -> Vec<Arc<GroupMachine>> {
        let groups = self.groups.read();
        let machines = groups.values().map(|replica| &replica.machine);
        machines.cloned().collect()
    }

    /// Gives up the lease and raises a fatal error, because this node can no longer act correctly.
    pub fn die(&self, death: FatalError) {
        self.lease.retire();
        self.host.fatal.raise(death);
    }

    /// Stops a permanently banned node and marks its data directory as unusable. Otherwise each restart would raise the
    /// incarnation, until the cluster might mistake it for a newer one.
    pub fn die_banned(&self, why: impl Into<String>) {
        if self.leaving.is_cancelled() {
            // During shutdown this is expected: proposals after the node's final command are rejected too.
            return;
        }
        // With `cluster.rejoin`, the record below would make the next start leave a quarantine without any check.
        if self.fork().is_some() || self.host.fatal.reason().is_some() {
            return;
        }
        let why = why.into();
        if let Err(error) = self.store.set_refused(&why) {
            warn!(%error, "cannot record on disk that the cluster refuses this node");
        }
        self.die(FatalError::Refused(why));
    }

    /// Stops a node whose disk is a copy, and marks its data directory.
    pub fn die_in_quarantine(&self, quarantine: &Quarantine) {
        if self.fork().is_some() || self.host.fatal.reason().is_some() {
            return;
        }
        self.record(quarantine);
        let why = format!("{}; {}", quarantine.why, quarantine.cause.advice());
        // Service managers start a refused node again, and that start can heal it.
        self.die(if quarantine.cause == Cause::Cloned {
            FatalError::State(why)
        } else {
            FatalError::Refused(why)
        });
    }

    pub fn record(&self, quarantine: &Quarantine) {
        if let Err(error) = quarantine.write(self.store.dir()) {
            warn!(%error, "cannot record the quarantine on disk");
        }
    }

    /// Set if this node holds commits that its cluster has lost.
    pub fn fork(&self) -> Option<Quarantine> {
        let why = self.network.isolation()?.to_owned();
        Some(Quarantine {
            cause: Cause::Forked,
            why,
        })
    }

    pub fn progress(&self, what: impl Into<String>) {
        *self.progress.lock() = what.into();
    }

    /// Rate-limits a repeating log line. Returns the number of occurrences if the line should be logged now.
    pub fn is_due(&self, line: LogKey) -> Option<u64> {
        self.lines.lock().handle(line, Instant::now())
    }

    /// The display name of a member, or the id of a non-member.
    pub fn name_of(&self, id: NodeId) -> String {
        self.meta.read().name_of(id)
    }

    pub fn names_of<'a>(&self, ids: impl IntoIterator<Item = &'a NodeId>) -> String {
        let names: Vec<String> = ids.into_iter().map(|id| self.name_of(*id)).collect();
        names.join(", ")
    }

    /// A request that only introduces this node.
    pub fn introduction(&self) -> ProbeRequest {
        let bootstrap_expect = self.config.expect();
        ProbeRequest {
            hello: Some(self.identity.hello()),
            bootstrap_expect,
            quarantine: self.fork().map(|fork| fork.to_string()).unwrap_or_default(),
            ..ProbeRequest::default()
        }
    }

    /// Passes the members' addresses to the network and saves them for the next start. Forgets removed members, because other
    /// nodes may now use their addresses.
    pub fn take_addresses<'a>(&self, members: impl Iterator<Item = &'a Member>) {
        let mut known: BTreeMap<NodeId, String> = self
            .store
            .addresses()
            .unwrap_or_default()
            .into_iter()
            .collect();
        let before = known.clone();
        for member in
            members.filter(|member| member.node_id != self.id.0 && !member.advertise.is_empty())
        {
            let id = NodeId(member.node_id);
            self.network
                .set_peer(id, &member.advertise, member.incarnation);
            known.insert(NodeId(member.node_id), member.advertise.clone());
        }
        let gone: Vec<NodeId> = {
            let meta = self.meta.read();
            let called = self.network.peers().into_iter().map(|(id, _)| id);
            called.filter(|id| meta.is_banned(*id)).collect()
        };
        for id in gone {
            if let Some((incarnation, at)) = self.network.remove_peer(id) {
                self.devices
                    .ends
                    .note_sign(NodeRef::new(id.0, incarnation), at);
            }
            known.remove(&id);
        }
        if known != before {
            let list: Vec<_> = known.into_iter().collect();
            match self.store.set_addresses(&list) {
                // The next membership check retries the write.
                Err(e) if e.is_full() => {}
                Err(e) => self.die(FatalError::Disk(e.to_string())),
                Ok(()) => {}
            }
        }
    }
}
