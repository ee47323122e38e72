//! Decides whether a will that was held back, because its node died or stopped, yields to the retained message of its topic. Such
//! a will is published, but not retained.

use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::TopicName;

use super::state::MetaState;

impl MetaState {
    /// Tells whether the will of `client` yields. Its connection ended at `ended_index`, and with 0 it never yields.
    pub fn will_yields(&self, topic: &TopicName, client: &[u8], ended_index: u64) -> bool {
        ended_index > 0
            && self.retained.tree().get(topic).is_some_and(|stored| {
                // The connection's own message may be committed after its end. Another held will is late, not newer.
                let is_new = stored.publisher() != client && !stored.is_held_will();
                is_new && stored.index() > ended_index
            })
    }

    /// The index at which the connections of a gone incarnation ended, or 0 if it is unknown. For an incarnation before the
    /// latest gone one the index is too high, so fewer wills yield.
    pub fn ended_index(&self, gone: NodeRef) -> u64 {
        let member = self.members.get(&gone.node);
        let removed = || self.removed_ends.get(&gone.node).copied();
        let known = member.map(|member| member.ended_index).or_else(removed);
        known.unwrap_or(0)
    }

    /// The last applied index that is not known to be of `term`. It may differ between replicas, so apply must not use it.
    pub fn index_before(&self, term: u64) -> u64 {
        match self.term == term {
            true => self.index_before_term,
            false => self.index,
        }
    }

    /// The last applied index of `term`, if that is one of the last two terms. Apply must not use it either.
    pub fn last_index_of(&self, term: u64) -> Option<u64> {
        let previous = (self.term_before == term).then_some(self.index_before_term);
        (self.term == term).then_some(self.index).or(previous)
    }

    /// Records the end of the incarnation that came Up at `up_index`. Without a `seen_index`, it ends at this entry.
    pub(super) fn note_end(&mut self, node: NodeId, up_index: u64, seen_index: u64) {
        if self.level >= FeatureLevel::EXACT_QUEUES
            && let Some(member) = self.members.get_mut(&node)
        {
            member.ended_index = match seen_index {
                0 => self.index,
                seen => seen.max(up_index).min(self.index),
            };
        }
    }
}
