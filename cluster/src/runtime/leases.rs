//! The tasks for both sides of the lease. The keeper runs on every node, but is active only on the meta leader. Each incarnation
//! runs one renewer.

use std::sync::Arc;
use std::time::Duration;

use flotte_proto::{RenewRequest, RenewResponse, envelope, renew_response};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::kicks::Kicks;
use super::node::Node;
use super::relay::Relay;
use crate::beat;
use crate::id::{NodeId, NodeRef};
use crate::lease::{Answer, Keeper, Lease, Renewal, Renewer, Timing, boot_ns};
use crate::meta::MetaMachine;
use crate::net::{CallError, Priority};
use crate::raft::{Group, GroupStatus, ReadError};

/// The capacity of the keeper's queue. Each node has only a few renewals in flight.
const QUEUE: usize = 1_024;
/// The maximum number of renewals in flight per node.
const UNDER_WAY_MAX: usize = 16;

/// Pause after a round that no quorum answered.
const READ_AGAIN: Duration = Duration::from_millis(20);

type Asked = oneshot::Sender<RenewResponse>;

/// A node that the keeper declares Down, and the meta term of that decision. The decision is invalid in later terms, because
/// another leader may have renewed the node's lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Condemned {
    pub node: NodeRef,
    pub term: u64,
    /// The node still renewed its lease, but its link to another node was cut.
    pub cut: bool,
}

/// A handle to the keeper task. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Leases {
    queue: mpsc::Sender<(RenewRequest, Asked)>,
}

impl Leases {
    /// Starts the keeper's task. It sends the nodes to be declared Down through `down`.
    pub(super) fn start(
        me: NodeId,
        down_after: Duration,
        group: Group,
        meta: Arc<MetaMachine>,
        down: mpsc::Sender<Condemned>,
        shutdown: CancellationToken,
    ) -> Leases {
        let (queue, renewals) = mpsc::channel(QUEUE);
        let t = u64::try_from(down_after.as_nanos()).unwrap_or(u64::MAX);
        let timing = Timing {
            down_after_ns: t,
            stall_ns: t / 4,
        };
        let membership = meta.membership();
        let core = Keeper::new(me, timing);
        let kicks = Relay::default();
        let service = KeeperService {
            core,
            me,
            tick: down_after / 20,
            group,
            meta,
            membership,
            renewals,
            down,
            kicks,
            read: None,
        };
        tokio::spawn(async move { shutdown.run_until_cancelled(service.run()).await });
        Leases { queue }
    }

    /// Submits a renewal. Resolves to `None` if the queue is full or the keeper drops the request.
    pub fn renew(&self, request: RenewRequest) -> BoxFuture<'static, Option<RenewResponse>> {
        let (asked, response) = oneshot::channel();
        match self.queue.try_send((request, asked)) {
            Ok(()) => Box::pin(async move { response.await.ok() }),
            Err(_) => Box::pin(async { None }),
        }
    }
}

struct KeeperService {
    core: Keeper<(NodeId, Asked)>,
    me: NodeId,
    tick: Duration,
    group: Group,
    meta: Arc<MetaMachine>,
    membership: watch::Receiver<u64>,
    renewals: mpsc::Receiver<(RenewRequest, Asked)>,
    down: mpsc::Sender<Condemned>,
    kicks: Relay,
    read: Option<BoxFuture<'static, Option<u64>>>,
}

