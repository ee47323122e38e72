//! The cluster state and components of a node that live as long as the process.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use flotte_proto::{Member, ProbeRequest};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::address_check::Newcomers;
use super::discovery::Discovery;
use super::disk::Disk;
use super::draining::Drains;
use super::incarnation::Life;
use super::leases::Leases;
use super::outages::Outages;
use super::remote_reader::RemoteReads;
use crate::config::Config;
use crate::group::{GroupMachine, PayloadDir};
use crate::id::{GroupId, NodeId};
use crate::leader::Leader;
use crate::lease::Lease;
use crate::log_limit::LogLimit;
use crate::membership::Bootstrap;
use crate::meta::MetaMachine;
use crate::net::{Identity, Network};
use crate::port::Local;
use crate::raft::{Death, Group, GroupStatus, Host};
use crate::store::Store;

/// A session group of which this node holds a replica.
#[derive(Clone)]
pub struct Replica {
    pub(super) group: Group,
    pub(super) machine: Arc<GroupMachine>,
    pub(super) leader: Leader,
    /// Cancelled when the replica is removed from this node.
    pub(super) stop: CancellationToken,
    /// A random id that distinguishes this replica from later local replicas of the same group.
    pub(super) token: u64,
}

/// Keys of rate-limited log lines, which repeat while their cause lasts.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Line {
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
}

/// One node's part in the cluster.
pub struct Node {
    pub(super) config: Config,
    pub(super) id: NodeId,
    pub(super) identity: Arc<Identity>,
    pub(super) store: Store,
    /// Resources that all groups of this node share.
    pub(super) host: Host,
    /// The directory for the payloads of long queues.
    pub(super) payloads: PayloadDir,
    pub(super) network: Network,
    pub(super) meta: Arc<MetaMachine>,
    pub(super) meta_group: Group,
    pub(super) meta_leader: Leader,
    pub(super) leases: Leases,
    pub(super) lease: Arc<Lease>,
    pub(super) local: Arc<dyn Local>,
    /// The current incarnation, while the node is Up.
    pub(super) life: RwLock<Option<Arc<Life>>>,
    pub(super) groups: RwLock<BTreeMap<GroupId, Replica>>,
    /// Lets local clients read their durable sessions.
    pub(super) afar: RemoteReads,
    /// Provides the addresses to probe for a cluster.
    pub(super) discovery: Discovery,
    /// Decides who founds the cluster while this node is empty.
    pub(super) bootstrap: Mutex<Bootstrap>,
    pub(super) newcomers: Newcomers,
    /// What the node is doing or waiting for, as text for operators.
    pub(super) progress: Mutex<String>,
    pub(super) lines: Mutex<LogLimit<Line>>,
    /// Incremented whenever an incarnation comes Up or ends.
    pub(super) lives: watch::Sender<u64>,
    pub(super) drains: Drains,
    /// Recent losses of the lease or of a quorum, for logging.
    pub(super) outages: Outages,
    /// This node has left the cluster permanently.
    pub(super) left: AtomicBool,
    pub(super) disk: Disk,
    /// Cancelled before this node proposes its final command, so that no new incarnation comes Up afterwards.
    pub(super) leaving: CancellationToken,
    pub(super) started_ms: AtomicU64,
    pub(super) shutdown: CancellationToken,
}

impl Node {
    pub(crate) fn id(&self) -> NodeId {
        self.id
    }

