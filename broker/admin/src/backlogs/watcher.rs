//! One look at the queues of all local replicas and at the node's budget. It makes the findings, and writes the log lines.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotte_api::backlogs::{BacklogLimit, FirstLimit};
use flotte_api::troubles::{ProblemDetail, sentences};
use flotte_cluster::handle::{BacklogBudget, Cluster, EndCause, GroupCopies};
use flotte_cluster::id::GroupId;
use flotte_cluster::problem::{Kind, Problem};
use flotte_core::metrics::Count;
use metrics::counter;
use tracing::warn;

use super::ages::{Ages, Expiring};
use super::group::{Around, BURST_MAX, Group, Urgent, Wholes, keep_most_urgent};
use super::growth::Growth;
use super::lines::Lines;
use super::words::{self, WARN_S};
use crate::context::outlook::{Bulletin, Findings, Pressure};

/// The most queues that the findings list.
const URGENT_MAX: usize = 400;
/// The most queues that a node names in its problems.
const NAMED_MAX: usize = 3;
const OTHERS: &str =
    "further queues are full, and drop messages: `flotte ctl top --sort drops` lists them";
const OTHER_ENDS: &str =
    "further sessions have expired or shared queues have ended, and their queued messages are lost";

#[derive(Default)]
pub(super) struct Watcher {
    groups: BTreeMap<GroupId, Group>,
    /// The budget at the previous look, and the growth of its memory and of its disk space.
    budget: Option<(BacklogBudget, Growth, Growth)>,
    is_budget_filling: bool,
    drops: Lines,
    ends: Lines,
    /// The drops of the queues that find no place in `drops` or `ends`.
    other_drops: Lines,
    warnings: Lines,
    budget_warnings: Lines,
}

impl Watcher {
    /// Tells whether a look would find nothing new. If so, it counts as done. This visits no session.
    pub(super) fn rests(&mut self, cluster: &Cluster, now: Instant) -> bool {
        let all = cluster.queues().group_copies();
        let is_calm = |one: &GroupCopies| {
            self.groups
                .get(&one.group)
                .is_some_and(|group| group.is_calm(one, cluster.queues().state_time_ms(one.group)))
        };
        // A derived limit moves with each measurement.
        let percents = |budget: BacklogBudget| {
            [
                (budget.pinned_memory_bytes, budget.memory_max),
                (budget.disk_bytes, budget.disk_max),
            ]
            .map(|(bytes, max)| (bytes, bytes.saturating_mul(100) / max.max(1)))
        };
        let is_same_budget = self.budget.is_some_and(|(budget, ..)| {
            percents(budget) == percents(cluster.queues().backlog_budget())
        });
        let are_calm = all.len() == self.groups.len() && all.iter().all(is_calm);
        if self.is_budget_filling || !is_same_budget || !are_calm {
            return false;
        }
        for copies in all {
            self.groups
                .entry(copies.group)
                .or_default()
                .rest(copies, now);
        }
        self.log_due(now);
        true
    }