impl KeeperService {
    async fn run(mut self) {
        let mut status = self.group.watch();
        let mut tick = beat::interval(self.tick);
        self.take_members();
        let mut led = None;
        loop {
            let leads = term_led(&status.borrow_and_update(), self.me);
            if leads != led {
                // Reset on each new term: another node may have led and granted leases in between.
                led = leads;
                self.kicks = Relay::default();
                self.core.handle_leadership(false, boot_ns());
                if led.is_some() {
                    self.core.handle_leadership(true, boot_ns());
                }
            }
            if self.core.poll_read(boot_ns()) {
                let group = self.group.clone();
                self.read = Some(Box::pin(read_index(group)));
            }
            self.answer();
            tokio::select! {
                Some((mut request, asked)) = self.renewals.recv() => {
                    self.kicks.take(&mut request);
                    let node = NodeRef { node: NodeId(request.node_id), incarnation: request.incarnation };
                    self.core.handle_renewal(Renewal {
                        node,
                        applied: request.applied,
                        unreachable: request.unreachable.into_iter().map(NodeId).collect(),
                        ticket: (node.node, asked),
                    });
                }
                index = wait_for(&mut self.read) => {
                    self.read = None;
                    self.take_members();
                    self.core.handle_read(index, boot_ns());
                }
                Ok(()) = self.membership.changed() => self.take_members(),
                Ok(()) = status.changed() => {}
                _ = tick.tick() => for node in self.core.handle_tick(boot_ns()) {
                    let term = led.unwrap_or(0);
                    // `try_send` may fail: a full queue already holds these nodes, and the next tick retries.
                    let cut = self.core.is_cut(node.node);
                    let _ = self.down.try_send(Condemned { node, term, cut });
                },
            }
        }
    }

    fn answer(&mut self) {
        for ((node, asked), answer) in self.core.poll_answers() {
            let leader = self
                .group
                .status()
                .leader
                .filter(|leader| *leader != self.me);
            let result = match answer {
                Answer::Lease {
                    read_index,
                    lowest_applied,
                } => renew_response::Result::Lease(flotte_proto::Lease {
                    read_index,
                    lowest_applied,
                    kicks: self.kicks.for_node(node),
                    kicked: self.kicks.kicked(),
                }),
                Answer::Down => renew_response::Result::Down(true),
                Answer::NotLeader => renew_response::Result::NotLeader(leader.map_or(0, |id| id.0)),
            };
            let _ = asked.send(RenewResponse {
                result: Some(result),
            });
        }
    }

    fn take_members(&mut self) {
        let meta = self.meta.read();
        let up = meta.served();
        let index = meta.index();
        let expelled = meta.members().iter().filter(|(_, member)| member.expelled);
        let expelled: Vec<NodeId> = expelled.map(|(id, _)| *id).collect();
        drop(meta);
        self.kicks
            .keep(|id| up.iter().any(|served| served.node.node == id));
        self.core.handle_members(&up, index, boot_ns());
        self.core.handle_expelled(&expelled);
    }
}

/// Retries the quorum round. The Raft library times a round out after one heartbeat, and a busy machine sometimes needs longer.
/// That must not cost a node its lease. Every round starts after the renewals that wait for it arrived.
async fn read_index(group: Group) -> Option<u64> {
    loop {
        match group.read_index(Priority::MayWait).await {
            Ok(index) => return Some(index),
            Err(ReadError::NoQuorum) => tokio::time::sleep(READ_AGAIN).await,
            Err(ReadError::NotLeader(_) | ReadError::Stopped) => return None,
        }
    }
}

/// The term in which this node leads.
fn term_led(status: &GroupStatus, me: NodeId) -> Option<u64> {
    (status.leader == Some(me)).then_some(status.term)
}

async fn wait_for<T>(future: &mut Option<BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => futures::future::pending().await,
    }
}

/// Renews the lease of one incarnation until the incarnation is declared Down.
pub(super) struct RenewerTask {
    pub node: Arc<Node>,
    pub me: NodeRef,
    pub lease: Arc<Lease>,
    pub lowest: watch::Sender<u64>,
    pub kicks: Kicks,
}

