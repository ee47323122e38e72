//! The task that submits the waiting batches of all nodes to the log, and sends the replies back.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_process::clock::{boot_instant, wall_ms};
use flotte_cluster_process::task::spawn_until;
use flotte_cluster_raft::{Group, SubmitError};
use flotte_cluster_state::leader::{Draft, responses};
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_state::state_time::{LeaderClock, StateTime};
use flotte_cluster_steps::proposer::SMALL_WINDOW;
use flotte_cluster_types::replica::{ProposeError, Role};
use flotte_proto::{Batch, Comparison, ProposeResponse, SpillRule};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use metrics::{Counter, Histogram, counter, histogram};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Capacity of the task's queue, in batches. A proposer has at most one window in flight, so this limits nodes, not commands.
const QUEUE: usize = 1_024;
/// Maximum number of entries in flight.
const ENTRIES_MAX: usize = 16;
/// From this many members on, a small entry waits for the previous one. The same commands then come in many more batches, and
/// each entry costs a frame and a sync on every replica.
const PACED_FROM: usize = 6;
/// It waits only behind this many batches. A proposer has no more small ones in flight, so it never waits for itself.
const PACED_BEHIND: usize = SMALL_WINDOW;
/// The longest time that it waits.
const PACE_MAX: Duration = Duration::from_millis(50);

/// Tells how many copies the group may hold in memory now (0 for no limit), and which go into chunks.
pub type QueueBounds = Box<dyn Fn() -> (u64, Option<SpillRule>) + Send + Sync>;

type Answer = oneshot::Sender<ProposeResponse>;

/// A request to the leader task.
#[derive(Debug)]
enum Wanted {
    Batch(Batch, Answer),
    /// Advance state time.
    Time,
    Compare(Comparison),
}

/// Accepts batches for a group that has a replica on this node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Leader {
    queue: mpsc::Sender<Wanted>,
}

impl Leader {
    /// Starts the task for one group. `time` is the state time of the local replica. The task ends on `shutdown`.
    pub fn start(
        group: Group,
        time: Arc<StateTime>,
        meta: Arc<MetaMachine>,
        queue_bounds: QueueBounds,
        shutdown: CancellationToken,
    ) -> Leader {
        let (queue, waiting) = mpsc::channel(QUEUE);
        let service = Service {
            counters: Arc::new(Counters::new(&group.id().to_string())),
            group,
            time,
            meta,
            queue_bounds,
            clock: LeaderClock::default(),
            waiting,
            entries: FuturesUnordered::new(),
            batches: 0,
        };
        spawn_until(&shutdown, service.run());
        Leader { queue }
    }

    /// Submits a batch, in call order. Resolves to `None` if no reply can come, for example on shutdown or overload.
    pub fn propose(&self, batch: Batch) -> BoxFuture<'static, Option<ProposeResponse>> {
        let (answer, response) = oneshot::channel();
        match self.queue.try_send(Wanted::Batch(batch, answer)) {
            Ok(()) => Box::pin(async move { response.await.ok() }),
            Err(_) => Box::pin(async { None }),
        }
    }

    /// Advances state time without a proposal, because a deadline is due. A full queue is harmless: its batches advance the time.
    pub fn advance(&self) {
        let _ = self.queue.try_send(Wanted::Time);
    }

    /// Puts a step of a comparison into the log. If it is lost, the replicas just wait for the next comparison.
    pub fn compare(&self, comparison: Comparison) {
        let _ = self.queue.try_send(Wanted::Compare(comparison));
    }
}

struct Service {
    group: Group,
    time: Arc<StateTime>,
    /// Provides the feature level of the cluster.
    meta: Arc<MetaMachine>,
    queue_bounds: QueueBounds,
    clock: LeaderClock,
    waiting: mpsc::Receiver<Wanted>,
    /// The entries in flight. Each resolves to the number of its batches.
    entries: FuturesUnordered<BoxFuture<'static, usize>>,
    /// The batches of those entries.
    batches: usize,
    counters: Arc<Counters>,
}

/// Metrics for the entries of one group.
struct Counters {
    committed: Counter,
    not_leader: Counter,
    lost: Counter,
    /// Time from submitting an entry until this node has applied it.
    commit_seconds: Histogram,
    /// Commands in one entry.
    batch_commands: Histogram,
}

impl Counters {
    fn new(group: &str) -> Counters {
        let proposals = |result: &'static str| counter!("flotte_raft_proposals_total", "group" => group.to_owned(), "result" => result);
        Counters {
            committed: proposals("committed"),
            not_leader: proposals("not_leader"),
            lost: proposals("lost"),
            commit_seconds: histogram!("flotte_commit_seconds", "group" => group.to_owned()),
            batch_commands: histogram!("flotte_raft_batch_commands"),
        }
    }
}

