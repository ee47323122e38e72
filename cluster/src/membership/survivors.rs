//! Compares the survivors of a lost majority, to find the one whose recovery loses the least. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::id::GroupId;

/// A replica that lacks more entries than this counts as stale. Replicas of running nodes differ by far fewer.
const STALE_ENTRIES: u64 = 1_000;

/// The last log index of each group that a node has a replica of.
pub type LogEnds = BTreeMap<GroupId, u64>;

/// A member that still runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivor {
    /// The member's name.
    pub name: String,
    /// The groups that it has a replica of.
    pub groups: Vec<GroupId>,
    /// The log entries of these groups that another survivor has and this one lacks.
    pub behind: u64,
}

/// Sorts the survivors, the best first: the most groups that are not stale, then the fewest missing entries. Equals keep their
/// order.
pub fn rank(all: &[(String, LogEnds)]) -> Vec<Survivor> {
    let lag = |(group, index): (&GroupId, &u64)| {
        let ends = all.iter().filter_map(|(_, ends)| ends.get(group));
        ends.max().unwrap_or(index) - index
    };
    let judged = all.iter().map(|(name, ends)| {
        let lags = ends.iter().map(lag);
        let current = lags.clone().filter(|lag| *lag <= STALE_ENTRIES).count();
        let survivor = Survivor {
            name: name.clone(),
            groups: ends.keys().copied().collect(),
            behind: lags.fold(0, u64::saturating_add),
        };
        (current, survivor)
    });
    let mut judged: Vec<(usize, Survivor)> = judged.collect();
    judged.sort_by_key(|(current, survivor)| (Reverse(*current), survivor.behind));
    judged.into_iter().map(|(_, survivor)| survivor).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ranks nodes "a" and "b" with these last indexes for groups 0, 1, ...; 0 means no replica.
    fn ranked(a: &[u64], b: &[u64]) -> Vec<(String, u64)> {
        let ends = |indexes: &[u64]| {
            let all = (0..).map(GroupId).zip(indexes.iter().copied());
            all.filter(|(_, index)| *index > 0).collect()
        };
        let all = rank(&[("a".into(), ends(a)), ("b".into(), ends(b))]);
        all.into_iter().map(|one| (one.name, one.behind)).collect()
    }

    #[test]
    fn a_whole_group_outweighs_a_few_entries() {
        let best_first = [("b".into(), 3), ("a".into(), 0)];
        assert_eq!(ranked(&[9, 9, 0], &[8, 7, 5]), best_first);
    }

    #[test]
    fn stale_replicas_do_not_count() {
        assert_eq!(ranked(&[9, 9, 5], &[5_000, 5_000, 0])[0].0, "b");
    }

    #[test]
    fn the_longer_log_decides_and_a_tie_keeps_the_first() {
        assert_eq!(ranked(&[9, 8], &[9, 9])[0].0, "b");
        assert_eq!(ranked(&[9, 9], &[9, 9])[0].0, "a");
    }
}
