//! Commits and reads retained messages. With device topics, a read spans the meta group and the session groups.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_state::group::{device_version, device_will_yields, is_device_version};
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_state::meta::{MetaState, Retained};
use flotte_cluster_steps::devices::leftovers::Leftovers;
use flotte_cluster_steps::devices::{Found, Page, branches};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::{TopicFilter, TopicName};
use flotte_proto::retained_asked::Kind;
use flotte_proto::{BranchesAsked, Retain, RetainedAnswer, retain_reply};
use futures::future::{BoxFuture, join_all};
use tokio::time::timeout;

use super::Cluster;
use crate::local::Progress;
use crate::runtime::devices::retaining::Retaining;
use crate::runtime::devices::{reading, rounds};
use crate::runtime::retained;

/// Each group gives at least this many messages to a merged page.
const GROUP_PAGE_MIN: usize = 16;
/// How long a publisher waits to hear whether a group has subscribers.
const SUBSCRIBERS_WITHIN: Duration = Duration::from_secs(2);

/// The retained messages.
#[derive(Clone, Copy)]
pub struct RetainedStore<'a> {
    pub(super) cluster: &'a Cluster,
}

/// The session groups that a reader of retained messages asks, each with the log index that its replica must have applied.
#[derive(Debug, Clone, Default)]
pub struct RetainedBounds {
    /// An index of 0 is not known yet. Any replica may then answer.
    groups: Vec<(GroupId, u64)>,
    /// The groups have all that moves had brought them up to this meta index.
    moved_index: u64,
}

impl RetainedBounds {
    /// The bound of a filter whose messages are all in one group. Its pattern is active, so none of them will move.
    pub fn of_group(group: GroupId, index: u64) -> Self {
        Self {
            groups: vec![(group, index)],
            moved_index: u64::MAX,
        }
    }

    /// Tells whether only the meta group is read.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub fn is_known(&self) -> bool {
        self.groups.iter().all(|(_, index)| *index > 0)
    }

    /// The highest version within the bound of the session group that has retained a message. `None` if the meta group has
    /// retained it, wherever it is now, or if its pattern is newer than the bounds.
    pub fn version_for(&self, found: &Found) -> Option<u64> {
        let (_, index) = self.groups.iter().find(|(one, _)| *one == found.group)?;
        is_device_version(found.retained.index()).then(|| device_version(*index))
    }

    /// Makes all indexes unknown.
    pub fn reset(&mut self) {
        self.groups.iter_mut().for_each(|(_, index)| *index = 0);
    }
}

