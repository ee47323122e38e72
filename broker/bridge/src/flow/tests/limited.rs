//! A flow before targets that limit their rate, in steps of a millisecond.

use super::*;

const QUOTA: ReasonCode = ReasonCode::QuotaExceeded;

/// A backlog of retained messages.
#[derive(Debug, Clone, Copy)]
struct Setting {
    messages: u16,
    version: Version,
    round_trip_ms: u64,
    /// The window with 5.0.
    window: u16,
    rate: Option<u32>,
    refusals: Refusals,
    topic_of: fn(u16) -> &'static str,
}

const USUAL: Setting = Setting {
    messages: 1_000,
    version: Version::V5,
    round_trip_ms: 40,
    window: 100,
    rate: None,
    refusals: Refusals::Temporary,
    topic_of: |_| "local/a",
};

#[derive(Debug, Default)]
struct Outcome {
    taken: Vec<u16>,
    retained: u16,
    sent: usize,
    dropped: usize,
    seconds: u64,
    was_stalled: bool,
}

impl Outcome {
    /// How many different messages were taken, how many were dropped, and which one is retained.
    fn totals(&self) -> (usize, usize, u16) {
        (
            BTreeSet::from_iter(&self.taken).len(),
            self.dropped,
            self.retained,
        )
    }
}

/// Runs relays for ten minutes at most. `target` gets the number of a message and the time, and returns its answer, if any.
fn run(setting: Setting, mut target: impl FnMut(u16, u64) -> Option<ReasonCode>) -> Outcome {
    let (mut queue, mut outcome) = (
        BTreeSet::from_iter(1..=setting.messages),
        Outcome::default(),
    );
    let (began, mut suspects, mut times) = (Instant::now(), Suspects::default(), 0..600_000);
    suspects.pace.limit = setting.rate;
    while !queue.is_empty() && !times.is_empty() {
        let receive_maximum = if setting.version == Version::V5 {
            setting.window
        } else {
            20
        };
        let mut flow = flow(Limits {
            receive_maximum,
            ..Limits::NONE
        });
        (flow.suspects, flow.target.0, flow.quota) =
            (suspects, setting.version, Quota::new(setting.refusals));
        flow.handle_time(began + Duration::from_millis(times.start));
        queue
            .iter()
            .for_each(|number| flow.take(message((setting.topic_of)(*number), 1, *number)));
        let mut answers = VecDeque::<(u64, PacketId, ReasonCode)>::new();
        while let Some(ms) = times.next().filter(|_| !queue.is_empty()) {
            flow.handle_time(began + Duration::from_millis(ms));
            while let Some((_, id, reason)) = answers.pop_front_if(|(due, ..)| *due <= ms) {
                flow.handle_ack(id, reason);
            }
            let (is_stuck, (to_source, to_target)) =
                (ms % 100 == 0 && flow.handle_tick(), sent(&mut flow));
            for packet in to_source.into_iter().chain(to_target) {
                match packet {
                    Packet::PubAck(ack) => assert!(queue.remove(&ack.packet_id.value())),
                    Packet::Publish(one) => {
                        let id = one.packet_id.unwrap();
                        let answer = target(id.value(), ms);
                        outcome.sent += 1;
                        outcome
                            .taken
                            .extend((answer == Some(OK)).then_some(id.value()));
                        if answer == Some(OK) && one.retain {
                            outcome.retained = id.value();
                        }
                        answers
                            .extend(answer.map(|reason| (ms + setting.round_trip_ms, id, reason)));
                    }
                    _ => flow.handle_pong(),
                }
            }
            outcome.was_stalled |= flow.is_stalled();
            if is_stuck {
                break;
            }
        }
        outcome.dropped += flow.outputs.dropped.len();
        suspects = flow.take_suspects();
    }
    Outcome {
        seconds: times.start / 1_000,
        ..outcome
    }
}

/// The usual ways to allow 100 messages a second. Each tells whether a message passes at a time.
fn limiters() -> [Box<dyn FnMut(u64) -> bool>; 4] {
    let window = |counts: fn(u64, u64) -> bool| -> Box<dyn FnMut(u64) -> bool> {
        let mut taken = Vec::new();
        Box::new(move |ms| {
            taken.retain(|at| counts(*at, ms));
            (taken.len() < 100).then(|| taken.push(ms)).is_some()
        })
    };
    let bucket = |burst: u64| -> Box<dyn FnMut(u64) -> bool> {
        let mut full_at = 0;
        Box::new(move |ms| {
            (full_at < ms + 10 * burst)
                .then(|| full_at = full_at.max(ms) + 10)
                .is_some()
        })
    };
    [
        window(|at, ms| (at + 970) / 1_000 == (ms + 970) / 1_000),
        window(|at, ms| ms < at + 1_000),
        bucket(100),
        bucket(25),
    ]
}

