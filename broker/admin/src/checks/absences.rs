//! Makes one finding of a zone or a node that is down, and of all that follows from it. Pure.

use flotte_api::nodes::Finding;
use flotte_cluster::handle::Absence;

use super::judgement::Judgement;
use super::survival;

/// Takes the consequences out of `found`, which has each judgement with its node.
pub(crate) fn explain(
    absences: &[Absence<'_>],
    found: &mut Vec<(String, Judgement)>,
    now_ms: u64,
) -> Vec<Finding> {
    let explained = absences.iter().map(|absence| {
        let mut finding = absence
            .zone
            .map_or("the node is down, so it was not checked".into(), |_| {
                absence.to_string()
            });
        let mut advice = absence.advice(now_ms);
        let is_probe = |one: &Judgement| {
            absence
                .nodes
                .iter()
                .any(|node| one.unreached.as_ref() == Some(&node.name))
        };
        // One of them is enough to tell a dead process from a blocked port.
        if let Some((node, probe)) = found
            .extract_if(.., |(_, one)| is_probe(one))
            .reduce(|first, _| first)
        {
            advice += &format!(". From {node}, {}", probe.finding);
        }
        let weaknesses =
            Vec::from_iter(found.extract_if(.., |(_, one)| survival::follows_from_absence(one)));
        for (_, weakness) in &weaknesses {
            finding += &format!("; {}", weakness.finding);
        }
        if !weaknesses.is_empty() {
            advice += ". Stop no other node meanwhile";
        }
        Judgement::fail("status", finding, advice).at(&absence.nodes[0].name)
    });
    explained.collect()
}