    /// Visits the queues of the groups that have changed. `heard` are the bulletins of the other nodes.
    pub(super) fn look(&mut self, cluster: &Cluster, heard: &[Bulletin], now: Instant) -> Findings {
        let all = cluster.queues().group_copies();
        self.groups
            .retain(|id, _| all.iter().any(|one| one.group == *id));
        // A replica that is being copied to this node is no growth.
        let arriving = cluster.nodes().membership().arriving();
        if !arriving.is_empty() {
            self.budget = None;
        }
        let node = cluster.nodes().node_name();
        let pressure = self.observe_budget(cluster.queues().backlog_budget(), &node, now);
        let wholes = &Wholes::of(self.groups.values());
        let others = heard
            .iter()
            .filter_map(|bulletin| bulletin.pressure.as_ref());
        for copies in all {
            let holders = others
                .clone()
                .filter(|one| one.groups.contains(&copies.group.0));
            let pressures: Vec<&Pressure> = pressure.iter().chain(holders).collect();
            let group = self.groups.entry(copies.group).or_default();
            if arriving.contains(&copies.group) && !copies.is_led {
                *group = Group::default();
            }
            let time_ms = cluster.queues().state_time_ms(copies.group);
            if group.is_calm(&copies, time_ms) {
                group.rest(copies, now);
            } else {
                let pressures = &pressures;
                group.look(
                    copies,
                    Around { pressures, wholes },
                    (now, time_ms),
                    |visit| cluster.queues().visit_backlogs(copies.group, visit),
                );
            }
            self.note_ends(cluster, copies);
        }
        let found = || self.groups.values().map(|group| &group.found);
        let mut urgent: Vec<Urgent> = found().flat_map(|one| one.urgent.clone()).collect();
        keep_most_urgent(&mut urgent, URGENT_MAX);
        let dropped = found().map(|one| one.dropped).sum();
        let unattended_dropped_per_s =
            found().fold(0.0, |sum, one| sum + one.unattended_dropped_per_s);
        Count::OVERFLOWED.add(dropped);
        let mut problems = problems(&urgent);
        if let Some(sentence) = pressure
            .as_ref()
            .and_then(|one| self.budget_warning(&node, one))
        {
            self.budget_warnings
                .add(String::new(), || sentence.clone(), 0);
            problems.push(Kind::BacklogFillsUp.says(sentence));
        }
        for (key, sentence) in self.expiry_warnings(cluster) {
            self.budget_warnings.add(key, || sentence.clone(), 0);
            problems.push(Kind::BacklogExpires.says(sentence));
        }
        let first_limit = self.first_limit(cluster, &urgent, pressure.as_ref());
        self.note(&urgent, dropped);
        self.log_due(now);
        let details = Vec::from_iter(problems.into_iter().map(ProblemDetail::from));
        Findings {
            urgent: urgent.into_iter().map(|one| one.backlog).collect(),
            unattended_dropped_per_s,
            ages: self
                .groups
                .iter()
                .map(|(id, group)| (*id, group.found.ages.clone()))
                .collect(),
            bulletin: Bulletin {
                node,
                problems: sentences(&details),
                details,
                pressure,
                first_limit,
            },
        }
    }

    fn observe_budget(
        &mut self,
        budget: BacklogBudget,
        node: &str,
        now: Instant,
    ) -> Option<Pressure> {
        let new = || {
            (
                budget,
                Growth::new(budget.pinned_memory_bytes, now),
                Growth::new(budget.disk_bytes, now),
            )
        };
        let (seen, memory, disk) = self.budget.get_or_insert_with(new);
        *seen = budget;
        let both = [
            (
                BacklogLimit::Memory,
                memory,
                budget.pinned_memory_bytes,
                budget.memory_max,
            ),
            (BacklogLimit::Disk, disk, budget.disk_bytes, budget.disk_max),
        ];
        let both = both.map(|(limit, growth, bytes, max)| {
            growth.observe(bytes, now);
            let percent = bytes.saturating_mul(100) / max.max(1);
            let patience = if percent < 80 {
                BURST_MAX
            } else {
                Duration::ZERO
            };
            (limit, growth.left_s(max, patience, now), percent)
        });
        let (limit, full_in_s, _) = both
            .into_iter()
            .min_by_key(|(_, left_s, _)| left_s.unwrap_or(u64::MAX))?;
        let (fuller, _, percent) = both.into_iter().max_by_key(|(.., percent)| *percent)?;
        let tight = (percent > 50).then_some(fuller);
        self.is_budget_filling = full_in_s.is_some();
        (tight.is_some() || self.is_budget_filling).then(|| Pressure {
            limit,
            full_in_s,
            tight,
            percent,
            node: Some(node.into()),
            largest_bytes: self.largest(limit).map_or(0, |largest| largest.0),
            groups: self.groups.keys().map(|group| group.0).collect(),
        })
    }

    /// The bytes and the owner of the largest queue.
    fn largest(&self, limit: BacklogLimit) -> Option<(u64, String)> {
        let single = self.groups.values().filter_map(|group| match limit {
            BacklogLimit::Memory => group.found.largest_in_memory.clone(),
            _ => group.found.largest.clone(),
        });
        let whole = Wholes::of(self.groups.values()).largest(limit);
        single.chain(whole.filter(|(bytes, _)| *bytes > 0)).max()
    }

