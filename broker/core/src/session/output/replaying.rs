//! Keeps the output from sending a retained message twice, once by replay and once live.

use flotte_mqtt::session::Delivery;

use super::Output;
use crate::session::retained_dedup::{Replayed, RetainedDedup};

impl Output {
    /// Call before adding a subscription that needs a replay. Returns the `since` mark for that replay.
    pub fn expect_replay(&mut self) -> u64 {
        self.rare
            .get_or_insert_default()
            .dedup
            .get_or_insert_default()
            .begin()
    }

    /// Call when all replays have finished. Returns whether a replayed message may still arrive live.
    pub fn replays_done(&mut self) -> bool {
        self.dedup().is_some_and(|dedup| {
            dedup.end();
            dedup.has_replayed()
        })
    }

    /// Frees the deduplication state once no replayed message can arrive live.
    pub fn forget_replays(&mut self) {
        self.rare.take_if(|rare| {
            rare.dedup = None;
            rare.jobs.is_none()
        });
    }

    /// Records a live message retained at this meta index. Returns `false` if a replay has replaced it.
    pub fn comes_live(&mut self, retain_index: u64, topic: &str) -> bool {
        let dedup = self.dedup();
        dedup.is_none_or(|dedup| dedup.comes_live(retain_index, topic))
    }

    /// Call with the topics of each page of a replay. Returns how often live messages of other topics were forgotten.
    pub fn track_page<'a>(&mut self, topics: impl Iterator<Item = &'a str>) -> u64 {
        self.dedup().map_or(0, |dedup| dedup.track_page(topics))
    }

    /// Tells whether a message of this topic that is newer than `index` arrived live after `since`.
    pub fn is_outdated(&self, index: u64, topic: &str, since: u64) -> bool {
        let dedup = self.rare.as_ref().and_then(|rare| rare.dedup.as_ref());
        dedup.is_some_and(|dedup| dedup.came_live(index + 1, topic, since))
    }

    /// Tells whether to queue a replayed message: neither it nor a newer message of its topic arrived live after `since`. If so,
    /// it may replace live copies from now on: see [`Replayed::is_alone`].
    pub fn is_to_be_replayed(
        &mut self,
        replayed: &Replayed,
        since: u64,
        delivery: &Delivery,
    ) -> bool {
        let Some(dedup) = self.dedup() else {
            return true;
        };
        let topic = delivery.message.topic.as_str();
        if dedup.came_live(replayed.index, topic, since) {
            return false;
        }
        dedup.is_replayed(replayed, topic);
        true
    }

    fn dedup(&mut self) -> Option<&mut RetainedDedup> {
        self.rare.as_mut()?.dedup.as_deref_mut()
    }
}
