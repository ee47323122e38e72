//! Detects cut links between two nodes that both still renew their leases with the leader. Messages between their clients would
//! wait forever, so one of the two nodes must go Down. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_types::id::NodeId;

/// The peers that each node reports as unreachable.
#[derive(Debug, Default)]
pub struct Cuts {
    reports: BTreeMap<NodeId, BTreeMap<NodeId, Cut>>,
}

/// The first and the latest report of a cut. Only the time between them counts: the link may have healed since.
#[derive(Debug)]
struct Cut {
    first_ns: u64,
    latest_ns: u64,
}

impl Cuts {
    /// Records the report in a renewal: `node` reaches all peers except `unreachable`.
    pub fn handle_report(&mut self, node: NodeId, unreachable: &[NodeId], now_ns: u64) {
        if unreachable.is_empty() {
            self.reports.remove(&node);
            return;
        }
        let before = self.reports.remove(&node).unwrap_or_default();
        let cut_to = |peer: &NodeId| Cut {
            first_ns: before.get(peer).map_or(now_ns, |cut| cut.first_ns),
            latest_ns: now_ns,
        };
        let cuts = unreachable.iter().map(|peer| (*peer, cut_to(peer)));
        self.reports.insert(node, cuts.collect());
    }

    pub fn clear(&mut self) {
        self.reports.clear();
    }

    /// Keeps only the reports from and about the nodes that `nodes` accepts.
    pub fn retain(&mut self, nodes: impl Fn(NodeId) -> bool) {
        self.reports.retain(|node, peers| {
            peers.retain(|peer, _| nodes(*peer));
            nodes(*node) && !peers.is_empty()
        });
    }

    /// Chooses nodes to take Down until no link among the others has been cut for `t_ns`. Each choice makes the nodes on its side
    /// of a cut more likely to follow, so a cut between two zones costs one of them, all at once.
    pub fn victims(&self, me: NodeId, t_ns: u64, heard: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut victims = Vec::new();
        while let Some(next) = self.victim(me, t_ns, |id| heard(id) && !victims.contains(&id)) {
            victims.push(next);
        }
        victims
    }

    /// Chooses the node to take Down once one of its links has been cut for `t_ns`. It never picks `me`, so a node whose link to
    /// `me` is due must go in any case, and goes first. Then it picks the node with the most cut links, then the one that most
    /// nodes cannot call, then the highest id. Newer cuts count for this order, because nodes notice one cause at different times.
    /// Only links between `heard` nodes count, because a node is not at fault if it cannot reach a silent peer.
    fn victim(&self, me: NodeId, t_ns: u64, heard: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let mut suspects: BTreeMap<NodeId, Suspect> = BTreeMap::new();
        for (caller, callees) in self.reports.iter().filter(|(node, _)| heard(**node)) {
            for (callee, cut) in callees.iter().filter(|(node, _)| heard(**node)) {
                for (node, peer) in [(caller, callee), (callee, caller)] {
                    let suspect = suspects.entry(*node).or_default();
                    suspect.apart_from.insert(*peer);
                    suspect.failed_callers += usize::from(node == callee);
                    let is_due = cut.latest_ns.saturating_sub(cut.first_ns) >= t_ns;
                    suspect.is_due |= is_due;
                    suspect.must_go |= is_due && *peer == me;
                }
            }
        }
        let due = suspects.into_iter();
        let due = due.filter(|(node, suspect)| suspect.is_due && *node != me);
        let ranked =
            due.map(|(node, one)| (one.must_go, one.apart_from.len(), one.failed_callers, node));
        ranked.max().map(|(.., node)| node)
    }
}

/// A node at one end of a cut link.
#[derive(Default)]
struct Suspect {
    apart_from: BTreeSet<NodeId>,
    failed_callers: usize,
    is_due: bool,
    must_go: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: u64 = 1_000;

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    /// `node` reports at the times 0 and T that it cannot reach `peers`.
    fn report_for_t(cuts: &mut Cuts, node: u64, peers: &[u64]) {
        for now in [0, T] {
            cuts.handle_report(NodeId(node), &ids(peers), now);
        }
    }

