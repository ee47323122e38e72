//! Tests of shared queues whose members may each read other jobs.

use flotte_proto::ShareStrategy;
use proptest::prelude::*;

use super::chunks::{number_of, roomy, spilling};
use super::team::{STRATEGIES, Team};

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

#[test]
fn the_new_member_of_a_slot_waits_for_a_check_or_a_fence() {
    for is_silent in [false, true] {
        let mut team = team(2, ShareStrategy::WaitByTopic, 1);
        team.is_equal = true;
        (0..2).for_each(|member| team.come(member));
        team.publish(6, None);
        let owner = usize::from(jobs(&team, 0).is_empty());
        team.go(owner, false);
        team.come(owner);
        team.rig.now_ms += 7_000;
        team.sweep();
        assert!(jobs(&team, owner).is_empty());
        if !is_silent {
            team.check(1 - owner);
        }
        team.rig.state = team.rig.restored();
        team.rig.now_ms += 500;
        team.sweep();
        assert_eq!(
            jobs(&team, owner),
            if is_silent { [0, 1, 2] } else { [3, 4, 5] }
        );

        team.rig.state = team.rig.restored();
        team.join(1 - owner);
        assert_eq!(team.jobs(1 - owner)[0].is_fence(), is_silent);
        team.come(1 - owner);
        team.go(owner, false);
        assert_eq!(jobs(&team, 1 - owner), [0, 1, 2]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_only_reader_gets_a_publisher_in_order_while_members_change(
        events in prop::collection::vec((0..18u8, 0..3usize, 1..8u32), 60..120),
        strategy in prop::sample::select(&STRATEGIES[1..]),
        publishers in 1..4u32,
    ) {
        let mut teams = [3, 3].map(|members| team(members, strategy, publishers));
        for (kind, member, count) in events {
            for team in &mut teams {
                match kind {
                    0..2 => team.go(member, false),
                    2..5 => team.come(member),
                    5 => team.give_back(member),
                    6 => {
                        team.rights += u64::from(count < 3);
                        team.join(member);
                    }
                    7..10 => team.publish(count, None),
                    10..14 => team.check(member),
                    14..16 => team.wait(),
                    _ => drop(team.work(member, 1)),
                }
            }
            teams[1].rig.state = teams[1].rig.restored();
        }
        prop_assert_eq!(teams[0].rig.state.records().unwrap(), teams[1].rig.state.records().unwrap());
        let [mut team, _] = teams;
        (0..3).for_each(|member| team.come(member));
        while (0..3).any(|member| team.work(member, 2)) {}
        for (member, done) in (0..).zip(&mut team.done) {
            let mut expected = Vec::from_iter((member..team.published).step_by(3));
            expected.sort_by_key(|job| job % publishers);
            done.sort_by_key(|job| job % publishers);
            prop_assert_eq!(&*done, &expected);
        }
    }
}
