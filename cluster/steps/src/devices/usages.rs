//! What the session groups hold of retained messages. The limits count all groups together, so each command carries what its
//! proposer knows of the others, with its own messages in flight. Nodes that retain at the same moment may exceed a limit by what
//! they have not heard of each other.

use std::collections::BTreeMap;

use flotte_cluster_base::id::{GroupId, NodeId};
use flotte_cluster_state::meta::{MetaState, ReplicaSet};
use flotte_proto::RetainedUsage;

/// What this node knows of each session group.
#[derive(Debug, Default)]
pub struct Usages(BTreeMap<GroupId, Known>);

#[derive(Debug, Default)]
struct Known {
    latest: RetainedUsage,
    /// The usage before the messages in flight. `latest` may include some of them, and they must not count twice.
    before: RetainedUsage,
    /// Running totals of this node's messages, with their number as `index`. A group applies them in this order.
    proposed: RetainedUsage,
    answered: RetainedUsage,
}

/// A message in flight. Pass it to [`Usages::release`].
#[derive(Debug, Clone, Copy)]
pub struct Reserved(GroupId, RetainedUsage);

impl Known {
    /// The usage if each message in flight adds a topic.
    fn expected(&self) -> RetainedUsage {
        if self.proposed.index == self.answered.index {
            return self.latest;
        }
        let of = |figure: fn(&RetainedUsage) -> u64| {
            let in_flight = figure(&self.proposed) - figure(&self.answered);
            figure(&self.latest).max(figure(&self.before) + in_flight)
        };
        RetainedUsage {
            index: self.latest.index,
            messages: of(|one| one.messages),
            bytes: of(|one| one.bytes),
            memory: of(|one| one.memory),
        }
    }
}

fn add(sum: RetainedUsage, one: RetainedUsage) -> RetainedUsage {
    RetainedUsage {
        index: sum.index + 1,
        messages: sum.messages + one.messages,
        bytes: sum.bytes + one.bytes,
        memory: sum.memory + one.memory,
    }
}

impl Usages {
    /// Replies and answers of different replicas come in any order, so the highest index counts.
    pub fn handle(&mut self, group: GroupId, usage: RetainedUsage) {
        let known = self.0.entry(group).or_default();
        if usage.index >= known.latest.index {
            known.latest = usage;
        }
    }

    /// Counts a message of this `size` until its group answers.
    pub fn reserve(&mut self, group: GroupId, size: RetainedUsage) -> Reserved {
        let known = self.0.entry(group).or_default();
        if known.proposed.index == known.answered.index {
            known.before = known.latest;
        }
        known.proposed = add(known.proposed, size);
        Reserved(group, known.proposed)
    }

    /// Ends a reservation and the earlier ones of its group. `after` is the usage in the reply, if one came.
    pub fn release(&mut self, Reserved(group, total): Reserved, after: Option<RetainedUsage>) {
        let known = self.0.entry(group).or_default();
        if total.index > known.answered.index {
            (known.answered, known.before) = (total, after.unwrap_or(known.latest));
        }
        if let Some(after) = after {
            self.handle(group, after);
        }
    }

    /// What the session groups are known to hold together.
    pub fn held(&self) -> RetainedUsage {
        let all = self.0.values().map(|known| known.latest);
        all.fold(RetainedUsage::default(), add)
    }

    /// The sum over all groups but `group`, with the messages in flight to them. The meta group is one of them.
    pub fn besides(&self, group: GroupId, meta: &MetaState) -> RetainedUsage {
        let of_meta = (group != GroupId::META).then(|| meta.retained().usage(0));
        let others = self.0.iter().filter(|(id, _)| **id != group);
        let sum = others
            .map(|(_, known)| known.expected())
            .fold(of_meta.unwrap_or_default(), add);
        RetainedUsage { index: 0, ..sum }
    }

    /// The memory that `group` may take: the least that any of its nodes has left beside its other replicas. `None` without a limit.
    pub fn memory_max(&self, group: GroupId, meta: &MetaState) -> Option<u64> {
        let left = |node: &NodeId| {
            let headroom = meta.members().get(node)?.retained_budget;
            let others = meta.placement().iter();
            let others = others.filter(|(id, set)| **id != group && set.members.contains(node));
            let used: u64 = others
                .filter_map(|(id, _)| self.0.get(id))
                .map(|known| known.expected().memory)
                .sum();
            (headroom > 0).then(|| headroom.saturating_sub(used))
        };
        let Some(set) = meta.placement().get(&group) else {
            return meta.members().keys().filter_map(left).min();
        };
        let held = self.0.get(&group).map_or(0, |known| known.latest.memory);
        least_budget(set, held, |node| {
            Some(left(node)?.saturating_sub(meta.retained().memory()))
        })
    }
}

/// The target of a move refuses a group that is too large for it. Until then, its budget must not stop the group's messages. It
/// counts only if no other node has a budget.
fn least_budget(
    set: &ReplicaSet,
    held: u64,
    budget_of: impl Fn(&NodeId) -> Option<u64>,
) -> Option<u64> {
    let budgets = set.members.iter().filter_map(|node| {
        let budget = budget_of(node)?;
        let is_unfit = budget < held && set.incoming().any(|id| id == *node);
        Some((is_unfit, budget))
    });
    budgets.min().map(|(_, budget)| budget)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_to_a_node_that_is_too_small_does_not_lower_the_limit() {
        let (small, large) = (NodeId(32), NodeId(900));
        for (former, members, held, limit) in [
            (vec![large], vec![small, large], 40, 900),
            (vec![large], vec![small, large], 32, 32),
            (vec![large], vec![small], 40, 32),
            (vec![], vec![small, large], 40, 32),
        ] {
            let set = ReplicaSet {
                members,
                former,
                ..ReplicaSet::default()
            };
            assert_eq!(
                least_budget(&set, held, |node| Some(node.0)),
                Some(limit),
                "{set:?}"
            );
        }
    }
}
