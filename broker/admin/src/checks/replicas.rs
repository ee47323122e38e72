//! Judges the last comparisons of a node's replicas with their leaders.

use flotte_cluster::handle::{Outcome, Status, groups_named};
use flotte_cluster::id::GroupId;

use super::judgement::Judgement;

const CHECK: &str = "replicas";

/// One failure for each replica that differs. Empty before the first comparison.
pub(crate) fn agreement(status: &Status) -> Vec<Judgement> {
    let differing = status.comparisons.iter();
    let differing = differing.filter(|(_, outcome)| !outcome.differing.is_empty());
    let mut all: Vec<Judgement> = differing
        .map(|(group, outcome)| difference(status, *group, outcome))
        .collect();
    if all.is_empty() && !status.comparisons.is_empty() {
        let compared = status.comparisons.len();
        let finding = format!(
            "{compared} replicas have been compared with a leader on another node, and none differs"
        );
        all.push(Judgement::ok(CHECK, finding));
    }
    all
}

fn difference(status: &Status, group: GroupId, outcome: &Outcome) -> Judgement {
    let leader = status.nodes.iter().find(|node| node.id == outcome.with);
    let leader = leader.map_or_else(|| outcome.with.to_string(), |node| node.name.clone());
    let finding = format!(
        "this node's replica of {} differs from that of {leader} in its {}, at index {}",
        groups_named(&[group]),
        outcome.differing.join(" and "),
        outcome.index
    );
    let advice = format!(
        "if `flotte ctl doctor` says so for most replicas of the group, {leader} is wrong, otherwise this node is; stop the wrong \
         node, keep its data directory for a bug report, and start it with an empty one"
    );
    Judgement::fail(CHECK, finding, advice)
}
