//! Chooses the preferred leader of each session group, to spread the work over all nodes. Pure: `handle_look` is input and
//! output.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use flotte_cluster_state::meta::ReplicaSet;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::Member;

use super::placement::score;

/// A voter must pass this many checks in a row, so that a flapping node gets no groups.
const STEADY_LOOKS: u32 = 15;
/// One group, in a unit that each replication factor divides.
const WHOLE: i64 = 420;

/// The leader of each session group from feature level 9 on. Each node leads its share of the groups that it holds, so two nodes
/// of a zone differ by one at most. Within that bound, the meta leader leads as few as it can.
///
/// It does not matter who is Down. Otherwise each restart would move leaders among the other nodes.
pub fn preferred_leaders(
    members: &BTreeMap<NodeId, Member>,
    placement: &BTreeMap<GroupId, ReplicaSet>,
    meta_leader: Option<NodeId>,
) -> BTreeMap<GroupId, NodeId> {
    let mut seats = Seats {
        placement,
        leaders: BTreeMap::new(),
    };
    let mut shares: BTreeMap<NodeId, i64> = BTreeMap::new();
    for (group, assigned) in placement {
        let first = assigned.members.iter().max_by_key(|id| score(*group, **id));
        seats.leaders.extend(first.map(|id| (*group, *id)));
        let count = i64::try_from(assigned.members.len()).unwrap_or(WHOLE);
        for id in &assigned.members {
            *shares.entry(*id).or_default() += WHOLE / count;
        }
    }
    // Each shift lowers the sum of the squared surpluses. In the end, each node leads its share, rounded up or down.
    loop {
        let led = seats.counts();
        let surplus = |id: NodeId| led[&id] * WHOLE - shares[&id];
        let mut sources = led.keys().copied();
        let chain =
            sources.find_map(|from| seats.chain(from, |to| surplus(from) - surplus(to) > WHOLE));
        let Some(chain) = chain else { break };
        seats.leaders.extend(chain);
    }
    let chain = meta_leader.and_then(|id| seats.relief(id, members));
    seats.leaders.extend(chain.into_iter().flatten());
    seats.leaders
}

/// An assignment of leaders to groups.
struct Seats<'a> {
    placement: &'a BTreeMap<GroupId, ReplicaSet>,
    leaders: BTreeMap<GroupId, NodeId>,
}

impl Seats<'_> {
    /// How many groups each node with a replica leads.
    fn counts(&self) -> BTreeMap<NodeId, i64> {
        let holders = self.placement.values().flat_map(|one| &one.members);
        let mut led: BTreeMap<NodeId, i64> = holders.map(|id| (*id, 0)).collect();
        for id in self.leaders.values() {
            *led.entry(*id).or_default() += 1;
        }
        led
    }

    /// The handovers that take a group from the meta leader. They go from the top of a zone to the bottom of a zone, so they make
    /// no zone uneven.
    fn relief(
        &self,
        meta_leader: NodeId,
        members: &BTreeMap<NodeId, Member>,
    ) -> Option<Vec<(GroupId, NodeId)>> {
        let counts = self.counts();
        let led = |id: NodeId| counts.get(&id).copied().unwrap_or(0);
        // All nodes without a zone are compared with each other.
        let zone = |id: NodeId| members.get(&id).map(|member| &member.zone);
        let beside = |id: NodeId| {
            let near = members
                .keys()
                .filter(move |other| zone(**other) == zone(id));
            near.map(move |other| led(*other))
        };
        let own = led(meta_leader);
        if beside(meta_leader).any(|count| count > own) {
            return None;
        }
        let is_lowest = |to: NodeId| beside(to).all(|count| count >= led(to));
        let to_idler = self.chain(meta_leader, |to| is_lowest(to) && led(to) < own);
        // With the meta group, it would lead two groups more than a node of its zone.
        let stands_out = beside(meta_leader).any(|count| count < own);
        to_idler.or_else(|| self.chain(meta_leader, |to| stands_out && is_lowest(to)))
    }

    /// The shortest chain of handovers from a node to one that `is_wanted`. Each node in between takes a group and gives one.
    fn chain(
        &self,
        from: NodeId,
        is_wanted: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<(GroupId, NodeId)>> {
        let (mut seen, mut open) = (BTreeSet::from([from]), VecDeque::from([(from, Vec::new())]));
        while let Some((node, chain)) = open.pop_front() {
            if node != from && is_wanted(node) {
                return Some(chain);
            }
            for (group, _) in self.leaders.iter().filter(|(_, id)| **id == node) {
                let next = self.placement[group].members.iter();
                let next = next.filter(|id| seen.insert(**id));
                open.extend(next.map(|id| (*id, [&chain[..], &[(*group, *id)]].concat())));
            }
        }
        None
    }
}

/// For each group that this node leads instead of the preferred leader: how many checks in a row that leader has passed.
#[derive(Debug, Default)]
pub struct Handovers(BTreeMap<(GroupId, NodeId), u32>);

impl Handovers {
    /// Takes the groups whose preferred leader is fit now, and returns the groups to hand over. A retry waits the full time
    /// again.
    pub fn handle_look(&mut self, fit: Vec<(GroupId, NodeId)>) -> Vec<(GroupId, NodeId)> {
        let counted = fit
            .into_iter()
            .map(|one| (one, self.0.get(&one).unwrap_or(&0) + 1));
        let (due, waiting): (BTreeMap<_, _>, _) =
            counted.partition(|(_, looks)| *looks >= STEADY_LOOKS);
        self.0 = waiting;
        due.into_keys().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::preferred_leader;

    #[test]
    fn three_voters_share_eight_groups() {
        let voters = [9, 4, 7].map(NodeId);
        let led_by = |node| {
            (1..=8)
                .filter(|group| preferred_leader(GroupId(*group), voters) == Some(node))
                .count()
        };
        assert_eq!(voters.map(led_by), [3, 2, 3]);
    }

    #[test]
    fn a_group_goes_only_to_a_node_that_stays_fit() {
        let (mut handovers, one) = (Handovers::default(), (GroupId(1), NodeId(2)));
        for last in [vec![], vec![one], vec![one]] {
            for _ in 1..STEADY_LOOKS {
                assert_eq!(handovers.handle_look(vec![one]), []);
            }
            assert_eq!(handovers.handle_look(last.clone()), last);
        }
    }
}
