//! The task that runs a barrier for one incarnation.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_net::Network;
use flotte_cluster_process::task::Tasks;
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_steps::barrier::{ASK_TIMEOUT, Barrier, GATHER_TIMEOUT, RETRY};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::NodeRef;
use flotte_proto::{AppliedRequest, envelope};
use futures::future::{BoxFuture, Fuse, FusedFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot, watch};

use crate::routings::Routings;

const QUEUE: usize = 4_096;

/// A meta index and its waiter.
#[derive(Debug)]
enum Wait {
    Own(u64, oneshot::Sender<()>),
    /// This node gathers the answers for another node.
    Gather(u64, oneshot::Sender<()>),
}

/// What a barrier asks of each node.
#[derive(Debug, Clone)]
pub enum Condition {
    /// The node has applied the index.
    Applied,
    /// Its retained messages up to the index are enqueued, too. This node is also asked, and answers from these routings.
    Routed(Routings),
}

/// A handle to the barrier task. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Barriers {
    waits: mpsc::Sender<Wait>,
    lowest: watch::Sender<u64>,
}

impl Barriers {
    /// Starts the task, which ends with the incarnation.
    pub fn start(
        me: NodeRef,
        condition: Condition,
        meta: Arc<MetaMachine>,
        network: Network,
        tasks: &Tasks,
    ) -> Barriers {
        let (waits, waiting) = mpsc::channel(QUEUE);
        let lowest = watch::Sender::new(0);
        let unasked = match condition {
            Condition::Applied => me,
            Condition::Routed(_) => NodeRef::default(),
        };
        let service = Service {
            core: Barrier::new(unasked),
            me,
            condition,
            membership: meta.membership(),
            meta,
            network,
            lowest: lowest.subscribe(),
            waiting,
            asks: FuturesUnordered::new(),
            gathering: Fuse::terminated(),
        };
        tasks.spawn(service.run());
        Barriers { waits, lowest }
    }

    /// Records the index from a lease reply: every node that is Up has applied it.
    pub fn handle_lowest(&self, index: u64) {
        let raise = |lowest: &mut u64| std::mem::replace(lowest, index.max(*lowest)) < index;
        self.lowest.send_if_modified(raise);
    }

    /// Resolves when all Up nodes meet the condition for an index that this node has applied.
    pub async fn wait(&self, index: u64) -> Result<(), Refused> {
        let (ticket, passed) = oneshot::channel();
        self.pass(Wait::Own(index, ticket), passed).await
    }

    /// Like [`Barriers::wait`], for a request of another node.
    pub async fn gather(&self, index: u64) -> Result<(), Refused> {
        let (ticket, passed) = oneshot::channel();
        self.pass(Wait::Gather(index, ticket), passed).await
    }

    async fn pass(&self, wait: Wait, passed: oneshot::Receiver<()>) -> Result<(), Refused> {
        self.waits
            .send(wait)
            .await
            .map_err(|_| Refused::NotServing)?;
        passed.await.map_err(|_| Refused::NotServing)
    }
}

struct Service {
    core: Barrier<oneshot::Sender<()>>,
    me: NodeRef,
    condition: Condition,
    meta: Arc<MetaMachine>,
    network: Network,
    lowest: watch::Receiver<u64>,
    membership: watch::Receiver<u64>,
    waiting: mpsc::Receiver<Wait>,
    asks: FuturesUnordered<BoxFuture<'static, (NodeRef, Option<u64>)>>,
    /// The request to the node that gathers the answers.
    gathering: Fuse<BoxFuture<'static, Option<u64>>>,
}

impl Service {
    async fn run(mut self) {
        self.core.handle_meta(&self.meta.read());
        loop {
            for ticket in self.core.poll_passed() {
                let _ = ticket.send(());
            }
            self.begin_round();
            tokio::select! {
                answer = &mut self.gathering, if !self.gathering.is_terminated() => self.core.handle_gathered(answer),
                wait = self.waiting.recv() => {
                    let Some(wait) = wait else { return };
                    self.take_waits(wait);
                }
                Some((node, applied)) = self.asks.next() => match applied {
                    Some(index) => self.core.handle_applied(node, index),
                    None => self.core.handle_unanswered(node),
                },
                Ok(()) = self.membership.changed() => self.core.handle_meta(&self.meta.read()),
                Ok(()) = self.lowest.changed() => {
                    let lowest = *self.lowest.borrow_and_update();
                    self.core.handle_lowest(lowest);
                }
            }
        }
    }

    fn begin_round(&mut self) {
        if let Some((node, index)) = self.core.poll_gatherer() {
            self.gathering = self.delegate(node, index).fuse();
        }
        for (node, index) in self.core.poll_asks() {
            self.asks.push(self.ask(node, index));
        }
    }

    fn delegate(&self, node: NodeRef, index: u64) -> BoxFuture<'static, Option<u64>> {
        // The barrier of routings counts this node among the others, so it may name it. A node cannot call itself.
        if node == self.me {
            return Box::pin(async { None });
        }
        let (network, routed) = (
            self.network.clone(),
            matches!(self.condition, Condition::Routed(_)),
        );
        let request = envelope::Body::BarrierRequest(AppliedRequest { index, routed });
        Box::pin(async move {
            match network.call(node.node, request, GATHER_TIMEOUT).await {
                Ok(envelope::Body::AppliedResponse(response)) => Some(response.index),
                _ => None,
            }
        })
    }

    fn ask(&self, node: NodeRef, index: u64) -> BoxFuture<'static, (NodeRef, Option<u64>)> {
        let (routed, limit) = match self.condition.clone() {
            Condition::Applied => (false, ASK_TIMEOUT),
            Condition::Routed(routings) if node == self.me => {
                return Box::pin(async move {
                    routings.wait().await;
                    (node, Some(index))
                });
            }
            Condition::Routed(routings) => (true, ASK_TIMEOUT + routings.wait_max),
        };
        let request = AppliedRequest { index, routed };
        Box::pin(call(self.network.clone(), node, request, limit))
    }

    /// Reads the members after collecting the waits, so that each wait covers every node that came Up before its index.
    fn take_waits(&mut self, first: Wait) {
        let mut waits = vec![first];
        while let Ok(wait) = self.waiting.try_recv() {
            waits.push(wait);
        }
        self.core.handle_meta(&self.meta.read());
        for wait in waits {
            match wait {
                Wait::Own(index, ticket) => self.core.handle_wait(index, ticket),
                Wait::Gather(index, ticket) => self.core.handle_gather(index, ticket),
            }
        }
    }
}

async fn call(
    network: Network,
    node: NodeRef,
    request: AppliedRequest,
    limit: Duration,
) -> (NodeRef, Option<u64>) {
    let (index, request) = (request.index, envelope::Body::AppliedRequest(request));
    match network.call(node.node, request, limit).await {
        Ok(envelope::Body::AppliedResponse(response)) if response.index >= index => {
            (node, Some(response.index))
        }
        _ => {
            tokio::time::sleep(RETRY).await;
            (node, None)
        }
    }
}
