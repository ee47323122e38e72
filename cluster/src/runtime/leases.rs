//! The tasks for both sides of the lease: one [`LeaseLeader`] for the process, and one [`Renewer`] for each incarnation.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flotte_cluster_net::Priority;
use flotte_cluster_process::task::spawn_until;
use flotte_cluster_process::tick;
use flotte_cluster_raft::{Group, ReadError};
use flotte_cluster_steps::lease::{
    LeaseLeader, Renewed, Renewer, Sightings, Stalls, boot_ns, full_groups,
};
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_cluster_types::replica::GroupStatus;
use flotte_proto::envelope::Body;
use flotte_proto::meta_command::Command;
use flotte_proto::{Down, RenewRequest, RenewResponse, renew_response};
use futures::future::{Fuse, FusedFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tracing::warn;

use super::incarnation::Incarnation;
use super::members::catching_up::{LAG_REPORTED_AFTER, behind, followers};
use super::members::draining::{Successors, hand_over};
use super::node::Node;
use super::status::outages::Outages;

/// The capacity of the leader's queue. Each node has only a few renewals in flight.
const QUEUE: usize = 1_024;
/// Pause after a round that no quorum answered.
const READ_AGAIN: Duration = Duration::from_millis(20);

type Request = (RenewRequest, oneshot::Sender<RenewResponse>);

/// Grants the leases of all nodes while this node leads the meta group, and renews this node's own lease.
pub struct Leases {
    node: Arc<Node>,
    queue: mpsc::Sender<Request>,
    /// Lock it before the meta state.
    sightings: Arc<Mutex<Sightings>>,
}

impl Leases {
    pub fn start(node: Arc<Node>) -> Leases {
        let (queue, requests) = mpsc::channel(QUEUE);
        let sightings = Arc::default();
        spawn_until(
            &node.shutdown,
            lead(Arc::clone(&node), requests, Arc::clone(&sightings)),
        );
        Leases {
            node,
            queue,
            sightings,
        }
    }

    /// Answers a renewal. Returns `None` if the queue is full or the node stops.
    pub async fn answer(&self, request: RenewRequest) -> Option<RenewResponse> {
        let (caller, response) = oneshot::channel();
        self.sightings.lock().handle_report(&request.sightings);
        let from = NodeRef::new(request.node_id, request.incarnation);
        self.node.devices.ends.note_sign(from, Instant::now());
        let is_voter = self.is_voter(from.node);
        self.queue.try_send((request, caller)).ok()?;
        let mut response = response.await.ok()?;
        if let Some(renew_response::Result::Lease(lease)) = &mut response.result
            && is_voter
        {
            lease.sightings = self.sightings.lock().report();
        }
        Some(response)
    }

    /// Renews the lease of an incarnation until the incarnation is declared Down.
    pub async fn renew(&self, incarnation: &Incarnation, outages: &Outages) {
        let (node, group) = (&self.node, &self.node.meta_group);
        let mut renewer = Renewer::new(incarnation.me, node.config.node_down_after);
        let (mut tick, mut status) = (tick::interval(renewer.tick), group.watch());
        let mut calls = FuturesUnordered::new();
        let is_up = || node.meta.read().is_up(incarnation.me);
        // This is false before an incarnation's first lease and during shutdown.
        let is_lost = || node.lease.lost_for_ns().is_some() && !node.leaving.is_cancelled();
        let (mut asked, mut stalls) = (None, Stalls::default());
        loop {
            let GroupStatus {
                applied, leader, ..
            } = *status.borrow_and_update();
            if let Some(deadline) = renewer.poll_deadline(applied, is_up) {
                let was_lost = is_lost();
                node.lease.extend(deadline);
                match (node.lease.held(), was_lost) {
                    (true, true) => outages.note_lease_moment(),
                    (true, false) => outages.note_lease(true),
                    (false, _) => {}
                }
            }
            // A new leader is asked at once, because its election has used up most of the lease.
            let is_new = leader.is_some() && leader != asked;
            let due = async {
                if !is_new {
                    tick.tick().await;
                }
            };
            tokio::select! {
                () = due => {
                    asked = leader;
                    if is_lost() {
                        outages.note_lease(false);
                    }
                    // A follower with a full journal stops renewing and goes Down. Otherwise it would block every SUBACK.
                    let can_apply = group.is_leader() || node.host.journal.has_capacity(0);
                    let unreached = node.meta.read().unreached(node.id, |id| node.network.connected(id));
                    if can_apply && let Some((to, mut request)) = renewer.poll_request(group.leader(), group.applied(), &unreached) {
                        incarnation.kicks.step(|kicks| kicks.attach_to(&mut request));
                        self.describe(incarnation, &mut request);
                        request.stalled = stalls.handle(&followers(node), Instant::now());
                        let sent_ns = boot_ns();
                        let call = timeout(node.config.node_down_after, self.call(to, request));
                        calls.push(call.map(move |response| (sent_ns, response.ok().flatten())));
                    }
                }
                Some((sent_ns, response)) = calls.next() => match renewer.handle_response(sent_ns, response, is_up) {
                    Renewed::Granted(lease) => {
                        self.note_sightings(&lease);
                        let voters = Arc::clone(&status.borrow().voters);
                        let full = full_groups(&node.meta.read(), &voters, &self.full_members(&lease.full));
                        node.disk.set_full_groups(full);
                        *node.full_members.lock() = lease.full.iter().copied().map(NodeId).collect();
                        node.lagging.lock().clone_from(&lease.behind);
                        incarnation.handle_lagging(&lease.behind);
                        incarnation.barrier.handle_lowest(lease.lowest_applied);
                        incarnation.kicks.handle_lease(lease);
                    }
                    Renewed::Down => return warn!(incarnation = incarnation.me.incarnation, "this incarnation was declared down"),
                    Renewed::Nothing => {}
                },
                Ok(()) = status.changed() => {}
            }
        }
    }

    /// The disk of this node counts as free: the node knows its state sooner than the lease does, and refuses all data while it is full.
    fn full_members(&self, of_lease: &[u64]) -> Vec<u64> {
        let me = self.node.id.0;
        let others = of_lease.iter().copied().filter(|id| *id != me);
        others.chain(self.lacks_memory().then_some(me)).collect()
    }

    fn lacks_memory(&self) -> bool {
        self.node.backlogs.lacks_memory.load(Ordering::Relaxed)
    }

    fn describe(&self, incarnation: &Incarnation, request: &mut RenewRequest) {
        if incarnation.began.elapsed() > LAG_REPORTED_AFTER {
            request
                .behind
                .extend(behind(&self.node, incarnation).iter().map(|group| group.0));
        }
        request.full = self.node.disk.is_full() || self.lacks_memory();
        let (is_voter, sightings) = (self.is_voter(self.node.id), self.sightings.lock());
        request.sightings = if is_voter {
            sightings.report()
        } else {
            sightings.report_of(self.node.id)
        };
    }

    /// Only a voter can become the next leader, so only voters keep the sightings of all nodes.
    fn is_voter(&self, id: NodeId) -> bool {
        self.node.meta_group.status().voters.contains(&id)
    }

    fn note_sightings(&self, lease: &flotte_proto::Lease) {
        let mut sightings = self.sightings.lock();
        sightings.handle_report(&lease.sightings);
        // A node whose replica lags still serves its clients until its lease ends.
        if self.node.lease.held() {
            sightings.handle_seen(self.node.id, lease.read_index);
        }
    }

    async fn call(&self, to: NodeId, request: RenewRequest) -> Option<RenewResponse> {
        if to == self.node.id {
            return self.answer(request).await;
        }
        let (body, limit) = (
            Body::RenewRequest(request),
            self.node.config.node_down_after,
        );
        let call = self.node.network.send(to, body, limit, Priority::MayWait);
        match call.await.ok()?.wait().await {
            Ok(Body::RenewResponse(response)) => Some(response),
            _ => None,
        }
    }
}

async fn lead(
    node: Arc<Node>,
    mut requests: mpsc::Receiver<Request>,
    sightings: Arc<Mutex<Sightings>>,
) {
    let mut core = LeaseLeader::<oneshot::Sender<_>>::new(node.id, node.config.node_down_after);
    let (mut status, mut membership) = (node.meta_group.watch(), node.meta.membership());
    let (mut tick, mut slow) = (tick::interval(core.tick), tick::interval(core.slow_tick));
    let mut read = std::pin::pin!(Fuse::terminated());
    core.handle_meta(&node.meta.read(), boot_ns());
    loop {
        let GroupStatus { leader, term, .. } = *status.borrow_and_update();
        core.handle_leader(leader, term, boot_ns());
        sightings.lock().handle_leader(leader, term);
        if core.poll_read(boot_ns()) {
            read.set(read_index(&node.meta_group).fuse());
        }
        for (caller, response) in core.poll_responses() {
            let _ = caller.send(response);
        }
        let watches_others = leader == Some(node.id) && node.meta.read().members().len() > 1;
        let tick = if watches_others { &mut tick } else { &mut slow };
        tokio::select! {
            Some((request, caller)) = requests.recv() => core.handle_request(request, caller),
            index = &mut read, if !read.is_terminated() => core.handle_read(index, &node.meta.read(), boot_ns()),
            Ok(()) = membership.changed() => core.handle_meta(&node.meta.read(), boot_ns()),
            Ok(()) = status.changed() => {}
            _ = tick.tick() => {
                let voters = Arc::clone(&status.borrow().voters);
                if core.poll_resign(&voters, |id| node.network.connected(id), boot_ns()) {
                    spawn_until(&node.shutdown, resign(Arc::clone(&node)));
                }
                observe(&node, core.leased(boot_ns()), &mut sightings.lock());
                let incarnation = node.incarnation();
                for mut down in core.handle_tick(incarnation.as_ref().map(|incarnation| incarnation.me), boot_ns()) {
                    down.seen_index = seen_index(&node, &down, &sightings.lock());
                    let name = node.name_of(NodeId(down.node_id));
                    match down.cut {
                        true => warn!(node = name, "two nodes do not reach each other: declared down"),
                        false => warn!(node = name, "no lease renewals: declared down"),
                    }
                    // The proposer retries until the Down is committed or this incarnation ends.
                    drop(incarnation.as_ref().map(|incarnation| incarnation.proposers.meta(Command::Down(down))));
                }
            }
        }
    }
}

/// Records what the `leased` nodes have confirmed to this leader. A node that confirms entries after its lease may be a new process.
fn observe(node: &Node, leased: impl Iterator<Item = NodeId>, sightings: &mut Sightings) {
    for id in leased {
        if let Some(matched) = node.meta_group.matched(id) {
            sightings.handle_seen(id, matched);
        }
    }
    sightings.handle_meta(&node.meta.read());
}

/// The last index at which a silent node was alive. If nobody knows, all entries of earlier terms count.
fn seen_index(node: &Node, down: &Down, sightings: &Sightings) -> u64 {
    let seen = sightings.of(NodeId(down.node_id));
    seen.unwrap_or_else(|| node.meta.read().index_before(down.term))
}

async fn resign(node: Arc<Node>) {
    warn!(
        "the other nodes answer, but cannot call this node: handing over its groups; check the firewall of its cluster port"
    );
    hand_over(&node, node.all_groups(), Successors::Staying).await;
}

/// Retries the quorum round. The Raft library ends a round after the longest election timeout, and a busy machine sometimes needs longer.
/// That must not cost a node its lease. Every round starts after the renewals that wait for it arrived.
async fn read_index(group: &Group) -> Option<u64> {
    loop {
        match group.read_index(Priority::MayWait).await {
            Ok(index) => return Some(index),
            Err(ReadError::NoQuorum) => tokio::time::sleep(READ_AGAIN).await,
            Err(ReadError::NotLeader(_) | ReadError::Stopped) => return None,
        }
    }
}
