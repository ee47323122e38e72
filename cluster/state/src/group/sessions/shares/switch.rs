//! The change of a queue to "hash-client". Its backlog goes by topic, and later messages must not pass that at other members.
//!
//! 1. While some node still sends messages without a slot, all messages behind such a backlog go by topic.
//! 2. The first message with a slot then waits until all earlier ones are settled, or until the members settle nothing for a while.

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Publication, ShareStrategy};

use super::share::{Share, ShareContext};
use super::stalls::STALL_MS;

/// After this time without a message that lacks a slot, all nodes have changed.
const QUIET_MS: u64 = 5_000;

impl Share {
    /// Call it for each new message. Tells whether it must go by topic, although it has a slot.
    pub fn drops_slot(&mut self, message: &Publication, context: &ShareContext<'_>) -> bool {
        let oldest = || self.queue.resident().next()?.message.as_ref();
        let is_behind = message.slot != 0 && oldest().is_some_and(|oldest| oldest.slot() == 0);
        if context.level < FeatureLevel::SLOT_SWITCH {
            return is_behind;
        }
        // A backlog from an earlier level has set no time.
        if message.slot == 0 || is_behind && self.switch.by_topic_until_ms == 0 {
            self.switch.by_topic_until_ms = context.now_ms + QUIET_MS;
        }
        is_behind && context.now_ms < self.switch.by_topic_until_ms
    }

    /// Call it before the next unsent message is assigned. Tells whether that message must wait.
    pub fn waits_for_switch(&mut self, context: &ShareContext<'_>) -> bool {
        if context.level < FeatureLevel::SLOT_SWITCH {
            return false;
        }
        let has_earlier = self.queue.first() < self.queue.sent_end() || self.has_parked();
        if !self.next_has_slot() {
            self.switch.holds_until_ms = context.now_ms + STALL_MS;
        } else if !has_earlier || context.now_ms >= self.switch.holds_until_ms {
            self.switch.holds_until_ms = 0;
        }
        self.is_held_by_switch()
    }

    /// Call it when a member has settled messages.
    pub fn prolong_switch(&mut self, now_ms: u64) {
        if self.switch.holds_until_ms != 0 {
            self.switch.holds_until_ms = now_ms + STALL_MS;
        }
    }

    pub fn is_held_by_switch(&self) -> bool {
        self.switch.holds_until_ms != 0
            && self.strategy == ShareStrategy::WaitByTopic
            && self.next_has_slot()
    }

    fn next_has_slot(&self) -> bool {
        let next = self.message(self.queue.sent_end());
        next.is_some_and(|message| message.slot() != 0)
    }
}
