//! Device topics: their patterns, and reads of retained messages that span the meta group and the session groups.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_base::id::GroupId;
use flotte_cluster_base::level::FeatureLevel;
use flotte_cluster_state::group::{device_version, device_will_yields, index_of_version};
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_state::meta::{DeviceGroups, Retained};
use flotte_cluster_steps::devices::{Page, branches, suggest};
use flotte_cluster_steps::refused::Refused;
use flotte_mqtt::topic::{DevicePattern, TopicFilter, TopicName};
use flotte_proto::change_device_topics::Step;
use flotte_proto::meta_command::Command;
use flotte_proto::retained_asked::Kind;
use flotte_proto::{BranchesAsked, ChangeDeviceTopics, RefusedReply, RetainedAnswer};
use futures::future::{BoxFuture, join_all};
use prost::Message;
use tokio::time::timeout;

use super::Cluster;
use crate::runtime::devices::{reading, rounds};

/// Each group gives at least this many messages to a merged page.
const GROUP_PAGE_MIN: usize = 16;
/// A suggestion looks at about this many topics, and as many filters.
const SAMPLE: usize = 4_096;
/// How long a publisher waits to hear whether a group has subscribers.
const SUBSCRIBERS_WITHIN: Duration = Duration::from_secs(2);

/// The session groups that a reader of retained messages asks, each with the log index that its replica must have applied.
#[derive(Debug, Clone, Default)]
pub struct RetainedBounds {
    /// An index of 0 is not known yet. Any replica may then answer.
    groups: Vec<(GroupId, u64)>,
}

impl RetainedBounds {
    /// The bound of a filter whose messages are all in one group.
    pub fn of_group(group: GroupId, index: u64) -> Self {
        let groups = vec![(group, index)];
        Self { groups }
    }

    /// Tells whether only the meta group is read.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub fn is_known(&self) -> bool {
        self.groups.iter().all(|(_, index)| *index > 0)
    }

    /// The highest version within the bound of a session group. `None` for the meta group.
    pub fn version_of(&self, group: GroupId) -> Option<u64> {
        let bound = self.groups.iter().find(|(one, _)| *one == group);
        bound.map(|(_, index)| device_version(*index))
    }

    /// Makes all indexes unknown.
    pub fn reset(&mut self) {
        self.groups.iter_mut().for_each(|(_, index)| *index = 0);
    }
}

/// What the meta group holds.
#[derive(Debug, Clone, Copy)]
pub struct MetaLoad {
    /// The last applied index.
    pub index: u64,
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

impl Cluster {
    /// The patterns whose messages go to the groups of their owners.
    pub fn device_topics(&self) -> Arc<DeviceGroups> {
        Arc::clone(self.node.meta.read().device_patterns().declared())
    }

    /// Tells whether this is a device topic whose session group leaves messages of this node unanswered.
    pub fn is_owner_silent(&self, topic: &TopicName) -> bool {
        let owner = self.device_topics().group_of(topic.as_str().as_bytes());
        let both = owner.zip(self.node.incarnation());
        both.is_some_and(|(owner, incarnation)| {
            incarnation
                .proposers
                .is_silent(owner, BatchStream::Messages)
        })
    }

    /// Adds a pattern, and waits until all nodes use it. Returns `false` if the cluster already had it.
    pub fn add_device_topic(
        &self,
        pattern: DevicePattern,
    ) -> BoxFuture<'_, Result<bool, AddPatternError>> {
        Box::pin(async move {
            if self.feature_level() < FeatureLevel::DEVICE_TOPICS {
                let why = "device topics need feature level 9: finish the upgrade of all nodes";
                return Err(AddPatternError::Conflict(why.into()));
            }
            self.read_index().await?;
            let is_new = !self.device_topics().topics().patterns().contains(&pattern);
            // Read the index after the patterns. Another node may have declared this one since the ReadIndex.
            let mut index = self.node.meta.read().index();
            let text = pattern.as_str();
            if is_new {
                let proposed = self.change_patterns(Step::Propose, text, 0).await?;
                // The nodes finish what they have sent to the meta group before they knew of the proposal.
                self.barrier(proposed).await?;
                let _ = timeout(self.barrier_max(), self.routed(proposed)).await;
                if let Some(topic) = self.first_retained(pattern.filter()).await {
                    self.change_patterns(Step::Withdraw, text, proposed).await?;
                    return Err(AddPatternError::Conflict(format!(
                        "the pattern would hide retained messages, such as that of `{topic}`: delete them first, or restore a \
                         backup into a new cluster with `cluster.device_topics`"
                    )));
                }
                index = self.change_patterns(Step::Declare, text, proposed).await?;
            }
            self.barrier(index).await?;
            let activated = self.change_patterns(Step::Activate, text, 0).await?;
            self.barrier(activated).await?;
            Ok(is_new)
        })
    }

