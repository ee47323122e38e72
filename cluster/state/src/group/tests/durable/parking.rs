//! Tests of shared queues whose jobs wait for particular members.

use flotte_proto::{Measure, ShareStrategy};
use proptest::prelude::*;

use super::chunks::{limits, number_of, roomy, spilling};
use super::team::{PUBLISHERS, STRATEGIES, Team};
use super::*;

fn odd(from: u32) -> Vec<u32> {
    (from..200).filter(|number| number % 2 == 1).collect()
}

#[test]
fn the_jobs_of_an_offline_or_hung_member_take_no_memory_and_block_nobody() {
    for (strategy, is_hung) in STRATEGIES
        .into_iter()
        .flat_map(|one| [(one, false), (one, true)])
    {
        let mut team = Team::new(spilling(), 2, strategy, limits(u32::MAX, Overflow::Refuse));
        team.publish(200, None);
        team.come(0);
        if is_hung {
            team.come(1);
            team.work(0, usize::MAX);
            team.wait();
        }
        team.work(0, usize::MAX);
        assert!(team.done[0].len() >= 97, "{strategy:?}");
        assert!(team.rig.state.backlog().copies < 30, "{strategy:?}");
        team.rig.state = team.rig.restored();
        team.go(1, false);
        team.work(0, usize::MAX);
        assert_eq!(team.catch_up(), odd(0), "{strategy:?}");
        assert_eq!(team.rig.state.backlog().disk_bytes, 0);
    }
}

#[test]
fn a_member_that_catches_up_holds_up_nobody() {
    let mut team = Team::after_an_outage(spilling(), roomy(), |_| None);
    team.come(1);
    for _ in 0..100 {
        team.publish(1, None);
        team.work(0, 1);
    }
    assert_eq!(team.done[0].len(), 150);
    assert!(team.rig.state.backlog().copies < 30);
}

#[test]
fn with_a_hash_each_member_works_at_its_own_pace() {
    let mut reference = Team::of_equals(3);
    reference.rig.spill = None;
    reference.publish(600, None);
    while (0..3).any(|member| reference.work(member, 1)) {}
    let mut team = Team::of_equals(3);
    team.publish(600, None);
    for member in 0..3 {
        team.work(member, usize::MAX);

        assert!(!team.done[member].is_empty());
        assert_eq!(team.done[member], reference.done[member]);
        assert!(team.rig.state.backlog().copies < 50);
        team.rig.state = team.rig.restored();
    }
}

#[test]
fn a_slow_member_holds_up_nobody_whatever_the_others_may_read() {
    for strategy in STRATEGIES {
        let mut team = Team::new(spilling(), 3, strategy, roomy());
        team.rig.spill.as_mut().unwrap().passed_max = 100;
        (0..3).for_each(|member| team.come(member));
        for _ in 0..600 {
            team.publish(1, None);
            while team.work(0, 1) || team.work(2, 1) {}
        }
        assert!(team.done[0].last() > Some(&570), "{strategy:?}");
        assert!(team.rig.state.backlog().copies < 40, "{strategy:?}");
    }
}

#[test]
fn few_jobs_wait_for_a_slow_member_while_the_memory_is_short() {
    let mut team = Team::of_equals(2);
    let rule = team.rig.spill.as_mut().unwrap();
    (rule.chunk_copies, rule.begin_copies, rule.passed_max) = (48, 10_000, 10_000);
    rule.packs = Some(flotte_proto::PackRule {
        waiting_max: 4,
        ..super::packs::PACKS
    });
    for _ in 0..600 {
        team.publish(1, None);
        while team.work(0, 1) {}
        assert!(team.rig.state.backlog().resident_bytes < 12_000);
    }
    while team.work(0, 1) | team.work(1, 1) {}
    assert_eq!(team.done[0].len() + team.done[1].len(), 600);
    assert!(
        team.done
            .iter()
            .all(|jobs| !jobs.is_empty() && jobs.is_sorted())
    );
}

#[test]
fn few_jobs_for_an_offline_member_stay_in_a_short_memory() {
    for strategy in STRATEGIES {
        let mut team = Team::new(spilling(), 2, strategy, roomy());
        let rule = team.rig.spill.as_mut().unwrap();
        (rule.chunk_copies, rule.begin_copies, rule.passed_max) = (96, 10_000, 10_000);
        rule.packs = Some(flotte_proto::PackRule {
            waiting_max: 4,
            ..super::packs::PACKS
        });
        team.publishers = PUBLISHERS;
        team.come(0);
        for _ in 0..200 {
            team.publish(1, None);
            team.work(0, usize::MAX);
            assert!(team.rig.state.backlog().copies < 40, "{strategy:?}");
        }
        assert_eq!(team.done[0].len(), 100, "{strategy:?}");
        // Only the jobs of one publisher keep their order.
        let mut got = [team.catch_up(), odd(0)];
        (got.iter_mut()).for_each(|jobs| jobs.sort_by_key(|number| number % PUBLISHERS));
        assert_eq!(got[0], got[1], "{strategy:?}");
    }
}

