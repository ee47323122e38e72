//! Works out which failures the cluster would survive now, and what weakens it. Pure. A node that is Down or not reached counts as
//! lost already, because a cluster without a majority cannot record that a node is Down. So does a replica that has not caught up.
//! A group also needs a majority that is not full, or it refuses messages.

use std::collections::{BTreeMap, BTreeSet};

use flotte_api::status::{Survival, Zone};
use flotte_cluster::handle::{NodeStatus, Status, groups_named};
use flotte_cluster::id::{GroupId, NodeId};

use super::judgement::Judgement;

const CHECK: &str = "survival";
const BRING_BACK: &str =
    "bring back the nodes that are down or not reached, and stop no other node meanwhile";

/// What the loss of nodes or of a zone would cost.
pub(crate) struct Losses<'a> {
    status: &'a Status,
    /// The members that are Up and reached.
    present: BTreeSet<NodeId>,
    zones: BTreeMap<&'a str, Vec<&'a NodeStatus>>,
}

impl<'a> Losses<'a> {
    /// `None` while the node knows no cluster.
    pub fn of(status: &'a Status) -> Option<Self> {
        if status.nodes.is_empty() || status.voters.is_empty() {
            return None;
        }
        let mut zones: BTreeMap<&str, Vec<&NodeStatus>> = BTreeMap::new();
        for node in &status.nodes {
            if let Some(zone) = &node.zone {
                zones.entry(zone).or_default().push(node);
            }
        }
        let present = status.nodes.iter().filter(|node| node.up && node.connected);
        Some(Self {
            status,
            present: present.map(|node| node.id).collect(),
            zones,
        })
    }

    pub fn model(&self) -> Survival {
        let zones = self.zones.iter().map(|(name, nodes)| Zone {
            name: (*name).to_owned(),
            nodes: nodes.len() as u32,
            up: self.count_present(nodes) as u32,
            needed_by: self.without(nodes).iter().map(|group| group.0).collect(),
        });
        let critical = self.critical_nodes().into_iter();
        Survival {
            summary: self.summary(),
            nodes: self.spare_nodes().map(|count| count as u32),
            any_zone: self.survives_any_zone(),
            critical_nodes: critical.map(str::to_owned).collect(),
            zones: zones.collect(),
            warnings: self
                .judgements()
                .iter()
                .filter_map(Judgement::sentence)
                .collect(),
        }
    }

    /// One judgement for each weakness, or else one that all is well.
    pub fn judgements(&self) -> Vec<Judgement> {
        let lost = self.without(&[]);
        if !lost.is_empty() {
            let finding = format!("no majority of {} is left", groups_named(&lost));
            let advice = "start the nodes that are down, or repair the network";
            return vec![Judgement::fail(CHECK, finding, advice)];
        }
        let found = [
            self.weak_nodes(),
            self.weak_zones(),
            self.unnamed(),
            self.unequal(),
        ];
        let mut found: Vec<Judgement> = found.into_iter().flatten().collect();
        if found.is_empty() {
            let finding = format!("the cluster would survive {}", self.summary());
            found.push(Judgement::ok(CHECK, finding));
        }
        found
    }

    fn summary(&self) -> String {
        let nodes = match self.spare_nodes() {
            None => {
                return format!(
                    "nothing: no majority of {} is left",
                    groups_named(&self.without(&[]))
                );
            }
            Some(0) if self.critical_nodes().len() == self.present.len() => {
                return "no loss of a node".into();
            }
            Some(0) => return format!("no loss of {}", either(&self.critical_nodes())),
            Some(1) => "any one node".into(),
            Some(count) => format!("any {count} nodes"),
        };
        let critical = self.critical_zones();
        if self.survives_any_zone() {
            format!("the loss of any one zone, or of {nodes}")
        } else if critical.is_empty() {
            format!("the loss of {nodes}")
        } else {
            format!("the loss of {nodes}, but not of zone {}", either(&critical))
        }
    }

