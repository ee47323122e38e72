//! The leader's side of proposals: merges the waiting batches of all nodes into one log entry, and splits the reply by batch.

use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use flotte_proto::{
    Batch, BatchReply, EntryReply, GroupEntry, ProposeResponse, batch_reply, propose_response,
};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use metrics::{Counter, Histogram, counter, histogram};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::entries::{self, InvalidCommand};
use crate::id::{GroupId, NodeId, NodeRef};
use crate::level::FeatureLevel;
use crate::meta::{MetaMachine, MetaState};
use crate::raft::{Group, GroupConfig, ProposeError, Role, SubmitError};
use crate::state_time::{LeaderClock, StateTime};

/// Capacity of the task's queue, in batches. A proposer has at most one window in flight, so this limits nodes, not commands.
const QUEUE: usize = 1_024;
/// Commands per entry. Limited because a replica does nothing else while it applies an entry. The last batch may exceed it.
const ENTRY_COMMANDS_MAX: usize = 2_048;
/// The same limit in bytes.
const ENTRY_BYTES_MAX: usize = 2 << 20;
/// The largest batch that still fits into an entry after other batches. The other fields of an entry take less than 1 KiB.
const BATCH_BYTES_MAX: usize = GroupConfig::ENTRY_BYTES_MAX - ENTRY_BYTES_MAX - 1_024;
/// Maximum number of entries in flight.
const ENTRIES_MAX: usize = 16;

type Answer = oneshot::Sender<ProposeResponse>;

/// A request to the leader task.
#[derive(Debug)]
enum Wanted {
    Batch(Batch, Answer),
    /// Advance state time.
    Time,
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
        shutdown: CancellationToken,
    ) -> Leader {
        let (queue, waiting) = mpsc::channel(QUEUE);
        let service = Service {
            counters: Arc::new(Counters::new(&group.id().to_string())),
            group,
            time,
            meta,
            clock: LeaderClock::default(),
            waiting,
            entries: FuturesUnordered::new(),
        };
        tokio::spawn(async move { shutdown.run_until_cancelled(service.run()).await });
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
}

/// Returns the rejection for a batch whose sender is gone or banned. A session group has only its ledger and does not know which
/// nodes are Up. Without this check, a retry from a node that was away could take over clients that have moved since. A gone
/// incarnation never returns, so the rejection is correct on any replica.
pub fn refusal(group: GroupId, batch: &Batch, meta: &MetaState) -> Option<ProposeResponse> {
    let from = NodeRef {
        node: NodeId(batch.node_id),
        incarnation: batch.incarnation,
    };
    let result = match group {
        // The meta group checks all other cases itself, at the log index of the batch.
        GroupId::META => meta.ban(from.node),
        _ => meta
            .is_gone(from)
            .then_some(batch_reply::Result::Stale(true)),
    };
    let reply = |result| BatchReply {
        index: 0,
        result: Some(result),
    };
    result.map(|result| reply_response(reply(result)))
}

/// Checks that all replicas can apply a batch before it enters the log. `Err(Some(_))` rejects the batch permanently, and the
/// proposer stops. `Err(None)` makes the proposer retry: this replica has not reached the proposer's feature level yet.
pub fn check(group: GroupId, batch: &Batch, level: FeatureLevel) -> Result<(), Option<BatchReply>> {
    let bytes = size(batch);
    let checked = match bytes > BATCH_BYTES_MAX {
        true => Err(InvalidCommand::Void(format!(
            "a batch of {bytes} bytes, and no entry takes more than {BATCH_BYTES_MAX}"
        ))),
        false => entries::check(group, batch, level),
    };
    match checked {
        Ok(()) => Ok(()),
        Err(InvalidCommand::Early(_)) => Err(None),
        Err(InvalidCommand::Void(why)) => {
            let group = group.to_string();
            counter!("flotte_raft_proposals_total", "group" => group, "result" => "unfit")
                .increment(1);
            let node = NodeId(batch.node_id);
            warn!(%node, why, "a node proposes what cannot be applied: refused");
            Err(Some(BatchReply {
                index: 0,
                result: Some(batch_reply::Result::Refused(why)),
            }))
        }
    }
}

/// This node's wall clock in ms since the epoch.
pub fn wall_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