impl<'a> RetainedStore<'a> {
    /// Proposes a retained message under this node's limits, in call order. A message above 512 KiB starts only when the
    /// future is polled, and reports to `progress`. Resolves to the meta index and the result once this node has applied the
    /// message. For a device topic it resolves to a version, once the group has committed it. An oversized message is rejected at once.
    pub fn retain(
        self,
        retain: Retain,
        progress: Option<Arc<dyn Progress>>,
    ) -> BoxFuture<'static, Result<(u64, retain_reply::Result), Refused>> {
        self.propose_retained(retain, progress, false)
    }

    /// Like [`RetainedStore::retain`], for a message that nobody acknowledges. It may wait a few milliseconds for others. A cluster of
    /// one node syncs it up to a second after the commit.
    pub fn retain_lazily(
        self,
        retain: Retain,
        progress: Option<Arc<dyn Progress>>,
    ) -> BoxFuture<'static, Result<(u64, retain_reply::Result), Refused>> {
        self.propose_retained(retain, progress, true)
    }

    /// Ends the wait of lazy messages, because a client expects an answer that comes after them.
    pub fn hurry(self) {
        if let Some(incarnation) = self.cluster.node.incarnation() {
            incarnation.proposers.hurry_meta();
        }
    }

    fn propose_retained(
        self,
        retain: Retain,
        progress: Option<Arc<dyn Progress>>,
        is_lazy: bool,
    ) -> BoxFuture<'static, retained::Outcome> {
        let Some(incarnation) = self.cluster.node.incarnation() else {
            return Box::pin(async { Err(Refused::NotServing) });
        };
        let config = &self.cluster.node.config;
        let retain = Retain {
            messages_max: config.retained.messages_max,
            bytes_max: config.retained.bytes_max,
            origin: retain
                .origin
                .filter(|_| self.cluster.feature_level() >= FeatureLevel::DURABLE_SESSIONS),
            ..retain
        };
        let message = retain.message.as_ref();
        let bytes = message.map_or(0, |message| message.payload.len());
        let properties = message.map_or(0, |message| message.properties.len());
        let topic = || {
            message
                .and_then(|message| str::from_utf8(&message.topic).ok())
                .unwrap_or_default()
        };
        let needs_space = bytes > 0
            && self.cluster.has_full_disks()
            && self.cluster.is_full_for(self.group_of(topic()));
        let is_large = bytes > config.retained_payload_max || properties > retained::PROPERTIES_MAX;
        let retaining = Retaining {
            node: Arc::clone(&self.cluster.node),
            incarnation,
            retain,
            is_refused: is_large || needs_space,
            is_lazy,
            progress,
        };
        retaining.propose()
    }

    /// The group that stores the retained message of a topic.
    pub fn group_of(self, topic: &str) -> GroupId {
        let meta = self.cluster.node.meta.read();
        let owner = meta.device_patterns().declared().owner_of(topic);
        owner.map_or(GroupId::META, |owner| owner.group)
    }

    /// Sets the memory that this node has for retained messages; 0 means no limit. The cluster learns of it within seconds.
    pub fn set_budget(self, bytes: u64) {
        let budget = &self.cluster.node.retained_budget;
        budget.store(bytes, std::sync::atomic::Ordering::Relaxed);
    }

    /// Tells whether a will that was held back yields to a retained message in the local replica. This knows no device topics.
    pub fn will_yields(self, topic: &TopicName, client: &[u8], ended_index: u64) -> bool {
        ended_index > 0
            && self.group_of(topic.as_str()) == GroupId::META
            && self
                .cluster
                .node
                .meta
                .read()
                .will_yields(topic, client, ended_index)
    }

    /// Returns `false` only if no retained message matches a filter. It takes a single search.
    pub fn may_match(self, filter: &TopicFilter) -> bool {
        let meta = self.cluster.node.meta.read();
        let patterns = meta.device_patterns().declared().topics();
        meta.retained().tree().may_match(filter) || patterns.owners_in(filter).next().is_some()
    }

    /// Visits up to `limit` unexpired messages of the meta group that match a filter, in order, starting after the topic `after`. `visit`
    /// also gets the remaining lifetime in ms, or `None` for no expiry. Returns `after` for the next page.
    pub fn page(
        self,
        filter: &TopicFilter,
        after: Option<&str>,
        limit: usize,
        visit: &mut dyn FnMut(&Retained, Option<u64>),
    ) -> Option<String> {
        let (now, meta) = (
            self.cluster.node.meta.time().now_ms(),
            self.cluster.node.meta.read(),
        );
        let declared = meta.device_patterns().declared();
        let visit = |retained: &Retained| match retained.left_ms(now) {
            Some(0) => {}
            // Its group may have a newer message.
            _ if declared.group_of(retained.topic()).is_some() => {}
            left => visit(retained, left),
        };
        meta.retained().tree().page(filter, after, limit, visit)
    }

    /// The date at which a message was retained, in ms since the Unix epoch.
    pub fn date_ms(self, retained: &Retained) -> u64 {
        self.cluster.node.meta.time().date_ms(retained.time_ms())
    }

    /// How long ago a message was retained.
    pub fn age(self, retained: &Retained) -> Duration {
        let now = self.cluster.node.meta.time().now_ms();
        Duration::from_millis(now.saturating_sub(retained.time_ms()))
    }

    /// Waits until the Up nodes have enqueued all that they retained up to a meta index, which this node has applied. Concurrent
    /// calls share their requests. A node that stalls is given up after [`Cluster::barrier_max`].
    pub async fn routed(self, index: u64) -> Result<(), Refused> {
        self.cluster.incarnation()?.routed.wait(index).await
    }

    /// Tells whether this is a device topic whose session group leaves messages of this node unanswered.
    pub fn is_owner_silent(self, topic: &TopicName) -> bool {
        let owner = self
            .cluster
            .device_topics()
            .group_of(topic.as_str().as_bytes());
        let both = owner.zip(self.cluster.node.incarnation());
        both.is_some_and(|(owner, incarnation)| {
            incarnation
                .proposers
                .is_silent(owner, BatchStream::Messages)
        })
    }

    /// Like [`RetainedStore::routed`], for all that the nodes have retained so far in any group. The caller limits the wait.
    pub fn routed_now(self) -> BoxFuture<'a, Result<(), Refused>> {
        Box::pin(async move {
            rounds::routed(&self.cluster.node, &*self.cluster.incarnation()?).await;
            Ok(())
        })
    }

    /// The session groups that may hold retained messages for a filter, without their indexes.
    pub fn bounds(self, filter: &TopicFilter) -> RetainedBounds {
        let meta = self.cluster.node.meta.read();
        let patterns = meta.device_patterns();
        let groups = patterns.declared().groups_in(filter).into_iter();
        RetainedBounds {
            groups: groups.map(|group| (group, 0)).collect(),
            moved_index: patterns.changed_index(),
        }
    }

    /// Sets each unknown index to one that covers all that its group has committed so far. Waits while a group has no leader.
    /// Cancel safe.
    pub fn fix_bounds(self, bounds: &'a mut RetainedBounds) -> BoxFuture<'a, ()> {
        let unknown = bounds.groups.iter_mut().filter(|(_, index)| *index == 0);
        let fixed = join_all(unknown.map(|(group, index)| async move {
            *index = reading::group_index(&self.cluster.node, *group).await;
        }));
        Box::pin(async move { drop(fixed.await) })
    }

    /// Reads up to `limit` retained messages that match a filter and follow the topic `after`, from the local replica of the meta
    /// group and from the groups of `bounds`. Waits while a group is silent.
    pub fn read(
        self,
        filter: &'a TopicFilter,
        bounds: &'a RetainedBounds,
        after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Page> {
        Box::pin(async move {
            let mut page = self.merged_page(filter, bounds, after, limit).await;
            if let Some(large) = page.found.pop_if(|last| last.lacks_payload) {
                page.found
                    .extend(reading::complete(&self.cluster.node, &large).await);
            }
            page
        })
    }

    /// The meta group is read first. So a message that moves meanwhile is in its page, or else in the page of its group.
    async fn merged_page(
        self,
        filter: &TopicFilter,
        bounds: &RetainedBounds,
        after: Option<&str>,
        limit: usize,
    ) -> Page {
        let (of_meta, leftovers, has_moved) = {
            let meta = self.cluster.node.meta.read();
            let mut page = self.meta_page(&meta, filter, after, limit);
            let leftovers = Leftovers::split_off(&mut page, &meta);
            (
                page,
                leftovers,
                meta.device_patterns().changed_index() > bounds.moved_index,
            )
        };
        let mut later = has_moved.then(|| self.bounds(filter));
        if let Some(later) = &mut later {
            self.fix_bounds(later).await;
        }
        let groups = &later.as_ref().unwrap_or(bounds).groups;
        if groups.is_empty() {
            return of_meta;
        }
        // A hash spreads the devices evenly, so each group has about the same share of a page.
        let share = (limit / groups.len()).max(GROUP_PAGE_MIN).min(limit);
        let read = |bound: &(GroupId, u64)| {
            reading::page(&self.cluster.node, *bound, &leftovers, filter, after, share)
        };
        let mut pages = join_all(groups.iter().map(read)).await;
        pages.push(of_meta);
        Page::merge(pages, limit)
    }

    pub(super) fn meta_page(
        self,
        meta: &MetaState,
        filter: &TopicFilter,
        after: Option<&str>,
        limit: usize,
    ) -> Page {
        let now_ms = self.cluster.node.meta.time().now_ms();
        Page::read(GroupId::META, meta.retained(), filter, after, limit, now_ms)
    }

    /// Lists one level of the retained topics, from the same groups as [`RetainedStore::read`].
    pub fn branches(
        self,
        asked: BranchesAsked,
        bounds: &'a RetainedBounds,
    ) -> BoxFuture<'a, Result<RetainedAnswer, Refused>> {
        Box::pin(async move {
            let ask = |(group, index): &(GroupId, u64)| {
                reading::ask(
                    &self.cluster.node,
                    *group,
                    *index,
                    Kind::Branches(asked.clone()),
                )
            };
            let mut pages = join_all(bounds.groups.iter().map(ask)).await;
            let (meta, limit) = (Arc::clone(&self.cluster.node.meta), asked.limit as usize);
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
    pub fn lacks_subscribers(self, group: GroupId, topic: &TopicName) -> BoxFuture<'static, bool> {
        let node = Arc::clone(&self.cluster.node);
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
    pub fn version(self, topic: &'a TopicName) -> BoxFuture<'a, Option<u64>> {
        Box::pin(async move { self.device_message(topic).await.map(|one| one.index()) })
    }

    async fn device_message(self, topic: &TopicName) -> Option<Retained> {
        self.cluster
            .device_topics()
            .group_of(topic.as_str().as_bytes())?;
        let filter = TopicFilter::parse(topic.text().clone()).ok()?;
        let mut bounds = self.bounds(&filter);
        self.fix_bounds(&mut bounds).await;
        let page = self.merged_page(&filter, &bounds, None, 1).await;
        page.found.into_iter().next().map(|one| one.retained)
    }

    /// Tells whether a will that was held back yields to the retained message of a device topic. Fails if the group is silent.
    pub fn device_will_yields(
        self,
        topic: &'a TopicName,
        client: &'a [u8],
        ended_index: u64,
        ended_ms: u64,
    ) -> BoxFuture<'a, Result<bool, Refused>> {
        let yields = async move {
            let stored = self.device_message(topic).await;
            stored.is_some_and(|stored| device_will_yields(&stored, client, ended_index, ended_ms))
        };
        let yields = timeout(self.cluster.barrier_max(), yields);
        Box::pin(async move { yields.await.map_err(|_| Refused::TimedOut) })
    }
}