#[test]
fn a_backlog_crosses_a_limited_target_that_refuses_or_ignores_the_rest() {
    for (version, answer, seconds_max) in [
        (Version::V5, Some(QUOTA), 30),
        (Version::V5, None, 70),
        (Version::V4, None, 70),
    ] {
        for round_trip_ms in [1, 40, 150] {
            for (kind, mut passes) in limiters().into_iter().enumerate() {
                let setting = Setting {
                    version,
                    round_trip_ms,
                    ..USUAL
                };
                let got = run(setting, |_, ms| passes(ms).then_some(OK).or(answer));
                let case = format!("{setting:?}, {answer:?}, limiter {kind}: {} s", got.seconds);
                assert_eq!(got.totals(), (1_000, 0, 1_000), "{case}");
                assert!(got.seconds < seconds_max, "{case}");
                assert!(answer.is_none() || got.taken.len() == 1_000, "{case}");
            }
        }
    }
}

#[test]
fn a_configured_rate_keeps_the_order_and_meets_no_refusal() {
    for mut passes in limiters() {
        let got = run(
            Setting {
                rate: Some(100),
                ..USUAL
            },
            |_, ms| passes(ms).then_some(OK),
        );
        assert_eq!(
            (got.taken, got.sent, got.seconds),
            (Vec::from_iter(1..=1_000), 1_000, 10)
        );
    }
}

#[test]
fn a_quota_that_is_used_up_for_minutes_loses_nothing() {
    for (version, answer) in [
        (Version::V5, Some(QUOTA)),
        (Version::V5, None),
        (Version::V4, None),
    ] {
        let got = run(Setting { version, ..USUAL }, |_, ms| {
            (!(100..200_000).contains(&ms)).then_some(OK).or(answer)
        });
        assert_eq!(got.totals(), (1_000, 0, 1_000), "{version:?} {answer:?}");
        assert!(got.was_stalled);
    }
}

#[test]
fn a_message_that_always_exceeds_a_quota_does_not_block_the_rest() {
    for (refusals, tries) in [
        (Refusals::Temporary, 11),
        (Refusals::Partial, 2),
        (Refusals::Final, 1),
    ] {
        let got = run(Setting { refusals, ..USUAL }, |number, _| {
            Some(if number == 7 { QUOTA } else { OK })
        });
        assert_eq!(
            (got.taken.len(), got.dropped, got.sent - 999),
            (999, 1, tries)
        );
        assert!(got.taken.is_sorted() && got.seconds < 12, "{}", got.seconds);
    }
}

#[test]
fn a_target_that_answers_only_after_half_a_minute_gets_the_time() {
    let got = run(
        Setting {
            messages: 300,
            round_trip_ms: 30_000,
            ..USUAL
        },
        |_, _| Some(OK),
    );
    assert!(
        got.retained == 300 && got.dropped == 0 && got.seconds < 200,
        "{}",
        got.seconds
    );
}

#[test]
fn qos_2_goes_again_unless_some_subscribers_may_have_it() {
    for (refusals, repeats) in [(Refusals::Temporary, 1), (Refusals::Partial, 0)] {
        let mut flow = flow(Limits::NONE);
        flow.quota = Quota::new(refusals);
        flow.take(message("local/a", 2, 1));
        sent(&mut flow);
        flow.handle_received(id(1), QUOTA);
        flow.handle_time(flow.now + pace::PERIOD);
        let (to_source, to_target) = sent(&mut flow);
        assert_eq!((to_source.len(), to_target.len()), (1 - repeats, repeats));
    }
}

#[test]
fn qos_0_takes_turns_within_a_configured_rate_and_its_backlog_is_bounded() {
    let mut flow = flow(Limits::NONE);
    flow.suspects.pace.limit = Some(10);
    let large = Publish {
        payload: vec![0; 1 << 20].into(),
        ..message("local/a", 0, 0)
    };
    (0..20).for_each(|_| flow.take(large.clone()));
    (1..20).for_each(|number| flow.take(message("local/a", 1, number)));
    assert_eq!(flow.outputs.dropped, [Dropped::Rate; 4]);
    (0..9).for_each(|_| flow.handle_time(flow.wakes_at().unwrap()));
    assert_eq!((flow.outputs.crossed, flow.in_flight()), (5, 5));
}

