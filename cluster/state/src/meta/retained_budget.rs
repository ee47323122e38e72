//! Bounds the memory of the retained messages by the budget of the smallest member. From feature level 8 on.
//!
//! A member that is Down counts, too. Otherwise the others could store so much meanwhile that it cannot start again.

use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::TopicName;

use super::retained::{Retained, RetainedLimits};
use super::state::MetaState;

/// The header of a message, and its pointers in the trees and in a snapshot that is being written.
const OVERHEAD_BYTES: u64 = 96;
/// A shorter client id counts as this long. So a client with another id can replace a message by one of the same size.
const PUBLISHER_BYTES_MIN: usize = 64;
/// A message up to this size always replaces that of its topic. Such messages take at most three times the memory of empty ones.
const SMALL_BYTES: u64 = 256;

/// The memory of one message, given the size of its topic, properties and payload, and that of its publisher's id.
/// Apply depends on this estimate, so a change needs a feature level.
pub fn retained_memory(bytes: u64, publisher_bytes: usize) -> u64 {
    let bytes = bytes.saturating_add(publisher_bytes.max(PUBLISHER_BYTES_MIN) as u64);
    // The allocator rounds a size up by an eighth on average.
    bytes.saturating_add(bytes / 8 + OVERHEAD_BYTES)
}

/// See [`MetaState::is_update`]. `used` has each figure with its limit, and 0 is no limit.
pub fn is_ordinary_update(former: &Retained, bytes: u64, used: [(u64, u64); 2]) -> bool {
    let growth = bytes.saturating_sub(former.bytes());
    let fits_twice = |(used, max): (u64, u64)| max == 0 || used.saturating_add(growth) / 2 <= max;
    bytes <= SMALL_BYTES
        || growth <= SMALL_BYTES.max(former.bytes() / 8) && used.into_iter().all(fits_twice)
}

/// The memory that retained messages may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetainedBudget {
    /// The member with the smallest budget.
    pub node: NodeId,
    pub bytes: u64,
}

impl MetaState {
    /// `None` if no member has reported its budget.
    pub fn retained_budget(&self) -> Option<RetainedBudget> {
        let budgets = self.members.iter().map(|(id, member)| RetainedBudget {
            node: *id,
            bytes: member.retained_budget,
        });
        let known = budgets.filter(|budget| budget.bytes > 0);
        known.min_by_key(|budget| budget.bytes)
    }

    /// The budget that is too small for a message of this `memory` on `topic`, or `None` if the message fits.
    pub(super) fn lacking_budget(&self, topic: &TopicName, memory: u64) -> Option<RetainedBudget> {
        let budget = self.retained_budget()?;
        let former = self.retained.tree().get(topic).map_or(0, Retained::memory);
        let others = self.retained.memory() - former + self.assemblies.bytes();
        (memory > former && others.saturating_add(memory) > budget.bytes).then_some(budget)
    }

    /// Tells whether a message of this size replaces one that is no smaller. The limits that operators set then do not apply.
    pub(super) fn only_replaces(&self, topic: &TopicName, bytes: u64) -> bool {
        let is_enough = |former: &Retained| former.bytes() >= bytes;
        self.level >= FeatureLevel::EXACT_QUEUES
            && self.retained.tree().get(topic).is_some_and(is_enough)
    }

    /// Tells whether a message of this size is an ordinary update of its topic, which no limit stops. Otherwise a full store would
    /// keep a stale state, or lose the topic. Only small messages may grow beyond twice a limit.
    pub fn is_update(&self, topic: &TopicName, bytes: u64, limits: RetainedLimits) -> bool {
        let former = self.retained.tree().get(topic);
        let Some(former) = former.filter(|_| self.level >= FeatureLevel::GROWING_RETAINED) else {
            return false;
        };
        let budget = self.retained_budget().map_or(0, |budget| budget.bytes);
        let used = [
            (self.retained.memory() + self.assemblies.bytes(), budget),
            (self.retained.bytes(), limits.bytes_max),
        ];
        is_ordinary_update(former, bytes, used)
    }

    pub(super) fn set_retained_budget(&mut self, node: NodeId, bytes: u64) {
        if self.level >= FeatureLevel::EXACT_QUEUES
            && let Some(member) = self.members.get_mut(&node)
        {
            member.retained_budget = bytes;
        }
    }
}
