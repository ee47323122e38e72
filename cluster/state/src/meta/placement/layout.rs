//! How the voters of a group may be spread over the zones of the members. Apply depends on these rules, so a change needs a
//! feature level.

use std::collections::BTreeMap;

use flotte_cluster_types::id::NodeId;
use flotte_proto::Member;

/// Nodes that can fail together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Zone<'a> {
    Named(&'a str),
    /// A node that names no zone fails alone.
    Alone(NodeId),
}

/// The zones of the members that count as places for replicas.
#[derive(Debug, Clone)]
pub struct Layout<'a> {
    members: &'a BTreeMap<NodeId, Member>,
    /// The number of places in each zone that has any.
    sizes: BTreeMap<Zone<'a>, usize>,
}

impl<'a> Layout<'a> {
    /// Counts the members that are not leaving. Those that are Down count, because they may return.
    pub fn new(members: &'a BTreeMap<NodeId, Member>) -> Self {
        Self::counting(members, |_, member| !member.leaving)
    }

    pub(super) fn counting(
        members: &'a BTreeMap<NodeId, Member>,
        counts: impl Fn(NodeId, &Member) -> bool,
    ) -> Self {
        let sizes = BTreeMap::new();
        let mut layout = Layout { members, sizes };
        for (id, _) in members.iter().filter(|(id, member)| counts(**id, member)) {
            let zone = layout.zone(*id);
            *layout.sizes.entry(zone).or_default() += 1;
        }
        layout
    }

    pub fn zone(&self, id: NodeId) -> Zone<'a> {
        match self.members.get(&id) {
            Some(member) if !member.zone.is_empty() => Zone::Named(&member.zone),
            Some(_) | None => Zone::Alone(id),
        }
    }

    /// The number of places.
    pub fn nodes(&self) -> usize {
        self.sizes.values().sum()
    }

    /// Tells whether `size` voters can be placed so that the loss of any zone leaves a majority. Three need three zones.
    pub fn can_spread(&self, size: usize) -> bool {
        let minority = size.saturating_sub(1) / 2;
        let places = self.sizes.values().map(|nodes| minority.min(*nodes));
        places.sum::<usize>() >= size.max(1)
    }

    /// How many voters a group gets if `wanted` are asked for. It gets fewer if that lets it survive the loss of a zone.
    pub fn size(&self, wanted: usize) -> usize {
        let most = wanted.min(self.nodes());
        let safe = (3..=most).rev().find(|size| self.can_spread(*size));
        safe.unwrap_or(most)
    }

    /// How many of `size` voters a zone may have. Of two zones, the larger one has the majority of every group, so the cluster
    /// survives the loss of the other.
    pub fn limit(&self, zone: Zone<'a>, size: usize) -> usize {
        let minority = (size.saturating_sub(1) / 2).max(1);
        let mut zones = self.sizes.iter();
        let (larger, smaller) = match (zones.next(), zones.next(), zones.next()) {
            (_, None, _) => return size,
            (Some(a), Some(b), None) if b.1 > a.1 => (b, a),
            (Some(a), Some(b), None) => (a, b),
            _ => return minority,
        };
        let in_larger = size.saturating_sub(minority.min(*smaller.1));
        let in_larger = in_larger.clamp(1, *larger.1);
        match zone == *larger.0 {
            true => in_larger,
            false => size.saturating_sub(in_larger).max(1),
        }
    }

    /// Tells whether these voters keep a majority if any one zone is lost. A former member is lost already.
    pub fn is_safe(&self, voters: &[NodeId]) -> bool {
        let present = || voters.iter().filter(|id| self.members.contains_key(id));
        let outside = |zone| present().filter(|id| self.zone(**id) != zone).count();
        let fewest = voters.iter().map(|id| outside(self.zone(*id))).min();
        fewest.is_some_and(|left| left * 2 > voters.len())
    }
}
