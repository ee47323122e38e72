//! Step-by-step tests of an intake.

use super::*;

/// A client with a window, and two lanes of one subscription.
struct Bench {
    intake: Intake<u8, ()>,
    size: usize,
    open: usize,
    now_ms: u64,
}

impl Bench {
    fn new(size: usize, terms: LaneTerms) -> Bench {
        let mut intake = Intake {
            has_credit: true,
            ..Intake::default()
        };
        for lane in 0..2 {
            let terms = LaneTerms {
                window: size.min(256) as u32,
                is_home: lane == 0,
                ..terms
            };
            intake.handle_lane(lane, terms, terms.credit_for(size));
        }
        Bench {
            intake,
            size,
            open: 0,
            now_ms: 10_000,
        }
    }

    fn assign(&mut self, lane: u8, way: Way, numbers: std::ops::Range<u64>) {
        for number in numbers {
            self.intake.handle_job(
                lane,
                Job {
                    number,
                    way,
                    copy: (),
                },
                self.now_ms,
            );
        }
    }

    /// The jobs that go out. All moves are ordered ones.
    fn sent(&mut self) -> Vec<(u8, u64)> {
        Vec::from_iter(std::iter::from_fn(|| {
            let window = Window {
                free: self.size.saturating_sub(self.open),
                jobs: self.open,
            };
            let (lane, job) = self.intake.poll_job(window, self.now_ms)?;
            match job.way {
                Way::Moved => self.intake.handle_accepted(lane, true, self.now_ms),
                _ => self.open += 1,
            }
            Some((lane, job.number))
        }))
    }

    /// The lane, the credit and the give-back of each report. The lanes commit them.
    fn reports(&mut self) -> Vec<(u8, u32, bool)> {
        Vec::from_iter(std::iter::from_fn(|| {
            let (lane, report) = self.intake.poll_report(self.now_ms)?;
            self.intake
                .handle_committed(lane, report, true, self.now_ms);
            Some((lane, report.credit, report.gives_back))
        }))
    }

    fn review_after(&mut self, ms: u64) {
        self.now_ms += ms;
        self.intake.handle_review(self.now_ms);
    }
}

#[test]
fn jobs_go_back_after_a_tick_and_credit_returns_with_the_capacity() {
    let mut bench = Bench::new(2, LaneTerms::default());
    bench.assign(1, Way::Direct, 0..1);
    bench.assign(0, Way::Direct, 0..2);
    assert_eq!(
        (bench.sent(), bench.reports()),
        (vec![(1, 0), (0, 0)], vec![])
    );
    bench.review_after(REVIEW_MS);
    assert_eq!(bench.reports(), [(0, 0, true)]);
    bench.assign(1, Way::Direct, 1..2);
    assert_eq!(bench.reports(), [(1, 0, true)], "at once");
    bench.open = 0;
    assert_eq!(
        (bench.sent(), bench.reports()),
        (vec![], vec![(0, 1, false), (1, 1, false)])
    );
    bench.review_after(REVIEW_MS);
    assert_eq!(bench.reports(), [(0, 2, false), (1, 2, false)]);
    assert!(!bench.intake.needs_review());
}

#[test]
fn a_job_that_nobody_else_would_get_goes_back_only_if_the_client_hangs() {
    for (is_bound, is_alone) in [(true, false), (false, true)] {
        let mut bench = Bench::new(
            1,
            LaneTerms {
                is_bound,
                is_alone,
                ..LaneTerms::default()
            },
        );
        (0..2).for_each(|lane| bench.assign(lane, Way::Direct, 0..1));
        bench.sent();
        bench.review_after(HANG_MS - 1);
        assert_eq!(bench.reports(), []);
        bench.review_after(1);
        assert_eq!(bench.reports(), [(1, 0, true)]);
    }
}

#[test]
fn qos_2_is_sent_after_its_commit_unless_the_member_has_left() {
    for (is_member, sent) in [(true, vec![(0, 0), (0, 1)]), (false, vec![])] {
        let mut bench = Bench::new(2, LaneTerms::default());
        bench.assign(0, Way::Committed, 0..1);
        bench.assign(0, Way::Direct, 1..2);
        assert_eq!(bench.sent(), []);
        let (lane, report) = bench.intake.poll_report(bench.now_ms).unwrap();
        bench
            .intake
            .handle_committed(lane, report, is_member, bench.now_ms);
        assert_eq!(bench.sent(), sent);
    }
}

#[test]
fn a_lower_qos_waits_for_an_ordered_move_of_its_lane() {
    let mut bench = Bench::new(9, LaneTerms::default());
    bench.assign(0, Way::Moved, 0..1);
    (0..2).for_each(|lane| bench.assign(lane, Way::Direct, 1..2));
    assert_eq!(bench.sent(), [(0, 0), (1, 1)]);
    bench.intake.handle_arrived(0, bench.now_ms);
    assert_eq!(bench.sent(), [(0, 1)]);
}

