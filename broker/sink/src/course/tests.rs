//! Lanes against a model of a far end that throttles, hangs, and refuses some or all. The time is simulated.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);
const CLAIM: usize = 5_000;
const FAILURES: [Answer; 2] = [Answer::Refused, Answer::Failed];

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A record by its lane and its number.
type Record = (usize, u64);

/// The answer of a far end to records at some time, and how long it takes.
trait FarEnd: FnMut(&[Record], Duration) -> (Answer, Duration) {}

impl<F: FnMut(&[Record], Duration) -> (Answer, Duration)> FarEnd for F {}

/// Fails for each batch with a bad record.
fn choking(answer: Answer, is_bad: impl Fn(Record) -> bool) -> impl FarEnd {
    move |records: &[Record], _| match records.iter().any(|one| is_bad(*one)) {
        true if answer == Answer::TimedOut => (answer, TIMEOUT),
        true => (answer, ms(2)),
        false => (Answer::Taken, ms(2)),
    }
}

#[derive(Clone, Copy)]
struct Load {
    nodes: usize,
    lanes: usize,
    /// For each lane.
    publishers: u64,
    records: u64,
    every: Duration,
}

impl Load {
    fn backlog(records: u64) -> Self {
        Self {
            nodes: 1,
            lanes: 1,
            publishers: 1,
            records,
            every: Duration::ZERO,
        }
    }

    fn fleet(records: u64, every: Duration) -> Self {
        Self {
            nodes: 1,
            lanes: 8,
            publishers: 3,
            records,
            every,
        }
    }
}

struct Lane {
    course: Course,
    waiting: BTreeSet<u64>,
    arrived: u64,
    next: Next,
    is_probing: bool,
    out: Option<(Attempt, Vec<Record>)>,
}

#[derive(Default)]
struct Outcome {
    stored: Vec<Record>,
    dead: Vec<Record>,
    /// The probes that the target has taken. They are sent again in their places.
    probes: usize,
    requests: usize,
    /// The records in all requests.
    sent: usize,
    took: Duration,
    /// The longest time that a stored record has waited.
    lag: Duration,
}

impl Outcome {
    fn is_in_order(&self, load: Load) -> bool {
        let mut last = BTreeMap::new();
        self.stored.iter().all(|(lane, number)| {
            last.insert((lane, number % load.publishers), number) < Some(number)
        })
    }

    /// Asserts that all other records have arrived, once and in order.
    #[track_caller]
    fn expect(&self, load: Load, dead: &[Record]) {
        assert_eq!(self.dead, dead);
        assert_eq!(
            self.stored.len() + dead.len(),
            load.lanes * load.records as usize
        );
        assert!(self.is_in_order(load));
    }
}