    /// A single node is meant to be one.
    fn weak_nodes(&self) -> Option<Judgement> {
        let (critical, members) = (self.critical_nodes(), self.status.nodes.len());
        let advice = match members {
            _ if critical.is_empty() => return None,
            1 => return None,
            2 => "add a third node",
            _ => self.advice("give each group three replicas with `flotte ctl reshape`, or wait until it has them"),
        };
        let finding = format!(
            "the loss of node {} would cost a group its majority",
            either(&critical)
        );
        Some(Judgement::warn(CHECK, finding, advice))
    }

    /// A cluster in one zone is meant to be there.
    fn weak_zones(&self) -> Option<Judgement> {
        let critical = self.critical_zones();
        let advice = match self.zones.len() {
            _ if critical.is_empty() => return None,
            1 => return None,
            2 => "two zones cannot both be spared, so add a node in a third",
            _ => self.advice(
                "wait until the replicas have moved; `flotte ctl groups` shows where they are",
            ),
        };
        let finding = format!(
            "the loss of zone {} would cost a group its majority",
            either(&critical)
        );
        Some(Judgement::warn(CHECK, finding, advice))
    }

    fn unnamed(&self) -> Option<Judgement> {
        let unnamed = self.status.nodes.iter().filter(|node| node.zone.is_none());
        let names: Vec<&str> = unnamed.map(|node| node.name.as_str()).collect();
        (!names.is_empty() && !self.zones.is_empty()).then(|| {
            let finding = format!(
                "the zone of {} is not known, so a majority may lie in one zone",
                names.join(", ")
            );
            Judgement::warn(CHECK, finding, "set `node.zone` there, and restart")
        })
    }

    fn unequal(&self) -> Option<Judgement> {
        let sizes: BTreeSet<usize> = self.zones.values().map(Vec::len).collect();
        (self.zones.len() > 2 && sizes.len() > 1).then(|| {
            let each = self.zones.iter();
            let each = each.map(|(name, nodes)| format!("{name} has {}", nodes.len()));
            let finding = format!(
                "the zones have unequal numbers of nodes ({}), so nodes in the smaller ones may hold more replicas",
                each.collect::<Vec<_>>().join(", ")
            );
            Judgement::warn(CHECK, finding, "add nodes to the smaller zones")
        })
    }

    fn advice(&self, if_all_are_present: &'static str) -> &'static str {
        if self.present.len() < self.status.nodes.len() {
            BRING_BACK
        } else if !self.status.full_members.is_empty() {
            "free some space on the full nodes, and stop no other node meanwhile"
        } else if self.status.lagging.is_empty() {
            if_all_are_present
        } else {
            "wait until all replicas have caught up"
        }
    }

    /// A node without a zone may be in any of them, so it leaves the answer open.
    fn survives_any_zone(&self) -> bool {
        let are_named = self.status.nodes.iter().all(|node| node.zone.is_some());
        are_named && self.without(&[]).is_empty() && self.critical_zones().is_empty()
    }

    /// How many further nodes may fail, whichever they are. `None` if a group has no majority now.
    fn spare_nodes(&self) -> Option<usize> {
        let spare = self.status.voters.iter();
        let fewest = spare.map(|group| self.spare(group, &[])).min()?;
        fewest.filter(|_| self.status.without_quorum.is_empty())
    }

    fn critical_nodes(&self) -> Vec<&'a str> {
        let nodes = self.status.nodes.iter();
        let critical = nodes.filter(|node| self.is_critical(&[*node]));
        critical.map(|node| node.name.as_str()).collect()
    }

