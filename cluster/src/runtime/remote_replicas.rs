//! Sends reads to the replicas of session groups on other nodes, and switches to the next replica if one does not answer.
//! The reads of all clients of a group share their calls.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_net::Network;
use flotte_cluster_process::task::Tasks;
use flotte_cluster_state::group::{QueueWatchers, Usage};
use flotte_cluster_state::meta::{MetaMachine, ReplicaSet};
use flotte_cluster_steps::clients::additions::Additions;
use flotte_cluster_steps::clients::payloads::Payloads;
use flotte_cluster_steps::clients::remote::{ANSWER_WITHIN, APPLIED_WITHIN, Source, UPDATES_EVERY};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::envelope::Body;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{ManyAsked, SessionsRequest, SessionsResponse};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Semaphore, oneshot};

/// Calls in flight for one group. The reads that come meanwhile share the next call.
const CALLS_MAX: usize = 2;
/// The same limit while the replicas may answer only one read in a call.
const SINGLE_CALLS_MAX: usize = 8;
/// The limits of one call: reads, and their bytes without the last one.
const READS_MAX: usize = 256;
const READS_BYTES_MAX: usize = 64 << 10;
const LARGE_MAX: usize = 32;

/// The read state of all session groups.
pub struct RemoteReads {
    id: NodeId,
    network: Network,
    meta: Arc<MetaMachine>,
    /// At most one entry per session group.
    groups: Mutex<BTreeMap<GroupId, Arc<GroupReads>>>,
    tasks: Tasks,
    /// Limits the large payloads that are being fetched in pieces.
    pub large: Semaphore,
    /// The fetched payloads that connections still hold.
    pub payloads: Arc<Payloads>,
}

/// The read state of one group.
#[derive(Default)]
pub struct GroupReads {
    pub watchers: Arc<QueueWatchers>,
    pub source: Mutex<Source>,
    pub known: Mutex<Known>,
    pub additions: Mutex<Additions>,
    queue: Mutex<Queue>,
}

/// What replies and other nodes have told this node about a group.
#[derive(Debug, Default, Clone, Copy)]
pub struct Known {
    pub last_epoch: u64,
    /// When an answer last named the newest epoch.
    pub at: Option<Instant>,
    /// What all clients of the group store, once a replica has reported it.
    pub usage: Option<Usage>,
}

#[derive(Default)]
struct Queue {
    /// Each connection has only a few reads here.
    waiting: VecDeque<Read>,
    calls: usize,
}

struct Read {
    request: SessionsRequest,
    /// Dropped if there is no answer.
    answer: oneshot::Sender<SessionsResponse>,
}

impl Known {
    pub fn handle_epoch(&mut self, epoch: u64) {
        (self.last_epoch, self.at) = (self.last_epoch.max(epoch), Some(Instant::now()));
    }
}

impl Queue {
    /// Takes the reads of the next call. Ends the caller's turn if there are none.
    fn take(&mut self, reads_max: usize) -> Vec<Read> {
        let (mut reads, mut bytes) = (Vec::new(), 0);
        while reads.len() < reads_max
            && bytes < READS_BYTES_MAX
            && let Some(read) = self.waiting.pop_front()
        {
            if !read.answer.is_closed() {
                bytes += read.request.encoded_len();
                reads.push(read);
            }
        }
        self.calls -= usize::from(reads.is_empty());
        reads
    }
}

impl RemoteReads {
    pub fn new(id: NodeId, network: Network, meta: Arc<MetaMachine>, tasks: Tasks) -> Self {
        Self {
            id,
            network,
            meta,
            groups: Mutex::default(),
            tasks,
            large: Semaphore::new(LARGE_MAX),
            payloads: Arc::default(),
        }
    }

    /// The local connections that are notified of new messages in a group.
    pub fn watchers(&self, group: GroupId) -> Arc<QueueWatchers> {
        Arc::clone(&self.of(group).watchers)
    }

    pub fn of(&self, group: GroupId) -> Arc<GroupReads> {
        Arc::clone(self.groups.lock().entry(group).or_default())
    }

    /// Queries a remote replica that has applied `index`. Without an answer, returns `None` and switches to the next replica.
    pub async fn ask_replica(
        self: &Arc<Self>,
        group: GroupId,
        index: u64,
        ask: Ask,
    ) -> Option<SessionsResponse> {
        let (answer, answered) = oneshot::channel();
        let request = SessionsRequest {
            group: group.0,
            index,
            ask: Some(ask),
        };
        let calls_max = if self.shares_calls() {
            CALLS_MAX
        } else {
            SINGLE_CALLS_MAX
        };
        {
            let reads = self.of(group);
            let mut queue = reads.queue.lock();
            queue.waiting.push_back(Read { request, answer });
            if queue.calls < calls_max {
                queue.calls += 1;
                self.tasks.spawn(Arc::clone(self).send_waiting(group));
            }
        }
        answered.await.ok()
    }