#[test]
fn a_topic_that_always_exceeds_a_quota_needs_no_proof_for_each_message() {
    let topic_of = |number| ["local/full", "local/a"][usize::from(number % 2 == 1)];
    let got = run(Setting { topic_of, ..USUAL }, |number, _| {
        Some(if number % 2 == 1 { OK } else { QUOTA })
    });
    assert_eq!((got.taken.len(), got.dropped), (500, 500));
    assert!(got.seconds < 30, "{}", got.seconds);
}

#[test]
fn a_forbidden_message_is_no_witness() {
    let got = run(USUAL, |number, ms| match number {
        1 => Some(if ms < 100_000 { QUOTA } else { OK }),
        _ => Some(ReasonCode::NotAuthorized),
    });
    assert_eq!(got.taken, [1]);
}

#[test]
fn a_lone_ignored_message_costs_few_connections() {
    let got = run(
        Setting {
            messages: 1,
            ..USUAL
        },
        |_, _| None,
    );
    assert!(
        got.sent <= 7 && got.dropped == 0 && got.was_stalled,
        "{got:?}"
    );
}

#[test]
fn a_held_message_is_acknowledged_when_it_goes_and_replaces_no_newer_one() {
    let mut flow = flow(Limits::NONE);
    flow.suspects.pace.pause(flow.now + pace::PERIOD);
    for (topic, qos, number) in [("local/fast", 1, 1), ("local/a", 0, 0), ("local/a", 1, 2)] {
        flow.take(message(topic, qos, number));
    }
    assert_eq!(sent(&mut flow), (vec![], vec![]));
    flow.handle_time(flow.wakes_at().unwrap());
    let (to_source, to_target) = sent(&mut flow);
    assert_eq!(to_source, [PubAck::new(id(1), OK).into()]);
    assert!(
        matches!(&to_target[2], Packet::Publish(last) if last.topic == "remote/a" && !last.retain)
    );
}

#[test]
fn a_target_that_counts_over_longer_periods_loses_nothing() {
    for (period_ms, most) in [(60_000, 100), (17_000, 50), (3_000, 1), (5_000, 30)] {
        for (version, answer) in [
            (Version::V5, Some(QUOTA)),
            (Version::V5, None),
            (Version::V4, None),
        ] {
            let mut taken = Vec::new();
            let got = run(Setting { version, ..USUAL }, |_, ms| {
                taken.retain(|at| at / period_ms == ms / period_ms);
                (taken.len() < most)
                    .then(|| taken.push(ms))
                    .map(|()| OK)
                    .or(answer)
            });
            assert_eq!(
                got.dropped, 0,
                "{most} in {period_ms} ms, {version:?}, {answer:?}"
            );
            assert!(got.taken.len() >= 5 * most);
        }
    }
}

#[test]
fn a_window_of_one_keeps_the_order_without_a_known_rate() {
    for mut passes in limiters() {
        let setting = Setting {
            window: 1,
            round_trip_ms: 1,
            ..USUAL
        };
        let got = run(setting, |_, ms| passes(ms).then_some(OK).or(Some(QUOTA)));
        assert!(got.sent > 1_000 && got.taken.into_iter().eq(1..=1_000));
    }
}

#[test]
fn a_refused_message_does_not_replace_a_newer_one_of_qos_0() {
    let mut flow = flow(Limits::NONE);
    flow.take(message("local/a", 1, 1));
    flow.take(message("local/a", 0, 0));
    flow.handle_ack(id(1), QUOTA);
    flow.handle_time(flow.now + pace::PERIOD);
    assert!(matches!(&sent(&mut flow).1[2], Packet::Publish(again) if !again.retain));
}

#[test]
fn messages_beyond_the_buffer_stay_at_the_source_while_the_disk_is_full() {
    let mut flow = flow(Limits::NONE);
    flow.quota = Quota::new(Refusals::Final);
    flow.take(Publish {
        payload: vec![0; WAITING_BYTES_MAX].into(),
        ..message("local/a", 1, 1)
    });
    flow.handle_ack(id(1), flotte_core::state::SEND_LATER);
    assert!(flow.skips(&message("local/a", 1, 2)) && !flow.needs_repeats());
    flow.handle_time(flow.now + pace::PERIOD);
    flow.handle_ack(id(1), OK);
    assert!(flow.skips(&message("local/a", 1, 3)) && flow.needs_repeats());
    assert_eq!(flow.outputs.dropped, []);
    assert!(!flow.skips(&message("local/a", 0, 0)) && flow.suspects.outdated.contains(&id(2)));
}