impl RenewerTask {
    pub async fn run(self) {
        let down_after = self.node.config().node_down_after;
        let mut renewer = Renewer::new(u64::try_from(down_after.as_nanos()).unwrap_or(u64::MAX));
        let mut tick = beat::interval(down_after / 8);
        let mut calls = FuturesUnordered::new();
        let mut status = self.node.meta_group().watch();
        let leader_hint = Mutex::new(None);
        loop {
            let applied = status.borrow_and_update().applied;
            if let Some(deadline) = renewer.handle_applied(applied, || self.is_up()) {
                self.extend(deadline);
            }
            tokio::select! {
                _ = tick.tick() => {
                    if self.has_lost_it() {
                        self.node.note_lease(false);
                    }
                    if calls.len() < UNDER_WAY_MAX && self.follows() {
                        calls.push(self.renew(*leader_hint.lock(), down_after));
                    }
                },
                Some((sent_ns, result)) = calls.next() => match result {
                    Some(renew_response::Result::Lease(lease)) => {
                        self.lowest.send_if_modified(|lowest| {
                            let higher = lease.lowest_applied > *lowest;
                            *lowest = lease.lowest_applied.max(*lowest);
                            higher
                        });
                        self.kicks.handle_lease(lease.kicks, lease.kicked);
                        let deadline = renewer.handle_answer(sent_ns, lease.read_index, || self.is_up());
                        deadline.into_iter().for_each(|deadline| self.extend(deadline));
                    }
                    Some(renew_response::Result::NotLeader(hint)) => {
                        *leader_hint.lock() = Some(NodeId(hint)).filter(|id| id.0 != 0);
                    }
                    Some(renew_response::Result::Down(_)) if !self.is_up() => {
                        warn!(incarnation = self.me.incarnation, "this start of the node was declared down");
                        return;
                    }
                    Some(renew_response::Result::Down(_)) | None => *leader_hint.lock() = None,
                },
                Ok(()) = status.changed() => {}
            }
        }
    }

    fn extend(&self, deadline_ns: u64) {
        let was_lost = self.has_lost_it();
        self.lease.extend(deadline_ns);
        match (self.lease.held(), was_lost) {
            (true, true) => self.node.note_lease_moment(),
            (true, false) => self.node.note_lease(true),
            (false, _) => {}
        }
    }

    /// Tells whether the lease was lost. This is false before an incarnation's first lease and during shutdown.
    fn has_lost_it(&self) -> bool {
        self.lease.lost_for_ns().is_some() && !self.node.leaving.is_cancelled()
    }

    /// A follower with a full journal stops renewing and goes Down. It cannot apply entries, so it would block every SUBACK.
    fn follows(&self) -> bool {
        self.node.meta_group().is_leader() || self.node.host.journal.has_room(0)
    }

    /// Asks the local replica, because a leader also answers Down if it has not applied our Up yet.
    fn is_up(&self) -> bool {
        self.node.meta().read().is_up(self.me)
    }

    /// The Up nodes that this node cannot reach.
    fn unreachable(&self) -> Vec<u64> {
        let meta = self.node.meta().read();
        let others = meta.up_nodes().map(|up| up.node);
        let network = self.node.network();
        let cut = others.filter(|id| *id != self.me.node && !network.connected(*id));
        cut.map(|id| id.0).collect()
    }

    async fn renew(
        &self,
        hint: Option<NodeId>,
        timeout: Duration,
    ) -> (u64, Option<renew_response::Result>) {
        let sent_ns = boot_ns();
        let group = self.node.meta_group();
        let (kicks, kicked) = self.kicks.for_renewal();
        let request = RenewRequest {
            node_id: self.me.node.0,
            incarnation: self.me.incarnation,
            applied: group.applied(),
            unreachable: self.unreachable(),
            kicks,
            kicked,
        };
        let Some(leader) = group.status().leader.or(hint) else {
            return (sent_ns, None);
        };
        if leader == self.me.node {
            let answer = tokio::time::timeout(timeout, self.node.leases().renew(request)).await;
            return (
                sent_ns,
                answer.ok().flatten().and_then(|response| response.result),
            );
        }
        let body = envelope::Body::RenewRequest(request);
        let network = self.node.network();
        let call = async {
            network
                .send(leader, body, timeout, Priority::MayWait)
                .await?
                .wait()
                .await
        };
        match tokio::time::timeout(timeout, call)
            .await
            .unwrap_or(Err(CallError::Timeout))
        {
            Ok(envelope::Body::RenewResponse(response)) => (sent_ns, response.result),
            _ => (sent_ns, None),
        }
    }
}
