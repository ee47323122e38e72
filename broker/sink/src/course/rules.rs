//! How much patience a lane has with each kind of failure.

use std::time::{Duration, Instant};

use super::{Answer, Health};

#[derive(Debug, Clone, Copy)]
pub(super) struct Rule {
    /// A batch is split after this many pauses. Before that it stays whole, because a target may limit the number of requests.
    pub split_from: u32,
    /// `None` if the failure proves nothing against a message.
    pub trial: Option<Trial>,
}

/// When a message that fails alone becomes a dead letter.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trial {
    /// It must fail this often, with this pause, while the target takes others.
    pub strikes: u32,
    pub pause: Duration,
    /// The target must have taken one within this time.
    pub evidence_within: Duration,
    /// The most witnesses between two pauses.
    pub witnesses: u32,
    /// From this pause on, a witness may pass a failed message of its own publisher.
    pub passing_from: u32,
}

const CERTAIN: Trial = Trial {
    strikes: 1,
    pause: Duration::ZERO,
    evidence_within: Duration::MAX,
    witnesses: 16,
    passing_from: 0,
};
const LIKELY: Trial = Trial {
    strikes: 3,
    pause: Duration::from_millis(100),
    witnesses: 4,
    passing_from: 2,
    ..CERTAIN
};
const UNEXPLAINED: Trial = Trial {
    strikes: 8,
    pause: Duration::from_millis(500),
    evidence_within: Duration::from_secs(5),
    witnesses: 1,
    passing_from: 6,
};
/// A hang may end while the lane waits for its timeout. The witness would then arrive before a good message.
const HANGING: Trial = Trial {
    strikes: 3,
    passing_from: u32::MAX,
    ..UNEXPLAINED
};

impl Rule {
    pub fn of(answer: Answer, health: &Health, now: Instant) -> Self {
        let (split_from, trial) = match answer {
            Answer::Unsendable => (0, Some(CERTAIN)),
            Answer::Refused if !health.misjudges(now) => (0, Some(CERTAIN)),
            Answer::Throttled(_) => (12, None),
            _ if health.is_flaky(now) => (12, None),
            Answer::TimedOut => (0, Some(HANGING)),
            _ if health.hides_refusals(now) => (0, Some(LIKELY)),
            _ => (2, Some(UNEXPLAINED)),
        };
        Self { split_from, trial }
    }
}