/// Runs until the lanes are empty, or for `limit`.
fn run(load: Load, limit: Duration, mut far_end: impl FarEnd) -> Outcome {
    let (start, mut rng) = (Instant::now(), StdRng::seed_from_u64(load.records));
    let mut outcome = Outcome::default();
    let mut nodes = Vec::from_iter((0..load.nodes).map(|_| Health::default()));
    let mut lanes = Vec::from_iter((0..load.lanes).map(|_| Lane {
        course: Course::new(500, TIMEOUT).for_service(),
        waiting: BTreeSet::new(),
        arrived: 0,
        next: Next::Batch,
        is_probing: false,
        out: None,
    }));
    let mut due = BTreeSet::from_iter((0..load.lanes).map(|at| (ms(3 * at as u64), at)));
    let mut reserved = None;
    while let Some((now, at)) = due.pop_first().filter(|(now, _)| *now < limit) {
        let is_busy = lanes.iter().any(|lane| lane.out.is_some());
        let (lane, mut wait) = (&mut lanes[at], Duration::ZERO);
        let health = &mut nodes[at % load.nodes];
        outcome.took = now;
        while lane.arrived < load.records && load.every * lane.arrived as u32 <= now {
            lane.waiting.insert(lane.arrived);
            lane.arrived += 1;
        }
        if let Some((attempt, records)) = lane.out.take() {
            if std::mem::take(&mut lane.is_probing) {
                outcome.probes += usize::from(attempt.answer == Answer::Taken);
            } else if attempt.answer == Answer::Taken {
                lane.waiting
                    .retain(|number| records.binary_search(&(at, *number)).is_err());
                outcome.lag = outcome.lag.max(now - load.every * records[0].1 as u32);
                outcome.stored.extend(records);
            }
            lane.next = lane.course.handle(&attempt, health);
        }
        if lane.next == Next::Batch {
            let rests = lane.course.rests_until() > Some(start + now);
            if rests && (1..lane.course.size()).contains(&lane.waiting.len()) {
                due.insert((now + ms(20), at));
                continue;
            }
            let is_alone = lane.course.needs_target_alone();
            if is_alone && *reserved.get_or_insert(at) == at && !is_busy {
                reserved = None;
            } else if reserved.is_some() {
                due.insert((now + ms(1), at));
                continue;
            }
        }
        let claimed = lane.waiting.iter().take(CLAIM).copied();
        let mut numbers = Vec::new();
        match std::mem::replace(&mut lane.next, Next::Batch) {
            Next::Batch => numbers.extend(claimed.take(lane.course.size())),
            Next::Pause(pause) => wait = with_jitter(pause, rng.random()),
            Next::Witness => {
                let waiting = claimed.map(|number| (number, number % load.publishers));
                numbers.extend(lane.course.choose_witness(|| waiting));
                let has_unclaimed = lane.waiting.len() > CLAIM;
                if numbers.is_empty() && has_unclaimed && lane.course.takes_probe() {
                    numbers.extend(lane.waiting.last());
                    lane.is_probing = true;
                } else if numbers.is_empty() {
                    lane.next = lane.course.handle_no_witness(lane.waiting.len() as u64);
                }
            }
            Next::Bury => {
                outcome
                    .dead
                    .extend(lane.waiting.pop_first().map(|number| (at, number)));
                lane.course.handle_buried();
            }
        }
        if let (Some(first), Some(last)) = (numbers.first(), numbers.last()) {
            let records = Vec::from_iter(numbers.iter().map(|number| (at, *number)));
            lane.course.begin(health, start + now);
            let answer;
            (answer, wait) = far_end(&records, now);
            (outcome.requests, outcome.sent) = (outcome.requests + 1, outcome.sent + records.len());
            let attempt = Attempt {
                numbers: *first..=*last,
                count: records.len(),
                times_ms: *first..=*last,
                began: start + now,
                ended: start + now + wait,
                answer,
                is_lane_full: false,
            };
            lane.out = Some((attempt, records));
        } else if lane.waiting.is_empty() {
            if lane.arrived == load.records {
                continue;
            }
            wait = ms(20);
        }
        due.insert((now + wait, at));
    }
    outcome
}

#[test]
fn a_bad_record_becomes_a_dead_letter_in_few_requests() {
    let load = Load::backlog(500);
    for (answer, requests_max, time_max) in
        [(Answer::Refused, 22, 100), (Answer::Failed, 40, 15_000)]
    {
        for bad in 0..499 + u64::from(answer == Answer::Refused) {
            let outcome = run(load, ms(60_000), choking(answer, |one| one.1 == bad));
            outcome.expect(load, &[(0, bad)]);
            assert!(
                outcome.requests <= requests_max,
                "{} for {bad}",
                outcome.requests
            );
            assert!(outcome.took <= ms(time_max), "{:?} for {bad}", outcome.took);
        }
    }
}

#[test]
fn a_run_of_bad_records_ends_with_the_next_good_one() {
    for (answer, count) in [
        (Answer::Refused, 100),
        (Answer::Failed, 10),
        (Answer::Failed, 100),
    ] {
        let load = Load::backlog(count + 1);
        let outcome = run(load, ms(90_000), choking(answer, |one| one.1 < count));
        outcome.expect(load, &Vec::from_iter((0..count).map(|number| (0, number))));
    }
}

#[test]
fn a_long_run_of_refused_records_costs_seconds_at_a_distant_target() {
    for (count, publishers, limit) in [(300, 1, 30_000), (3_000, 1, 130_000), (600, 2, 60_000)] {
        let load = Load {
            publishers,
            ..Load::backlog(count + 50)
        };
        let far_end = |records: &[Record], _| match records[0].1 < count {
            true => (Answer::Refused, ms(10)),
            false => (Answer::Taken, ms(10)),
        };
        let dead = Vec::from_iter((0..count).map(|number| (0, number)));
        run(load, ms(limit), far_end).expect(load, &dead);
    }
}