#[test]
fn a_silent_lane_frees_its_reservations_for_the_others() {
    let mut bench = Bench::new(1, LaneTerms::default());
    (0..2).for_each(|lane| bench.assign(lane, Way::Moved, 0..2));
    assert_eq!(bench.sent(), [(0, 0)]);
    bench.review_after(HANG_MS);
    assert_eq!(bench.sent(), [(1, 0)]);
}

#[test]
fn repeats_need_no_capacity() {
    let mut bench = Bench::new(1, LaneTerms::default());
    bench.assign(0, Way::Direct, 0..1);
    bench.assign(1, Way::Repeated, 0..2);
    assert_eq!(bench.sent(), [(1, 0), (1, 1)]);
}

#[test]
fn a_client_that_acknowledges_its_window_at_once_after_a_pause_gets_one_for_each_lane() {
    for (job_ms, limit) in [(0, 512), (5, 512), (20, 256)] {
        let mut bench = Bench::new(1_024, LaneTerms::default());
        (0..2).for_each(|lane| bench.assign(lane, Way::Direct, 0..1_000));
        bench.sent();
        bench.now_ms += 2_000;
        for _ in 0..256 {
            (bench.open, bench.now_ms) = (bench.open - 1, bench.now_ms + job_ms);
            bench.sent();
        }
        assert_eq!(bench.open, limit);
    }
}

#[test]
fn all_lanes_share_one_window_unless_the_client_waits_for_a_larger_batch() {
    for (is_exact, more) in [(false, 256), (true, 0)] {
        let mut bench = Bench::new(
            1_024,
            LaneTerms {
                is_exact,
                ..LaneTerms::default()
            },
        );
        (0..2).for_each(|lane| bench.assign(lane, Way::Direct, 0..256));
        assert_eq!(bench.sent().len(), 256);
        bench.review_after(HANG_MS);
        assert_eq!(bench.sent().len(), more);
    }
}

#[test]
fn a_lane_whose_moves_do_not_arrive_gives_back_its_other_jobs() {
    let mut bench = Bench::new(
        1,
        LaneTerms {
            is_bound: true,
            ..LaneTerms::default()
        },
    );
    bench.assign(0, Way::Moved, 0..2);
    bench.sent();
    bench.review_after(HANG_MS);
    assert_eq!(bench.reports(), [(0, 0, true)]);
}

#[test]
fn without_credit_a_busy_connection_defers_single_jobs() {
    let mut bench = Bench::new(1, LaneTerms::default());
    bench.intake.has_credit = false;
    (0..2).for_each(|lane| bench.assign(lane, Way::Committed, 0..1));
    assert_eq!(bench.sent(), [(0, 0)]);
    assert!(bench.intake.poll_deferred(bench.now_ms).is_none());
    bench.review_after(DEFER_MS);
    assert!(bench.reports().is_empty() && bench.intake.poll_deferred(bench.now_ms).is_some());
}

const BOUND: LaneTerms = LaneTerms {
    reports_takes: false,
    window: 1,
    is_home: true,
    is_bound: true,
    is_exact: false,
    is_leaving: false,
    is_alone: false,
    is_paused: false,
    rights_version: 0,
    is_rejoining: false,
};

#[test]
fn after_new_rights_no_job_is_taken_until_the_lane_knows_them() {
    let mut bench = Bench::new(1, BOUND);
    let terms = |rights_version, is_rejoining| LaneTerms {
        rights_version,
        is_rejoining,
        ..BOUND
    };
    bench.assign(0, Way::Direct, 0..2);
    bench.intake.handle_lane(0, terms(1, true), 0);
    bench.assign(0, Way::Direct, 2..3);
    assert_eq!(
        (bench.sent(), bench.reports()),
        (vec![], vec![(0, 0, true)])
    );
    bench.review_after(REVIEW_MS);
    assert_eq!(bench.reports(), []);
    assert!(!bench.intake.knows_rights(0));

    bench.intake.handle_lane(0, terms(1, false), 0);
    bench.review_after(REVIEW_MS);
    assert_eq!(bench.reports(), [(0, u32::MAX, false)]);

    // The rights change once more during a give-back.
    bench.intake.handle_lane(0, terms(2, false), 0);
    let (_, report) = bench.intake.poll_report(bench.now_ms).unwrap();
    bench.intake.handle_lane(0, terms(3, false), 0);
    assert_eq!(bench.reports(), []);
    bench.intake.handle_committed(0, report, true, bench.now_ms);
    assert_eq!(bench.reports(), [(0, 0, true)]);
    bench.assign(0, Way::Direct, 3..4);
    assert_eq!(bench.sent(), [(0, 3)]);
}
