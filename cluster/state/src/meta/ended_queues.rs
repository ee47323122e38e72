//! The shared queues whose routes were withdrawn last. The lanes of an ended queue take messages until they learn of the end, so
//! a slow node must not set its route again. The groups that kept it know the keys of its messages. Pure state.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::lanes::Lanes;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_proto::{EndedQueueRecord, Wants};

use super::shares::QueueRoute;
use super::state::MetaState;

/// Room for a few thousand queues. Their lanes end within seconds.
const BYTES_MAX: usize = 256 << 10;
/// The size of a record without its name. It must not depend on the CPU, because all replicas must forget the same records.
const RECORD_BYTES: usize = 72;

/// The ended queues, oldest first.
#[derive(Debug, Default)]
pub(super) struct EndedQueues {
    all: VecDeque<EndedQueueRecord>,
}

impl MetaState {
    /// Sets or withdraws the route to the queue of a share, unless that is outdated. `added` is the generation of added lanes, or 0.
    /// Returns `true` if the route changed.
    pub(super) fn set_queue_route(
        &mut self,
        share: &SubscriptionFilter,
        mut new: QueueRoute,
        added: u64,
    ) -> bool {
        let Some(name) = &share.share else {
            return false;
        };
        if new.wants != Wants::Nothing && self.ended_queues.contains(share, new.version) {
            return false;
        }
        let known = self.routes.queue_route(name, &share.filter);
        let grown = known.filter(|one| one.lacks_lanes(new.version, added));
        new.version = grown.map_or(new.version, |one| one.version);
        let ended = match new.wants {
            // No queue has ended, but the home group knows the keys of earlier messages.
            _ if grown.is_some() => Some((0, grown)),
            Wants::Nothing => Some((new.version, known.filter(|one| one.version <= new.version))),
            // The route of the next queue may come before the withdrawal.
            _ => known
                .filter(|one| one.version < new.version && one.lanes != new.lanes)
                .map(|one| (one.version, known)),
        };
        if let Some((version, route)) = ended.filter(|_| self.level >= FeatureLevel::LANES) {
            self.ended_queues
                .insert(share, version, route, self.time_ms);
        }
        self.routes.set_queue_route(name, &share.filter, new)
    }

    /// The state time at which the last queue of a share ended, or 0.
    pub fn queue_ended_ms(&self, share: &SubscriptionFilter) -> u64 {
        self.ended_queues.find(share).map_or(0, |one| one.ended_ms)
    }

    /// The other groups that took a publisher's messages for a share, when its queue had another number of lanes.
    pub fn former_lanes(&self, share: &SubscriptionFilter, publisher: &[u8]) -> BTreeSet<GroupId> {
        let name = share.share.as_ref();
        let Some(route) = name.and_then(|name| self.routes.queue_route(name, &share.filter)) else {
            return BTreeSet::new();
        };
        let counts = self.ended_queues.find(share).map(|one| &one.lanes);
        let former = counts.into_iter().flatten().map(|&count| {
            let home = route.lanes.home;
            Lanes { home, count }.group_of(publisher)
        });
        let present = route.lanes.group_of(publisher);
        former.filter(|group| *group != present).collect()
    }
}

impl EndedQueues {
    /// Records that a share had no queue at log index `version` of its home group. `route` is the route that this has removed.
    fn insert(
        &mut self,
        share: &SubscriptionFilter,
        version: u64,
        route: Option<QueueRoute>,
        now_ms: u64,
    ) {
        let share = Bytes::from(share.to_string());
        let known = self.all.iter().position(|one| one.share == share);
        let mut record = known.and_then(|at| self.all.remove(at)).unwrap_or_default();
        (record.share, record.version) = (share, record.version.max(version));
        let count = route.map(|route| route.lanes.count);
        let count = count.filter(|count| !record.lanes.contains(count));
        record.lanes.extend(count);
        record.ended_ms = route.map_or(record.ended_ms, |_| now_ms);
        self.all.push_back(record);
        let size = |one: &EndedQueueRecord| RECORD_BYTES + one.share.len();
        let mut bytes: usize = self.all.iter().map(size).sum();
        while bytes > BYTES_MAX {
            bytes -= self.all.pop_front().as_ref().map_or(bytes, size);
        }
    }

    /// Tells whether the queue that began at log index `version` of its home group has ended.
    fn contains(&self, share: &SubscriptionFilter, version: u64) -> bool {
        self.find(share).is_some_and(|one| version <= one.version)
    }

    pub fn records(&self) -> impl Iterator<Item = EndedQueueRecord> {
        self.all.iter().cloned()
    }

    pub fn restore(&mut self, record: EndedQueueRecord) {
        let share = Bytes::copy_from_slice(&record.share);
        self.all.push_back(EndedQueueRecord { share, ..record });
    }

    fn find(&self, share: &SubscriptionFilter) -> Option<&EndedQueueRecord> {
        let share = share.to_string();
        self.all.iter().find(|one| one.share == share)
    }
}