/// Each bad record takes two requests: one as a witness, and one with evidence. The rest is the wait for a short outage.
#[test]
fn refusals_of_a_whole_fleet_cost_little_more_than_their_requests() {
    for count in [1_000, CLAIM as u64 + 1_000] {
        let load = Load {
            publishers: 5,
            ..Load::fleet(count + 50, Duration::ZERO)
        };
        let limit = ms(36_000 + count * 2 * 2);
        let outcome = run(load, limit, choking(Answer::Refused, |one| one.1 < count));
        let counts = (outcome.dead.len() as u64, outcome.stored.len());
        assert_eq!(counts, (8 * count, 400), "{count}");
        assert!(outcome.is_in_order(load));
    }
}

#[test]
fn a_run_that_is_longer_than_any_claim_ends_by_a_probe() {
    let count = CLAIM as u64 + 200;
    let load = Load {
        publishers: 5,
        ..Load::backlog(count + 50)
    };
    let outcome = run(
        load,
        ms(200_000),
        choking(Answer::Refused, |one| one.1 < count),
    );
    outcome.expect(load, &Vec::from_iter((0..count).map(|number| (0, number))));
    assert_eq!(outcome.probes, 1);
}

#[test]
fn no_probe_is_taken_during_a_long_outage() {
    let load = Load::backlog(CLAIM as u64 + 500);
    let far_end = |_: &[Record], now| match now < ms(900_000) {
        true => (Answer::Refused, ms(2)),
        false => (Answer::Taken, ms(2)),
    };
    let outcome = run(load, ms(910_000), far_end);
    outcome.expect(load, &[]);
    assert!(outcome.probes == 0 && outcome.requests < CLAIM + 1_000);
}

#[test]
fn a_run_of_errors_from_a_whole_fleet_ends_in_minutes() {
    let load = Load {
        publishers: 5,
        ..Load::fleet(100, Duration::ZERO)
    };
    let outcome = run(load, ms(400_000), choking(Answer::Failed, |one| one.1 < 50));
    assert_eq!((outcome.dead.len(), outcome.stored.len()), (400, 400));
    assert!(outcome.is_in_order(load));
}

/// The gateway has 20 sensors, and the first 10 are bad. The target has time for five requests for each reading.
#[test]
fn a_lane_keeps_up_with_runs_of_bad_records_that_come_again_and_again() {
    for answer in FAILURES {
        for took in [ms(25), ms(100), ms(400)] {
            let load = Load {
                every: took * 5,
                ..Load::backlog(4_000)
            };
            let is_bad = |(_, number): &Record| number % 20 < 10;
            let far_end = |records: &[Record], _| match records.iter().any(is_bad) {
                true => (answer, took),
                false => (Answer::Taken, took),
            };
            let outcome = run(load, load.every * 4_040, far_end);
            let all = (0..load.records).map(|number| (0, number));
            assert_eq!(outcome.stored.len(), 2_000, "{answer:?}, {took:?}");
            outcome.expect(load, &Vec::from_iter(all.filter(is_bad)));
        }
    }
}

#[test]
fn a_device_whose_records_are_all_bad_holds_up_no_other() {
    let (load, is_bad) = (Load::fleet(600, ms(200)), |(lane, number): Record| {
        lane == 0 && number % 3 == 0
    });
    for answer in FAILURES {
        let outcome = run(load, ms(130_000), choking(answer, is_bad));
        outcome.expect(
            load,
            &Vec::from_iter((0..200).map(|number| (0, 3 * number))),
        );
    }
}

#[test]
fn a_device_that_is_throttled_for_ever_holds_up_the_others_only_once() {
    for asked in [Duration::ZERO, ms(30_000)] {
        for lanes in [1, 8] {
            let load = Load {
                lanes,
                ..Load::fleet(3_600, ms(500))
            };
            let is_bad = |(lane, number): Record| lane == 0 && number % 3 == 0;
            let far_end = choking(Answer::Throttled(asked), is_bad);
            let dead = Vec::from_iter((0..1_200).map(|number| (0, 3 * number)));
            run(load, ms(1_810_000), far_end).expect(load, &dead);
        }
    }
}

#[test]
fn a_quota_that_is_used_up_for_hours_makes_no_dead_letter_and_gets_its_pauses() {
    let (load, asked, end) = (Load::fleet(300, ms(1_000)), ms(300_000), ms(4 * 3_600_000));
    let mut refused = 0;
    let outcome = run(load, end + 2 * asked, |_: &[Record], now| {
        if (ms(10_000)..end).contains(&now) {
            refused += 1;
            return (Answer::Throttled(asked), ms(2));
        }
        (Answer::Taken, ms(2))
    });
    outcome.expect(load, &[]);
    assert!(refused < 3 * 48 * load.lanes, "{refused}");
}

