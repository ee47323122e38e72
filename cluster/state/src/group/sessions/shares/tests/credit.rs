//! Members whose nodes take jobs and grant credit.

use super::super::member::Terms;
use super::*;

fn taking(client: &str, qos: u32, credit: u32) -> JoinShare {
    JoinShare {
        credit: Some(credit),
        counts_open: true,
        restricted: true,
        ..terms(client, 1, qos, 9)
    }
}

fn report(
    bench: &mut Bench,
    client: &str,
    taken_end: u64,
    credit: u32,
    gives_back: Option<u32>,
) -> bool {
    let is_member = bench.report(
        client,
        1,
        vec![],
        Some(IntakeReport {
            taken_end,
            credit,
            gives_back,
        }),
    );
    bench.check_snapshot();
    is_member
}

#[test]
fn credit_counts_the_untaken_jobs_and_a_second_join_keeps_it() {
    let mut bench = Bench::with(&[taking("d", 1, 2)]);
    bench.publish(1, &["1", "2", "3", "4"]);
    bench.settle("d", 1, 0, 1, Fate::Handed);
    bench.join(&taking("d", 1, 2));
    assert_eq!(bench.held("d", 1), ["2"]);
    report(&mut bench, "d", 1, 2, None);
    assert_eq!(bench.held("d", 1), ["2", "3"]);
}

#[test]
fn untaken_jobs_go_back_in_order_but_a_move_stays() {
    let mut bench = Bench::with(&[taking("d", 2, 3)]);
    bench.publish(2, &["1", "2", "3", "4"]);
    bench.settle("d", 1, 0, 1, Fate::Accepted);
    report(&mut bench, "d", 1, 0, Some(7));
    bench.join(&taking("l", 2, 9));
    assert_eq!(bench.held("l", 1), ["2", "3", "4"]);
    assert_eq!(bench.moving().len(), 1);
}

#[test]
fn a_dead_member_costs_only_the_qos_2_jobs_that_it_has_taken() {
    let mut bench = Bench::with(&[taking("d", 2, 0), taking("l", 2, 3)]);
    bench.publish(2, &["1", "2", "3"]);
    assert!(report(&mut bench, "l", 1, 2, None));
    bench.leave("l", 1, None);
    assert!(!report(&mut bench, "l", 2, 1, None), "a late take fails");
    report(&mut bench, "d", 0, 9, None);
    assert_eq!(bench.held("d", 1), ["2", "3"]);
}

#[test]
fn a_queue_without_members_waits_until_its_leader_ends_it() {
    for is_joined in [true, false] {
        let mut bench = Bench::with(&[taking("d", 1, 0)]);
        bench.publish(1, &["1"]);
        let leave = LeaveShare {
            keeps_queue: true,
            ..absent_of("d", 1).ends()
        };
        assert!(
            bench
                .change(|shares, apply| shares.leave(&leave, apply))
                .is_none()
        );
        if is_joined {
            bench.join(&taking("l", 1, 9));
        }
        let end = LeaveShare {
            unused: true,
            ..absent_of("", 0).ends()
        };
        bench.change(|shares, apply| shares.leave(&end, apply));
        assert_eq!(bench.counts.queued(), u64::from(is_joined));
    }
}

#[test]
fn only_a_member_without_credit_divides_its_window_among_the_lanes() {
    let window = |qos, window, credit| {
        Terms::in_lane(
            &JoinShare {
                credit,
                ids: 1_024,
                ..terms("d", 1, qos, window)
            },
            8,
        )
        .window
    };
    let all =
        |credit| [(1, 15), (1, 32), (2, 32), (1, 256)].map(|(qos, size)| window(qos, size, credit));
    assert_eq!(all(None), [1, 32, 4, 64]);
    assert_eq!(all(Some(1)), [15, 32, 32, 64]);
}

#[test]
fn slots_count_only_when_the_backlog_without_them_is_gone() {
    for (has_backlog, holders) in [(true, 1), (false, 2)] {
        let join = |client| JoinShare {
            strategy: ShareStrategy::WaitByTopic.into(),
            ..taking(client, 1, 9)
        };
        let mut bench = Bench::with(&[join("d1"), join("d2")]);
        for slot in u32::from(!has_backlog)..8 {
            let message = Publication {
                slot,
                qos: 1,
                ..Publication::default()
            };
            bench.change(|shares, apply| shares.enqueue(SHARE.as_bytes(), &message, None, apply));
        }
        assert_eq!(
            ["d1", "d2"]
                .iter()
                .filter(|one| !bench.held(one, 1).is_empty())
                .count(),
            holders
        );
    }
}

#[test]
fn slots_come_to_count_in_a_queue_that_never_empties() {
    for is_acknowledged in [true, false] {
        let join = |client| JoinShare {
            strategy: ShareStrategy::WaitByTopic.into(),
            ..taking(client, 1, 19)
        };
        let mut bench = Bench::with(&[join("d1"), join("d2")]);
        let send = |bench: &mut Bench, slots: std::ops::Range<u32>| {
            for slot in slots {
                let message = Publication {
                    slot,
                    qos: 1,
                    ..Publication::default()
                };
                bench.change(|shares, apply| {
                    shares.enqueue(SHARE.as_bytes(), &message, None, apply)
                });
            }
            ["d1", "d2"].map(|one| bench.held(one, 1).len())
        };
        let before = send(&mut bench, 0..2);
        bench.now_ms += 6_000;
        assert_eq!(
            send(&mut bench, 1..8),
            before,
            "they must not pass the backlog"
        );
        if is_acknowledged {
            let holder = if before[0] > 0 { "d1" } else { "d2" };
            bench.settle(holder, 1, 0, 2, Fate::Delivered);
        } else {
            bench.now_ms += 4_000;
        }
        let after = send(&mut bench, 8..9);
        assert!(!after.contains(&0) && after[0] + after[1] >= 8, "{after:?}");
    }
}

#[test]
fn ordered_qos_0_displaces_no_job_and_waits_for_no_offline_member() {
    for (is_connected, retain, queued) in [(true, false, 10), (true, true, 20), (false, true, 1)] {
        let mut bench = Bench::with(&[taking("d", 1, 0)]);
        bench.publish(1, &["job"]);
        if !is_connected {
            bench.leave("d", 1, None);
        }
        let message = Publication {
            ordered: true,
            retain,
            ..Publication::default()
        };
        for _ in 0..30 {
            bench.change(|shares, apply| shares.enqueue(SHARE.as_bytes(), &message, None, apply));
        }
        bench.join(&taking("l", 1, 1));
        assert_eq!(
            (bench.held("l", 1), bench.counts.queued()),
            (vec!["job".into()], queued)
        );
    }
}
