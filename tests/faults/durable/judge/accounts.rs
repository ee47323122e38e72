//! P8 for durable sessions: checks the counters of the idle session groups. The counters are replicated, so they survive restarts
//! and cover the whole run.

use std::collections::{BTreeMap, BTreeSet};

/// Why a group may drop a copy in these runs, where no limit is reached and no session ends.
const REASONS: [&str; 2] = ["denied", "share_moved"];

#[derive(Debug, Default)]
struct Account {
    accepted: u64,
    /// Delivered, queued, expired or dropped.
    accounted: u64,
    /// The nodes that export these counters.
    nodes: BTreeSet<u8>,
}

/// Checks the metrics pages of all nodes. `copies` is the number of distinct copies that clients received from the queues.
pub fn check(pages: &[String], copies: u64) -> Vec<String> {
    let (mut found, mut accounts) = (Vec::new(), BTreeMap::<String, Account>::new());
    let mut replicated = 0;
    let lines = (1..)
        .zip(pages)
        .flat_map(|(node, page)| page.lines().map(move |line| (node, line)));
    for (node, line) in lines {
        let Some((series, value)) = line
            .strip_prefix("flotte_copies_")
            .and_then(|rest| rest.rsplit_once(' '))
        else {
            continue;
        };
        let value = value.parse::<f64>().expect("a number") as u64;
        let group = label(series, "group");
        let owner = group.map_or_else(|| format!("n{node}"), |group| format!("group {group}"));
        let account = accounts.entry(owner).or_default();
        account.nodes.insert(node);
        if series.starts_with("accepted") {
            account.accepted += value;
            replicated += group.map_or(0, |_| value);
            continue;
        }
        account.accounted += value;
        let is_expected = series.starts_with("delivered")
            || label(series, "reason").is_some_and(|reason| REASONS.contains(&reason));
        if group.is_some() && value > 0 && !is_expected {
            found.push(format!("P8: n{node} says {line}"));
        }
    }
    for (owner, account) in accounts {
        if account.accepted != account.accounted || account.nodes.len() > 1 {
            found.push(format!("P8: {owner}: {account:?}"));
        }
    }
    if replicated < copies {
        found.push(format!(
            "P8: the groups accepted {replicated} copies, and clients have {copies}"
        ));
    }
    found
}

fn label<'a>(series: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = series.split_once(&format!("{name}=\""))?;
    rest.split('"').next()
}

#[cfg(test)]
mod tests {
    use super::check;

    fn page(accepted: u64, delivered: u64, queued: u64) -> String {
        format!(
            "flotte_copies_accepted_total{{group=\"1\"}} {accepted}\n\
             flotte_copies_delivered_total{{group=\"1\"}} {delivered}\n\
             flotte_copies_queued{{group=\"1\"}} {queued}\n"
        )
    }

    #[test]
    fn only_a_balanced_account_at_one_node_passes() {
        assert_eq!(check(&[page(7, 7, 0)], 7).len(), 0);
        assert_eq!(check(&[page(7, 6, 0)], 7).len(), 1, "one is missing");
        assert_eq!(check(&[page(7, 6, 1)], 7).len(), 1, "one stays queued");
        assert_eq!(check(&[page(3, 3, 0)], 7).len(), 1, "counters were reset");
        assert_eq!(
            check(&[page(7, 7, 0), page(7, 7, 0)], 7).len(),
            1,
            "two nodes export it"
        );
    }
}