impl Service {
    async fn run(mut self) {
        loop {
            tokio::select! {
                next = self.waiting.recv(), if self.entries.len() < ENTRIES_MAX => {
                    let Some(first) = next else { return };
                    let (mut draft, mut answers) = (Draft::default(), Vec::new());
                    self.gather(first, &mut draft, &mut answers);
                    if self.batches >= PACED_BEHIND && self.meta.read().members().len() >= PACED_FROM {
                        let _ = tokio::time::timeout(PACE_MAX, self.fill(&mut draft, &mut answers)).await;
                    }
                    self.submit(draft, answers).await;
                }
                Some(batches) = self.entries.next() => self.batches -= batches,
            }
        }
    }

    /// Adds batches until few are in flight, or the draft is worth an entry of its own. Cancel safe.
    async fn fill(&mut self, draft: &mut Draft, answers: &mut Vec<Answer>) {
        while draft.is_small() && self.batches >= PACED_BEHIND {
            tokio::select! {
                biased;
                Some(next) = self.waiting.recv() => self.gather(next, draft, answers),
                Some(batches) = self.entries.next() => self.batches -= batches,
            }
        }
    }

    fn gather(&mut self, first: Wanted, draft: &mut Draft, answers: &mut Vec<Answer>) {
        let mut next = Some(first);
        while let Some(wanted) = next.take() {
            match wanted {
                Wanted::Batch(batch, answer) => {
                    draft.push(batch);
                    answers.push(answer);
                }
                Wanted::Compare(comparison) => draft.compare(comparison),
                Wanted::Time => {}
            }
            if draft.has_capacity() {
                next = self.waiting.try_recv().ok();
            }
        }
    }

    async fn submit(&mut self, mut draft: Draft, answers: Vec<Answer>) {
        let (began, commands) = (Instant::now(), draft.commands);
        let time_ms = self.stamp().await;
        let level = self.meta.read().feature_level();
        let (copies_max, spill) = (self.queue_bounds)();
        draft.limit_copies(copies_max, level);
        draft.spill(spill, level);
        // A session group may have one replica in a larger cluster. Other nodes would remember the entries that it loses.
        let is_lazy = draft.is_lazy() && self.meta.read().members().len() == 1;
        let entry = draft.seal(time_ms, level);
        let submitted = if is_lazy {
            self.group.submit_lazily(entry).await
        } else {
            self.group.submit(entry).await
        };
        match submitted {
            Ok(pending) => {
                let counters = Arc::clone(&self.counters);
                counters.batch_commands.record(commands as f64);
                let batches = answers.len();
                self.batches += batches;
                self.entries.push(Box::pin(async move {
                    let reply = pending.await;
                    counters.commit_seconds.record(began.elapsed());
                    settle(reply, answers, &counters);
                    batches
                }));
            }
            Err(SubmitError::NotLeader(leader)) => {
                let error = ProposeError::NotLeader(leader);
                settle(Err(error), answers, &self.counters);
            }
            // Send no reply, so the proposers retry. The entry cannot be too large, because the batches were checked.
            Err(error) => {
                self.counters.lost.increment(answers.len() as u64);
                // `Stopped` is normal: the node is shutting down or the replica is being removed.
                if error != SubmitError::Stopped {
                    warn!(%error, "the log rejected an entry");
                }
            }
        }
    }

    /// Returns the state time for the next entry, after waiting until this process carries the time.
    async fn stamp(&mut self) -> u64 {
        let mut status = self.group.watch();
        loop {
            let (term, carried) = (self.group.term_led(), self.time.carried());
            if let Some(time_ms) = self.clock.poll(term, carried, wall_ms(), boot_instant()) {
                return time_ms;
            }
            tokio::select! {
                () = self.time.wait_carried() => {}
                _ = status.wait_for(|status| status.role != Role::Leader) => {}
            }
        }
    }
}

fn settle(reply: Result<bytes::Bytes, ProposeError>, answers: Vec<Answer>, counters: &Counters) {
    let counter = match reply {
        Ok(_) => &counters.committed,
        Err(ProposeError::NotLeader(_)) => &counters.not_leader,
        Err(ProposeError::Lost | ProposeError::Fatal) => &counters.lost,
    };
    counter.increment(answers.len() as u64);
    for (response, answer) in responses(reply, answers.len()).into_iter().zip(answers) {
        let _ = answer.send(response);
    }
}
