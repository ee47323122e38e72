//! A leader that does not carry its group's time asks the other replicas for it. This module evaluates their replies. Pure: it
//! sends nothing and reads no clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotte_cluster_types::id::NodeId;

use super::Stamp;

/// A replica's reply to the survey.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeReply {
    /// The group's time, if the replica carries it.
    pub carried_ms: Option<u64>,
    /// The wall clock of the replica's node.
    pub wall_ms: u64,
}

/// The point from which the group's time continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// A replica still carries the time.
    Carried(Stamp),
    /// All replicas were down. Holds the median of the voters' wall clocks. The caller must keep the time from going backwards.
    Jump(Stamp),
}

/// The survey of one leader in one term.
///
/// The leader asks all replicas, including learners, because any of them may carry the time. Once a quorum of voters has replied
/// and any reply carries the time, the latest carried time wins. Otherwise a silent replica might still carry it, so the leader
/// waits until that replica counts as down. Only then does it use the median wall clock of a quorum. With an even number of
/// clocks it takes the lower median, so one fast clock out of two has no effect.
#[derive(Debug)]
pub struct Survey {
    voters: BTreeSet<NodeId>,
    /// Replicas that have not replied yet.
    silent: BTreeSet<NodeId>,
    /// Wall clocks of the leader and of the voters that replied.
    clocks: BTreeMap<NodeId, Stamp>,
    /// The latest carried time in any reply.
    carried: Option<Stamp>,
    /// Deadline for the silent replicas.
    until: Instant,
}

impl Survey {
    /// Starts a survey for the leader `me` with its wall clock. The leader may be listed as a voter or as a learner.
    pub fn new(
        me: NodeId,
        wall: Stamp,
        voters: impl IntoIterator<Item = NodeId>,
        learners: impl IntoIterator<Item = NodeId>,
        until: Instant,
    ) -> Survey {
        let voters: BTreeSet<NodeId> = voters.into_iter().collect();
        let everyone = voters.iter().copied().chain(learners);
        Survey {
            silent: everyone.filter(|node| *node != me).collect(),
            clocks: BTreeMap::from([(me, wall)]),
            carried: None,
            voters,
            until,
        }
    }

    /// The replicas that have not replied and must be asked (again).
    pub fn silent(&self) -> impl Iterator<Item = NodeId> {
        self.silent.iter().copied()
    }

    /// The remaining time to wait for silent replicas, or `None` after the deadline.
    pub fn patience(&self, now: Instant) -> Option<Duration> {
        let left = self.until.saturating_duration_since(now);
        (!left.is_zero()).then_some(left)
    }

    /// Records a reply received at `at`.
    pub fn handle_reply(&mut self, from: NodeId, reported: TimeReply, at: Instant) {
        if !self.silent.remove(&from) {
            return;
        }
        if self.voters.contains(&from) {
            self.clocks.insert(from, Stamp::of_ms(reported.wall_ms, at));
        }
        if let Some(ms) = reported.carried_ms {
            let stamp = Stamp::of_ms(ms, at);
            let is_later = |known: Stamp| known.us_at(at) >= stamp.us;
            if !self.carried.is_some_and(is_later) {
                self.carried = Some(stamp);
            }
        }
    }

    /// Returns the result, or `None` if more replies are needed.
    pub fn verdict(&self, now: Instant) -> Option<Verdict> {
        let has_quorum = self.clocks.len() * 2 > self.voters.len();
        let is_over = self.silent.is_empty() || self.patience(now).is_none();
        match self.carried {
            Some(carried) if has_quorum || is_over => Some(Verdict::Carried(carried)),
            None if has_quorum && is_over => Some(Verdict::Jump(self.median(now))),
            _ => None,
        }
    }