    /// Like [`Cluster::routed`], for all that the nodes have retained so far in any group. The caller limits the wait.
    pub fn routed_now(&self) -> BoxFuture<'_, Result<(), Refused>> {
        Box::pin(async move {
            rounds::routed(&self.node, &*self.incarnation()?).await;
            Ok(())
        })
    }

    pub fn meta_load(&self) -> MetaLoad {
        let meta = self.node.meta.read();
        let mut placement = meta.placement().values();
        MetaLoad {
            index: meta.index(),
            retained: meta.retained().len(),
            retained_bytes: meta.retained().bytes(),
            routes: meta.routes().counts().0 + meta.routes().count_group(),
            is_spread: placement.any(|set| set.members.len() < meta.members().len()),
        }
    }

    /// Patterns that would take much out of the meta group, judged by a sample of its retained messages and routes. It walks
    /// over all retained messages, so call it on a thread that may block.
    pub fn suggest_device_topics(&self) -> Vec<DevicePattern> {
        let retained = self.node.meta.read().retained().tree().clone();
        let sample = retained.iter().step_by(retained.len() / SAMPLE + 1);
        let topics =
            Vec::from_iter(sample.map(|one| String::from_utf8_lossy(one.topic()).into_owned()));
        let filters = self.node.meta.read().routes().sample_durable(SAMPLE);
        suggest(&[topics, filters], self.device_topics().topics())
    }

    async fn change_patterns(
        &self,
        step: Step,
        pattern: &str,
        proposed_index: u64,
    ) -> Result<u64, AddPatternError> {
        let command = Command::ChangeDeviceTopics(ChangeDeviceTopics {
            step: step.into(),
            pattern: pattern.into(),
            proposed_index,
        });
        let committed = timeout(
            self.barrier_max(),
            self.incarnation()?.proposers.meta(command),
        );
        let (index, reply) = committed.await.map_err(|_| Refused::TimedOut)??;
        self.node.meta_applied(index).await;
        match RefusedReply::decode(reply)
            .map_err(|_| Refused::NotServing)?
            .reason
        {
            reason if reason.is_empty() => Ok(index),
            reason => Err(AddPatternError::Conflict(reason)),
        }
    }

    /// Searches the meta group in short steps, so that apply never waits for long.
    async fn first_retained(&self, filter: &TopicFilter) -> Option<String> {
        let mut after = None;
        loop {
            let page = self.meta_page(filter, after.as_deref(), 1);
            if let Some(one) = page.found.first() {
                return Some(String::from_utf8_lossy(one.retained.topic()).into_owned());
            }
            after = Some(page.next?);
            tokio::task::yield_now().await;
        }
    }

    /// The session groups that may hold retained messages for a filter, without their indexes.
    pub fn retained_bounds(&self, filter: &TopicFilter) -> RetainedBounds {
        let meta = self.node.meta.read();
        let groups = meta.device_patterns().declared().groups_in(filter);
        let groups = groups.into_iter().map(|group| (group, 0)).collect();
        RetainedBounds { groups }
    }

    /// Sets each unknown index to one that covers all that its group has committed so far. Waits while a group has no leader.
    /// Cancel safe.
    pub fn fix_bounds<'a>(&'a self, bounds: &'a mut RetainedBounds) -> BoxFuture<'a, ()> {
        let unknown = bounds.groups.iter_mut().filter(|(_, index)| *index == 0);
        let fixed = join_all(unknown.map(|(group, index)| async move {
            *index = reading::group_index(&self.node, *group).await;
        }));
        Box::pin(async move { drop(fixed.await) })
    }

    /// Reads up to `limit` retained messages that match a filter and follow the topic `after`, from the local replica of the meta
    /// group and from the groups of `bounds`. Waits while a group is silent.
    pub fn read_retained<'a>(
        &'a self,
        filter: &'a TopicFilter,
        bounds: &'a RetainedBounds,
        after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Page> {
        Box::pin(async move {
            if bounds.is_empty() {
                return self.meta_page(filter, after, limit);
            }
            // A hash spreads the devices evenly, so each group has about the same share of a page.
            let share = (limit / bounds.groups.len()).max(GROUP_PAGE_MIN).min(limit);
            let groups = bounds.groups.iter();
            let pages = groups.map(|bound| reading::page(&self.node, *bound, filter, after, share));
            let mut pages = join_all(pages).await;
            pages.push(self.meta_page(filter, after, limit));
            let mut page = Page::merge(pages, limit);
            if let Some(large) = page.found.pop_if(|last| last.lacks_payload) {
                let bound = bounds.version_of(large.group).map_or(0, index_of_version);
                let whole = reading::complete(&self.node, &large, bound).await;
                page.found.extend(whole);
            }
            page
        })
    }

    fn meta_page(&self, filter: &TopicFilter, after: Option<&str>, limit: usize) -> Page {
        let (now_ms, meta) = (self.node.meta.time().now_ms(), self.node.meta.read());
        Page::read(GroupId::META, meta.retained(), filter, after, limit, now_ms)
    }

    /// Lists one level of the retained topics, from the same groups as [`Cluster::read_retained`].
    pub fn retained_branches<'a>(
        &'a self,
        asked: BranchesAsked,
        bounds: &'a RetainedBounds,
    ) -> BoxFuture<'a, Result<RetainedAnswer, Refused>> {
        Box::pin(async move {
            let ask = |(group, index): &(GroupId, u64)| {
                reading::ask(&self.node, *group, *index, Kind::Branches(asked.clone()))
            };
            let mut pages = join_all(bounds.groups.iter().map(ask)).await;
            let (meta, limit) = (Arc::clone(&self.node.meta), asked.limit as usize);
            // A page may count a million messages, so do not block the runtime.
            let of_meta = tokio::task::spawn_blocking(move || {
                let now_ms = meta.time().now_ms();
                branches::page(&asked, |start| {
                    branches::first_branch(meta.read().retained(), &asked.prefix, start, now_ms)
                })
            });
            pages.push(of_meta.await.map_err(|_| Refused::NotServing)?);
            Ok(branches::merge(pages, limit))
        })
    }

    /// Tells whether it is certain that no session of a group subscribes to a topic. The answer covers all subscriptions that were
    /// committed before the first poll, and nothing is written for it. A silent group gives `false`.
    pub fn lacks_subscribers(&self, group: GroupId, topic: &TopicName) -> BoxFuture<'static, bool> {
        let node = Arc::clone(&self.node);
        let asked = Kind::Subscribed(topic.as_str().to_owned());
        let answer = async move {
            let index = reading::group_index(&node, group).await;
            reading::ask(&node, group, index, asked).await
        };
        Box::pin(async move {
            let answer = timeout(SUBSCRIBERS_WITHIN, answer).await;
            answer.is_ok_and(|answer| answer.unmatched)
        })
    }

    /// The version of the retained message of a device topic. Waits while its group is silent.
    pub fn retained_version<'a>(&'a self, topic: &'a TopicName) -> BoxFuture<'a, Option<u64>> {
        Box::pin(async move { self.device_message(topic).await.map(|one| one.index()) })
    }

    async fn device_message(&self, topic: &TopicName) -> Option<Retained> {
        let group = self.device_topics().group_of(topic.as_str().as_bytes())?;
        let filter = TopicFilter::parse(topic.text().clone()).ok()?;
        let index = reading::group_index(&self.node, group).await;
        let page = reading::page(&self.node, (group, index), &filter, None, 1).await;
        page.found.into_iter().next().map(|one| one.retained)
    }

    /// Tells whether a will that was held back yields to the retained message of a device topic. Fails if the group is silent.
    pub fn device_will_yields<'a>(
        &'a self,
        topic: &'a TopicName,
        client: &'a [u8],
        ended_ms: u64,
    ) -> BoxFuture<'a, Result<bool, Refused>> {
        let yields = async move {
            let stored = self.device_message(topic).await;
            stored.is_some_and(|stored| device_will_yields(&stored, client, ended_ms))
        };
        let yields = timeout(self.barrier_max(), yields);
        Box::pin(async move { yields.await.map_err(|_| Refused::TimedOut) })
    }
}