    fn budget_warning(&self, node: &str, pressure: &Pressure) -> Option<String> {
        let left_s = pressure.full_in_s.filter(|left_s| *left_s < WARN_S)?;
        let (bytes, owner) = self.largest(pressure.limit)?;
        let all = self.groups.values().map(|group| match pressure.limit {
            BacklogLimit::Memory => group.found.bytes.1,
            _ => group.found.bytes.0,
        });
        let percent = bytes * 100 / all.sum::<u64>().max(bytes);
        Some(words::budget_fills(
            node,
            pressure.limit,
            left_s,
            &owner,
            percent,
        ))
    }

    /// The sessions of each group that `pick` chooses, with the seconds until they end.
    fn expiring<'a>(
        &'a self,
        cluster: &Cluster,
        pick: impl Fn(&'a Ages) -> Option<&'a Expiring>,
    ) -> impl Iterator<Item = (u64, &'a Expiring)> {
        self.groups.iter().filter_map(move |(id, group)| {
            let one = pick(&group.found.ages)?;
            Some((
                one.due_ms
                    .saturating_sub(cluster.queues().state_time_ms(*id))
                    .div_ceil(1_000),
                one,
            ))
        })
    }

    /// Each sentence with its key in the log's limits.
    fn expiry_warnings(&self, cluster: &Cluster) -> BTreeMap<String, String> {
        let shares = self.expiring(cluster, |ages| ages.warned_share.as_ref());
        let shares = shares.map(|(_, one)| (one.name.clone(), words::share_expires(&one.name)));
        let sessions = self
            .session_warning(cluster)
            .map(|sentence| ("expiry".into(), sentence));
        shares.take(NAMED_MAX).chain(sessions).collect()
    }

    fn session_warning(&self, cluster: &Cluster) -> Option<String> {
        let warned = self.expiring(cluster, |ages| ages.warned.as_ref().map(|(_, one)| one));
        let (left_s, largest) = warned.max_by_key(|(_, one)| one.messages)?;
        let counts = self
            .groups
            .values()
            .filter_map(|group| group.found.ages.warned.as_ref());
        let others = counts.map(|(count, _)| count).sum::<u64>() - 1;
        Some(words::expires(
            &largest.name,
            largest.messages,
            left_s,
            others,
        ))
    }

    /// The limit that costs messages first. An expiry counts only while a queue grows, or when it is near.
    fn first_limit(
        &self,
        cluster: &Cluster,
        urgent: &[Urgent],
        pressure: Option<&Pressure>,
    ) -> Option<FirstLimit> {
        let of_queue = urgent.first().and_then(|one| {
            let (queue, limit) = (&one.backlog, one.backlog.limit?);
            Some((
                queue.full_in_s?,
                words::limit_of_queue(limit, &queue.name, queue.shared),
            ))
        });
        let of_node = pressure.and_then(|budget| {
            Some((
                budget.full_in_s?,
                words::limit_of_node(budget.limit, &cluster.nodes().node_name()),
            ))
        });
        let is_growing = of_queue.is_some() || of_node.is_some();
        let first = self.expiring(cluster, |ages| {
            ages.first
                .as_ref()
                .filter(|_| is_growing || ages.warned_due_ms().is_some())
        });
        let of_session = first.map(|(left_s, one)| {
            (
                left_s,
                format!(
                    "the session expiry of {}",
                    words::owner(&one.name, one.is_shared)
                ),
            )
        });
        let (in_s, limit) = of_session
            .chain(of_queue)
            .chain(of_node)
            .min_by_key(|(in_s, _)| *in_s)?;
        Some(FirstLimit { in_s, limit })
    }

    /// Counts and logs the queues of a group that have ended with messages. Only its leader does.
    fn note_ends(&mut self, cluster: &Cluster, copies: GroupCopies) {
        let ended = cluster.queues().take_ended_backlogs(copies.group);
        for one in ended.into_iter().filter(|_| copies.is_led) {
            match one.cause {
                EndCause::Expired => {
                    counter!("flotte_backlog_expired_total").increment(one.messages)
                }
                EndCause::TakenBy(_) => {
                    counter!("flotte_backlog_taken_total").increment(one.messages)
                }
                EndCause::LastMemberLeft => {}
            }
            let sentence = || words::has_ended(&one);
            if !self.ends.add(one.name.clone(), sentence, one.messages) {
                self.other_drops
                    .add("ended".into(), || OTHER_ENDS.into(), one.messages);
            }
        }
    }

