//! The change of a queue to "hash-client". Its backlog goes by topic, and later messages must not pass that at other members.
//!
//! 1. While some node still sends messages without a slot, all messages behind such a backlog go by topic.
//! 2. The first message with a slot then waits until all earlier ones are settled, or until the members settle nothing for a while.

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Publication, ShareStrategy, SlotSwitch};

use super::member::STALL_MS;
use super::share::ShareContext;
use crate::group::sessions::queue::Queue;

/// After this time without a message that lacks a slot, all nodes have changed.
const QUIET_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub(super) struct Switch(SlotSwitch);

impl Switch {
    pub fn restored(record: Option<SlotSwitch>) -> Self {
        Self(record.unwrap_or_default())
    }

    pub fn record(&self) -> Option<SlotSwitch> {
        Some(self.0).filter(|switch| *switch != SlotSwitch::default())
    }

    /// Call it for each new message. Tells whether it must go by topic, although it has a slot.
    pub fn drops_slot(
        &mut self,
        message: &Publication,
        queue: &Queue,
        context: &ShareContext<'_>,
    ) -> bool {
        let oldest = || queue.resident().next()?.message.as_ref();
        let is_behind = message.slot != 0 && oldest().is_some_and(|oldest| oldest.slot() == 0);
        if context.level < FeatureLevel::SLOT_SWITCH {
            return is_behind;
        }
        // A backlog from an earlier level has set no time.
        if message.slot == 0 || is_behind && self.0.by_topic_until_ms == 0 {
            self.0.by_topic_until_ms = context.now_ms + QUIET_MS;
        }
        is_behind && context.now_ms < self.0.by_topic_until_ms
    }

    /// Call it before the next unsent message is assigned. Tells whether that message must wait.
    pub fn must_wait(
        &mut self,
        queue: &Queue,
        strategy: ShareStrategy,
        context: &ShareContext<'_>,
    ) -> bool {
        if context.level < FeatureLevel::SLOT_SWITCH {
            return false;
        }
        let has_earlier = queue.first() < queue.sent_end() || queue.parked_size().copies > 0;
        if !next_has_slot(queue) {
            self.0.holds_until_ms = context.now_ms + STALL_MS;
        } else if !has_earlier || context.now_ms >= self.0.holds_until_ms {
            self.0.holds_until_ms = 0;
        }
        self.is_holding(queue, strategy)
    }

    /// Call it when a member has settled messages.
    pub fn prolong(&mut self, now_ms: u64) {
        if self.0.holds_until_ms != 0 {
            self.0.holds_until_ms = now_ms + STALL_MS;
        }
    }

    pub fn is_holding(&self, queue: &Queue, strategy: ShareStrategy) -> bool {
        self.0.holds_until_ms != 0 && strategy == ShareStrategy::WaitByTopic && next_has_slot(queue)
    }
}

fn next_has_slot(queue: &Queue) -> bool {
    let next = queue
        .copy(queue.sent_end())
        .and_then(|copy| copy.message.as_ref());
    next.is_some_and(|message| message.slot() != 0)
}
