//! Compares the members: their clocks, versions and votes. Pure: the caller measures.

use std::time::Duration;

use flotte_api::nodes::Finding;
use flotte_cluster::handle::NodeStatus;

use super::judgement::{Judgement, graded};
use crate::erased;

/// Beyond this, logs and charts of different nodes no longer line up.
const CLOCK_OFF_MS: u64 = 1_000;
/// Beyond this, nodes disagree about whether tokens and certificates are valid.
const CLOCK_WRONG_MS: u64 = 60_000;

/// How far another clock is ahead of this node's clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClockOffset {
    ahead_ms: i64,
    /// The true offset is within this distance.
    pub error_ms: u64,
}

impl ClockOffset {
    /// The other node read its clock at some time during the round trip.
    pub fn of(asked_ms: u64, round_trip: Duration, theirs_ms: u64) -> Self {
        let half_ms = round_trip.as_millis() as u64 / 2;
        Self {
            ahead_ms: theirs_ms.wrapping_sub(asked_ms + half_ms) as i64,
            error_ms: half_ms + 1,
        }
    }
}

/// Compares each clock with the median, so that the node with the wrong clock is blamed, whichever node asks.
pub(crate) fn clocks(offsets: &[(String, ClockOffset)]) -> Vec<Finding> {
    if let [(node, _)] = offsets {
        return vec![Judgement::ok("clock", "there is no other clock to compare with").at(node)];
    }
    let mut sorted: Vec<_> = offsets.iter().collect();
    erased::sort_by_key(&mut sorted, |(_, offset)| offset.ahead_ms);
    let Some((middle, median)) = sorted.get(sorted.len() / 2) else {
        return Vec::new();
    };
    let advice = "synchronise the clocks of all machines with NTP (see `timedatectl` or `chronyc tracking`): the validity of \
                  tokens and certificates, and the times in logs depend on them";
    let judge = |(node, offset): &(String, ClockOffset)| {
        if node == middle {
            return Judgement::ok("clock", "the clock is the median of all nodes").at(node);
        }
        let off_ms = offset.ahead_ms.abs_diff(median.ahead_ms);
        let error_ms = offset.error_ms + median.error_ms;
        let way = if offset.ahead_ms < median.ahead_ms {
            "behind"
        } else {
            "ahead of"
        };
        let finding = format!(
            "the clock is {off_ms} ms {way} that of node {middle}, give or take {error_ms} ms"
        );
        let verdict = graded(
            off_ms.saturating_sub(error_ms),
            CLOCK_OFF_MS,
            CLOCK_WRONG_MS,
        );
        Judgement::ok("clock", finding)
            .turned(verdict, advice)
            .at(node)
    };
    offsets.iter().map(judge).collect()
}

/// `builds` has the name and the build of each node that answered. `me` is the node that compares.
pub(crate) fn versions(members: &[NodeStatus], builds: &[(&str, &str)], me: &str) -> Vec<Finding> {
    let build_of = |name: &str| {
        builds
            .iter()
            .find(|(node, _)| *node == name)
            .map(|found| found.1)
    };
    let highest = members.iter().map(|node| node.feature_level.number()).max();
    let advice = "finish the upgrade: restart the older nodes with the new version, one at a time";
    let judge = |node: &NodeStatus| {
        let level = node.feature_level.number();
        let found = match (build_of(&node.name), build_of(me), highest) {
            (.., Some(highest)) if level < highest => {
                let finding = format!(
                    "the node supports feature level {level}, and holds the others back from level {highest}"
                );
                Judgement::warn("versions", finding, advice)
            }
            (Some(build), Some(mine), _) if build != mine => {
                let finding = format!("the node runs version {build}, but node {me} runs {mine}");
                Judgement::warn("versions", finding, advice)
            }
            (build, ..) => Judgement::ok(
                "versions",
                format!("version {}, feature level {level}", build?),
            ),
        };
        Some(found.at(&node.name))
    };
    members.iter().filter_map(judge).collect()
}