    /// Like `ask_replica`, in a call of its own. It is for a request that may take long, and must not delay others.
    pub async fn ask_alone(
        &self,
        group: GroupId,
        index: u64,
        ask: Ask,
        patience: Duration,
    ) -> Option<SessionsResponse> {
        self.call(self.choose(group)?, group, index, ask, patience)
            .await
    }

    /// Tells whether all replicas know the requests of [`FeatureLevel::SHARED_REQUESTS`].
    pub fn shares_calls(&self) -> bool {
        self.meta.read().feature_level() >= FeatureLevel::SHARED_REQUESTS
    }

    async fn send_waiting(self: Arc<Self>, group: GroupId) {
        let state = self.of(group);
        loop {
            let reads_max = if self.shares_calls() { READS_MAX } else { 1 };
            let mut reads = state.queue.lock().take(reads_max);
            if reads.is_empty() {
                return;
            }
            let answers = self.call_for(group, &reads).await.unwrap_or_default();
            if answers.is_empty() {
                continue;
            }
            let unanswered = reads.split_off(answers.len().min(reads.len()));
            for (read, answer) in reads
                .into_iter()
                .zip(answers)
                .filter(|(_, answer)| !answer.failed)
            {
                let _ = read.answer.send(answer);
            }
            let mut queue = state.queue.lock();
            unanswered
                .into_iter()
                .rev()
                .for_each(|read| queue.waiting.push_front(read));
        }
    }

    /// Returns the answers to the first of the reads.
    async fn call_for(&self, group: GroupId, reads: &[Read]) -> Option<Vec<SessionsResponse>> {
        let to = self.choose(group)?;
        let index = reads.iter().map(|read| read.request.index).max()?;
        if let [only] = reads {
            let ask = only.request.ask.clone()?;
            return Some(vec![
                self.call(to, group, index, ask, APPLIED_WITHIN).await?,
            ]);
        }
        let all = reads.iter().map(|read| read.request.clone()).collect();
        let answer = self
            .call(
                to,
                group,
                index,
                Ask::Many(ManyAsked { all }),
                APPLIED_WITHIN,
            )
            .await?;
        if answer.many.iter().any(|one| one.failed) {
            self.pass_over(group, to);
        }
        Some(answer.many)
    }

    /// Waits for updates of a group, like `ask_replica`. Cancel safe: the next poll makes up for a lost answer.
    pub async fn poll_updates(&self, group: GroupId) -> Option<SessionsResponse> {
        let (to, reads) = (self.choose(group)?, self.of(group));
        let ask = Ask::Updates(reads.source.lock().begin_poll(to));
        let updates = self.call(to, group, 0, ask, UPDATES_EVERY).await?;
        reads.source.lock().handle_updates(to, updates.index);
        Some(updates)
    }

    fn choose(&self, group: GroupId) -> Option<NodeId> {
        let (reads, replicas) = (self.of(group), self.connected_replicas(group));
        reads.source.lock().choose(self.id, replicas)
    }

    async fn call(
        &self,
        to: NodeId,
        group: GroupId,
        index: u64,
        ask: Ask,
        patience: Duration,
    ) -> Option<SessionsResponse> {
        let request = Body::SessionsRequest(SessionsRequest {
            group: group.0,
            index,
            ask: Some(ask),
        });
        let limit = patience + ANSWER_WITHIN;
        if let Ok(Body::SessionsResponse(answer)) = self.network.fetch(to, request, limit).await {
            if let Some(summary) = answer.summary {
                let reads = self.of(group);
                let mut known = reads.known.lock();
                known.handle_epoch(summary.last_epoch);
                known.usage = summary.usage.map(Usage::from);
            }
            return Some(answer);
        }
        self.pass_over(group, to);
        None
    }

    fn pass_over(&self, group: GroupId, failed: NodeId) {
        let (reads, replicas) = (self.of(group), self.connected_replicas(group));
        reads
            .source
            .lock()
            .handle_unanswered(self.id, failed, replicas);
    }

    fn connected_replicas(&self, group: GroupId) -> Vec<NodeId> {
        let assigned = self.meta.read().placement().get(&group).cloned();
        // During a move, the outgoing replica may be the only one with the data.
        let named = assigned.iter().flat_map(ReplicaSet::named);
        named.filter(|id| self.network.connected(*id)).collect()
    }
}