    #[test]
    fn two_nodes_that_are_apart_for_t_cost_the_higher_one() {
        let mut cuts = Cuts::default();
        for now in (0..=T).step_by(100) {
            cuts.handle_report(NodeId(2), &ids(&[3]), now);
            cuts.handle_report(NodeId(3), &ids(&[2]), now);
            let expected = (now == T).then_some(NodeId(3));
            assert_eq!(cuts.victim(NodeId(1), T, |_| true), expected, "at {now}");
        }
    }

    #[test]
    fn the_node_with_the_most_cut_links_goes_down() {
        let mut cuts = Cuts::default();
        report_for_t(&mut cuts, 2, &[4, 5]);
        assert_eq!(cuts.victim(NodeId(1), T, |_| true), Some(NodeId(2)));
        report_for_t(&mut cuts, 3, &[4]);
        report_for_t(&mut cuts, 6, &[4]);
        assert_eq!(cuts.victim(NodeId(1), T, |_| true), Some(NodeId(4)));
    }

    #[test]
    fn the_node_that_cannot_be_called_goes_down() {
        let mut cuts = Cuts::default();
        report_for_t(&mut cuts, 3, &[2]);
        assert_eq!(cuts.victim(NodeId(1), T, |_| true), Some(NodeId(2)));
    }

    #[test]
    fn a_node_that_cannot_call_several_goes_down_whichever_it_noticed_first() {
        let mut cuts = Cuts::default();
        cuts.handle_report(NodeId(2), &ids(&[3]), 0);
        cuts.handle_report(NodeId(2), &ids(&[3, 4]), T);
        assert_eq!(cuts.victim(NodeId(1), T, |_| true), Some(NodeId(2)));
    }

    #[test]
    fn a_cut_between_two_zones_costs_one_of_them_at_once() {
        let (left, right) = ([2, 4, 9], [3, 5, 8]);
        let mut cuts = Cuts::default();
        for (side, other) in [(left, right), (right, left)] {
            for node in side {
                report_for_t(&mut cuts, node, &other);
            }
        }
        assert_eq!(cuts.victims(NodeId(1), T + 1, |_| true), []);
        assert_eq!(cuts.victims(NodeId(1), T, |_| true), ids(&[9, 4, 2]));
        let others = cuts.victims(NodeId(2), T, |_| true);
        assert_eq!(others, ids(&[8, 5, 3]), "the zone of the leader stays");
    }

    #[test]
    fn a_healed_link_takes_no_node_down() {
        let mut cuts = Cuts::default();
        cuts.handle_report(NodeId(2), &ids(&[3, 4]), 0);
        cuts.handle_report(NodeId(2), &ids(&[4]), T);
        assert_eq!(cuts.victim(NodeId(1), T, |_| true), Some(NodeId(4)));
        cuts.handle_report(NodeId(2), &ids(&[3, 4]), T);
        cuts.handle_report(NodeId(2), &ids(&[3]), 2 * T - 1);
        assert_eq!(cuts.victim(NodeId(1), T, |_| true), None);
        cuts.handle_report(NodeId(2), &[], 2 * T);
        assert_eq!(cuts.victim(NodeId(1), T, |_| true), None);
    }

    #[test]
    fn the_leader_never_takes_itself_down() {
        let mut cuts = Cuts::default();
        report_for_t(&mut cuts, 2, &[9]);
        assert_eq!(cuts.victim(NodeId(9), T, |_| true), Some(NodeId(2)));
    }

    #[test]
    fn nodes_that_are_not_up_do_not_count() {
        let mut cuts = Cuts::default();
        report_for_t(&mut cuts, 2, &[3, 4]);
        cuts.retain(|node| node != NodeId(4));
        assert_eq!(cuts.victim(NodeId(1), T, |_| true), Some(NodeId(3)));
        cuts.retain(|node| node != NodeId(3));
        assert_eq!(cuts.victim(NodeId(1), T, |_| true), None);
    }

    #[test]
    fn a_node_that_cannot_reach_a_silent_node_stays_up() {
        let mut cuts = Cuts::default();
        report_for_t(&mut cuts, 3, &[2]);
        let heard = |node| node != NodeId(2);
        assert_eq!(cuts.victim(NodeId(1), T, heard), None);
    }
}