#[test]
fn such_a_device_holds_up_no_other_at_a_target_with_rare_failures() {
    let (load, mut rng) = (Load::fleet(900, ms(333)), StdRng::seed_from_u64(1));
    let mut target = choking(Answer::Failed, |(lane, number)| {
        lane == 0 && number % 3 == 0
    });
    let far_end = |records: &[Record], now| match rng.random_bool(0.01) {
        true => (Answer::Failed, ms(2)),
        false => target(records, now),
    };
    let outcome = run(load, ms(305_000), far_end);
    outcome.expect(
        load,
        &Vec::from_iter((0..300).map(|number| (0, 3 * number))),
    );
    assert!(outcome.lag < ms(20_000), "{:?}", outcome.lag);
}

#[test]
fn one_later_record_is_enough_however_slowly_the_target_fails() {
    let load = Load::backlog(2);
    for (answer, took, limit) in [
        (Answer::Failed, ms(200), 40_000),
        (Answer::Failed, ms(5_000), 150_000),
        (Answer::TimedOut, TIMEOUT, 500_000),
    ] {
        let far_end = |records: &[Record], _| match records[0] {
            (0, 0) => (answer, took),
            _ => (Answer::Taken, ms(2)),
        };
        run(load, ms(limit), far_end).expect(load, &[(0, 0)]);
    }
}

#[test]
fn a_bad_record_of_one_publisher_is_found_after_short_outages() {
    let load = Load {
        every: ms(100),
        ..Load::backlog(300)
    };
    let mut target = choking(Answer::Failed, |one| one.1 == 100);
    let far_end = |records: &[Record], now: Duration| match now.as_secs() {
        2 | 6 => (Answer::Failed, ms(2)),
        _ => target(records, now),
    };
    run(load, ms(70_000), far_end).expect(load, &[(0, 100)]);
}

#[test]
fn a_record_that_makes_the_target_hang_becomes_a_dead_letter() {
    let load = Load::fleet(600, ms(1_000));
    let far_end = choking(Answer::TimedOut, |one| one == (0, 20));
    run(load, ms(700_000), far_end).expect(load, &[(0, 20)]);
}

#[test]
fn a_bad_record_waits_while_the_target_has_taken_no_other() {
    for answer in FAILURES {
        let outcome = run(Load::backlog(1), ms(600_000), choking(answer, |_| true));
        assert!(outcome.dead.is_empty() && outcome.requests < 150);
    }
}

#[test]
fn records_from_some_time_on_wait_while_another_lane_has_older_ones() {
    let load = Load {
        lanes: 2,
        ..Load::backlog(4_000)
    };
    let far_end = |records: &[Record], now| match records[records.len() - 1] {
        (_, 3_900..) if now < ms(20_000) => (Answer::Refused, ms(2)),
        (lane, _) => (Answer::Taken, ms(2 + 500 * lane as u64)),
    };
    run(load, ms(60_000), far_end).expect(load, &[]);
}

#[test]
fn an_outage_of_any_kind_makes_no_dead_letter_and_keeps_the_order() {
    let throttled = Answer::Throttled(ms(1_000));
    for answer in [
        Answer::Refused,
        Answer::Failed,
        Answer::TimedOut,
        Answer::Away,
        throttled,
    ] {
        for load in [Load::backlog(500), Load::fleet(300, ms(100))] {
            for (from, seconds) in [(0, 1), (0, 7), (0, 100), (5, 2), (5, 20), (5, 400)] {
                let outage = ms(from * 1_000)..ms((from + seconds) * 1_000);
                let far_end = |_: &[Record], now| match answer {
                    _ if !outage.contains(&now) => (Answer::Taken, ms(2)),
                    Answer::TimedOut => (answer, TIMEOUT),
                    _ => (answer, ms(2)),
                };
                run(load, outage.end + ms(40_000), far_end).expect(load, &[]);
            }
        }
    }
}