    fn median(&self, now: Instant) -> Stamp {
        let mut clocks: Vec<u64> = self.clocks.values().map(|clock| clock.us_at(now)).collect();
        clocks.sort_unstable();
        // Never empty: the leader's own clock is included.
        let us = clocks[(clocks.len() - 1) / 2];
        Stamp { us, at: now }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WALL: u64 = 1_000_000;
    const HOUR: u64 = 3_600_000;

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Node 1 leads and waits up to two seconds for replies.
    fn survey(voters: u64, learners: &[u64], begin: Instant) -> Survey {
        let voters = (1..=voters).map(NodeId);
        let learners = learners.iter().map(|id| NodeId(*id));
        Survey::new(
            NodeId(1),
            Stamp::of_ms(WALL, begin),
            voters,
            learners,
            begin + ms(2_000),
        )
    }

    fn wall(wall_ms: u64) -> TimeReply {
        TimeReply {
            carried_ms: None,
            wall_ms,
        }
    }

    fn carries(ms: u64) -> TimeReply {
        TimeReply {
            carried_ms: Some(ms),
            wall_ms: 5,
        }
    }

    fn jump(ms: u64, at: Instant) -> Option<Verdict> {
        Some(Verdict::Jump(Stamp::of_ms(ms, at)))
    }

    fn goes_on(ms: u64, at: Instant) -> Option<Verdict> {
        Some(Verdict::Carried(Stamp::of_ms(ms, at)))
    }

    #[test]
    fn a_single_voter_takes_its_own_clock() {
        let t = Instant::now();
        assert_eq!(survey(1, &[], t).verdict(t), jump(WALL, t));
    }

    #[test]
    fn nothing_jumps_while_one_is_silent_that_may_carry_the_time() {
        let t = Instant::now();
        let mut survey = survey(3, &[], t);
        survey.handle_reply(NodeId(2), wall(WALL), t);
        assert_eq!(survey.verdict(t + ms(1_999)), None);
        survey.handle_reply(NodeId(3), carries(77), t + ms(1_999));
        let verdict = survey.verdict(t + ms(1_999));
        assert_eq!(verdict, goes_on(77, t + ms(1_999)));
    }

    #[test]
    fn one_carrier_and_a_quorum_are_enough() {
        let t = Instant::now();
        let mut survey = survey(5, &[], t);
        survey.handle_reply(NodeId(4), carries(77), t);
        assert_eq!(survey.verdict(t), None, "others may carry a later one");
        survey.handle_reply(NodeId(2), carries(76), t + ms(1));
        assert_eq!(survey.verdict(t + ms(1)), goes_on(77, t));
    }

    #[test]
    fn the_latest_carried_time_wins_and_keeps_running() {
        let t = Instant::now();
        let mut survey = survey(3, &[], t);
        survey.handle_reply(NodeId(2), carries(1_000), t);
        survey.handle_reply(NodeId(3), carries(1_200), t + ms(300));
        assert_eq!(survey.verdict(t + ms(300)), goes_on(1_000, t));
    }

    #[test]
    fn a_learner_may_be_the_one_that_carries_the_time() {
        let t = Instant::now();
        let mut survey = survey(3, &[7], t);
        survey.handle_reply(NodeId(2), wall(WALL), t);
        survey.handle_reply(NodeId(3), wall(WALL), t);
        assert_eq!(survey.verdict(t), None);
        survey.handle_reply(NodeId(7), carries(50), t);
        assert_eq!(survey.verdict(t), goes_on(50, t));
    }

    #[test]
    fn after_all_were_down_the_median_of_the_voters_clocks_counts() {
        let t = Instant::now();
        for (second, third, median) in [
            (WALL + HOUR, WALL + 9, WALL + 9),
            (WALL + HOUR, WALL + HOUR, WALL + HOUR),
            (5, WALL + HOUR, WALL),
            (5, 6, 6),
        ] {
            let mut survey = survey(3, &[7], t);
            survey.handle_reply(NodeId(2), wall(second), t);
            survey.handle_reply(NodeId(7), wall(WALL * 50), t);
            survey.handle_reply(NodeId(3), wall(third), t);
            assert_eq!(survey.verdict(t), jump(median, t), "{second} {third}");
        }
    }

    #[test]
    fn of_two_clocks_the_one_that_is_ahead_moves_nothing() {
        let t = Instant::now();
        let end = t + ms(2_000);
        let mut survey = survey(3, &[], t);
        survey.handle_reply(NodeId(2), wall(WALL + HOUR), t);
        assert_eq!(survey.verdict(end), jump(WALL + 2_000, end));
    }

    #[test]
    fn less_than_a_quorum_decides_nothing_however_long_it_takes() {
        let t = Instant::now();
        let mut survey = survey(5, &[7], t);
        survey.handle_reply(NodeId(2), wall(WALL), t);
        survey.handle_reply(NodeId(7), wall(WALL), t);
        assert_eq!(survey.verdict(t + ms(60_000)), None);
        survey.handle_reply(NodeId(3), wall(WALL), t + ms(60_000));
        assert!(survey.verdict(t + ms(60_000)).is_some());
    }

    #[test]
    fn duplicate_and_unsolicited_answers_are_ignored() {
        let t = Instant::now();
        let mut survey = survey(3, &[], t);
        survey.handle_reply(NodeId(9), carries(77), t);
        survey.handle_reply(NodeId(2), wall(WALL), t);
        survey.handle_reply(NodeId(2), carries(77), t);
        assert_eq!(survey.verdict(t), None);
        assert!(survey.silent().eq([NodeId(3)]));
    }
}
