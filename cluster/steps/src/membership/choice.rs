//! Chooses the voters of one group from ranked candidates, within the limits of the zones. The meta group and the session groups
//! use the same rules. Pure.

use std::collections::BTreeMap;

use flotte_cluster_state::meta::Layout;
use flotte_cluster_types::id::NodeId;
use flotte_proto::Member;

/// Why a node is a candidate, from the best reason to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claim {
    Voter,
    /// A voter that is Down, and that the group waits for.
    Away,
    Newcomer,
    /// A voter that has been Down for too long. Like one that leaves, it stays until a newcomer can take its place.
    Overdue,
    Leaving,
}

#[derive(Debug)]
pub(super) struct Choice<'a> {
    pub members: &'a BTreeMap<NodeId, Member>,
    pub layout: &'a Layout<'a>,
    /// The current voters, sorted.
    pub now: &'a [NodeId],
    /// The candidates, the best first.
    pub ranked: Vec<NodeId>,
}

impl Choice<'_> {
    /// The best voters, if they differ from the current ones. The group gets `wanted` voters, or else the largest number between
    /// that and its current one that `is_useful`.
    pub fn next(&self, wanted: usize, is_useful: impl Fn(usize) -> bool) -> Option<Vec<NodeId>> {
        if !self.now.is_empty() && !has_majority(self.now, self.members) {
            return None;
        }
        let present = self.now.iter().filter(|id| self.members.contains_key(id));
        let sizes = (present.count().min(wanted).max(1)..=wanted).rev();
        let mut sizes = sizes.filter(|size| *size == wanted || is_useful(*size));
        let must_be_safe = self.layout.can_spread(wanted) && self.layout.is_safe(self.now);
        let next = sizes.find_map(|size| {
            let next = self.with_heir(size);
            let is_safe_enough = !must_be_safe || self.layout.is_safe(&next);
            let is_fit = next.len() == size && has_majority(&next, self.members);
            (is_fit && is_safe_enough).then_some(next)
        })?;
        (next != self.now).then_some(next)
    }

    /// Keeps one voter that is Up, because it must lead the group through the change. A later move can replace it.
    fn with_heir(&self, size: usize) -> Vec<NodeId> {
        let is_heir = |id: &NodeId| self.now.contains(id) && is_up(id, self.members);
        let best = self.fill(size, None);
        match size == 1 || best.iter().any(is_heir) {
            true => best,
            false => self.fill(size, self.ranked.iter().copied().find(is_heir)),
        }
    }

    /// Takes the best candidates that their zones have room for. Only current voters may fill the rest.
    fn fill(&self, size: usize, first: Option<NodeId>) -> Vec<NodeId> {
        let mut chosen: Vec<NodeId> = first.into_iter().collect();
        for id in &self.ranked {
            let is_open = chosen.len() < size && !chosen.contains(id);
            if is_open && has_space(self.layout, &chosen, *id, size) {
                chosen.push(*id);
            }
        }
        for id in self.ranked.iter().filter(|id| self.now.contains(id)) {
            if chosen.len() < size && !chosen.contains(id) {
                chosen.push(*id);
            }
        }
        chosen.sort_unstable();
        chosen
    }
}

/// Tells whether the zone of node `id` may have one more of a group's `size` voters, beside those among `others`.
pub(super) fn has_space(layout: &Layout, others: &[NodeId], id: NodeId, size: usize) -> bool {
    let zone = layout.zone(id);
    let there = others.iter().filter(|other| layout.zone(**other) == zone);
    there.count() < layout.limit(zone, size)
}

pub(super) fn is_up(id: &NodeId, members: &BTreeMap<NodeId, Member>) -> bool {
    members.get(id).is_some_and(|member| member.up)
}

/// Tells whether a majority of these voters is Up.
pub(super) fn has_majority(voters: &[NodeId], members: &BTreeMap<NodeId, Member>) -> bool {
    voters.iter().filter(|id| is_up(id, members)).count() * 2 > voters.len()
}
