//! What the session groups hold of retained messages. The limits count all groups together, so each command carries what its
//! proposer knows of the others, with its own messages in flight. Nodes that retain at the same moment may exceed a limit by what
//! they have not heard of each other.
//!
//! During a move, a message may be both in the meta group and in a session group. So each side then has the limits for itself.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flotte_cluster_state::meta::{MetaState, ReplicaSet};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::RetainedUsage;

use crate::clients::outgrown::{has_less_memory, is_larger};

/// How far a small node may exceed its budget. Messages keep coming while it gives up a replica.
const GRACE_BYTES_MAX: u64 = 32 << 20;
/// How long a small node that has come Up may take to give up what has outgrown it meanwhile.
const RETURN_MS: u64 = 5_000;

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
        let of_meta = counts_for(group, GroupId::META, meta).then(|| meta.retained().usage(0));
        let others = self
            .0
            .iter()
            .filter(|(id, _)| counts_for(group, **id, meta));
        let sum = others
            .map(|(_, known)| known.expected())
            .fold(of_meta.unwrap_or_default(), add);
        RetainedUsage { index: 0, ..sum }
    }

    /// The memory that `group` may take: the least that any of its nodes has left beside its other replicas. `None` without a limit.
    pub fn memory_max(&self, group: GroupId, meta: &MetaState, now_ms: u64) -> Option<u64> {
        let left = |node: &NodeId| {
            let headroom = meta.members().get(node)?.retained_budget;
            let others = meta.placement().iter();
            let others =
                others.filter(|(id, set)| counts_for(group, **id, meta) && stays(set, node));
            let used: u64 = others
                .filter_map(|(id, _)| self.0.get(id))
                .map(|known| known.expected().memory)
                .sum();
            (headroom > 0).then(|| {
                headroom
                    .saturating_add(self.grace(*node, headroom, meta, now_ms))
                    .saturating_sub(used)
            })
        };
        let Some(set) = meta.placement().get(&group) else {
            return meta.members().keys().filter_map(left).min();
        };
        let of_meta = counts_for(group, GroupId::META, meta).then(|| meta.retained().memory());
        Some(budget_of(set, left)?.saturating_sub(of_meta.unwrap_or(0)))
    }

    /// The member that is nearest to its budget: its name, the memory that counts against the budget, and the budget.
    pub fn fullest(&self, meta: &MetaState, now_ms: u64) -> Option<(String, u64, u64)> {
        let known = meta
            .members()
            .iter()
            .filter(|(_, one)| one.retained_budget > 0);
        let all = known.map(|(node, one)| {
            let held = meta.placement().iter().filter(|(_, set)| stays(set, node));
            let of_devices: u64 = held
                .filter_map(|(id, _)| Some(self.0.get(id)?.latest.memory))
                .sum();
            let grace = self.grace(*node, one.retained_budget, meta, now_ms);
            let used = meta.retained().memory() + of_devices.saturating_sub(grace);
            (one.name.clone(), used, one.retained_budget)
        });
        all.min_by_key(|(_, used, budget)| (Reverse(used.saturating_mul(1_000) / budget), *budget))
    }

    /// What a node may hold beyond its `budget`: no more than it can give up. One that is away gives it up before it loads it.
    fn grace(&self, node: NodeId, budget: u64, meta: &MetaState, now_ms: u64) -> u64 {
        if !meta
            .members()
            .values()
            .any(|one| is_larger(one.retained_budget, budget))
        {
            return 0;
        }
        let outvoted = meta
            .placement()
            .iter()
            .filter(|(_, set)| stays(set, &node) && has_less_memory(meta, node, &set.members));
        let bytes: u64 = outvoted
            .filter_map(|(id, _)| Some(self.0.get(id)?.expected().memory))
            .sum();
        let is_away = meta
            .members()
            .get(&node)
            .is_some_and(|one| !one.up || now_ms < one.since_ms + RETURN_MS);
        if is_away {
            bytes
        } else {
            bytes.min(budget).min(GRACE_BYTES_MAX)
        }
    }
}

/// Tells whether what `other` holds lowers the limits of `group`.
fn counts_for(group: GroupId, other: GroupId, meta: &MetaState) -> bool {
    let is_across = group == GroupId::META || other == GroupId::META;
    group != other && !(is_across && meta.device_patterns().moving().is_some())
}

/// Tells whether a group counts against the budget of a node. The target of a move may still refuse the group, so it counts only
/// after the move.
fn stays(set: &ReplicaSet, node: &NodeId) -> bool {
    set.members.contains(node) && set.incoming().all(|id| id != *node)
}

/// If no node stays, either side of the move may end up with the group.
fn budget_of(set: &ReplicaSet, left: impl Fn(&NodeId) -> Option<u64>) -> Option<u64> {
    let staying = set.members.iter().filter(|node| stays(set, node));
    let least = staying.filter_map(&left).min();
    least.or_else(|| set.members.iter().chain(&set.former).filter_map(left).max())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_to_a_small_node_does_not_lower_the_limit() {
        let (small, large) = (NodeId(32), NodeId(900));
        for (former, members, limit) in [
            (vec![large], vec![small, large], 900),
            (vec![large], vec![small], 900),
            (vec![small], vec![large], 900),
            (vec![], vec![small, large], 32),
        ] {
            let set = ReplicaSet {
                members,
                former,
                ..ReplicaSet::default()
            };
            assert_eq!(budget_of(&set, |node| Some(node.0)), Some(limit), "{set:?}");
            assert_eq!(stays(&set, &small), limit == 32, "{set:?}");
        }
    }
}
