//! The shared queues whose routes were withdrawn last. The lanes of an ended queue take messages until they learn of the end, so
//! a slow node must not set its route again. Pure state.

use std::collections::VecDeque;

use bytes::Bytes;
use flotte_cluster_base::level::FeatureLevel;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_proto::{EndedQueueRecord, Wants};

use super::shares::Keeper;
use super::state::MetaState;

/// Room for a few thousand queues. Their lanes end within seconds.
const BYTES_MAX: usize = 256 << 10;
/// For this long, a queue that begins again gets its former number of lanes. A QoS 2 message that the outbox repeats then comes to
/// the group that knows its key.
const SAME_LANES_MS: u64 = 60_000;

/// The ended queues, oldest first.
#[derive(Debug, Default)]
pub(super) struct EndedQueues {
    all: VecDeque<EndedQueueRecord>,
}

impl MetaState {
    /// Sets or withdraws the route to the queue of a share, unless that is outdated. Returns `true` if the route changed.
    pub(super) fn set_queue_route(&mut self, share: &SubscriptionFilter, new: Keeper) -> bool {
        let Some(name) = &share.share else {
            return false;
        };
        if new.wants != Wants::Nothing && self.ended_queues.contains(share, new.version) {
            return false;
        }
        if new.wants == Wants::Nothing && self.level >= FeatureLevel::LANES {
            let known = self.routes.keeper(name, &share.filter);
            let ended = known.filter(|known| known.version <= new.version);
            self.ended_queues
                .insert(share, new.version, ended, self.time_ms);
        }
        self.routes.set_keeper(name, &share.filter, new)
    }

    /// The number of lanes that the queue of a share has, or must have if it begins at state time `now_ms`.
    pub fn fixed_lanes(&self, share: &SubscriptionFilter, now_ms: u64) -> Option<u32> {
        let route = self.routes.keeper(share.share.as_ref()?, &share.filter);
        let ended = || {
            let ended = self.ended_queues.find(share)?;
            (now_ms < ended.lanes_until_ms).then_some(ended.lanes)
        };
        route.map(|route| route.lanes.count).or_else(ended)
    }
}

impl EndedQueues {
    /// Records that a share had no queue at log index `version` of its home group. `route` is the route that this has removed.
    fn insert(
        &mut self,
        share: &SubscriptionFilter,
        version: u64,
        route: Option<Keeper>,
        now_ms: u64,
    ) {
        let share = Bytes::from(share.to_string());
        let known = self.all.iter().position(|one| one.share == share);
        let mut record = known.and_then(|at| self.all.remove(at)).unwrap_or_default();
        (record.share, record.version) = (share, record.version.max(version));
        if let Some(route) = route {
            (record.lanes, record.lanes_until_ms) = (route.lanes.count, now_ms + SAME_LANES_MS);
        }
        self.all.push_back(record);
        let size = |one: &EndedQueueRecord| size_of::<EndedQueueRecord>() + one.share.len();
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
