//! Runs the [`Comparisons`] of a local replica: asks for digests while it leads, computes its own, and reports a difference.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_process::clock::thread_cpu_time;
use flotte_cluster_process::task::in_background;
use flotte_cluster_raft::Group;
use flotte_cluster_state::comparisons::{Asked, Comparisons, Outcome, request};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::Comparison;
use metrics::counter;
use tokio::time::{Instant, sleep_until};
use tracing::{error, warn};

use crate::leader::Leader;
use crate::runtime::node::{LogKey, Node};

/// The pause between two comparisons is at least this many times the CPU time of the last digest.
const PAUSE_FACTOR: u32 = 500;

/// The comparisons of one replica, with what they need of its group.
pub struct Comparer {
    pub node: Arc<Node>,
    pub group: Group,
    pub leader: Leader,
    pub comparisons: Arc<Comparisons>,
}

impl Comparer {
    pub async fn run(self) {
        let mut due = self.next_due(Duration::ZERO);
        loop {
            let is_due = tokio::select! {
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => true,
                () = self.comparisons.changed() => false,
            };
            if is_due {
                self.ask();
                due = self.next_due(Duration::ZERO);
            }
            if let Some(asked) = self.comparisons.poll_asked() {
                due = self.next_due(self.compute(asked).await);
            }
            if let Some(outcome) = self.comparisons.poll_outcome() {
                self.report(&outcome);
            }
        }
    }

    /// The random part keeps the groups from freezing their states together.
    fn next_due(&self, took: Duration) -> Option<Instant> {
        let pause = self.node.config.compare_every?.max(took * PAUSE_FACTOR);
        Some(Instant::now() + pause.mul_f64(rand::random_range(1.0..1.2)))
    }

    fn ask(&self) {
        let meta = self.node.meta.read();
        let replicas = match meta.placement().get(&self.group.id()) {
            Some(assigned) => assigned.members.len(),
            None => meta.members().len(),
        };
        let is_known = meta.feature_level() >= FeatureLevel::COMPARISONS;
        if is_known && replicas > 1 && self.group.is_leader() {
            self.leader.compare(request(self.node.id));
        }
    }

    /// Computes the digest, and publishes it if this node has asked. Returns its CPU time.
    async fn compute(&self, Asked { by, index, job }: Asked) -> Duration {
        // The thread is new, and may wait long for a core.
        let timed = move || Ok((job(), thread_cpu_time()));
        let (parts, took) = match in_background("digest", timed).await {
            Ok(done) => done,
            Err(error) => {
                warn!(group = %self.group.id(), %error, "no digest of the local replica");
                return Duration::ZERO;
            }
        };
        if by == self.node.id {
            self.leader.compare(Comparison {
                index,
                parts: parts.clone(),
                ..request(by)
            });
        }
        self.comparisons.handle_digest(index, parts);
        took
    }

    fn report(&self, outcome: &Outcome) {
        if outcome.with == self.node.id {
            return;
        }
        let (group, is_equal) = (self.group.id(), outcome.differing.is_empty());
        let result = if is_equal { "equal" } else { "different" };
        counter!("flotte_replica_comparisons_total", "result" => result).increment(1);
        if !is_equal && let Some(times) = self.node.is_due(LogKey::Differs(group)) {
            let leader = self.node.meta.read().name_of(outcome.with);
            let (index, parts) = (outcome.index, outcome.differing.join(", "));
            error!(%group, leader, index, parts, times, "the local replica differs from that of the leader");
        }
    }
}

/// The last outcome of each local replica that has been compared with that of another member.
pub fn outcomes(node: &Node) -> Vec<(GroupId, Outcome)> {
    let meta = (GroupId::META, node.meta.comparisons().outcome());
    let machines = node.machines().into_iter();
    let others = machines.map(|machine| (machine.group(), machine.comparisons().outcome()));
    let is_other = |id: NodeId| id != node.id && node.meta.read().members().contains_key(&id);
    let all = std::iter::once(meta).chain(others);
    all.filter_map(|(group, outcome)| Some((group, outcome.filter(|one| is_other(one.with))?)))
        .collect()
}