#[test]
fn an_outage_that_begins_during_a_search_makes_no_further_dead_letter() {
    let load = Load::backlog(500);
    for answer in FAILURES {
        let (mut target, mut taken, mut outage) =
            (choking(answer, |one| [5, 450].contains(&one.1)), 0, None);
        let far_end = |records: &[Record], now: Duration| {
            if taken >= 100 && now < *outage.get_or_insert(now + ms(20_000)) {
                return (answer, ms(2));
            }
            let result = target(records, now);
            taken += records.len() * usize::from(result.0 == Answer::Taken);
            result
        };
        run(load, ms(90_000), far_end).expect(load, &[(0, 5), (0, 450)]);
    }
}

#[test]
fn a_bad_record_is_found_soon_after_an_outage_and_among_random_failures() {
    let load = Load::fleet(300, ms(100));
    for (answer, share) in [
        (Answer::Refused, 0.0),
        (Answer::Failed, 0.0),
        (Answer::Failed, 0.1),
    ] {
        let (mut target, mut rng) = (
            choking(answer, |one| one == (0, 100)),
            StdRng::seed_from_u64(1),
        );
        let far_end =
            |records: &[Record], now: Duration| match now < ms(6_000) || rng.random_bool(share) {
                true => (answer, ms(2)),
                false => target(records, now),
            };
        run(load, ms(if share > 0.0 { 45_000 } else { 33_000 }), far_end).expect(load, &[(0, 100)]);
    }
}

#[test]
fn a_target_that_fails_at_random_makes_no_dead_letter() {
    let load = Load::fleet(300, ms(100));
    for seed in 0..20 {
        for share in [0.02, 0.2, 0.5] {
            let mut rng = StdRng::seed_from_u64(seed);
            let far_end = |_: &[Record], _| match rng.random_bool(share) {
                true => (Answer::Failed, ms(2)),
                false => (Answer::Taken, ms(2)),
            };
            run(load, ms(600_000), far_end).expect(load, &[]);
        }
    }
}

/// An outage may end between a failure and its witness, which then arrives first.
#[test]
fn a_target_that_flaps_makes_no_dead_letter_and_rarely_changes_the_order() {
    let load = Load::fleet(300, ms(100));
    let swapped = (2..22).filter(|period_s| {
        let far_end = |_: &[Record], now: Duration| match now.as_secs() % period_s {
            0 => (Answer::Taken, ms(2)),
            _ => (Answer::Failed, ms(2)),
        };
        let outcome = run(load, ms(3_600_000), far_end);
        assert_eq!(
            (outcome.dead.len(), outcome.stored.len()),
            (0, 2_400),
            "{period_s}"
        );
        !outcome.is_in_order(load)
    });
    assert!(swapped.count() <= 1);
}

/// Takes one request in each `period`.
fn limiting(answer: Answer, period: Duration) -> impl FarEnd {
    let mut free_at = Duration::ZERO;
    move |_: &[Record], now| {
        if now < free_at {
            return (answer, ms(1));
        }
        free_at = now + period;
        (Answer::Taken, ms(2))
    }
}

#[test]
fn a_limit_of_one_request_a_second_carries_full_batches() {
    for answer in [Answer::Failed, Answer::Throttled(Duration::ZERO)] {
        let one = Load {
            every: ms(20),
            ..Load::backlog(1_000)
        };
        for (load, limit) in [(one, 25_000), (Load::fleet(125, ms(160)), 35_000)] {
            run(load, ms(limit), limiting(answer, ms(1_000))).expect(load, &[]);
        }
    }
}

#[test]
fn lanes_of_several_nodes_share_a_limit_on_requests_for_long() {
    for answer in [Answer::Failed, Answer::Throttled(Duration::ZERO)] {
        for (nodes, period_ms, lag_s) in
            [(1, 100, 20), (1, 1_000, 35), (3, 100, 20), (3, 1_000, 60)]
        {
            // The count is also the seed.
            let lags = (2_000..2_010).map(|records| {
                let load = Load {
                    nodes,
                    ..Load::fleet(records, ms(160))
                };
                let outcome = run(load, ms(400_000), limiting(answer, ms(period_ms)));
                assert_eq!(
                    (outcome.dead.len(), outcome.stored.len()),
                    (0, 8 * records as usize)
                );
                outcome.lag
            });
            let mean = lags.sum::<Duration>() / 10;
            assert!(mean.as_secs() < lag_s, "{nodes}, {period_ms}: {mean:?}");
        }
    }
}

