//! Tests of shared queues whose members may each read other jobs.

use std::collections::BTreeSet;

use flotte_proto::{QueueLimits, ShareStrategy};
use proptest::prelude::*;
use prost::Message as _;

use super::chunks::{number_of, roomy, spilling};
use super::team::{PUBLISHERS, STRATEGIES, Team};

fn team(members: usize, strategy: ShareStrategy, publishers: u32) -> Team {
    let mut team = Team {
        rights: 1,
        publishers,
        ..Team::new(spilling(), members, strategy, roomy())
    };
    for member in 0..members {
        team.come(member);
        team.go(member, false);
    }
    team
}

fn jobs(team: &Team, member: usize) -> Vec<u32> {
    team.jobs(member).iter().map(number_of).collect()
}

#[test]
fn refusals_last_until_the_rights_change() {
    for strategy in STRATEGIES {
        let mut team = team(2, strategy, 1);
        team.publish(100, None);
        team.come(0);
        team.work(0, usize::MAX);
        team.go(0, false);
        team.rig.state = team.rig.restored();
        team.publish(3, None);
        team.come(0);
        assert_eq!(jobs(&team, 0), [100, 101, 102]);

        team.rights = 2;
        team.come(0);
        // This refusal was on its way.
        team.work(0, 1);
        team.is_equal = true;
        team.work(0, usize::MAX);
        assert_eq!(team.done[0].len(), 103);
    }
}

/// All members are connected.
fn granted(grants: &[u8], strategy: ShareStrategy, publishers: u32) -> Team {
    let mut team = Team {
        grants: grants.into(),
        ..team(grants.len(), strategy, publishers)
    };
    team.rig.spill.as_mut().unwrap().passed_max = 100;
    (0..grants.len()).for_each(|member| team.come(member));
    team
}

#[test]
fn a_member_gets_its_jobs_while_the_readers_of_others_do_nothing() {
    let mixes: [fn(u32) -> u32; 2] = [|job| job % 3, |job| if job % 16 < 3 { job % 16 } else { 0 }];
    for strategy in &STRATEGIES[1..] {
        for (class_of, publishers) in mixes.into_iter().flat_map(|one| [(one, 1), (one, 0)]) {
            let mut team = Team {
                class_of,
                ..granted(&[1, 2, 4, 8], *strategy, publishers)
            };
            team.publish(400, None);
            for member in [2, 1, 0] {
                assert!(team.rig.state.backlog().copies < 80, "{strategy:?}");
                team.work(member, usize::MAX);
                if publishers == 0 {
                    team.done[member].sort_unstable();
                }
                assert_eq!(
                    team.done[member],
                    Vec::from_iter((0..400).filter(|job| class_of(*job) == member as u32)),
                    "{strategy:?}"
                );
            }
        }
    }
}

#[test]
fn a_reader_that_returns_waits_for_no_refusal() {
    for strategy in &STRATEGIES[1..] {
        let mut team = granted(&[0, 15], *strategy, 1);
        team.go(1, false);
        team.publish(50, None);
        assert_eq!(jobs(&team, 0), [0, 1, 2]);
        assert_eq!(team.catch_up(), Vec::from_iter(0..50));
    }
}

#[test]
fn a_partial_reader_passes_the_chunks_of_another_member_when_a_third_one_leaves() {
    let mut team = granted(&[15, 1, 0], ShareStrategy::WaitByTopic, 7);
    for _ in 0..100 {
        team.publish(4, None);
        team.work(1, 1);
    }
    let queue = |team: &Team| team.rig.state.backlog().chunks.copies;
    assert!(queue(&team) > 200);
    // A chunk that is loaded now stays in memory.
    team.rig.spill.as_mut().unwrap().chunk_copies = 0;
    let before = queue(&team);
    team.go(2, false);
    team.sweep();
    assert_eq!(queue(&team), before);
}

#[test]
fn only_refusals_drop_a_job_that_nobody_may_read() {
    for strategy in &STRATEGIES[1..] {
        let mut team = granted(&[0, 0], *strategy, 1);
        team.publish(100, None);
        team.grants[1] = 1;
        team.join(1);
        while (0..2).any(|member| team.work(member, 5)) {}
        assert_eq!(team.done[1], Vec::from_iter((0..100).step_by(4)));
        assert_eq!(team.rig.state.backlog().disk_bytes, 0);
    }
}

#[test]
fn the_refusals_of_an_offline_member_drop_nothing_until_it_returns() {
    for strategy in STRATEGIES {
        for (new_grant, kept) in [(1, 100), (0, 0)] {
            let mut team = Team {
                class_of: |_| 0,
                ..granted(&[1, 0], strategy, 1)
            };
            team.go(0, false);
            team.publish(100, None);
            team.work(1, usize::MAX);
            team.go(1, false);
            team.grants = vec![0, new_grant];
            team.come(0);
            team.work(0, usize::MAX);
            team.rig.state = team.rig.restored();
            assert_eq!(team.catch_up(), Vec::from_iter(0..kept), "{strategy:?}");
            assert_eq!(team.rig.state.backlog().disk_bytes, 0);
        }
    }
}