#[test]
fn limits_cost_the_oldest_parked_jobs() {
    let mut team = Team::after_an_outage(spilling(), limits(50, Overflow::DropOld), |_| None);
    assert_eq!((team.done[0].len(), team.catch_up()), (100, odd(96)));
    let mut team = Team::after_an_outage(spilling(), limits(48, Overflow::Refuse), |_| None);
    assert_eq!(team.catch_up(), odd(0)[..48]);
    let mut team = Team::after_an_outage(spilling(), roomy(), |_| None);
    team.rig.cut(Measure::Resident, 0);
    team.rig.cut(Measure::Whole, 20 * 233);
    assert_eq!(team.catch_up(), odd(160));
}

#[test]
fn parked_jobs_expire_and_end_with_their_only_reader() {
    let mut team = Team::after_an_outage(spilling(), roomy(), |number| {
        (number % 4 == 1 || number >= 160).then_some(5_000)
    });
    team.wait();
    let held = team.rig.state.backlog();
    assert!(
        (40..=44).contains(&(held.copies + held.chunks.copies)) && held.copies < 20,
        "{held:?}"
    );
    assert!(team.catch_up().into_iter().eq((3..160).step_by(4)));
    let mut team = Team::after_an_outage(spilling(), roomy(), |_| Some(5_000));
    team.wait();
    assert_eq!(team.rig.state.backlog().disk_bytes, 0);
    let mut team = Team::after_an_outage(spilling(), roomy(), |_| None);
    team.go(1, true);
    assert_eq!(team.rig.state.backlog().disk_bytes, 0);
}

#[test]
fn a_backup_has_parked_jobs_in_their_places() {
    let [with, without] = [
        spilling(),
        Rig {
            spill: None,
            ..spilling()
        },
    ]
    .map(|rig| {
        let mut team = Team::after_an_outage(rig, roomy(), |_| None);
        team.come(1);
        team.publish(50, None);
        team.rig.backup()
    });
    assert_eq!(with, without);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn with_a_hash_the_jobs_of_a_publisher_are_assigned_in_order_while_members_change(
        events in prop::collection::vec((0..12u8, 0..4usize, 1..30u32), 40..80),
    ) {
        let mut teams = [4, 4].map(Team::of_equals);
        let mut seen = std::collections::BTreeSet::new();
        for (kind, member, count) in events {
            for _ in 0..if kind < 4 { 1 } else { count } {
                for team in &mut teams {
                    match kind {
                        0 => team.go(member, member > 1),
                        1 => team.wait(),
                        2..4 => team.come(member),
                        4..8 => team.publish(2, None),
                        _ => drop(team.work(member % 2, 1)),
                    }
                }
                let assigned = Vec::from_iter((0..4).flat_map(|member| teams[0].jobs(member)).map(|job| number_of(&job)));
                seen.extend(assigned.iter().copied());
                prop_assert!(assigned.iter().all(|job| *job < PUBLISHERS || seen.contains(&(job - PUBLISHERS))));
            }
            teams[1].rig.state = teams[1].rig.restored();
            prop_assert_eq!(teams[0].rig.state.records().unwrap(), teams[1].rig.state.records().unwrap());
        }
        let [mut team, _] = teams;
        (0..4).for_each(|member| team.come(member));
        while (0..4).any(|member| team.work(member, 5)) {}
        let mut done = team.done.concat();
        done.sort_unstable();
        prop_assert!(done.into_iter().eq(0..team.published));
    }

    #[test]
    fn each_job_reaches_its_reader_once_and_restarts_change_nothing(
        events in prop::collection::vec((0..12u8, 0..3usize, 1..20u32), 40..100),
        strategy in prop::sample::select(&STRATEGIES[..]),
        passed_max in prop::sample::select(&[6, 20, 100][..]),
    ) {
        let publishers = if strategy == ShareStrategy::WaitByTopic { 7 } else { 1 };
        let mut teams = [spilling(), spilling()].map(|rig| Team { publishers, ..Team::new(rig, 3, strategy, roomy()) });
        teams.iter_mut().for_each(|team| team.rig.spill.as_mut().unwrap().passed_max = passed_max);
        for (kind, member, count) in events {
            for team in &mut teams {
                match kind {
                    0 => team.go(member, false),
                    1 => team.wait(),
                    2..4 => team.come(member),
                    4..7 => team.publish(count, None),
                    _ => drop(team.work(member % 2, count as usize)),
                }
            }
            teams[1].rig.state = teams[1].rig.restored();
            prop_assert_eq!(teams[0].rig.state.records().unwrap(), teams[1].rig.state.records().unwrap());
        }
        let [mut team, _] = teams;
        (0..3).for_each(|member| team.go(member, false));
        team.come(2);
        team.work(2, usize::MAX);
        let mut expected = Vec::from_iter((2..team.published).step_by(3));
        expected.sort_by_key(|job| job % publishers);
        team.done[2].sort_by_key(|job| job % publishers);
        prop_assert_eq!(&team.done[2], &expected);
        (0..2).for_each(|member| team.come(member));
        while (0..3).any(|member| team.work(member, 5)) {}
        let mut done = team.done.concat();
        done.sort_unstable();
        prop_assert!(done.into_iter().eq(0..team.published));
    }
}