    /// Hands the events of one look to the log's limits. `dropped` includes the drops of queues that are not listed.
    fn note(&mut self, urgent: &[Urgent], mut dropped: u64) {
        for one in urgent {
            let queue = &one.backlog;
            let owner = || words::owner(&queue.name, queue.shared);
            if one.dropped > 0
                && self
                    .drops
                    .add(owner(), || words::overflows(one), one.dropped)
            {
                dropped -= one.dropped;
            } else if needs_warning(one) {
                self.warnings.add(owner(), || words::fills(one), 0);
            }
        }
        if dropped > 0 {
            self.other_drops
                .add(String::new(), || OTHERS.into(), dropped);
        }
    }

    fn log_due(&mut self, now: Instant) {
        for lines in [&mut self.drops, &mut self.ends, &mut self.other_drops] {
            for (sentence, dropped) in lines.take_due(now) {
                warn!(dropped, "{sentence}");
            }
        }
        for lines in [&mut self.warnings, &mut self.budget_warnings] {
            for (sentence, _) in lines.take_due(now) {
                warn!("{sentence}");
            }
            // An old estimate is of no use.
            lines.forget_unlogged();
        }
    }
}

/// A budget that fills up has a warning of its own.
fn needs_warning(one: &Urgent) -> bool {
    let is_own = matches!(
        one.backlog.limit,
        Some(BacklogLimit::Messages | BacklogLimit::Bytes)
    );
    !one.is_overflowing && is_own && one.backlog.full_in_s < Some(WARN_S)
}

fn problems(urgent: &[Urgent]) -> Vec<Problem> {
    let mut named = BTreeSet::new();
    let mut all = urgent
        .iter()
        .filter(|one| one.is_overflowing || needs_warning(one))
        .filter(|one| {
            !one.is_lane || named.insert(words::owner(&one.backlog.name, one.backlog.shared))
        });
    let sentence = |one: &Urgent| {
        if one.is_overflowing {
            Kind::QueueFull.says(words::overflows(one))
        } else {
            Kind::BacklogFillsUp.says(words::fills(one))
        }
    };
    let mut problems: Vec<Problem> = all.by_ref().take(NAMED_MAX).map(sentence).collect();
    if all.next().is_some() {
        problems.push(Kind::BacklogFillsUp.says("further queues are full or will be soon: `flotte ctl sessions` and `flotte ctl shares` show them"));
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The warnings about a disk that fills, if the largest queue has 9 of `all` bytes.
    fn warnings(all: u64) -> Vec<String> {
        let (mut watcher, start) = (Watcher::default(), Instant::now());
        let group = watcher.groups.entry(GroupId(1)).or_default();
        group.found.largest = Some((9, "client `backend`".into()));
        group.found.bytes.0 = all;
        let said = (0..=20).map(|second| {
            let budget = BacklogBudget {
                memory_bytes: u64::MAX,
                pinned_memory_bytes: second,
                memory_max: 1 << 20,
                disk_bytes: 10 * second,
                disk_max: 6_200,
            };
            let pressure =
                watcher.observe_budget(budget, "n", start + Duration::from_secs(second))?;
            watcher.budget_warning("n1", &pressure)
        });
        said.flatten().collect()
    }

    #[test]
    fn a_small_largest_queue_is_not_blamed_for_a_crowd() {
        let said = warnings(3_000);
        assert!(said[0].contains("Many queues hold them"), "{said:?}");
        assert!(!said[0].contains("let it be read"), "{said:?}");
    }

    #[test]
    fn a_room_that_fills_up_is_announced_with_its_largest_queue() {
        let said = warnings(20);
        let words = "the backlogs on node n1 will reach `session.backlog_disk` in about 10 min";
        assert!(said.len() == 1 && said[0].starts_with(words), "{said:?}");
        assert!(said[0].contains("`backend`: let it be read"), "{said:?}");
    }
}
