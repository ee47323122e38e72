//! A consensus group, as the rest of the node uses it.

mod compaction;
mod learners;
mod start;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_net::Priority;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::machine::Machine;
use flotte_cluster_types::replica::{GroupStatus, INDEX_STEP, LogPosition, ProposeError, Role};
use flotte_proto::{RaftRequest, RaftResponse};
use futures::future::BoxFuture;
use learners::Learners;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{
    ClientWriteError, InitializeError as LibraryInitializeError, LinearizableReadError, RaftError,
};
use openraft::raft::ClientWriteResult;
use openraft::{ChangeMembers, ReadPolicy};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::apply::{Progress, Raft};
use super::config::GroupConfig;
use super::holds::Holds;
use super::host::Host;
use super::inbound::Inbound;
use super::purges::Purges;
use super::rounds::Rounds;
use super::snapshot::GroupSnapshots;
use super::types::{Command, NodeInfo, Reply, Types};
use crate::status::{
    InitializeError, MembershipError, ReadError, StartError, Stopped, SubmitError, TransferError,
};

/// This node's replica of a group. Clones share it.
#[derive(Clone)]
pub struct Group {
    inner: Arc<Inner>,
}

struct Inner {
    id: GroupId,
    config: GroupConfig,
    host: Host,
    raft: Raft,
    purges: Purges,
    holds: Holds,
    learners: Mutex<Learners>,
    inbound: Arc<Inbound>,
    machine: Arc<dyn Machine>,
    snapshots: Arc<GroupSnapshots>,
    progress: Arc<Progress>,
    status: watch::Receiver<GroupStatus>,
    /// Number of pending reads with `Priority::Now`.
    urgent: Arc<AtomicUsize>,
    rounds: Rounds,
    last_log_at_start: u64,
    /// Cancelled when a shutdown begins.
    stopping: CancellationToken,
    /// Cancelled once the group has stopped.
    stopped: CancellationToken,
}

