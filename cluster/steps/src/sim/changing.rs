//! Runs the seeds in which an operator changes the members, and in which clients also connect to nodes without a replica.

use super::oracle::members::{Situation, Situations};
use super::world::operator::CHANGING_FROM;
use super::world::zones::ZONED_FROM;
use super::{check_seed, fail, is_long, number, simulate};

/// In a long run, each situation must occur at least once in this many seeds, on average.
const EXPECTED: [(Situation, u64); 12] = [
    (Situation::Join, 4),
    (Situation::Leave, 8),
    (Situation::Removal, 16),
    (Situation::NewDisk, 8),
    (Situation::Blackout, 16),
    (Situation::Growing, 1),
    (Situation::Move, 1),
    (Situation::OutgoingRestart, 16),
    (Situation::RemotePage, 1),
    (Situation::MovedUnderConnection, 16),
    (Situation::Resignation, 16),
    (Situation::BarredIsDown, 16),
];

const EXPECTED_WITH_ZONES: [(Situation, u64); 6] = [
    (Situation::ZoneLost, 4),
    (Situation::Abandoned, 4),
    (Situation::TakenBack, 6),
    (Situation::FiveReplicas, 6),
    (Situation::Leave, 6),
    (Situation::Move, 1),
];

#[test]
fn promises_hold_while_members_change() {
    run(CHANGING_FROM, 32, &EXPECTED);
}

#[test]
fn promises_hold_with_zones() {
    run(ZONED_FROM, 12, &EXPECTED_WITH_ZONES);
}

fn run(first: u64, usual: u64, expected: &[(Situation, u64)]) {
    let seeds = number("FLOTTE_SIM_SEEDS").unwrap_or(if is_long() { usual * 32 } else { usual });
    let mut total = Situations::new();
    for seed in first..first + seeds {
        let outcome = check_seed(seed, None).unwrap_or_else(|violation| fail(seed, &violation));
        for (situation, count) in outcome.situations {
            *total.entry(situation).or_default() += count;
        }
    }
    eprintln!("{seeds} seeds: {total:?}");
    assert!(total.contains_key(&Situation::Move), "no replica moved");
    for (situation, every) in expected {
        let count = total.get(situation).copied().unwrap_or(0);
        assert!(
            !is_long() || count >= seeds / every,
            "too few of {situation:?}: {total:?}"
        );
    }
}

#[test]
fn a_seed_with_an_operator_is_replayed_exactly() {
    let [one, two] = [CHANGING_FROM + 1; 2].map(|seed| simulate(seed, None, true));
    assert!(one.situations.contains_key(&Situation::RemotePage));
    assert_eq!((one.steps, one.digest), (two.steps, two.digest));
    assert_eq!(one.trace, two.trace);
}