/// A node that gets few of the requests has seen no flake at first. On a busy machine, answers take long.
#[test]
fn the_start_at_a_limit_on_requests_makes_no_dead_letter_and_rarely_changes_the_order() {
    let mut swapped = 0;
    for nodes in [3, 5] {
        for records in 100..400 {
            let (mut target, mut rng) = (
                limiting(Answer::Failed, ms(1_000)),
                StdRng::seed_from_u64(records),
            );
            let far_end =
                |records: &[Record], now| (target(records, now).0, ms(rng.random_range(1..80)));
            let load = Load {
                nodes,
                ..Load::fleet(records, ms(160))
            };
            let outcome = run(load, ms(300_000), far_end);
            assert_eq!(outcome.dead, [], "{nodes}, {records}");
            swapped += u32::from(!outcome.is_in_order(load));
        }
    }
    assert!(swapped <= 6, "{swapped} of 600");
}

#[test]
fn a_target_that_is_up_only_for_moments_makes_no_dead_letter() {
    for up_ms in (400..1_300).step_by(5) {
        let mut rng = StdRng::seed_from_u64(up_ms);
        let far_end = |_: &[Record], now: Duration| match now.as_millis() as u64 % 5_000 < up_ms {
            true => (Answer::Taken, ms(rng.random_range(1..80))),
            false => (Answer::Failed, ms(rng.random_range(1..80))),
        };
        assert_eq!(
            run(Load::fleet(30, ms(1_600)), ms(60_000), far_end).dead,
            [],
            "{up_ms}"
        );
    }
}

#[test]
fn a_limit_on_parallel_requests_makes_no_dead_letter() {
    let (load, mut busy_until) = (Load::fleet(3_000, ms(10)), [Duration::ZERO; 2]);
    let far_end = |_: &[Record], now| match busy_until.iter_mut().find(|until| **until <= now) {
        Some(until) => {
            *until = now + ms(100);
            (Answer::Taken, ms(100))
        }
        None => (Answer::Failed, ms(1)),
    };
    run(load, ms(90_000), far_end).expect(load, &[]);
}

#[test]
fn witnesses_that_an_outage_has_failed_are_not_passed_behind_a_bad_record() {
    let load = Load::backlog(500);
    let mut target = choking(Answer::Refused, |one| one.1 == 0);
    let far_end = |records: &[Record], now| match now < ms(8_000) {
        true => (Answer::Refused, ms(2)),
        false => target(records, now),
    };
    run(load, ms(30_000), far_end).expect(load, &[(0, 0)]);
}

#[test]
fn a_witness_that_fails_by_chance_is_not_passed_behind_a_refused_record() {
    for (answer, took) in [(Answer::Failed, ms(2)), (Answer::TimedOut, TIMEOUT)] {
        for (publishers, times) in [(1, 1), (1, 6), (2, 1), (2, 6)] {
            for bad in 1..=publishers {
                let load = Load {
                    publishers,
                    ..Load::backlog(20)
                };
                let (mut target, mut left) = (choking(Answer::Refused, |one| one.1 < bad), times);
                let far_end = |records: &[Record], now| {
                    if records == [(0, bad)] && left > 0 {
                        left -= 1;
                        return (answer, took);
                    }
                    target(records, now)
                };
                let dead = Vec::from_iter((0..bad).map(|number| (0, number)));
                run(load, ms(600_000), far_end).expect(load, &dead);
            }
        }
    }
}

#[test]
fn witnesses_that_an_outage_has_failed_are_not_passed_behind_a_refused_record() {
    let load = Load::backlog(4_000);
    let mut target = choking(Answer::Refused, |one| one.1 == 0);
    let mut has_failed_again = false;
    let far_end = |records: &[Record], now| {
        let is_over = now >= ms(120_000);
        if is_over && (records != [(0, 1)] || std::mem::replace(&mut has_failed_again, true)) {
            return target(records, now);
        }
        (Answer::Failed, ms(2))
    };
    run(load, ms(150_000), far_end).expect(load, &[(0, 0)]);
}