impl Group {
    /// Restores the replica from its snapshot and log, and starts its tasks on the current runtime. The owner of the network must
    /// set the members' addresses.
    pub fn start(
        id: GroupId,
        config: GroupConfig,
        machine: Arc<dyn Machine>,
        host: &Host,
    ) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(async move {
            let inner = Arc::new(Inner::start(id, config, machine, host).await?);
            Ok(Self { inner })
        })
    }

    pub fn id(&self) -> GroupId {
        self.inner.id
    }

    /// Creates the group with these voters. Every voter may call this, with the same list.
    pub fn initialize(
        &self,
        members: BTreeMap<NodeId, NodeInfo>,
    ) -> BoxFuture<'_, Result<(), InitializeError>> {
        Box::pin(async move {
            let result = self.inner.raft.initialize(members).await;
            result.map_err(|error| match error {
                RaftError::APIError(LibraryInitializeError::NotAllowed(_)) => {
                    InitializeError::NotEmpty
                }
                RaftError::APIError(_) => InitializeError::NotAMember,
                RaftError::Fatal(_) => InitializeError::Stopped,
            })
        })
    }

    /// Tells whether this replica has a log or a vote.
    pub fn is_initialized(&self) -> BoxFuture<'_, Result<bool, Stopped>> {
        Box::pin(async move { self.inner.raft.is_initialized().await.map_err(|_| Stopped) })
    }

    /// Appends an entry if this node is the leader. Entries from one task keep their order. Waits only if the queue is full.
    pub async fn submit(&self, entry: Bytes) -> Result<Pending, SubmitError> {
        self.submit_command(entry.into()).await
    }

    /// Like [`Group::submit`]. But if this node is the only member, the entry commits before it is synced. A power cut can then
    /// take it, together with the lazy entries after it.
    pub async fn submit_lazily(&self, data: Bytes) -> Result<Pending, SubmitError> {
        let lazy_in = self.sole_membership();
        self.submit_command(Command {
            lazy_in,
            ..Command::from(data)
        })
        .await
    }

    /// The index of the current membership, if it has only one member.
    fn sole_membership(&self) -> Option<u64> {
        let metrics = self.inner.raft.metrics();
        let stored = &metrics.borrow_watched().membership_config;
        let is_alone = stored.membership().nodes().count() == 1;
        stored.log_id().filter(|_| is_alone).map(|id| id.index)
    }

    async fn submit_command(&self, command: Command) -> Result<Pending, SubmitError> {
        let entry = &command.data;
        let max = self.inner.config.entry_bytes_max;
        if entry.len() > max {
            return Err(SubmitError::TooLarge {
                size: entry.len(),
                max,
            });
        }
        let (role, leader) = {
            let status = self.inner.status.borrow();
            (status.role, status.leader)
        };
        match role {
            Role::Leader => {}
            Role::Stopped => return Err(SubmitError::Stopped),
            Role::Learner | Role::Follower | Role::Candidate => {
                return Err(SubmitError::NotLeader(leader));
            }
        }
        // The library cannot undo an append that the journal rejects: the process would have to exit.
        if !self.inner.host.journal.has_capacity(entry.len()) {
            return Err(SubmitError::NotLeader(None));
        }
        let (sender, receiver) = oneshot::channel();
        self.inner
            .raft
            .client_write_ff(command, Some(Reply(sender)))
            .await
            .map_err(|_| SubmitError::Stopped)?;
        Ok(Pending { receiver })
    }

    /// Returns an index that a quorum confirmed in a round started after this call. A replica that has applied this index sees
    /// everything committed before the call. Leader only.
    pub fn read_index(&self, priority: Priority) -> BoxFuture<'_, Result<u64, ReadError>> {
        Box::pin(async move {
            let _urgent = (priority == Priority::Now).then(|| Urgent::new(&self.inner.urgent));
            self.inner.rounds.note(Instant::now());
            let linearizer = self.inner.raft.get_read_linearizer(ReadPolicy::ReadIndex);
            match linearizer.await {
                Ok(linearizer) => Ok(linearizer.read_log_id().index()),
                Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                    Err(ReadError::NotLeader(to.leader_id))
                }
                Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                    Err(ReadError::NoQuorum)
                }
                Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
            }
        })
    }

    pub fn status(&self) -> GroupStatus {
        self.inner.status.borrow().clone()
    }

    /// Subscribes to changes of the status.
    pub fn watch(&self) -> watch::Receiver<GroupStatus> {
        self.inner.status.clone()
    }

    /// Whether this node leads the group, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.term_led().is_some()
    }

    /// The term in which this node leads the group, as far as it knows.
    pub fn term_led(&self) -> Option<u64> {
        let status = self.inner.status.borrow();
        (status.role == Role::Leader).then_some(status.term)
    }

    /// Whether this node leads the group, and has applied an entry of its own term. Before that, a new leader may not have applied
    /// all that earlier leaders have committed.
    pub fn is_established_leader(&self) -> bool {
        let led = self.term_led().zip(self.last_commit());
        led.is_some_and(|(term, last)| last.term == term)
    }

    /// The leader, as far as is known here.
    pub fn leader(&self) -> Option<NodeId> {
        self.inner.status.borrow().leader
    }

    /// Index of the last entry that the machine has applied. An atomic read.
    pub fn applied(&self) -> u64 {
        self.inner.progress.applied()
    }

    /// The last entry that this replica holds, and knows as committed.
    pub fn last_commit(&self) -> Option<LogPosition> {
        let last = self.inner.snapshots.history.lock().last()?;
        Some(LogPosition {
            index: last.index,
            term: *last.leader_id,
        })
    }

    /// Resolves once the machine has applied an index.
    pub async fn wait_applied(&self, index: u64) -> Result<(), Stopped> {
        if self.applied() >= index {
            return Ok(());
        }
        // During a long batch, this index may lag a few hundred entries behind `Self::applied`.
        let mut applied = self.inner.progress.watch();
        tokio::select! {
            reached = applied.wait_for(|applied| *applied >= index) => reached.map(drop).map_err(|_| Stopped),
            () = self.inner.stopped.cancelled() => Err(Stopped),
        }
    }

    /// The name and the first address of a member.
    pub fn info_of(&self, id: NodeId) -> Option<NodeInfo> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        membership.get_node(&id).cloned()
    }

    /// The name of a member, or its id if the group knows no name for it.
    pub fn name_of(&self, id: NodeId) -> String {
        let name = self.info_of(id).map(|node| node.name);
        name.filter(|name| !name.is_empty())
            .unwrap_or_else(|| id.to_string())
    }

    /// The index at which the log ended when this replica started.
    pub fn last_log_at_start(&self) -> u64 {
        self.inner.last_log_at_start
    }

    /// The last index that a member has confirmed to this leader.
    pub fn matched(&self, id: NodeId) -> Option<u64> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = *metrics.replication.as_ref()?.get(&id)?;
        matched.map(|matched| matched.index)
    }

    /// The members that are at most `lag_max` entries behind this leader. A learner must also be near in bytes.
    pub fn caught_up(&self, lag_max: u64) -> BTreeSet<NodeId> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let applied = metrics.last_applied.map_or(0, |id| id.index);
        let membership = metrics.membership_config.membership();
        let is_near = |id: NodeId, index: u64| {
            let journal = &self.inner.host.journal;
            let lacks_little = || {
                let bytes_after = |index: u64| journal.bytes_between(self.id(), index, applied);
                self.inner
                    .learners
                    .lock()
                    .is_near(id, index, Instant::now(), bytes_after)
            };
            index + lag_max >= last
                && (membership.voter_ids().any(|voter| voter == id) || lacks_little())
        };
        let matched = metrics.replication.iter().flatten();
        let near = matched
            .filter(|(id, matched)| matched.is_some_and(|matched| is_near(**id, matched.index)));
        near.map(|(id, _)| *id).collect()
    }

    /// The members that are more than `lag_max` entries behind, each with its lag. Empty if this node is not the leader.
    pub fn lagging(&self, lag_max: u64) -> Vec<(NodeId, u64)> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let matched = metrics.replication.iter().flatten();
        // After a recovery, the log does not begin at 0.
        let begin = last - last % INDEX_STEP;
        let lags = matched.map(|(id, matched)| {
            let index = matched.map_or(begin, |matched| matched.index);
            (*id, last.saturating_sub(index))
        });
        lags.filter(|(_, lag)| *lag > lag_max).collect()
    }

    /// About how many bytes of snapshot and log a member still needs. Only the leader knows that.
    pub fn bytes_lacking(&self, id: NodeId) -> u64 {
        let (matched, last) = {
            let metrics = self.inner.raft.metrics();
            let metrics = metrics.borrow_watched();
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(&id)?);
            (
                matched.map(|id| id.index),
                metrics.last_log_index.unwrap_or(0),
            )
        };
        let journal = &self.inner.host.journal;
        let log_after = |index: u64| journal.bytes_between(self.id(), index, last);
        let first = journal.first_index(self.id()).unwrap_or(last + 1);
        match (self.inner.holds.rest(id), matched) {
            (Some((index, rest)), _) if matched < Some(index) => rest + log_after(index),
            (_, Some(index)) if first <= index + 1 => log_after(index),
            _ => self.stored_bytes(),
        }
    }

    /// Adds a node that gets the log but has no vote. Returns once that is committed, not once
    /// the node has caught up.
    pub fn add_learner(
        &self,
        id: NodeId,
        info: NodeInfo,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let added = self.inner.raft.add_learner(id, info, false).await;
            added.map(drop).map_err(membership_error)
        })
    }

    /// Replaces the voters. The new voters must be members already, and removed voters become learners. If an old and a new
    /// majority can be disjoint, the change takes two commits, and this future proposes the second. If it is dropped before that,
    /// the group stays joint ([`GroupStatus::joint`]). One more commit then leads to either the old or the new voters.
    pub fn change_voters(
        &self,
        voters: BTreeSet<NodeId>,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let change = ChangeMembers::ReplaceAllVoters(voters);
            let changed = self.inner.raft.change_membership(change, true).await;
            changed.map(drop).map_err(membership_error)
        })
    }

    /// Takes learners out of the group.
    pub fn remove_learners(
        &self,
        ids: BTreeSet<NodeId>,
    ) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move {
            let change = ChangeMembers::RemoveNodes(ids);
            let changed = self.inner.raft.change_membership(change, false).await;
            changed.map(drop).map_err(membership_error)
        })
    }

    /// Transfers leadership to the voter `to`, or by default to the connected voter with the longest log. Returns once another
    /// node leads. New entries are rejected during the transfer.
    pub fn transfer_leader(
        &self,
        to: Option<NodeId>,
    ) -> BoxFuture<'_, Result<NodeId, TransferError>> {
        Box::pin(async move {
            let mut status = self.watch();
            if !self.is_leader() {
                return Err(TransferError::NotLeader);
            }
            let to = self.successor(to).ok_or(TransferError::NobodyThere)?;
            let trigger = self.inner.raft.trigger();
            trigger
                .transfer_leader(to)
                .await
                .map_err(|_| TransferError::Stopped)?;
            let limit = Duration::from_millis(2 * self.inner.config.election_max_ms);
            let taken_over = |status: &GroupStatus| {
                status.role != Role::Leader
                    && status
                        .leader
                        .is_some_and(|id| id != self.inner.host.node_id)
            };
            match timeout(limit, status.wait_for(taken_over)).await {
                Ok(Ok(status)) => Ok(status.leader.unwrap_or(to)),
                Ok(Err(_)) => Err(TransferError::Stopped),
                Err(_) => Err(TransferError::Timeout(limit)),
            }
        })
    }

    /// The named voter if it is connected. Without a name, the connected voter with the longest log.
    fn successor(&self, named: Option<NodeId>) -> Option<NodeId> {
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref()?;
        let voters = metrics.membership_config.membership().voter_ids();
        voters
            .filter(|id| *id != self.inner.host.node_id)
            .filter(|id| named.is_none_or(|named| named == *id))
            .filter(|id| self.inner.host.network.connected(*id))
            .max_by_key(|id| matched.get(id).copied().flatten())
    }

    /// Answers a request of another member. Call it in the order of arrival. Order-dependent work is done before it returns.
    pub fn handle(&self, from: NodeId, request: RaftRequest) -> BoxFuture<'static, RaftResponse> {
        self.inner.inbound.handle(from, request)
    }

    /// Stops the replica. Everything that it has acknowledged is already on disk.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.stopping.cancel();
            if let Err(error) = self.inner.raft.try_shutdown().await {
                tracing::error!(group = %self.inner.id, %error, "the group did not shut down cleanly");
            }
            self.inner.stopped.cancelled().await;
        })
    }
}

/// A guard that counts one urgent read until it is dropped.
struct Urgent<'a>(&'a AtomicUsize);

impl<'a> Urgent<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::AcqRel);
        Self(count)
    }
}

impl Drop for Urgent<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

fn membership_error(error: RaftError<Types, ClientWriteError<Types>>) -> MembershipError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => {
            MembershipError::NotLeader(to.leader_id)
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => MembershipError::Lost,
        RaftError::APIError(error) => MembershipError::Rejected(error.to_string()),
        RaftError::Fatal(_) => MembershipError::Stopped,
    }
}

/// A submitted entry. Resolves with the machine's reply once this node has applied the entry. Without a quorum it may wait
/// indefinitely. Dropping it does not cancel the entry.
#[derive(Debug)]
pub struct Pending {
    receiver: oneshot::Receiver<ClientWriteResult<Types>>,
}

impl Future for Pending {
    type Output = Result<Bytes, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(match ready!(Pin::new(&mut self.receiver).poll(cx)) {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(ClientWriteError::ForwardToLeader(to))) => {
                Err(ProposeError::NotLeader(to.leader_id))
            }
            Ok(Err(_)) => Err(ProposeError::Lost),
            Err(_) => Err(ProposeError::Fatal),
        })
    }
}