    pub(crate) fn advertise(&self) -> String {
        self.identity.hello().advertise
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    pub(crate) fn lease(&self) -> &Arc<Lease> {
        &self.lease
    }

    pub(crate) fn meta(&self) -> &Arc<MetaMachine> {
        &self.meta
    }

    pub(crate) fn meta_group(&self) -> &Group {
        &self.meta_group
    }

    pub(crate) fn network(&self) -> &Network {
        &self.network
    }

    pub(crate) fn disk(&self) -> &Disk {
        &self.disk
    }

    pub(crate) fn local(&self) -> &Arc<dyn Local> {
        &self.local
    }

    pub(crate) fn leases(&self) -> &Leases {
        &self.leases
    }

    /// The current incarnation, while the node is Up.
    pub(crate) fn life(&self) -> Option<Arc<Life>> {
        self.life.read().clone()
    }

    /// Resolves when this node is Up and holds its lease.
    pub(crate) async fn up(&self) {
        let mut lives = self.lives.subscribe();
        loop {
            lives.borrow_and_update();
            if self.life().is_some() && self.lease.held() {
                return;
            }
            // Poll for the lease: it arrives with the first renewal after the Up.
            let _ =
                tokio::time::timeout(std::time::Duration::from_millis(20), lives.changed()).await;
        }
    }

    /// Resolves when this node has applied a meta index.
    pub(crate) async fn meta_applied(&self, index: u64) {
        if self.meta_group.wait_applied(index).await.is_err() {
            // The meta group has stopped, so the process is exiting.
            futures::future::pending::<()>().await;
        }
    }

    /// Returns the group's leader according to the local replica, and the local handle that accepts the group's batches.
    pub(super) fn leader_of(&self, group: GroupId) -> (Option<NodeId>, Option<Leader>) {
        if group == GroupId::META {
            return (
                self.meta_group.status().leader,
                Some(self.meta_leader.clone()),
            );
        }
        match self.groups.read().get(&group) {
            Some(replica) => (replica.group.status().leader, Some(replica.leader.clone())),
            None => (None, None),
        }
    }

    /// The highest epoch that this node has seen in a session group, or `None` without a local replica.
    pub(crate) fn last_epoch(&self, group: GroupId) -> Option<u64> {
        let groups = self.groups.read();
        groups
            .get(&group)
            .map(|replica| replica.machine.last_epoch())
    }

    /// Returns a session group's local state once it has applied `index`, or `None` without a local replica.
    pub(crate) async fn replica_at(&self, group: GroupId, index: u64) -> Option<Arc<GroupMachine>> {
        let replica = self.groups.read().get(&group).cloned()?;
        replica.group.wait_applied(index).await.ok()?;
        Some(replica.machine)
    }

    /// Like `replica_at`, but does not wait: returns `None` if the replica has not applied `index` yet.
    pub(crate) fn replica_beyond(&self, group: GroupId, index: u64) -> Option<Arc<GroupMachine>> {
        let groups = self.groups.read();
        let replica = groups.get(&group)?;
        let is_there = replica.group.applied() >= index;
        is_there.then(|| Arc::clone(&replica.machine))
    }

    /// The state of a session group's local replica, if there is one.
    pub(crate) fn machine_of(&self, group: GroupId) -> Option<Arc<GroupMachine>> {
        let groups = self.groups.read();
        groups
            .get(&group)
            .map(|replica| Arc::clone(&replica.machine))
    }

    /// The states of all local replicas of session groups.
    pub(crate) fn machines(&self) -> Vec<Arc<GroupMachine>> {
        let groups = self.groups.read();
        let machines = groups.values().map(|replica| &replica.machine);
        machines.cloned().collect()
    }

    /// Resolves when the local replica sees a leader other than `leader`.
    pub(super) fn succeeded(
        &self,
        group: GroupId,
        leader: NodeId,
    ) -> impl Future<Output = ()> + Send + use<> {
        let status = match group {
            GroupId::META => Some(self.meta_group.watch()),
            _ => self
                .groups
                .read()
                .get(&group)
                .map(|replica| replica.group.watch()),
        };
        async move {
            let is_other = |known: &GroupStatus| known.leader.is_some_and(|other| other != leader);
            if let Some(mut status) = status
                && status.wait_for(is_other).await.is_ok()
            {
                return;
            }
            std::future::pending().await
        }
    }

    /// Picks a random other node with a replica of the group. Used if the local replica is missing or knows no leader.
    pub(super) fn any_replica_of(&self, group: GroupId) -> Option<NodeId> {
        let meta = self.meta.read();
        let members: Vec<NodeId> = match group {
            GroupId::META => meta.members().keys().copied().collect(),
            _ => meta.placement().get(&group)?.members.clone(),
        };
        let others: Vec<NodeId> = members
            .into_iter()
            .filter(|node| *node != self.id)
            .collect();
        let turn = usize::try_from(rand::random::<u32>()).unwrap_or(0);
        others.get(turn % others.len().max(1)).copied()
    }

    /// Gives up the lease and raises a fatal error, because this node can no longer act correctly.
    pub(crate) fn die(&self, death: Death) {
        self.lease.retire();
        self.host.fatal.raise(death);
    }

    /// Stops a permanently banned node and marks its data directory as unusable. Otherwise each restart would raise the
    /// incarnation, until the cluster might mistake it for a newer one.
    pub(super) fn die_banned(&self, why: impl Into<String>) {
        if self.leaving.is_cancelled() {
            // During shutdown this is expected: proposals after the node's final command are rejected too.
            return;
        }
        let why = why.into();
        if let Err(error) = self.store.set_refused(&why) {
            warn!(%error, "it is not written down here that the cluster refuses this node");
        }
        self.die(Death::Refused(why));
    }

    pub(crate) async fn fatal(&self) -> Death {
        self.host.fatal.raised().await
    }

    pub(super) fn progress(&self, what: impl Into<String>) {
        *self.progress.lock() = what.into();
    }

    /// Rate-limits a repeating log line. Returns the number of occurrences if the line should be logged now.
    pub(super) fn is_due(&self, line: Line) -> Option<u64> {
        self.lines.lock().handle(line, Instant::now())
    }

    /// The display name of a member, or the id of a non-member.
    pub(super) fn name_of(&self, id: NodeId) -> String {
        self.meta.read().name_of(id)
    }

    pub(super) fn names_of<'a>(&self, ids: impl IntoIterator<Item = &'a NodeId>) -> String {
        let names: Vec<String> = ids.into_iter().map(|id| self.name_of(*id)).collect();
        names.join(", ")
    }

    /// A request that only introduces this node.
    pub(super) fn introduction(&self) -> ProbeRequest {
        let bootstrap_expect = self.config.expect();
        ProbeRequest {
            hello: Some(self.identity.hello()),
            bootstrap_expect,
            ..ProbeRequest::default()
        }
    }

    /// Passes the members' addresses to the network and saves them for the next start. Forgets removed members, because other
    /// nodes may now use their addresses.
    pub(super) fn take_addresses<'a>(&self, members: impl Iterator<Item = &'a Member>) {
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
            self.network.remove_peer(id);
            known.remove(&id);
        }
        if known != before {
            let list: Vec<_> = known.into_iter().collect();
            match self.store.set_addresses(&list) {
                // The next membership check retries the write.
                Err(e) if e.is_full() => {}
                Err(e) => self.die(Death::Disk(e.to_string())),
                Ok(()) => {}
            }
        }
    }

    /// The wall-clock time at which this node started, in ms.
    pub(super) fn started_ms(&self) -> u64 {
        self.started_ms.load(Ordering::Relaxed)
    }
}