    fn critical_zones(&self) -> Vec<&'a str> {
        let critical = self
            .zones
            .iter()
            .filter(|(_, nodes)| self.is_critical(nodes));
        critical.map(|(name, _)| *name).collect()
    }

    /// Tells whether the loss of these nodes would cost a majority that exists now.
    fn is_critical(&self, lost: &[&NodeStatus]) -> bool {
        let mut voters = self.status.voters.iter();
        voters.any(|group| self.spare(group, &[]).is_some() && self.spare(group, lost).is_none())
    }

    /// The groups that would have no majority without these nodes.
    fn without(&self, lost: &[&NodeStatus]) -> Vec<GroupId> {
        let voters = self.status.voters.iter();
        let lacking = voters.filter(|group| self.spare(group, lost).is_none());
        let lacking = lacking
            .map(|(group, _)| group)
            .chain(&self.status.without_quorum);
        lacking
            .copied()
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    /// How many voters beyond a majority would be left. `None` if no majority would. Full voters count only in a group that refuses
    /// messages already.
    fn spare(
        &self,
        (group, voters): &(GroupId, Vec<NodeId>),
        lost: &[&NodeStatus],
    ) -> Option<usize> {
        let majority = voters.len() / 2 + 1;
        let working = voters.iter().filter(|id| {
            self.present.contains(*id) && !self.status.lagging.contains(&(*group, **id))
        });
        let has_space = |id: &NodeId| !self.status.full_members.contains(id);
        let is_refusing = working.clone().filter(|id| has_space(id)).count() < majority;
        working
            .filter(|id| (is_refusing || has_space(id)) && lost.iter().all(|node| node.id != **id))
            .count()
            .checked_sub(majority)
    }

    fn count_present(&self, nodes: &[&NodeStatus]) -> usize {
        nodes
            .iter()
            .filter(|node| self.present.contains(&node.id))
            .count()
    }
}

/// Tells whether a judgement is about a weakness that ends when the missing nodes return.
pub(crate) fn follows_from_absence(judgement: &Judgement) -> bool {
    judgement.advice.as_deref() == Some(BRING_BACK)
}

/// Joins names as in "a, b or c".
fn either(names: &[&str]) -> String {
    match names {
        [others @ .., last] if !others.is_empty() => format!("{} or {last}", others.join(", ")),
        _ => names.concat(),
    }
}

#[cfg(test)]
mod tests {
    use flotte_api::nodes::Verdict;

    use super::*;
    use crate::checks::members::tests::member;

    /// Each letter of `zones` is the zone of one node, from n1 on, and `-` is no zone. The first voters are those of the meta group.
    fn cluster(zones: &str, voters: &[&[u64]]) -> Status {
        let node = |(id, zone): (u64, char)| NodeStatus {
            id: NodeId(id),
            zone: (zone != '-').then(|| zone.to_string()),
            ..member(&format!("n{id}"))
        };
        let voters = (0..).zip(voters);
        let voters =
            voters.map(|(group, ids)| (GroupId(group), ids.iter().copied().map(NodeId).collect()));
        Status {
            nodes: (1..).zip(zones.chars()).map(node).collect(),
            voters: voters.collect(),
            ..Status::default()
        }
    }

    fn survival(status: &Status) -> Survival {
        Losses::of(status).unwrap().model()
    }

    #[track_caller]
    fn assert_says(status: &Status, summary: &str, warnings: &[&str]) {
        let found = survival(status);
        assert_eq!(found.summary, summary);
        let mut pairs = found.warnings.iter().zip(warnings);
        let are_equal = pairs.all(|(said, words)| said.contains(words));
        assert!(
            are_equal && found.warnings.len() == warnings.len(),
            "{:#?}",
            found.warnings
        );
        assert_eq!(found.any_zone, summary.contains("any one zone"));
    }

    #[test]
    fn without_zones_the_smallest_group_decides() {
        assert!(Losses::of(&Status::default()).is_none());
        assert_says(&cluster("-", &[&[1]]), "no loss of a node", &[]);
        assert_says(
            &cluster("--", &[&[1], &[1, 2]]),
            "no loss of a node",
            &["add a third node"],
        );
        let five = &[1, 2, 3, 4, 5];
        assert_says(
            &cluster("-----", &[five, five]),
            "the loss of any 2 nodes",
            &[],
        );
        assert_says(
            &cluster("-----", &[five, &[1, 2, 3]]),
            "the loss of any one node",
            &[],
        );
        assert_says(
            &cluster("-----", &[five, &[4]]),
            "no loss of n4",
            &["reshape"],
        );
    }

