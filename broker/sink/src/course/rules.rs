//! How much patience a lane has with each kind of failure.

use std::time::{Duration, Instant};

use super::health::is_recent;
use super::{Answer, Head, Health};

#[derive(Debug, Clone, Copy)]
pub(super) struct Rule {
    /// A batch is split after this many pauses. Before that it stays whole, because a target may limit the number of requests.
    pub split_from: u32,
    /// A message that fails alone is repeated at once this often, before a witness follows.
    pub repeats: u32,
    /// The most witnesses between two pauses.
    pub witnesses: u32,
    /// From this pause on, a witness may pass a failed message of its own publisher.
    pub passing_from: u32,
    /// The message becomes a dead letter when it has failed this often with evidence. `pause` lies between those attempts.
    pub strikes: u32,
    pub pause: Duration,
    /// Older evidence of other lanes does not count.
    pub evidence_within: Duration,
    /// A batch fails for at least this long before it is split, and a message before it becomes a dead letter.
    pub patience: Duration,
}

/// The target says that the content is the cause.
const REFUSED: Rule = Rule {
    split_from: 0,
    repeats: 0,
    witnesses: 256,
    passing_from: 0,
    strikes: 1,
    pause: Duration::ZERO,
    evidence_within: Duration::MAX,
    patience: Duration::ZERO,
};
/// Such a failure has just made a dead letter.
const FAMILIAR: Rule = Rule {
    repeats: 2,
    witnesses: 8,
    strikes: 2,
    ..REFUSED
};
const UNEXPLAINED: Rule = Rule {
    split_from: 2,
    repeats: 0,
    witnesses: 1,
    passing_from: 6,
    strikes: 8,
    pause: Duration::from_millis(500),
    evidence_within: Duration::from_secs(5),
    patience: Duration::ZERO,
};
const HANGING: Rule = Rule {
    split_from: 0,
    strikes: 3,
    ..UNEXPLAINED
};
/// The target also fails for good batches.
const FLAKY: Rule = Rule {
    split_from: 10,
    passing_from: 14,
    strikes: 20,
    pause: Duration::from_millis(250),
    ..UNEXPLAINED
};
/// Both, if all flakes have been short. A device whose messages are all bad must not hold up its lane.
const FAMILIAR_AND_FLAKY: Rule = Rule {
    split_from: 1,
    strikes: 10,
    ..FAMILIAR
};
const SHORT_FLAKE_MAX: Duration = Duration::from_millis(500);
/// If only one publisher fails for this long, a run of its messages is the likely cause.
const BAD_RUN_LIKELY_AFTER: Duration = Duration::from_secs(30);
/// Other messages have failed too. Other nodes may get all requests that the target allows, so that this one has seen no flake yet.
pub(super) const DOUBTED_STRIKES: u32 = 60;
/// It proves nothing against a message. The batch is still split at last, so that an operator can skip one.
const THROTTLED: Rule = Rule {
    split_from: 30,
    witnesses: 0,
    strikes: u32::MAX,
    ..UNEXPLAINED
};

impl Rule {
    /// A flake counts for as long as the same message fails, because its lane can have no further one.
    pub fn of(answer: Answer, health: &Health, head: &Head, now: Instant) -> Self {
        let flake = health.longest_flake(head.alone_since.unwrap_or(now));
        let is_familiar = answer != Answer::TimedOut && is_recent(health.buried_at, now);
        // A good batch may wait longer than all before it.
        let patience = flake.unwrap_or_default() * 4;
        match (answer, flake) {
            (Answer::Unsendable, _) => REFUSED,
            (Answer::Refused, _) if !is_recent(health.misjudged_at, now) => REFUSED,
            (Answer::Throttled(_), _) => Self {
                patience,
                ..THROTTLED
            },
            (_, Some(flake)) if is_familiar && flake <= SHORT_FLAKE_MAX => Self {
                pause: flake / 6,
                ..FAMILIAR_AND_FLAKY
            },
            (_, Some(_)) => Self { patience, ..FLAKY }.or_doubted(head),
            (Answer::TimedOut, None) => HANGING,
            _ if is_familiar => FAMILIAR,
            _ => UNEXPLAINED.or_doubted(head).or_searching(head, now),
        }
    }

    /// Witnesses then use all the time that they may take.
    fn or_searching(mut self, head: &Head, now: Instant) -> Self {
        let has_lasted = |since: Instant| now - since >= BAD_RUN_LIKELY_AFTER;
        if !head.fails_with_others && head.alone_since.is_some_and(has_lasted) {
            self.witnesses = REFUSED.witnesses;
        }
        self
    }

    fn or_doubted(mut self, head: &Head) -> Self {
        if head.has_company
            && head
                .failure
                .is_some_and(|(_, answer)| answer != Answer::TimedOut)
        {
            (self.strikes, self.pause) = (DOUBTED_STRIKES, FLAKY.pause);
        }
        self
    }
}