/// All devices send their bad readings at the same time, so no other lane has evidence.
#[test]
fn refused_records_among_random_failures_keep_the_order() {
    for seed in 0..600 {
        let load = Load {
            nodes: 3,
            publishers: 1 + seed % 3,
            ..Load::fleet(60, ms(seed % 2 * 100))
        };
        let is_bad = |(_, number): Record| number / load.publishers % 10 == 3;
        let (mut target, mut rng) = (
            choking(Answer::Refused, is_bad),
            StdRng::seed_from_u64(seed),
        );
        let far_end = |records: &[Record], now| match target(records, now) {
            (Answer::Taken, _) if rng.random_bool(0.05) => (Answer::Failed, ms(2)),
            (Answer::Taken, _) if rng.random_bool(0.025) => (Answer::TimedOut, ms(1_500)),
            answer => answer,
        };
        let outcome = run(load, ms(600_000), far_end);
        let counts = (outcome.dead.len(), outcome.stored.len());
        assert_eq!(counts, (48, 432), "{seed}");
        assert!(outcome.is_in_order(load), "{seed}");
    }
}

/// The service checks the content first, and its database is down.
#[test]
fn errors_behind_refused_records_keep_the_order_however_long_they_last() {
    for (publishers, bad) in [(1, 1), (1, 3), (3, 1), (3, 5)] {
        for end in [ms(500), ms(8_000), ms(40_000), ms(200_000)] {
            let load = Load {
                publishers,
                ..Load::backlog(4_000)
            };
            let mut target = choking(Answer::Refused, |one| one.1 < bad);
            let far_end = |records: &[Record], now| match target(records, now) {
                (Answer::Taken, _) if now < end => (Answer::Failed, ms(2)),
                answer => answer,
            };
            let dead = Vec::from_iter((0..bad).map(|number| (0, number)));
            run(load, end + ms(6_000), far_end).expect(load, &dead);
        }
    }
}

#[test]
fn records_that_always_fail_behind_a_refused_one_do_not_block_it() {
    for (answer, took, limit) in [
        (Answer::Failed, ms(2), 90_000),
        (Answer::TimedOut, TIMEOUT, 1_200_000),
    ] {
        for publishers in [1, 3] {
            let load = Load {
                publishers,
                ..Load::backlog(1_020)
            };
            let far_end = |records: &[Record], _| match records[0].1 {
                1..10 => (answer, took),
                ..1_000 => (Answer::Refused, ms(2)),
                _ => (Answer::Taken, ms(2)),
            };
            let outcome = run(load, ms(limit), far_end);
            assert_eq!(outcome.dead.first(), Some(&(0, 0)), "{answer:?}");
        }
    }
}

#[test]
fn pauses_after_refusals_do_not_let_a_witness_pass_a_later_error() {
    let load = Load {
        every: ms(60_000),
        ..Load::backlog(2)
    };
    let mut errors = 0..3;
    let far_end = |records: &[Record], now| match records[0].1 {
        _ if now < load.every => (Answer::Refused, ms(2)),
        0 if errors.next().is_some() => (Answer::Failed, ms(2)),
        _ => (Answer::Taken, ms(2)),
    };
    run(load, ms(120_000), far_end).expect(load, &[]);
}

/// A good record fails by chance, and its next batch is refused for a bad one.
#[test]
fn a_refusal_of_a_larger_batch_does_not_make_refusals_suspect() {
    let load = Load {
        every: ms(100),
        ..Load::backlog(100)
    };
    let mut target = choking(Answer::Refused, |one| one.1 % 10 == 5);
    let mut failed = BTreeSet::new();
    let far_end = |records: &[Record], now| match records {
        [(_, number)] if number % 10 == 4 && failed.insert(*number) => (Answer::Failed, ms(2)),
        _ => target(records, now),
    };
    let dead = Vec::from_iter((5..100).step_by(10).map(|number| (0, number)));
    run(load, ms(11_000), far_end).expect(load, &dead);
}

#[test]
fn a_slow_target_gets_batches_that_it_finishes_in_time() {
    let load = Load::backlog(15_000);
    let outcome = run(load, Duration::MAX, |records: &[Record], _| {
        match TIMEOUT * 4 / 3 * records.len() as u32 / 500 {
            took if took < TIMEOUT => (Answer::Taken, took),
            _ => (Answer::TimedOut, TIMEOUT),
        }
    });
    outcome.expect(load, &[]);
    assert_eq!(outcome.sent, 15_500);
}

#[test]
fn a_limit_on_the_size_of_a_request_costs_few_attempts() {
    let load = Load::backlog(10_000);
    for answer in FAILURES {
        let outcome = run(load, ms(10_000), |records: &[Record], _| {
            match records.len() {
                ..=40 => (Answer::Taken, ms(2)),
                _ => (answer, ms(2)),
            }
        });
        outcome.expect(load, &[]);
        assert!(outcome.requests < 400, "{}", outcome.requests);
    }
}
