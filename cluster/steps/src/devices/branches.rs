//! Browses retained messages one level at a time, in one group or in several. A topic is directly followed by all topics below it,
//! so one seek skips a whole branch. The work for a branch is bounded.

use std::collections::BTreeMap;

use flotte_cluster_state::meta::RetainedSet;
use flotte_proto::{BranchesAsked, RetainedAnswer, RetainedBranch};

/// The most messages that are counted in one branch.
const COUNTED_MAX: u64 = 1_000;
/// A page ends early when its topics have this size.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Lists the branches of one group. `first` calls [`first_branch`], so the state is locked for one branch at a time.
pub fn page(
    asked: &BranchesAsked,
    first: impl Fn(&str) -> Option<RetainedBranch>,
) -> RetainedAnswer {
    let (mut answer, mut start) = (RetainedAnswer::default(), asked.start.clone());
    let (mut seen, mut bytes, mut last) = (0, 0, None);
    while let Some(branch) = first(&start) {
        if seen == asked.limit || bytes >= PAGE_BYTES_MAX {
            answer.next = last;
            break;
        }
        (start, last) = (
            behind(&asked.prefix, &branch.level),
            Some(branch.level.clone()),
        );
        (seen, bytes) = (seen + 1, bytes + start.len());
        // Expired messages stay in the tree until an entry removes them.
        if branch.messages > 0 || branch.capped {
            answer.branches.push(branch);
        }
    }
    answer
}

/// The first branch below `prefix`, from the topic `start` on.
pub fn first_branch(
    set: &RetainedSet,
    prefix: &str,
    start: &str,
    now_ms: u64,
) -> Option<RetainedBranch> {
    let mut found = None;
    for (visited, one) in (0..).zip(set.tree().iter_from(start)) {
        let Some(rest) = one.topic().strip_prefix(prefix.as_bytes()) else {
            break;
        };
        let level = rest.split(|byte| *byte == b'/').next().unwrap_or(rest);
        let branch = found.get_or_insert_with(|| RetainedBranch {
            level: String::from_utf8_lossy(level).into_owned(),
            ..RetainedBranch::default()
        });
        if level != branch.level.as_bytes() {
            break;
        }
        if visited == COUNTED_MAX {
            (branch.capped, branch.has_children) = (true, true);
            break;
        }
        if one.left_ms(now_ms) != Some(0) {
            branch.messages += 1;
            branch.has_message |= level.len() == rest.len();
            branch.has_children |= level.len() < rest.len();
        }
    }
    found
}

/// Adds up the pages of several groups. The result ends where the first of them ends.
pub fn merge(pages: Vec<RetainedAnswer>, limit: usize) -> RetainedAnswer {
    let mut next = pages.iter().filter_map(|page| page.next.clone()).min();
    let mut sums = BTreeMap::<String, RetainedBranch>::new();
    let all = pages.into_iter().flat_map(|page| page.branches);
    for one in all.filter(|one| next.as_ref().is_none_or(|end| one.level <= *end)) {
        let sum = sums.entry(one.level.clone()).or_default();
        *sum = RetainedBranch {
            messages: COUNTED_MAX.min(sum.messages + one.messages),
            capped: sum.capped || one.capped || sum.messages + one.messages > COUNTED_MAX,
            has_message: sum.has_message || one.has_message,
            has_children: sum.has_children || one.has_children,
            level: one.level,
        };
    }
    let has_more = sums.len() > limit;
    let branches: Vec<_> = sums.into_values().take(limit).collect();
    if has_more {
        next = branches.last().map(|last| last.level.clone());
    }
    RetainedAnswer {
        branches,
        next,
        ..RetainedAnswer::default()
    }
}

/// The first possible topic after a branch. The slash sorts first, and U+0001 is the next smallest character.
pub fn behind(prefix: &str, level: &str) -> String {
    format!("{prefix}{level}\u{1}")
}