/// Reports the members that are Up, but not in `builds`.
pub(crate) fn unexamined(members: &[NodeStatus], builds: &[(&str, &str)]) -> Vec<Finding> {
    let is_silent =
        |node: &&NodeStatus| node.up && builds.iter().all(|(name, _)| *name != node.name);
    let judge = |node: &NodeStatus| {
        let found = if !node.connected {
            Judgement::fail(
                "status",
                "the node cannot be reached, so it was not checked",
                "check that it runs, and run `flotte ctl doctor` on its machine",
            )
        } else {
            Judgement::warn(
                "status",
                "the node did not answer the checks: it runs an older version, or is overloaded",
                "upgrade it, or run `flotte ctl status` on its machine",
            )
        };
        found.at(&node.name)
    };
    members.iter().filter(is_silent).map(judge).collect()
}

/// `None` while the node knows no voters.
pub(crate) fn voters(members: &[NodeStatus]) -> Option<Judgement> {
    let count = members.iter().filter(|node| node.voter).count();
    let bears = count.checked_sub(1)? / 2;
    let finding = format!("the number of voters is {count}, and {bears} of them may fail");
    Some(match count % 2 {
        0 => {
            let advice = "add a node, or wait until a join or leave has ended: an even number bears no more failures than one fewer";
            Judgement::warn("voters", finding, advice)
        }
        _ => Judgement::ok("voters", finding),
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use flotte_api::nodes::Verdict::{self, Fail, Ok, Warn};
    use flotte_cluster::id::NodeId;
    use flotte_cluster::level::FeatureLevel;

    use super::*;

    pub(in crate::checks) fn member(name: &str) -> NodeStatus {
        NodeStatus {
            id: NodeId(1),
            name: name.into(),
            address: format!("{name}.example:7883"),
            zone: None,
            incarnation: 1,
            up: true,
            since_ms: 0,
            leaving: false,
            draining: false,
            leader: false,
            voter: true,
            connected: true,
            feature_level: FeatureLevel::KNOWN,
            down_after_ms: 2_000,
        }
    }

    fn verdicts(all: &[Finding]) -> Vec<Verdict> {
        all.iter().map(|one| one.verdict).collect()
    }

    /// Each reading is the round trip and the other clock, after a question at 100,000.
    fn judge_clocks(readings: [(u64, u64); 3]) -> Vec<Verdict> {
        let offsets = readings
            .into_iter()
            .zip(1..)
            .map(|((round_trip_ms, theirs_ms), number)| {
                let round_trip = Duration::from_millis(round_trip_ms);
                (
                    format!("n{number}"),
                    ClockOffset::of(100_000, round_trip, theirs_ms),
                )
            });
        verdicts(&clocks(&offsets.collect::<Vec<_>>()))
    }

    #[test]
    fn the_clock_that_differs_from_the_others_is_blamed() {
        assert_eq!(
            judge_clocks([(0, 100_000), (2, 100_001), (2, 105_000)]),
            [Ok, Ok, Warn]
        );
        assert_eq!(
            judge_clocks([(0, 100_000), (2, 1_000), (2, 1_003)]),
            [Fail, Ok, Ok]
        );
    }

    #[test]
    fn a_slow_round_trip_is_no_wrong_clock() {
        assert_eq!(
            judge_clocks([(0, 100_000), (2, 100_001), (2_800, 102_790)]),
            [Ok, Ok, Ok]
        );
    }

    #[test]
    fn other_versions_and_lower_feature_levels_are_reported() {
        let mut members = ["n1", "n2", "n3", "n4"].map(member);
        members[2].feature_level = FeatureLevel::from_wire(1);
        let builds = [("n1", "0.2.0"), ("n2", "0.1.0")];
        assert_eq!(
            verdicts(&versions(&members, &builds, "n1")),
            [Ok, Warn, Warn]
        );
        members[3].connected = false;
        assert_eq!(verdicts(&unexamined(&members, &builds)), [Warn, Fail]);
    }

    #[test]
    fn a_removal_is_offered_only_after_minutes() {
        let mut members = [member("n1")];
        (members[0].up, members[0].since_ms) = (false, 1_000);
        for (now_ms, is_offered) in [(5_000, false), (301_000, true)] {
            let advice = flotte_cluster::handle::Absence::all(&members, |_| true)[0].advice(now_ms);
            assert_eq!(advice.contains("leave --force n1"), is_offered, "{advice}");
        }
    }

    #[test]
    fn an_even_number_of_voters_is_a_warning() {
        let judge = |count| voters(&vec![member("n"); count]).map(|found| found.verdict);
        let expected = [None, Some(Ok), Some(Warn), Some(Ok), Some(Warn)];
        assert_eq!([0, 1, 2, 3, 4].map(judge), expected);
    }
}
