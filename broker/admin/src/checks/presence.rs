//! Checks that all nodes or none have `sys.presence`.

use flotte_api::nodes::Finding;

use super::judgement::Judgement;

/// `all` has the name and the setting of each node.
pub(crate) fn compare(all: &[(&str, bool)]) -> Vec<Finding> {
    let is_used = all.iter().any(|(_, is_on)| *is_on);
    let found = "the node lacks `sys.presence`, so its clients seem to be offline";
    let warn = |node| Judgement::warn("presence", found, "set it, and restart the node").at(node);
    all.iter()
        .filter(|(_, is_on)| is_used && !is_on)
        .map(|(node, _)| warn(node))
        .collect()
}
