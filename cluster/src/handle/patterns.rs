//! Adds patterns of device topics, lists them, and suggests some.

use flotte_cluster_steps::devices::{sample, suggest};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::{DevicePattern, TopicFilter};
use flotte_proto::change_device_topics::Step;
use flotte_proto::meta_command::Command;
use flotte_proto::{ChangeDeviceTopics, RefusedReply};
use futures::future::BoxFuture;
use prost::Message;
use tokio::time::timeout;

use super::Cluster;

/// A suggestion looks at about this many topics, and as many filters.
const SAMPLE: usize = 4_096;

/// The patterns of device topics.
#[derive(Clone, Copy)]
pub struct Patterns<'a> {
    pub(super) cluster: &'a Cluster,
}

/// What the meta group holds.
#[derive(Debug, Clone, Copy)]
pub struct MetaLoad {
    /// Counts the changes of retained messages and routes. One log entry may have many. A snapshot sets it back to 0.
    pub changes: u64,
    pub retained: usize,
    pub retained_bytes: u64,
    /// The routes to nodes and to session groups.
    pub routes: usize,
    /// Some nodes lack replicas of some session groups.
    pub is_spread: bool,
}

/// Why a pattern was not added.
#[derive(Debug, thiserror::Error)]
pub enum AddPatternError {
    /// Nothing has changed.
    #[error("{0}")]
    Conflict(String),
    /// The pattern may have been added.
    #[error(transparent)]
    Unconfirmed(#[from] Refused),
}

/// A pattern of the cluster.
#[derive(Debug, Clone)]
pub struct PatternState {
    pub pattern: DevicePattern,
    /// How many retained messages have yet to move. `None` if the pattern is active.
    pub left: Option<u64>,
}

impl<'a> Patterns<'a> {
    /// Adds a pattern that no retained message fits, and waits until all nodes use it. Returns `false` if the cluster already had it.
    pub fn add_unused(
        self,
        pattern: DevicePattern,
    ) -> BoxFuture<'a, Result<bool, AddPatternError>> {
        Box::pin(async move {
            if self.cluster.feature_level() < FeatureLevel::DEVICE_TOPICS {
                let why = "device topics need feature level 9: finish the upgrade of all nodes";
                return Err(AddPatternError::Conflict(why.into()));
            }
            self.cluster.read_index().await?;
            let is_new = !self
                .cluster
                .device_topics()
                .topics()
                .patterns()
                .contains(&pattern);
            // Read the index after the patterns. Another node may have declared this one since the ReadIndex.
            let mut index = self.cluster.node.meta.read().index();
            let text = pattern.as_str();
            if is_new {
                let proposed = self.change_patterns(Step::Propose, text, 0).await?;
                // The nodes finish what they have sent to the meta group before they knew of the proposal.
                self.cluster.barrier(proposed).await?;
                let _ = timeout(
                    self.cluster.barrier_max(),
                    self.cluster.retained().routed(proposed),
                )
                .await;
                if let Some(topic) = self.first_retained(pattern.filter()).await {
                    self.change_patterns(Step::Withdraw, text, proposed).await?;
                    return Err(AddPatternError::Conflict(format!(
                        "the pattern would hide retained messages, such as that of `{topic}`: delete them first, or finish \
                         the upgrade of all nodes, because feature level 11 can move them"
                    )));
                }
                index = self.change_patterns(Step::Declare, text, proposed).await?;
            }
            self.cluster.barrier(index).await?;
            let activated = self.change_patterns(Step::Activate, text, 0).await?;
            self.cluster.barrier(activated).await?;
            Ok(is_new)
        })
    }

    /// Begins to add a pattern that retained messages may fit. The meta leader does the rest. The cluster must have
    /// [`PATTERN_MOVES`](FeatureLevel::PATTERN_MOVES).
    pub async fn add_over_retained(self, pattern: &DevicePattern) -> Result<(), AddPatternError> {
        self.change_patterns(Step::ProposeMove, pattern.as_str(), 0)
            .await
            .map(drop)
    }

    /// All patterns. During a move it walks over the retained messages, so call it on a thread that may block.
    pub fn states(self) -> Vec<PatternState> {
        let meta = self.cluster.node.meta.read();
        let patterns = meta.device_patterns();
        let active = patterns.active().topics().patterns().len();
        let mut all = patterns.declared().topics().patterns().to_vec();
        all.extend(patterns.proposed_move().map(|(pattern, _)| pattern.clone()));
        let retained = (all.len() > active).then(|| meta.retained().tree().clone());
        drop(meta);
        let states = all.into_iter().enumerate().map(|(at, pattern)| {
            let fits =
                |topic| str::from_utf8(topic).is_ok_and(|topic| pattern.owner_of(topic).is_some());
            let retained = retained.as_ref().filter(|_| at >= active);
            let left =
                retained.map(|all| all.iter().filter(|one| fits(one.topic())).count() as u64);
            PatternState { pattern, left }
        });
        states.collect()
    }

    pub fn meta_load(self) -> MetaLoad {
        let meta = self.cluster.node.meta.read();
        let mut placement = meta.placement().values();
        MetaLoad {
            changes: meta.changes,
            retained: meta.retained().len(),
            retained_bytes: meta.retained().bytes(),
            routes: meta.routes().counts().0 + meta.routes().count_group(),
            is_spread: placement.any(|set| set.members.len() < meta.members().len()),
        }
    }

    /// Patterns that would take much out of the meta group, judged by a sample of its retained messages and routes. It walks
    /// over all retained messages, so call it on a thread that may block.
    pub fn suggest(self) -> Vec<DevicePattern> {
        let retained = self.cluster.node.meta.read().retained().tree().clone();
        let sample = sample(retained.iter(), retained.len(), SAMPLE);
        let topics =
            Vec::from_iter(sample.map(|one| String::from_utf8_lossy(one.topic()).into_owned()));
        let filters = self
            .cluster
            .node
            .meta
            .read()
            .routes()
            .sample_durable(SAMPLE);
        suggest(&[topics, filters], self.cluster.device_topics().topics())
    }

    async fn change_patterns(
        self,
        step: Step,
        pattern: &str,
        proposed_index: u64,
    ) -> Result<u64, AddPatternError> {
        let command = Command::ChangeDeviceTopics(ChangeDeviceTopics {
            step: step.into(),
            pattern: pattern.into(),
            proposed_index,
            topics: Vec::new(),
        });
        let committed = timeout(
            self.cluster.barrier_max(),
            self.cluster.incarnation()?.proposers.meta(command),
        );
        let (index, reply) = committed.await.map_err(|_| Refused::TimedOut)??;
        self.cluster.node.meta_applied(index).await;
        match RefusedReply::decode(reply)
            .map_err(|_| Refused::NotServing)?
            .reason
        {
            reason if reason.is_empty() => Ok(index),
            reason => Err(AddPatternError::Conflict(reason)),
        }
    }

    /// Searches the meta group in short steps, so that apply never waits for long.
    async fn first_retained(self, filter: &TopicFilter) -> Option<String> {
        let mut after = None;
        loop {
            let page = self.cluster.retained().meta_page(
                &self.cluster.node.meta.read(),
                filter,
                after.as_deref(),
                1,
            );
            if let Some(one) = page.found.first() {
                return Some(String::from_utf8_lossy(one.retained.topic()).into_owned());
            }
            after = Some(page.next?);
            tokio::task::yield_now().await;
        }
    }
}