struct Service {
    group: Group,
    time: Arc<StateTime>,
    /// Provides the feature level of the cluster.
    meta: Arc<MetaMachine>,
    clock: LeaderClock,
    waiting: mpsc::Receiver<Wanted>,
    entries: FuturesUnordered<BoxFuture<'static, ()>>,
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
                    let (batches, answers) = self.gather(first);
                    self.submit(batches, answers).await;
                }
                Some(()) = self.entries.next() => {}
            }
        }
    }

    fn gather(&mut self, first: Wanted) -> (Vec<Batch>, Vec<Answer>) {
        let (mut bytes, mut commands) = (0, 0);
        let (mut batches, mut answers) = (Vec::new(), Vec::new());
        let mut next = Some(first);
        while let Some(wanted) = next {
            if let Wanted::Batch(batch, answer) = wanted {
                bytes += size(&batch);
                commands += batch.commands.len();
                batches.push(batch);
                answers.push(answer);
            }
            next = (bytes < ENTRY_BYTES_MAX && commands < ENTRY_COMMANDS_MAX)
                .then(|| self.waiting.try_recv().ok())
                .flatten();
        }
        (batches, answers)
    }

    async fn submit(&mut self, batches: Vec<Batch>, answers: Vec<Answer>) {
        let began = Instant::now();
        let commands: usize = batches.iter().map(|batch| batch.commands.len()).sum();
        let time_ms = self.stamp().await;
        let entry = GroupEntry {
            time_ms,
            batches,
            // Read after the batches were checked. The level never falls, so it covers all of them.
            feature_level: self.meta.read().feature_level().number(),
        };
        let entry = entry.encode_to_vec();
        match self.group.submit(entry.into()).await {
            Ok(pending) => {
                let counters = Arc::clone(&self.counters);
                counters.batch_commands.record(commands as f64);
                self.entries.push(Box::pin(async move {
                    let reply = pending.await;
                    counters.commit_seconds.record(began.elapsed());
                    settle(reply, answers, &counters);
                }));
            }
            Err(SubmitError::NotLeader(leader)) => not_leader(leader, answers, &self.counters),
            // Send no reply, so the proposers retry. The entry cannot be too large, because the batches were checked.
            Err(error) => {
                self.counters.lost.increment(answers.len() as u64);
                // `Stopped` is normal: the node is shutting down or the replica is being removed.
                if error != SubmitError::Stopped {
                    warn!(%error, "entry not taken");
                }
            }
        }
    }

    /// Returns the state time for the next entry, after waiting until this process carries the time. If this node is not the
    /// leader, resets the clock and returns 0: another node stamps the entries, and this entry will be rejected.
    async fn stamp(&mut self) -> u64 {
        let mut status = self.group.watch();
        loop {
            let Some(term) = self.group.term_led() else {
                self.clock = LeaderClock::default();
                return 0;
            };
            if let Some(carried) = self.time.carried() {
                self.clock.lead(term);
                return self.clock.stamp(wall_ms(), Instant::now(), carried);
            }
            tokio::select! {
                () = self.time.wait_carried() => {}
                _ = status.wait_for(|status| status.role != Role::Leader) => {}
            }
        }
    }
}

fn settle(reply: Result<bytes::Bytes, ProposeError>, answers: Vec<Answer>, counters: &Counters) {
    match reply {
        Ok(reply) => {
            let Ok(reply) = EntryReply::decode(reply) else {
                return;
            };
            debug_assert_eq!(
                reply.batches.len(),
                answers.len(),
                "one reply for each batch"
            );
            counters.committed.increment(answers.len() as u64);
            for (reply, answer) in reply.batches.into_iter().zip(answers) {
                let _ = answer.send(reply_response(reply));
            }
        }
        Err(ProposeError::NotLeader(leader)) => not_leader(leader, answers, counters),
        // The entry may have been committed. If so, a retry gets the stored reply.
        Err(ProposeError::Lost | ProposeError::Fatal) => {
            counters.lost.increment(answers.len() as u64);
        }
    }
}

fn not_leader(leader: Option<NodeId>, answers: Vec<Answer>, counters: &Counters) {
    counters.not_leader.increment(answers.len() as u64);
    for answer in answers {
        let result = propose_response::Result::NotLeader(leader.map_or(0, |id| id.0));
        let _ = answer.send(ProposeResponse {
            result: Some(result),
        });
    }
}

pub fn reply_response(reply: BatchReply) -> ProposeResponse {
    ProposeResponse {
        result: Some(propose_response::Result::Reply(reply)),
    }
}

/// Size of a batch within an entry, including its tag and length.
fn size(batch: &Batch) -> usize {
    batch.encoded_len() + 8
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size limit leaves space for the batches that are already in the entry.
    #[test]
    fn a_batch_that_fits_into_no_entry_is_refused() {
        let up = flotte_proto::MetaCommand {
            command: Some(flotte_proto::meta_command::Command::Up(flotte_proto::Up {
                name: "x".repeat(1 << 20),
                ..Default::default()
            })),
        };
        let batch = |count| Batch {
            commands: vec![up.encode_to_vec().into(); count],
            ..Batch::default()
        };
        let check = |count| check(GroupId::META, &batch(count), FeatureLevel::KNOWN);
        assert_eq!(check(5), Ok(()));
        let Err(Some(reply)) = check(6) else {
            panic!("taken");
        };
        assert!(
            matches!(reply.result, Some(batch_reply::Result::Refused(why)) if why.contains("bytes"))
        );
    }
}