#[test]
fn with_sticky_a_hung_reader_loses_its_place_while_another_one_works() {
    let mut team = granted(&[1, 2, 15], ShareStrategy::WaitSticky, 1);
    for _ in 0..10 {
        team.publish(4, None);
        team.rig.now_ms += 2_000;
        while team.work(0, 1) || team.work(2, 1) {}
    }
    assert_eq!((team.done[0].len(), team.done[2].len()), (10, 27));
}

/// What each member has done soon after 120 jobs of two classes came.
fn first_jobs(
    grants: &[u8],
    strategy: ShareStrategy,
    publishers: u32,
    limits: QueueLimits,
) -> Vec<Vec<u32>> {
    let mut team = Team {
        limits,
        class_of: |job| job % 2,
        ..granted(grants, strategy, publishers)
    };
    (0..grants.len()).for_each(|member| team.join(member));
    team.publish(120, None);
    for member in (0..grants.len()).cycle().take(2 * grants.len()) {
        team.work(member, 1);
    }
    team.done
}

#[test]
fn in_a_half_full_queue_only_an_idle_reader_takes_the_place_of_a_busy_member() {
    let tight = QueueLimits {
        messages: 200,
        ..roomy()
    };
    for &strategy in &STRATEGIES[1..] {
        let beside_a_stranger = |limits| first_jobs(&[1, 4, 3], strategy, PUBLISHERS, limits);
        assert_eq!(
            beside_a_stranger(tight),
            beside_a_stranger(roomy()),
            "{strategy:?}"
        );

        let workers = |limits| {
            first_jobs(&[3, 7], strategy, 1, limits)
                .iter()
                .filter(|done| !done.is_empty())
                .count()
        };
        assert_eq!((workers(roomy()), workers(tight)), (1, 2), "{strategy:?}");
    }
}

#[test]
fn members_whose_rights_do_not_fit_are_asked() {
    let mut team = Team {
        grants: vec![0, 3, 5, 6, 7, 8],
        padding: 1_000_000,
        ..team(6, ShareStrategy::WaitSticky, 1)
    };
    (0..6).for_each(|member| team.come(member));
    let records = team.rig.state.records().unwrap();
    assert!(records.iter().all(|one| one.encoded_len() < 4 << 20));
    team.publish(40, None);
    while (0..6).any(|member| team.work(member, 1)) {}
    assert_eq!(team.done[5], Vec::from_iter((3..40).step_by(4)));
    assert_eq!(team.done.concat().len(), 40);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The last member stays away until the end, so nothing is dropped.
    #[test]
    fn jobs_reach_their_readers_in_order_while_members_and_rights_change(
        events in prop::collection::vec((0..18u8, 0..3usize, 0..16u8), 60..120),
        grants in [0..16u8, 0..16u8, 0..16u8, 15..16u8],
        strategy in prop::sample::select(&STRATEGIES[1..]),
        publishers in prop::sample::select(&[1, 3][..]),
    ) {
        let mut teams = [grants; 2].map(|grants| granted(&grants, strategy, publishers));
        teams.iter_mut().for_each(|team| team.go(3, false));
        let (mut seen, period) = (BTreeSet::new(), 4 * publishers);
        for (kind, member, count) in events {
            for team in &mut teams {
                match kind {
                    0..2 => team.go(member, false),
                    2..5 => team.come(member),
                    5 => team.give_back(member),
                    6 => {
                        team.grants[member] = count;
                        team.join(member);
                    }
                    7..11 => team.publish(count.into(), None),
                    11..13 => team.check(member),
                    13 => team.wait(),
                    _ => drop(team.work(member, 1)),
                }
            }
            let team = &teams[0];
            let assigned = (0..3).flat_map(|member| team.jobs(member).into_iter().filter(move |job| team.may_read(member, job)));
            seen.extend(assigned.map(|job| number_of(&job)));
            prop_assert!(seen.iter().all(|job| *job < period || seen.contains(&(job - period))), "{:?}", seen);
            teams[1].rig.state = teams[1].rig.restored();
        }
        prop_assert_eq!(teams[0].rig.state.records().unwrap(), teams[1].rig.state.records().unwrap());
        let [mut team, _] = teams;
        (0..4).for_each(|member| team.come(member));
        while (0..4).any(|member| team.work(member, 2)) {}
        let mut done = team.done.concat();
        done.sort_unstable();
        prop_assert!(done.into_iter().eq(0..team.published));
    }
}
