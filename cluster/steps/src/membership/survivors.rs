//! Compares the survivors of a lost majority, to find the one whose recovery loses the least. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::replica::LogPosition;

/// A replica that lacks more entries than this counts as stale. Replicas of running nodes differ by far fewer.
const STALE_ENTRIES: u64 = 1_000;

/// The last log entry of each group that a node has a replica of.
pub type LogEnds = BTreeMap<GroupId, LogPosition>;

/// A member that still runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survivor {
    pub name: String,
    /// The groups that it has a replica of.
    pub groups: Vec<GroupId>,
    /// The log entries of these groups that another survivor has and this one lacks. It may lack more if its log ends in an
    /// earlier term.
    pub behind: u64,
}

/// Sorts the survivors, the best first: the most groups that are not stale, then the fewest missing entries. Equals keep their
/// order.
pub fn rank(all: &[(String, LogEnds)]) -> Vec<Survivor> {
    let lag = |(group, own): (&GroupId, &LogPosition)| {
        let ends = all.iter().filter_map(|(_, ends)| ends.get(group));
        let newest = ends.max_by_key(|end| (end.term, end.index)).unwrap_or(own);
        // The log of a deposed leader may be the longest, but it lacks the entries of later terms.
        let least = u64::from(own.term < newest.term);
        newest.index.saturating_sub(own.index).max(least)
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
            let held = all.filter(|(_, index)| *index > 0);
            held.map(|(group, index)| (group, LogPosition { index, term: 1 }))
                .collect()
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
    fn a_later_term_outweighs_a_longer_log() {
        let ends = |term, index| LogEnds::from([(GroupId(1), LogPosition { index, term })]);
        let all = rank(&[
            ("deposed".into(), ends(1, 5_000)),
            ("b".into(), ends(2, 20)),
        ]);
        let all: Vec<_> = all.iter().map(|one| (&*one.name, one.behind)).collect();
        assert_eq!(all, [("b", 0), ("deposed", 1)]);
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