    #[test]
    fn the_others_are_needed_while_one_node_is_full() {
        let mut status = cluster("---", &[&[1, 2, 3]]);
        status.full_members = vec![NodeId(2)];
        assert_says(&status, "no loss of n1 or n3", &["free some space"]);
        // A cluster that is full everywhere can still be restarted node by node.
        status.full_members = [1, 2, 3].map(NodeId).to_vec();
        assert_says(&status, "the loss of any one node", &[]);
    }

    #[test]
    fn a_zone_is_critical_while_it_holds_a_majority() {
        let mut status = cluster("abcabc", &[&[1, 2, 3], &[4, 5, 6]]);
        assert_says(&status, "the loss of any one zone, or of any one node", &[]);
        // The group still needs its former voters.
        status
            .voters
            .push((GroupId(1), [1, 4, 5].map(NodeId).into()));
        assert_says(
            &status,
            "the loss of any one node, but not of zone a",
            &["have moved"],
        );
        let needed: Vec<_> = survival(&status)
            .zones
            .into_iter()
            .map(|zone| zone.needed_by)
            .collect();
        assert_eq!(needed, [vec![1], vec![], vec![]]);
    }

    #[test]
    fn a_node_that_is_down_or_not_reached_is_lost_already() {
        for (up, connected) in [(false, true), (true, false)] {
            let mut status = cluster("abcabc", &[&[1, 2, 3], &[4, 5, 6]]);
            (status.nodes[3].up, status.nodes[3].connected) = (up, connected);
            assert_says(
                &status,
                "no loss of n5 or n6",
                &["bring back", "zone b or c"],
            );
            let found = survival(&status);
            assert_eq!(
                (found.nodes, found.zones[0].nodes, found.zones[0].up),
                (Some(0), 2, 1)
            );
            assert_eq!(found.critical_nodes, ["n5", "n6"]);
        }
    }

    #[test]
    fn a_lost_majority_fails_the_check() {
        let (mut down, mut silent) = (
            cluster("abc", &[&[1, 2, 3], &[3]]),
            cluster("abc", &[&[1, 2, 3]]),
        );
        down.nodes[2].up = false;
        silent.without_quorum.push(GroupId(1));
        for status in [down, silent] {
            assert_says(
                &status,
                "nothing: no majority of group 1 is left",
                &["start the nodes"],
            );
            assert_eq!(survival(&status).nodes, None);
            assert_eq!(
                Losses::of(&status).unwrap().judgements()[0].verdict,
                Verdict::Fail
            );
        }
    }

    #[test]
    fn too_few_unequal_and_unknown_zones_are_named() {
        let (voters, not_a): (&[&[u64]], _) =
            (&[&[1, 2, 3]], "the loss of any one node, but not of zone a");
        assert_says(&cluster("aaa", voters), not_a, &[]);
        assert_says(&cluster("aab", voters), not_a, &["add a node in a third"]);
        let any = "the loss of any one zone, or of any one node";
        assert_says(
            &cluster("abca", voters),
            any,
            &["a has 2, b has 1, c has 1"],
        );
        assert_says(
            &cluster("ab-", voters),
            "the loss of any one node",
            &["the zone of n3 is not known"],
        );
    }

    #[test]
    fn a_replica_that_has_not_caught_up_is_no_spare() {
        let mut status = cluster("---", &[&[1, 2, 3], &[1, 2, 3]]);
        status.lagging.push((GroupId(1), NodeId(3)));
        assert_says(&status, "no loss of n1 or n2", &["have caught up"]);
    }
}
